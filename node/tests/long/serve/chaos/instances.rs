//! Function instances amid the faults. They are cloned, frozen, cut off and ended, also with appends in flight.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;

use flexlog_testkit::nodes::{Nodes, Plan};
use flexlog_testkit::wait::PATIENCE;
use flexlog_testkit::{Seeded, chaos_seed, turn};

use crate::serve::instances::platform::{Instance, Platform};

/// The most instances that are frozen at once. More make one vanish.
const MAX_FROZEN: usize = 8;
/// The pause between two rounds, and the timeout of appends, on an idle machine.
const PACE: Duration = Duration::from_millis(100);
const TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Instances {
    /// The rounds in which every append was acknowledged.
    successes: Arc<AtomicU64>,
    stop: mpsc::Sender<()>,
    thread: JoinHandle<Platform>,
}

impl Instances {
    pub(super) fn start(nodes: &Nodes, seed: u64, max_clones: u64) -> Self {
        let mut platform = Platform::of(nodes);
        platform.timeout = TIMEOUT * nodes.slowness;
        let pace = PACE * nodes.slowness;
        let successes = Arc::new(AtomicU64::new(0));
        let counter = Arc::clone(&successes);
        let (stop, stopped) = mpsc::channel();
        let thread = std::thread::spawn(move || {
            let mut pool =
                Pool { platform: &platform, frozen: Vec::new(), random: Seeded::new(seed), max_clones, round: 0 };
            while stopped.recv_timeout(pace) == Err(RecvTimeoutError::Timeout) {
                match pool.run_round() {
                    Ok(()) => _ = counter.fetch_add(1, Ordering::Relaxed),
                    Err(error) => eprintln!("an instance failed: {error}"),
                }
            }
            drop(pool);
            platform
        });
        Self { successes, stop, thread }
    }

    /// Waits for the success of a round that begins after this call.
    pub(super) fn grow(&self, nodes: &Nodes) {
        let target = self.successes.load(Ordering::Relaxed) + 2;
        nodes.wait_until("instances append", || {
            assert!(!self.thread.is_finished(), "the thread of the instances has panicked");
            self.successes.load(Ordering::Relaxed) >= target
        });
    }

    /// Ends all instances, and checks their history.
    pub(super) fn finish(self, nodes: &Nodes) {
        drop(self.stop);
        let mut platform = self.thread.join().unwrap();
        platform.addresses = nodes.addresses();
        platform.timeout = PATIENCE;
        eprintln!("instances stored {} records", platform.check());
    }
}

struct Pool<'a> {
    platform: &'a Platform,
    frozen: Vec<Instance<'a>>,
    random: Seeded,
    /// In one round.
    max_clones: u64,
    round: u64,
}

impl<'a> Pool<'a> {
    fn one_in(&mut self, count: u64) -> bool {
        self.random.below(count) == 0
    }

    fn take_frozen(&mut self) -> Instance<'a> {
        let index = self.random.below(self.frozen.len() as u64);
        self.frozen.swap_remove(index as usize)
    }

    fn freeze(&mut self, instance: Instance<'a>) {
        if self.one_in(3) {
            instance.lose_connections();
        }
        self.frozen.push(instance);
        if self.frozen.len() > MAX_FROZEN {
            drop(self.take_frozen());
        }
    }

    /// A new or thawed instance and its clones append at once. Returns the first failure.
    fn run_round(&mut self) -> Result<(), String> {
        self.round += 1;
        let round = self.round;
        let is_new = self.frozen.is_empty() || self.one_in(4);
        let mut original = if is_new { self.platform.start()? } else { self.take_frozen() };
        if self.one_in(4) {
            original.submit([format!("{round} before the snapshot")]);
        }
        let mut running = Vec::from_iter((0..self.random.below(self.max_clones + 1)).map(|_| original.snapshot()));
        // A clone that is restored in a later round, perhaps after a fault.
        if self.one_in(2)
            && let Some(clone) = running.pop()
        {
            self.freeze(clone);
        }
        running.push(original);
        let count = 1 + self.random.below(3);
        for instance in &mut running {
            // Two clones append identical bytes in half of the cases.
            let variant = self.random.below(2);
            instance.submit((0..count).map(|index| format!("{round} {variant} {index}")));
        }
        let outcome = self.platform.finish(&mut running);
        for mut instance in running {
            if self.one_in(6) {
                instance.submit([format!("{round} before the freeze")]);
            }
            if self.one_in(10) {
                instance.close();
            } else {
                self.freeze(instance);
            }
        }
        outcome
    }
}

#[test]
fn instances_append_while_each_node_is_killed() {
    let _turn = turn();
    let seed = chaos_seed();
    eprintln!("FLEXLOG_CHAOS_SEED={seed}");
    let nodes = Plan::new(3).start(&["--shards", "1"]);
    let instances = Instances::start(&nodes, seed, 3);
    nodes.kill_in_turn(&instances.successes, || {});
    instances.finish(&nodes);
    nodes.stop_and_compare_stores();
}
