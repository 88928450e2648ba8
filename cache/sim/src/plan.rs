//! The plan of a seed. Swarm testing: each seed enables a random subset of faults and operations, so
//! that the enabled ones interact often.

use flexlog_cache_core::Millis;
use flexlog_testkit::simulation::Dice;

use crate::erasure::MAX_ORDERS;
use crate::faults::Fault;
use crate::scenarios;
use crate::users::{Grant, STRICT};
use crate::workload::{Kind, Task};

/// The addresses that caches know. Each has at most one site at a time.
pub(crate) const ADDRESSES: usize = 4;
/// The duration of the phase with faults and workload.
pub(crate) const FAULT_PHASE: Millis = 16_000;

#[derive(Debug)]
pub(crate) struct Plan {
    pub(crate) sites: usize,
    pub(crate) has_standbys: bool,
    pub(crate) clients: usize,
    pub(crate) capacity: usize,
    /// The maximum latencies of a frame, a save and a log operation.
    pub(crate) network_delay: Millis,
    pub(crate) disk_delay: Millis,
    pub(crate) log_delay: Millis,
    /// In percent: log operations that fail or have an unknown outcome, and ticks at which a stream is stalled.
    pub(crate) log_failures: u64,
    pub(crate) stalls: u64,
    pub(crate) snapshot_bytes: usize,
    pub(crate) has_tight_limits: bool,
    pub(crate) has_byzantine_client: bool,
    /// The longest pause between two tasks.
    pub(crate) max_task_pause: Millis,
    pub(crate) tasks: Vec<Task>,
    pub(crate) kinds: Vec<Kind>,
    pub(crate) has_lists: bool,
    pub(crate) has_presence: bool,
    pub(crate) has_erasures: bool,
    /// The number of edits above the log's record limit that the workload may still make.
    pub(crate) large_edits: usize,
    pub(crate) names: Vec<usize>,
    pub(crate) faults: Vec<(Millis, Fault)>,
}

impl Plan {
    pub(crate) fn draw(rng: &mut Dice) -> Self {
        let mut tasks = rng.subset(&[Task::Transact, Task::Call, Task::Hold, Task::Release, Task::List], 60);
        tasks.extend([Task::Transact; 5]);
        let mut names = rng.subset(&[0, 1, 2, 3], 50);
        if rng.percent(30) {
            names.extend(rng.subset(&[4, 5, STRICT], 50));
        }
        let mut plan = Self {
            sites: rng.pick(&[1, 2, 2, 2, 3, 3, 3, 4]),
            has_standbys: rng.percent(35),
            clients: rng.pick(&[2, 3, 3, 4]),
            capacity: rng.pick(&[0, 1, 2, 512, 512]),
            network_delay: rng.pick(&[5, 60, 60, 300]),
            disk_delay: rng.pick(&[3, 30, 700]),
            log_delay: rng.pick(&[3, 20, 120]),
            log_failures: rng.pick(&[0, 0, 3, 15]),
            stalls: rng.pick(&[0, 30, 85]),
            snapshot_bytes: rng.pick(&[1, 2000, 64 << 20]),
            has_tight_limits: rng.percent(8),
            has_byzantine_client: rng.percent(15),
            max_task_pause: rng.pick(&[250, 300, 700]),
            tasks,
            kinds: rng.subset(&Kind::ALL, 40),
            has_lists: false,
            has_presence: false,
            has_erasures: false,
            large_edits: 0,
            names,
            faults: Vec::new(),
        };
        let is_scenario = rng.percent(35);
        if is_scenario {
            scenarios::apply(&mut plan, rng);
        }
        let kinds = rng.subset(&FAULTS, 30);
        for _ in 0..rng.below(if is_scenario { 4 } else { 30 }) {
            let fault = rng.pick(&kinds)(rng);
            plan.faults.push((rng.within(200..FAULT_PHASE), fault));
        }
        plan
    }

    /// Adds the features that only some seeds have. The seed's number selects them, not a draw, so that the other seeds
    /// keep finding the rare situations that tests know them for.
    pub(crate) fn add_features(&mut self, seed: u64, rng: &mut Dice) {
        match seed % 20 {
            16 if seed % 200 == 56 => self.add_large_edits(),
            5 | 15 | 16 => self.add_lists(),
            7 => self.has_presence = true,
            12 => self.add_erasures(rng),
            _ => {}
        }
    }

    fn add_erasures(&mut self, rng: &mut Dice) {
        self.add_lists();
        self.has_erasures = true;
        // The procedure's counter must not be reset.
        let names: Vec<usize> = self.names.iter().copied().filter(|name| *name != STRICT).collect();
        // The command repeats an order within seconds, never after months, when sites have forgotten its run.
        let skips_days = self.faults.iter().any(|(_, fault)| matches!(fault, Fault::Days(_)));
        for id in 0..MAX_ORDERS as u8 {
            let order = Fault::Erase { site: rng.below(self.sites), name: rng.pick(&names), id };
            let first = rng.within(2000..FAULT_PHASE);
            self.faults.push((first, order));
            let second = first + rng.within(1..3000);
            if !skips_days {
                self.faults.push((second, order));
            }
        }
    }

    fn add_large_edits(&mut self) {
        self.large_edits = 2;
        self.kinds.push(Kind::Type);
        self.has_tight_limits = false;
    }

    /// Adds lists and deletions. The model does not delete maxima or texts, so those are left out.
    fn add_lists(&mut self) {
        self.has_lists = true;
        self.kinds.retain(|kind| !matches!(kind, Kind::Raise | Kind::Type));
        self.kinds.push(Kind::Count);
    }
}

/// An index of a site, a cache or an address, to be taken modulo their number.
fn any(rng: &mut Dice) -> usize {
    rng.below(840)
}

fn duration(rng: &mut Dice) -> Millis {
    let longest = rng.pick(&[500, 4000, 10_000]);
    rng.within(1..longest)
}

const FAULTS: [fn(&mut Dice) -> Fault; 21] = [
    |rng| Fault::CutSites { from: any(rng), to: any(rng), duration: duration(rng) },
    |rng| Fault::CutSites { from: any(rng), to: any(rng), duration: FAULT_PHASE },
    |rng| Fault::CutCache { client: any(rng), only_replies: rng.percent(60), duration: duration(rng) },
    |rng| Fault::Offline { client: any(rng), duration: duration(rng) },
    |rng| Fault::Hangup { client: any(rng) },
    |rng| Fault::Reconnect { client: any(rng) },
    |rng| Fault::CrashCache { client: any(rng), duration: duration(rng) / 4 },
    |rng| Fault::DiskFails { client: any(rng), duration: duration(rng) },
    |rng| Fault::OtherUser { client: any(rng), duration: duration(rng) },
    |rng| Fault::Tab { client: any(rng) },
    |rng| Fault::Crash { site: any(rng), duration: duration(rng) },
    |rng| Fault::Pause { site: any(rng), duration: duration(rng) },
    |rng| if rng.percent(50) { Fault::Resign { site: any(rng) } } else { Fault::Epoch { site: any(rng) } },
    |rng| Fault::Outage { site: any(rng), duration: duration(rng) },
    |rng| Fault::Days(rng.pick(&[1, 1, 30, 60, 89, 90, 91, 93, 200])),
    |rng| Fault::Clock { site: any(rng), ahead: rng.pick(&[-100, -1, -1, 0, 1, 1]) },
    |rng| {
        let grant = rng.pick(&[Grant::Write, Grant::Read, Grant::Nothing]);
        Fault::Rights { site: any(rng), user: rng.below(2), grant }
    },
    |rng| Fault::Add { source: any(rng) },
    |rng| Fault::Remove { site: any(rng), at: any(rng) },
    |rng| Fault::Destroy { site: any(rng) },
    |rng| if rng.percent(60) { Fault::Backup { site: any(rng) } } else { Fault::Restore },
];
