//! Chaos on real processes. While clients append, subscribe and read, processes of every kind are killed with `kill -9`
//! and restarted, paused and resumed, and cut off from all others; replicas lose their stores, the ends of their logs,
//! their disks and their space. Either at most one replica of a shard is unavailable at a time, which three replicas
//! must tolerate, or all are killed and come back. Any number of sequencers may be down. Afterwards the cluster must
//! recover by itself, and every history must be linearizable.
//!
//! One cluster has a rolling restart under kills; then an operator [changes](changes) it and takes [backups] amid all
//! the other faults.
//!
//! `FLEXLOG_CHAOS_SECONDS` sets how long each test injects faults, and `FLEXLOG_CHAOS_SEED` their order; the seed is
//! printed. Their timing is not reproducible, since these are real processes. A failing test copies all logs to the
//! folder `FLEXLOG_CHAOS_KEEP`. `ci/chaos` runs these tests for longer.

mod backups;
mod bulk;
mod changes;
mod positions;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::num::NonZeroU32;
use std::process::{Child, Command, Stdio};
use std::rc::Rc;
use std::time::{Duration, Instant};

use backups::Backups;
use flexlog_client::{AppendError, Client, ColorSpec};
use flexlog_testkit::fleet::{Fleet, Metadata, Plan, REPLICAS, SHARDS};
use flexlog_testkit::load::{Clients, HASTY, Load};
use flexlog_testkit::{
    Lost, Seeded, assert_same_records, chaos_duration, chaos_seed, exclusive_turn, lose_end, skipped, tool,
};
use rustix::process::Signal;
use tokio::task::{JoinSet, LocalSet, spawn_local};
use tokio::time::sleep;

/// The colors of the workload: name, owner, width.
const COLORS: [(&str, &str, u32); 6] = [
    ("of-leaf-1", "leaf-1", 1),
    ("of-leaf-2", "leaf-2", 1),
    ("of-inner", "inner", 1),
    ("of-root", "root", 1),
    ("wide-inner", "inner", 2),
    ("wide-root", "root", 2),
];
/// For each shard, the color that fills its areas, and its owner.
const FILLERS: [(&str, &str); SHARDS] = [("filler-1", "leaf-1"), ("filler-2", "leaf-2")];
/// The pause between two appends of a writer. It leaves processor time for the servers.
const PACE: Duration = Duration::from_millis(25);
/// How long a client may be kept waiting while faults come one after the other.
const PATIENT: Duration = Duration::from_secs(60);
/// How long the cluster may take to be whole again. A replica that a busy machine has made slow stays out for 30 s.
const WHOLE: Duration = Duration::from_secs(70);
/// The number of concurrent faults of sequencers.
const SEQUENCERS_AT_ONCE: u64 = 2;

struct Chaos {
    fleet: Fleet,
    load: Rc<Load>,
    begun: Instant,
    until: Cell<Instant>,
    /// The processes that currently have a fault.
    busy: RefCell<BTreeSet<usize>>,
    counts: RefCell<std::collections::BTreeMap<&'static str, usize>>,
}

fn between(seeded: &mut Seeded, from: u64, upto: u64) -> Duration {
    Duration::from_millis(from + seeded.below(upto - from))
}

impl Chaos {
    fn tell(&self, what: &'static str, who: usize, more: &str) {
        self.note(what, &self.fleet.name(who), more);
    }

    fn note(&self, what: &'static str, who: &str, more: &str) {
        *self.counts.borrow_mut().entry(what).or_default() += 1;
        eprintln!("{:7.3} {who} {what}{}", self.begun.elapsed().as_secs_f64(), more.trim_end());
    }

    /// How long the cluster may take to be whole again, on this machine now.
    fn whole_in(&self) -> Duration {
        WHOLE * self.fleet.slowness
    }

    fn is_over(&self) -> bool {
        Instant::now() >= self.until.get()
    }

    /// Kills, pauses or partitions a process. It is running and reachable again afterwards.
    async fn any(&self, at: usize, seeded: &mut Seeded) {
        match seeded.below(if self.fleet.net.is_some() { 3 } else { 2 }) {
            0 => {
                let away = between(seeded, 0, 3000);
                self.tell("killed", at, &format!(" for {away:?}"));
                self.fleet.kill(at);
                sleep(away).await;
                self.fleet.run(at);
            }
            1 => {
                let away = between(seeded, 100, 3000);
                self.tell("stopped", at, &format!(" for {away:?}"));
                self.fleet.signal(at, Signal::STOP);
                sleep(away).await;
                self.fleet.signal(at, Signal::CONT);
            }
            _ => {
                let away = between(seeded, 500, 3000);
                self.tell("cut off", at, &format!(" for {away:?}"));
                self.fleet.cut_off(at);
                sleep(away).await;
                self.fleet.reconnect(at);
            }
        }
    }

    /// Injects faults into sequencers, one at a time.
    async fn sequencers(self: Rc<Self>, mut seeded: Seeded) {
        while !self.is_over() {
            sleep(between(&mut seeded, 300, 3000)).await;
            let all = self.fleet.sequencers();
            let at = all[seeded.below(all.len() as u64) as usize];
            if !self.busy.borrow_mut().insert(at) {
                continue;
            }
            if self.fleet.plan.is_changed && seeded.below(4) == 0 {
                self.drained(at, &[], &mut seeded).await;
            } else {
                self.any(at, &mut seeded).await;
            }
            self.busy.borrow_mut().remove(&at);
        }
    }

    /// Injects faults into a shard's replicas, one at a time.
    async fn replicas(self: Rc<Self>, shard: usize, has_small_areas: bool, mut seeded: Seeded) {
        let client = self.fleet.client(shard * REPLICAS, Duration::from_secs(2)).await;
        while !self.is_over() {
            sleep(between(&mut seeded, 100, 1500)).await;
            let at = self.fleet.replicas_of(shard)[seeded.below(REPLICAS as u64) as usize];
            if has_small_areas {
                self.bulk_load(shard, at, &mut seeded).await;
                self.whole(&client, shard).await;
            }
            match seeded.below(if self.fleet.plan.is_changed { 15 } else { 12 }) {
                0 | 1 => {
                    // A leaf that is cut off meanwhile may drop a good replica before it misses the one that is gone for
                    // good: then two are lost, which is more than is promised.
                    let leaves = self.leaves(shard);
                    if leaves.iter().any(|leaf| self.busy.borrow().contains(leaf)) {
                        continue;
                    }
                    // Waiting could deadlock: a change in progress may need all replicas of this shard.
                    let Ok(changing) = self.fleet.changing.try_lock() else { continue };
                    self.busy.borrow_mut().extend(&leaves);
                    self.tell("replaced", at, "");
                    self.fleet.kill(at);
                    sleep(between(&mut seeded, 0, 1500)).await;
                    self.fleet.replace(at).await;
                    drop(changing);
                    self.whole(&client, shard).await;
                    self.busy.borrow_mut().retain(|busy| !leaves.contains(busy));
                }
                2 | 3 if self.fleet.is_on_disk(at) => self.failed_sync(&client, shard, at).await,
                4 => self.no_space(shard, at).await,
                5 => self.blackout(shard, at, &mut seeded).await,
                6 | 7 => {
                    // As above: the other replicas must still have what this one loses.
                    let leaves = self.leaves(shard);
                    if leaves.iter().any(|leaf| self.busy.borrow().contains(leaf)) {
                        continue;
                    }
                    self.busy.borrow_mut().extend(&leaves);
                    self.shortened(at, &leaves, &mut seeded).await;
                    self.whole(&client, shard).await;
                    self.busy.borrow_mut().retain(|busy| !leaves.contains(busy));
                }
                8 => self.frozen(at).await,
                12.. => self.drained(at, &self.leaves(shard), &mut seeded).await,
                _ => self.any(at, &mut seeded).await,
            }
            self.whole(&client, shard).await;
        }
    }

    /// A replica is killed, and its log has lost its end when it comes back; the shard's leaf may be another one by then.
    async fn shortened(&self, at: usize, leaves: &[usize], seeded: &mut Seeded) {
        let lost = if seeded.below(4) == 0 { Lost::Segment } else { Lost::Entries(1 + seeded.below(12) as usize) };
        let leaf = leaves.get(seeded.below(2 * leaves.len() as u64) as usize).copied();
        self.tell("loses the end of its log", at, if leaf.is_some() { ", and a leaf is killed" } else { "" });
        self.fleet.kill(at);
        leaf.into_iter().for_each(|leaf| self.fleet.kill(leaf));
        lose_end(self.fleet.area(at).parent().unwrap(), lost);
        sleep(between(seeded, 0, 1500)).await;
        self.fleet.run(at);
        leaf.into_iter().for_each(|leaf| self.fleet.run(leaf));
    }

    /// The processes that may lead a shard.
    fn leaves(&self, shard: usize) -> Vec<usize> {
        let name = format!("leaf-{}", shard + 1);
        self.fleet.sequencers().into_iter().filter(|at| self.fleet.name(*at).starts_with(&name)).collect()
    }

    /// A view as a node knows it.
    async fn view(&self, client: &Client, shard: usize) -> Option<Vec<u32>> {
        let status = client.status().await.ok()?;
        let found = status.tree.shards.iter().find(|place| place.shard.0 as usize == shard + 1)?;
        let mut members: Vec<u32> = found.view.members.iter().map(|member| member.0).collect();
        members.retain(|member| !self.fleet.is_guest(*member));
        members.sort_unstable();
        Some(members)
    }

    /// Waits until the view matches twice, with an append in between, because one answer may be stale.
    async fn until_view(&self, client: &Client, shard: usize, what: &str, wanted: impl Fn(&[u32]) -> bool) {
        let begun = Instant::now();
        let mut seen = 0;
        while seen < 2 {
            self.fleet.replicas_of(shard).into_iter().for_each(|at| self.fleet.assert_runs(at));
            let view = self.view(client, shard).await;
            let were_ready = self.fleet.replicas_of(shard).into_iter().all(|at| self.fleet.was_ready(at));
            let is_so = were_ready && view.as_deref().is_some_and(&wanted);
            let appended = is_so && {
                let log = client.existing_color(FILLERS[shard].0).await;
                match log {
                    Ok(log) => matches!(log.append("probe").await, Ok(_) | Err(AppendError::Full { .. })),
                    Err(_) => false,
                }
            };
            seen = if appended { seen + 1 } else { 0 };
            if begun.elapsed() > self.whole_in() {
                let status = self.fleet.status().await;
                let after = self.whole_in();
                panic!("shard {} is not {what} after {after:?}; a node says {view:?}; {status:?}", shard + 1);
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    async fn whole(&self, client: &Client, shard: usize) {
        let wanted = self.fleet.members(shard);
        self.until_view(client, shard, "whole", |view| view == wanted).await;
    }

    /// Fails a replica's syncs until it is dropped from the view, and restarts it.
    async fn failed_sync(&self, client: &Client, shard: usize, at: usize) {
        let Some(fault) = self.trace(at, "fdatasync:error=EIO") else { return };
        self.tell("fails to sync", at, "");
        let gone: u32 = self.fleet.name(at).trim_start_matches("replica-").parse().unwrap();
        self.until_view(client, shard, "without the replica whose sync failed", |view| !view.contains(&gone)).await;
        end(fault).await;
        self.fleet.kill(at);
        self.fleet.run(at);
    }

    /// Pauses a replica until its subscribers have moved to others.
    async fn frozen(&self, at: usize) {
        self.tell("stopped until readers go on", at, "");
        self.fleet.signal(at, Signal::STOP);
        self.load.grow(1, self.whole_in()).await;
        self.load.until_read(self.whole_in()).await;
        self.fleet.signal(at, Signal::CONT);
    }

    /// Fills a shard until its records move to SSD files, while a replica on a disk cannot grow its area. A trim then
    /// frees the space.
    async fn no_space(&self, shard: usize, at: usize) {
        let client = self.fleet.client(at, Duration::from_secs(2)).await;
        // Before the fault begins: this fails while the metadata is unreachable, and the fault would never end.
        let Ok(log) = client.existing_color(FILLERS[shard].0).await else { return };
        let fault = if self.fleet.is_on_disk(at) { self.trace(at, "fallocate:error=ENOSPC") } else { None };
        self.tell("fills up", at, if fault.is_some() { " and finds no space" } else { "" });
        let (mut last, begun) = (None, Instant::now());
        while begun.elapsed() < Duration::from_secs(4) {
            match log.append(vec![7; 512 << 10]).await {
                Ok(number) => last = Some(number),
                Err(AppendError::Full { .. }) => {
                    self.tell("is full", at, "");
                    break;
                }
                Err(_) => {}
            }
        }
        if let Some(fault) = fault {
            end(fault).await;
        }
        // Retry, or the replicas would stay full.
        let begun = Instant::now();
        while let Some(upto) = last {
            match log.trim(upto).await {
                Ok(_) => break,
                Err(error) => assert!(begun.elapsed() < self.whole_in(), "{error}"),
            }
        }
        // Appends must succeed again.
        while let Err(error) = log.append(vec![7; 512 << 10]).await {
            assert!(begun.elapsed() < self.whole_in(), "no room after a trim up to {last:?}: {error}");
            sleep(Duration::from_millis(20)).await;
        }
        client.close().await;
    }

    /// Kills all replicas of a shard at once, and restarts them in any order.
    async fn blackout(&self, shard: usize, at: usize, seeded: &mut Seeded) {
        self.tell("killed with its whole shard", at, "");
        let mut all = self.fleet.replicas_of(shard);
        all.iter().for_each(|replica| self.fleet.kill(*replica));
        all.rotate_left(seeded.below(REPLICAS as u64) as usize);
        for replica in all {
            sleep(between(seeded, 0, 1500)).await;
            self.fleet.run(replica);
        }
    }

    /// Starts a tracer that fails a replica's system calls on its area. `None` if this machine does not allow it.
    fn trace(&self, at: usize, inject: &str) -> Option<Child> {
        use std::io::{BufRead, BufReader};
        let Some(strace) = tool("strace") else {
            skipped("no `strace` on this machine (apt-get install strace)");
            return None;
        };
        let calls = inject.split(':').next().unwrap();
        let mut said = String::new();
        // Attaching fails if a thread of the process exits at that moment.
        for _ in 0..5 {
            let mut command = Command::new(&strace);
            command.args(["-f", "-o", "/dev/null", "-e", &format!("trace={calls}"), "-e", &format!("inject={inject}")]);
            command.arg("-P").arg(self.fleet.area(at)).args(["-p", &self.fleet.process(at).id().to_string()]);
            let mut child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
            let mut errors = BufReader::new(child.stderr.take().unwrap());
            while errors.read_line(&mut said).unwrap() > 0 {
                if said.contains("attached") {
                    std::thread::spawn(move || std::io::copy(&mut errors, &mut std::io::sink()));
                    return Some(child);
                }
            }
            child.wait().unwrap();
        }
        skipped(&format!("no right to trace a process: {said}"));
        None
    }

    /// Waits until all processes answer, and all replicas are in their views.
    async fn heal(&self) {
        let begun = Instant::now();
        loop {
            (0..self.fleet.count()).for_each(|at| self.fleet.assert_runs(at));
            let status = self.fleet.status().await;
            let views_are_whole = |status: &serde_json::Value| {
                (0..SHARDS).all(|shard| {
                    let members = status["shards"][shard]["members"].as_array().unwrap();
                    let mut members: Vec<u64> = members.iter().map(|member| member.as_u64().unwrap()).collect();
                    members.sort_unstable();
                    members.iter().copied().eq(self.fleet.members(shard).into_iter().map(u64::from))
                })
            };
            if status.as_ref().is_ok_and(|status| status["healthy"] == true && views_are_whole(status)) {
                eprintln!("{:7.3} whole again after {:?}", self.begun.elapsed().as_secs_f64(), begun.elapsed());
                return;
            }
            let after = self.whole_in();
            assert!(begun.elapsed() < after, "the cluster is not whole after {after:?}: {status:?}");
            sleep(Duration::from_millis(100)).await;
        }
    }
}

/// Detaches a tracer.
async fn end(mut fault: Child) {
    let pid = rustix::process::Pid::from_child(&fault);
    rustix::process::kill_process(pid, Signal::INT).unwrap();
    tokio::task::spawn_blocking(move || fault.wait().unwrap()).await.unwrap();
}

async fn run(plan: Plan, fleet: Fleet, duration: Duration, seed: u64) -> Fleet {
    let patient_for = PATIENT * fleet.slowness;
    let client = fleet.client(0, patient_for).await;
    let fillers = FILLERS.iter().map(|(name, owner)| (*name, *owner, 1));
    for (name, owner, width) in COLORS.into_iter().chain(fillers) {
        let spec = ColorSpec::new(name).owner(owner).width(NonZeroU32::new(width));
        client.ensure_color(spec).await.unwrap();
    }
    let load = Rc::new(Load::new(COLORS.iter().map(|(name, ..)| *name)));
    let clients = Clients {
        patient: fleet.client(1, patient_for).await,
        subscriber: fleet.client(2, patient_for).await,
        reader: fleet.client(5, Duration::from_secs(5)).await,
        hasty: Some(fleet.client(4, HASTY).await),
        pipelining: Some(fleet.client(3, HASTY).await),
    };
    // Moves and backups copy what was written, and have to catch up with it.
    let pace = if plan.is_changed { 6 * fleet.slowness * PACE } else { PACE };
    let mut tasks = JoinSet::new();
    for (name, _, width) in COLORS {
        load.spawn(&mut tasks, &clients, name, width, pace);
    }
    load.grow(5, WHOLE * fleet.slowness).await;
    let begun = Instant::now();
    let chaos = Rc::new(Chaos {
        fleet,
        load: Rc::clone(&load),
        begun,
        until: Cell::new(begun + duration),
        busy: RefCell::default(),
        counts: RefCell::default(),
    });
    let seeded = |lane| Seeded::new(seed.wrapping_mul(100).wrapping_add(lane));
    let backups = Rc::new(Backups::default());
    let mut lanes = Vec::new();
    if plan.is_changed {
        chaos.restart_all(seeded(70)).await;
        chaos.until.set(Instant::now() + duration);
        lanes.push(spawn_local(Rc::clone(&chaos).reshape(seeded(71))));
        lanes.push(spawn_local(Rc::clone(&chaos).move_colors(seeded(72))));
        lanes.push(spawn_local(Rc::clone(&backups).take(Rc::clone(&chaos), seeded(73))));
    }
    lanes.push(spawn_local(positions::recreate(Rc::clone(&chaos), seeded(74))));
    lanes.extend((0..SEQUENCERS_AT_ONCE).map(|lane| spawn_local(Rc::clone(&chaos).sequencers(seeded(lane)))));
    lanes.extend(
        (0..SHARDS).map(|shard| {
            spawn_local(Rc::clone(&chaos).replicas(shard, plan.has_small_areas, seeded(50 + shard as u64)))
        }),
    );
    // A fault may last until the cluster makes progress, which may need a process that refused its topology file.
    let restart = async {
        loop {
            (0..chaos.fleet.count()).for_each(|at| chaos.fleet.assert_runs(at));
            sleep(Duration::from_millis(200)).await;
        }
    };
    // A task's panic ends the test at once, before later failures can hide it.
    tokio::select! {
        ended = futures::future::try_join_all(lanes) => drop(ended.unwrap()),
        () = restart => {}
    }
    chaos.heal().await;
    chaos.load.grow(10, chaos.whole_in()).await;
    load.stop();
    tasks.join_all().await;
    let total: usize = load.acknowledged().iter().sum();
    let (unknown, not_appended, counts) = (load.unknown(), load.not_appended.get(), chaos.counts.take());
    eprintln!("{plan:?}: {total} records acknowledged, {unknown} appends unknown, {not_appended} refused; {counts:?}");
    let readers = [chaos.fleet.client(0, patient_for).await, chaos.fleet.client(4, patient_for).await];
    load.judge(&readers).await;
    if plan.is_changed {
        backups.judge(&readers[0]).await;
        for what in changes::ALL.into_iter().chain([backups::TAKEN]) {
            assert!(counts.contains_key(what), "nothing was {what}: {counts:?}");
        }
    }
    // A takeover in flight may have dropped a member since. It must be back before the stores are compared.
    chaos.heal().await;
    let Ok(chaos) = Rc::try_unwrap(chaos) else { panic!("somebody uses the cluster still") };
    chaos.fleet
}

fn chaos(plan: Plan, otherwise: u64) {
    let _turn = exclusive_turn();
    let (seed, duration) = (chaos_seed(), chaos_duration(otherwise));
    eprintln!("FLEXLOG_CHAOS_SEED={seed} FLEXLOG_CHAOS_SECONDS={} {plan:?}", duration.as_secs());
    // A thread of its own: it stays in the client's namespace.
    let test = std::thread::spawn(move || {
        let Some(fleet) = Fleet::start(plan) else { return };
        if let Some(net) = &fleet.net {
            net.enter_client();
        }
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let local = LocalSet::new();
        let fleet = local.block_on(&runtime, run(plan, fleet, duration, seed));
        drop(local);
        drop(runtime);
        let reports = fleet.stop_and_verify();
        for (shard, reports) in reports.chunks(REPLICAS).enumerate() {
            let reports: Vec<_> = reports.iter().map(|(_, report)| report).collect();
            assert_same_records(shard as u64 + 1, &reports);
        }
    });
    if let Err(panic) = test.join() {
        eprintln!("FLEXLOG_CHAOS_SEED={seed} {plan:?} failed");
        std::panic::resume_unwind(panic);
    }
}

const PLAIN: Plan = Plan { is_quic: false, metadata: Metadata::InRoot, is_changed: false, has_small_areas: false };

#[test]
fn a_cluster_bears_chaos_with_the_smallest_areas() {
    chaos(Plan { has_small_areas: true, ..PLAIN }, 6);
}

#[test]
fn a_cluster_bears_chaos_over_tcp() {
    chaos(PLAIN, 12);
}

#[test]
fn a_cluster_bears_chaos_over_quic() {
    chaos(Plan { is_quic: true, ..PLAIN }, 6);
}

#[test]
fn a_cluster_bears_chaos_with_the_metadata_replicated() {
    chaos(Plan { metadata: Metadata::Replicated, ..PLAIN }, 12);
}

#[test]
fn a_cluster_bears_chaos_while_it_is_changed() {
    chaos(Plan { metadata: Metadata::Replicated, is_changed: true, ..PLAIN }, 6);
}

#[cfg(feature = "etcd")]
#[test]
fn a_cluster_bears_chaos_with_the_metadata_in_etcd() {
    chaos(Plan { metadata: Metadata::InEtcd, ..PLAIN }, 12);
}
