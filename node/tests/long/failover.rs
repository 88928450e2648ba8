//! Standbys of real processes: the holder of a position is killed with `kill -9`, or paused and resumed, while writers
//! append all the time. Appends go on at the standby in a higher epoch, and every color's history is in order and has
//! all that was acknowledged. The metadata is kept by the root's process for leaves and inner positions, and in etcd
//! for the root.

use std::cell::{Cell, RefCell};
use std::num::NonZeroU32;
use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, Instant};

use flexlog_client::{Client, ColorSpec, ReadOutcome};
use flexlog_protocol::SeqNum;
use flexlog_testkit::cluster::{self, ClusterFile, Plan};
use flexlog_testkit::history::{Done, PATIENCE, check, missing, read_all};
use flexlog_testkit::{On, folder, json_lines, turn};
use rustix::process::Signal;
use serde_json::Value;
use tokio::sync::Notify;
use tokio::task::{LocalSet, spawn_local};
use tokio::time::MissedTickBehavior;

const SEQUENCERS: [(&str, Option<&str>); 4] =
    [("root", None), ("inner", Some("root")), ("leaf-1", Some("inner")), ("leaf-2", Some("inner"))];
/// Over TCP, with the metadata in the root's process. `detect_ms` is long enough that a holder which has to wait for one of two
/// cores is not taken for dead.
const PLAN: Plan = Plan {
    sequencers: &SEQUENCERS,
    with_standby: &["leaf-1", "inner"],
    replicas: 3,
    is_quic: false,
    etcd: None,
    settings: "ssd = false\n[failover]\ndetect_ms = 1000",
};

/// What is written to: name, owner, width.
const COLORS: [(&str, &str, u32); 4] =
    [("of-leaf", "leaf-1", 1), ("of-inner", "inner", 1), ("of-root", "root", 1), ("wide", "inner", 2)];
/// Of each color.
const WRITERS: usize = 2;
/// Between two appends of a writer: two cores run all processes.
const PACE: Duration = Duration::from_millis(10);

struct Cluster {
    file: ClusterFile,
    running: cluster::Cluster,
}

impl Cluster {
    fn start(folder: &Path, plan: &Plan<'_>) -> Self {
        let file = plan.write(folder);
        file.make_certificates();
        let mut up = file.up();
        up.env("FLEXLOG_LOG", "flexlog_node::server::position=info,warn");
        let running = cluster::Cluster::start(up);
        let expected = format!("4 sequencers, {} standby", plan.with_standby.len());
        assert!(running.announcement().contains(&expected), "{}", running.announcement());
        Self { file, running }
    }

    fn status(&self) -> Value {
        json_lines(&self.file.run("replica-1", &["status", "--json", "--interval", "0"], "")).remove(0)
    }

    fn status_of(&self, position: &str) -> Value {
        let status = self.status();
        let positions = status["positions"].as_array().unwrap();
        positions.iter().find(|found| found["name"] == position).unwrap().clone()
    }

    /// Asks how a position is until it is as wanted.
    fn until(&self, position: &str, wanted: impl Fn(&Value) -> bool) -> Value {
        let start = Instant::now();
        loop {
            let status = self.status_of(position);
            if wanted(&status) {
                return status;
            }
            assert!(start.elapsed() < PATIENCE, "{status}");
        }
    }

    /// The process that holds a position: its name, and its pid.
    fn holder(&self, position: &str) -> (String, rustix::process::Pid) {
        let status = self.until(position, |status| status["serving"] == true);
        let name = status["holder"].as_str().unwrap().to_owned();
        let pid = self.running.pid(&name);
        (name, pid)
    }
}

/// What writers have done so far, and how others wait for more of it.
#[derive(Default)]
struct Writing {
    /// Of each color, in the order of [`COLORS`], with the moments of the acknowledgements.
    done: RefCell<[Vec<(Done, Instant)>; COLORS.len()]>,
    clock: Cell<u64>,
    more: Notify,
    over: Cell<bool>,
}

impl Writing {
    fn tick(&self) -> u64 {
        self.clock.replace(self.clock.get() + 1)
    }

    async fn write(self: Rc<Self>, client: Client, color: usize, writer: usize) {
        let name = COLORS[color].0;
        let log = client.existing_color(name).await.unwrap();
        let mut turns = tokio::time::interval(PACE);
        turns.set_missed_tick_behavior(MissedTickBehavior::Delay);
        for i in 0.. {
            if self.over.get() {
                return;
            }
            let (payload, sent) = (format!("{name} {writer} {i}"), self.tick());
            let number = log.append(payload.clone()).await.unwrap_or_else(|error| panic!("{payload}: {error}"));
            let done = Done { payload, number, sent, acknowledged: self.tick() };
            self.done.borrow_mut()[color].push((done, Instant::now()));
            self.more.notify_waiters();
            turns.tick().await;
        }
    }

    /// Waits until every color has so many more acknowledgements.
    async fn grow(&self, by: usize) {
        let before: Vec<usize> = self.done.borrow().iter().map(Vec::len).collect();
        let grown = || self.done.borrow().iter().zip(&before).all(|(done, before)| done.len() >= before + by);
        self.wait("more acknowledgements", grown).await;
    }

    /// The highest number of a color.
    fn last(&self, color: usize) -> SeqNum {
        self.done.borrow()[color].iter().map(|(done, _)| done.number).max().unwrap()
    }

    /// Waits until a color has a number in a higher epoch than `before`.
    async fn new_epoch(&self, color: usize, before: SeqNum) {
        self.wait("a higher epoch", || self.last(color).epoch() > before.epoch()).await;
    }

    async fn wait(&self, what: &str, is_so: impl Fn() -> bool) {
        let waiting = async {
            loop {
                let more = self.more.notified();
                if is_so() {
                    return;
                }
                more.await;
            }
        };
        let counts = || self.done.borrow().iter().map(Vec::len).collect::<Vec<_>>();
        tokio::time::timeout(PATIENCE, waiting).await.unwrap_or_else(|_| panic!("no {what}: {:?}", counts()));
    }

    /// The longest time without an acknowledgement of a color around this moment.
    fn gap(&self, color: usize, around: Instant) -> Duration {
        let done = self.done.borrow();
        let last = done[color].iter().map(|(_, at)| *at).filter(|at| *at <= around).max().unwrap_or(around);
        let first = done[color].iter().map(|(_, at)| *at).filter(|at| *at > around).min().unwrap_or(around);
        // What was on its way when the process died may have been acknowledged still.
        let mut moments: Vec<Instant> = done[color].iter().map(|(_, at)| *at).filter(|at| *at >= last).collect();
        moments.sort_unstable();
        let longest = moments.windows(2).take(100).map(|pair| pair[1] - pair[0]).max();
        longest.unwrap_or_default().max(first - last)
    }
}

fn color(name: &str) -> usize {
    COLORS.iter().position(|(color, ..)| *color == name).unwrap()
}

/// Writes to all colors of a cluster while `faults` happen, and checks all histories afterwards.
fn histories_pass<F: Future<Output = ()>>(plan: &Plan<'_>, faults: impl FnOnce(Rc<Cluster>, Rc<Writing>) -> F) {
    let _turn = turn();
    let Some(folder) = folder(On::Tmpfs) else { return };
    let cluster = Rc::new(Cluster::start(folder.path(), plan));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let local = LocalSet::new();
    local.block_on(&runtime, async {
        let first = cluster.file.client(0).await;
        for (name, owner, width) in COLORS {
            let spec = ColorSpec::new(name).owner(owner).width(NonZeroU32::new(width));
            first.ensure_color(spec).await.unwrap();
        }
        let writing = Rc::new(Writing::default());
        let mut writers = Vec::new();
        for writer in 0..WRITERS {
            let client = cluster.file.client(3 * writer + 1).await;
            for color in 0..COLORS.len() {
                writers.push(spawn_local(Rc::clone(&writing).write(client.clone(), color, writer)));
            }
        }
        writing.grow(20).await;
        faults(Rc::clone(&cluster), Rc::clone(&writing)).await;
        writing.grow(20).await;
        writing.over.set(true);
        for writer in writers {
            writer.await.unwrap();
        }
        for (at, done) in writing.done.take().into_iter().enumerate() {
            let name = COLORS[at].0;
            let done: Vec<Done> = done.into_iter().map(|(done, _)| done).collect();
            let reader = cluster.file.client(2).await;
            let read = read_all(&reader, name).await;
            let log = reader.existing_color(name).await.unwrap();
            let mut holes = Vec::new();
            for number in missing(&read) {
                if matches!(log.read(number).await.unwrap(), ReadOutcome::Hole) {
                    holes.push(number);
                }
            }
            if let Err(violation) = check(name, &done, &read, &holes) {
                panic!("{violation}");
            }
        }
    });
    drop(local);
    let Ok(cluster) = Rc::try_unwrap(cluster) else { panic!("somebody uses the cluster still") };
    cluster.running.stop();
}

/// Kills the holder of a position, and waits for the color that it counts for to go on.
async fn kill(cluster: &Cluster, writing: &Writing, position: &str, of: &str) {
    let color = color(of);
    let (name, pid) = cluster.holder(position);
    // No acknowledgements were collected during that query.
    writing.grow(5).await;
    rustix::process::kill_process(pid, Signal::KILL).unwrap();
    let (killed, before) = (Instant::now(), writing.last(color));
    writing.new_epoch(color, before).await;
    writing.grow(10).await;
    eprintln!("{name} was killed: {of} had a gap of {:?}", writing.gap(color, killed));
    let status = cluster.until(position, |status| status["serving"] == true && status["holder"] != name.as_str());
    assert!(status["holder_epoch"].as_u64().unwrap() > u64::from(before.epoch().0), "{status}");
    let standbys = status["standbys"].as_array().unwrap();
    assert_eq!(standbys.len(), 1, "{status}");
    assert_eq!(standbys[0]["name"], name.as_str(), "{status}");
    assert!(standbys[0]["state"].as_str().unwrap().starts_with("not reachable: "), "{status}");
}

fn leaf_and_inner_are_killed(is_quic: bool) {
    let plan = Plan { is_quic, ..PLAN };
    histories_pass(&plan, |cluster, writing| async move {
        kill(&cluster, &writing, "leaf-1", "of-leaf").await;
        kill(&cluster, &writing, "inner", "of-inner").await;
        let status = cluster.status();
        assert_eq!(status["healthy"], false, "two standbys are gone: {status}");
    });
}

#[test]
fn standbys_take_over_from_a_leaf_and_an_inner_position_over_tcp() {
    leaf_and_inner_are_killed(false);
}

#[test]
fn standbys_take_over_from_a_leaf_and_an_inner_position_over_quic() {
    leaf_and_inner_are_killed(true);
}

#[test]
fn a_holder_that_was_stopped_changes_nothing_becomes_a_standby_and_takes_over_again() {
    histories_pass(&PLAN, |cluster, writing| async move {
        for (position, of) in [("leaf-1", "of-leaf"), ("inner", "of-inner")] {
            let color = color(of);
            let (old, pid) = cluster.holder(position);
            rustix::process::kill_process(pid, Signal::STOP).unwrap();
            let before = writing.last(color);
            writing.new_epoch(color, before).await;
            writing.grow(10).await;
            rustix::process::kill_process(pid, Signal::CONT).unwrap();
            let waits = |status: &Value| {
                status["serving"] == true
                    && status["holder"] != old.as_str()
                    && status["standbys"][0]["name"] == old.as_str()
                    && status["standbys"][0]["state"] == "waiting"
            };
            let status = cluster.until(position, waits);
            writing.grow(10).await;
            let epoch = |status: &Value| status["holder_epoch"].as_u64().unwrap();
            assert_eq!(epoch(&cluster.status_of(position)), epoch(&status), "the old holder changed something");

            let (new, killed) = cluster.holder(position);
            assert_ne!(new, old);
            rustix::process::kill_process(killed, Signal::KILL).unwrap();
            let before = writing.last(color);
            writing.new_epoch(color, before).await;
            cluster.until(position, |status| status["serving"] == true && status["holder"] == old.as_str());
            writing.grow(10).await;
        }
    });
}

#[cfg(feature = "etcd")]
#[test]
fn a_standby_takes_over_from_the_root_with_the_metadata_in_etcd() {
    let Some(data) = folder(On::Tmpfs) else { return };
    let Some(etcd) = flexlog_testkit::etcd::Etcd::start(data.path()) else { return };
    let plan = Plan { etcd: Some(&etcd.address), with_standby: &["root", "leaf-1"], ..PLAN };
    histories_pass(&plan, |cluster, writing| async move {
        kill(&cluster, &writing, "root", "of-root").await;
        kill(&cluster, &writing, "leaf-1", "of-leaf").await;
    });
}
