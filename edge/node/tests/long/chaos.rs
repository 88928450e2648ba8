//! Users at three edges, while edges and primaries are killed, stopped and frozen, the log is restarted, and the domain
//! is deployed and moved.
//!
//! Each key counts its writes, and each call that writes leaves a receipt. So the effect of a call is known even if its
//! user got no answer, and a call that commits twice leaves a version without a writer. `FLEXLOG_CHAOS_SECONDS` and
//! `FLEXLOG_CHAOS_SEED` configure a run.

mod tickets;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use flexlog_history::calls::{Call, check};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::process::Signal;
use serde::Deserialize;
use serde_json::json;

use crate::fixture::{Fixture, Process, apps, deploy, edge, request, run, until};

const KEYS: u32 = 12;
const USERS: u64 = 9;
const TICKET_USERS: u64 = 3;
/// The options of a primary.
pub const SETTINGS: [&str; 3] = ["--allow-pause", "--checkpoint-kib", "64"];

#[derive(Deserialize)]
struct Receipt {
    reads: Vec<(String, u64)>,
    writes: Vec<(String, u64)>,
}

#[derive(Default)]
pub struct World {
    pub edges: Mutex<Vec<String>>,
    clock: AtomicU64,
    pub is_stopped: AtomicBool,
    speculated: AtomicU64,
    pub acknowledged_writes: AtomicU64,
}

/// A call, as its user has observed it.
pub struct Attempt {
    name: String,
    called: u64,
    answer: Option<(u64, String)>,
    /// Whether the call may commit although no reply has arrived.
    is_in_doubt: bool,
}

impl World {
    fn now(&self) -> u64 {
        self.clock.fetch_add(1, Ordering::SeqCst)
    }

    fn any_edge(&self, rng: &mut StdRng) -> String {
        let edges = self.edges.lock();
        edges[rng.random_range(0..edges.len())].clone()
    }

    /// Makes a call. One with an idempotency key is sent three times, to random edges.
    fn call(&self, name: String, (read, write): (&[String], &[String]), rng: &mut StdRng) -> Attempt {
        let body = json!({ "name": name, "read": read, "write": write, "declare": rng.random_bool(0.6) }).to_string();
        let has_key = rng.random_bool(0.3);
        let headers = if has_key { format!("idempotency-key: the key of the call {name}\r\n") } else { String::new() };
        let mut attempted = Attempt { name, called: self.now(), answer: None, is_in_doubt: false };
        for _ in 0..if has_key { 3 } else { 1 } {
            let edge = self.any_edge(rng);
            match request(&edge, "POST /d/step", &headers, body.as_bytes()) {
                Some(response) if response.status == 200 => {
                    self.speculated.fetch_add(response.is_speculative().into(), Ordering::Relaxed);
                    let (_, first) = attempted.answer.get_or_insert_with(|| (self.now(), response.body.clone()));
                    assert_eq!(*first, response.body, "a retry of {} has another reply", attempted.name);
                }
                Some(response) if response.status == 503 => {}
                Some(response) if response.status != 504 => panic!("{response:?}"),
                _ => attempted.is_in_doubt = true,
            }
        }
        if attempted.answer.is_some() && !write.is_empty() {
            self.acknowledged_writes.fetch_add(1, Ordering::Relaxed);
        }
        attempted
    }

    pub fn user(&self, user: u64, seed: u64) -> Vec<Attempt> {
        let mut rng = StdRng::seed_from_u64(seed ^ (user << 48));
        let mut calls = Vec::new();
        while !self.is_stopped.load(Ordering::SeqCst) {
            let first = rng.random_range(0..KEYS);
            let keys: Vec<_> =
                (0..rng.random_range(1..=3)).map(|index| format!("k{}", (first + 5 * index) % KEYS)).collect();
            let written = if rng.random_bool(0.4) { rng.random_range(1..=keys.len()) } else { 0 };
            calls.push(self.call(format!("{user}-{}", calls.len()), keys.split_at(keys.len() - written), &mut rng));
            sleep(Duration::from_millis(rng.random_range(0..30)));
        }
        calls
    }

    /// Returns the name and the status of each call.
    fn ticket_user(&self, user: u64, seed: u64) -> Vec<(String, Option<u16>)> {
        let mut rng = StdRng::seed_from_u64(!seed ^ (user << 48));
        let mut calls = Vec::new();
        while !self.is_stopped.load(Ordering::SeqCst) {
            let name = format!("{user}-{:06}", calls.len());
            let edge = self.any_edge(&mut rng);
            let response = request(&edge, &format!("POST /{}/take", tickets::DOMAIN), "", name.as_bytes());
            calls.push((name, response.map(|response| response.status)));
            sleep(Duration::from_millis(rng.random_range(0..100)));
        }
        calls
    }

    /// Checks that the calls are linearizable, by what a new primary finds in the log. The caller has killed all earlier
    /// edges and primaries, so no copy of a call is left.
    pub fn check(&self, primary: &Process, mut attempted: Vec<Attempt>, seed: u64) {
        let mut rng = StdRng::seed_from_u64(seed);
        let last = edge(primary.address(), &["--allow-pause"]);
        *self.edges.lock() = vec![last.address().to_owned()];
        let keys: Vec<_> = (0..KEYS).map(|key| format!("k{key}")).collect();
        let read_all = || {
            Some(self.call(format!("end-{}", self.now()), (&keys, &[]), &mut rng)).filter(|end| end.answer.is_some())
        };
        attempted.push(until("all keys are read", read_all));
        let count = attempted.len();
        let mut in_doubt = 0;
        let committed = |Attempt { name, called, answer, is_in_doubt }| {
            let (returned, receipt) = match answer {
                Some((returned, receipt)) => (Some(returned), receipt),
                None => {
                    in_doubt += u32::from(is_in_doubt);
                    let read_receipt =
                        || Some(last.post(&format!("/d/value/receipt/{name}"))).filter(|found| found.status < 500);
                    let found = Some(until("a receipt is read", read_receipt)).filter(|found| found.status == 200)?;
                    assert!(is_in_doubt, "{name} has committed, and its user was told that nothing was written");
                    (None, found.body)
                }
            };
            let Receipt { reads, writes } = serde_json::from_str(&receipt).unwrap();
            Some(Call { name, called, returned, reads, writes })
        };
        let calls: Vec<Call> = attempted.into_iter().filter_map(committed).collect();
        let speculated = self.speculated.load(Ordering::Relaxed);
        println!("{count} calls, {} committed, {speculated} valid at an edge, {in_doubt} in doubt", calls.len());
        check(&calls).unwrap();
        assert!(speculated > 0 && calls.iter().any(|call| !call.writes.is_empty()));
    }
}

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |value| value.parse().unwrap())
}

#[test]
fn calls_are_linearizable_under_faults() {
    let seconds = setting("FLEXLOG_CHAOS_SECONDS", 8);
    let seed = setting("FLEXLOG_CHAOS_SEED", 1);
    println!("FLEXLOG_CHAOS_SEED={seed}");
    let mut fixture = Fixture::new();
    let mut rng = StdRng::seed_from_u64(seed);
    let world = World::default();
    // An address of its own for each, so that no other socket takes the port while it is down.
    let [high, low] = (std::process::id() as u16).to_be_bytes();
    let mut primaries: Vec<_> =
        (1..=2).map(|index| fixture.primary_at(&format!("127.{high}.{low}.{index}:0"), &SETTINGS)).collect();
    let addresses: Vec<_> = primaries.iter().map(|primary| primary.address().to_owned()).collect();
    let all = addresses.join(",");
    deploy(&all, "d", apps(), &["--allow-pause"]).unwrap();
    deploy(&all, tickets::DOMAIN, fixture.file("tickets.wasm", &tickets::module()), &[]).unwrap();
    let new_edge = |index: usize| edge(&all, &["--allow-pause", "--rtt", ["2ms", "20ms", "70ms"][index]]);
    let mut edges: Vec<Process> = (0..3).map(new_edge).collect();
    edges.iter().for_each(|edge| edge.warm("/d/value/k0").assert_matches(404, ""));
    *world.edges.lock() = edges.iter().map(|edge| edge.address().to_owned()).collect();

    let mut faults = BTreeMap::<_, u32>::new();
    // The users' calls may all fail on an overloaded machine.
    let mut ticket_calls = Vec::new();
    until("a ticket is taken", || {
        let name = format!("x-{:06}", ticket_calls.len());
        let status =
            request(edges[0].address(), &format!("POST /{}/take", tickets::DOMAIN), "", name.as_bytes())?.status;
        ticket_calls.push((name, Some(status)));
        (status == 200).then_some(())
    });
    let attempted: Vec<Attempt> = std::thread::scope(|scope| {
        let world = &world;
        let users: Vec<_> = (0..USERS).map(|user| scope.spawn(move || world.user(user, seed))).collect();
        let ticket_users: Vec<_> =
            (0..TICKET_USERS).map(|user| scope.spawn(move || world.ticket_user(user, seed))).collect();
        let stop_users = StopOnDrop(&world.is_stopped);
        let mut start = Instant::now();
        while start.elapsed().as_secs() < seconds {
            sleep(Duration::from_millis(rng.random_range(500..2500)));
            edges.iter_mut().chain(&mut primaries).for_each(Process::assert_running);
            let primary = rng.random_range(0..2);
            let index = rng.random_range(0..3);
            let millis = rng.random_range(100..2500);
            let freeze = |process: &Process| {
                process.signal(Signal::STOP);
                sleep(Duration::from_millis(millis));
                process.signal(Signal::CONT);
            };
            // A short run has few faults, and would seldom stop an edge. That comes first, and its time does not count.
            let kind = if faults.is_empty() { 13 } else { rng.random_range(0..14) };
            let fault = match kind {
                0..4 | 12 => {
                    let (signal, fault) =
                        if kind == 12 { (Signal::TERM, "primary stopped") } else { (Signal::KILL, "primary killed") };
                    if signal == Signal::TERM {
                        primaries[primary].wait_until_ready();
                    }
                    let (status, log) = primaries.remove(primary).end(signal);
                    assert!(signal == Signal::KILL || status.success(), "{status}: {log}");
                    sleep(Duration::from_millis(millis));
                    // The faults go on while it compiles.
                    primaries.insert(primary, fixture.launch_primary(&addresses[primary], &SETTINGS));
                    fault
                }
                4..6 => {
                    freeze(&primaries[primary]);
                    "primary frozen"
                }
                6..8 => {
                    edges[index] = new_edge(index);
                    world.edges.lock()[index] = edges[index].address().to_owned();
                    "edge killed"
                }
                13 => {
                    let mut stopped = std::mem::replace(&mut edges[index], new_edge(index));
                    world.edges.lock()[index] = edges[index].address().to_owned();
                    stopped.signal(Signal::TERM);
                    stopped.assert_exits_cleanly();
                    "edge stopped"
                }
                8 => {
                    freeze(&edges[index]);
                    "edge frozen"
                }
                9 => {
                    fixture.log.take().unwrap().stop();
                    fixture.start_log();
                    "log restarted"
                }
                10 => run(&["move", "d", "--to", &addresses[primary], "--primary", &all])
                    .map_or("move refused", |_| "moved"),
                _ => deploy(&all, "d", apps(), &["--allow-pause"]).map_or("deployment refused", |_| "deployed"),
            };
            if faults.is_empty() {
                start = Instant::now();
            }
            *faults.entry(fault).or_default() += 1;
        }
        drop(stop_users);
        ticket_calls.extend(ticket_users.into_iter().flat_map(|user| user.join().unwrap()));
        users.into_iter().flat_map(|user| user.join().unwrap()).collect()
    });

    for edge in &edges {
        until("each edge serves", || (edge.post("/d/value/k0").status < 500).then_some(()));
    }
    // Each write has left a key, so a primary that no longer follows the log has fewer.
    let keys_at = |address: &String| {
        let status = run(&["status", "--json", "--primary", address]).ok()?;
        serde_json::from_str::<serde_json::Value>(status.lines().next()?).unwrap()["keys"].as_u64()
    };
    until("the primaries agree", || (keys_at(&addresses[0])? == keys_at(&addresses[1])?).then_some(()));
    edges.iter_mut().chain(&mut primaries).for_each(Process::assert_running);
    primaries.iter_mut().for_each(|primary| primary.wait_until_ready());
    let differs: f64 = primaries.iter().map(|primary| primary.metric("differs")).sum();
    drop((edges, primaries));
    let primary = fixture.primary(&SETTINGS);
    println!("{faults:?}");
    world.check(&primary, attempted, seed);
    tickets::check(primary.address(), &ticket_calls);
    assert_eq!(differs, 0.0);
}

/// Stops the users when it is dropped, even if injecting a fault panics.
pub struct StopOnDrop<'a>(pub &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}
