//! Runs seeded schedules of transactions through four gateways of one `flexlog up`, and checks what clients see.
//!
//! The seed gives a `schedule`, whose steps the `driver` takes one at a time. `gateways` freeze at chosen requests to
//! the log, so a race is a sequence of steps. The `ledger` is the checker. Only the gateways' timers are not seeded,
//! and no check depends on them.

mod driver;
mod gateways;
#[path = "../../../tests/common/kafka.rs"]
mod kafka;
mod late;
mod ledger;
mod schedule;

use flexlog_testkit::{Server, first_seed, memory_folder, rounds, turn};
use rand::SeedableRng as _;
use rand::rngs::StdRng;

use self::driver::Driver;
use self::gateways::Planted;
use self::late::Late;
use self::ledger::{Anomaly, Checked};
use self::schedule::{Episode, interleave};
use crate::planted::Bug;

const PARTITIONS: usize = 3;
const PRODUCERS: usize = 2;
/// One seed finds a bug, unless a trim or a crash hides it, or another gateway's timer takes the stalled step first.
const SEEDS_FOR_A_BUG: usize = 10;

/// Each bug, with the anomaly by which it must show.
const BUGS: [(Planted, Anomaly); 10] = [
    (Planted::Switch(Bug::ChecksOnlyAtArrival), Anomaly::StableSticks),
    (Planted::Switch(Bug::NoMarkerWithoutRecords), Anomaly::StableSticks),
    (Planted::Switch(Bug::ReleasesBeforeRemoval), Anomaly::AbortedRead),
    (Planted::Switch(Bug::ReleasesUnchecked), Anomaly::OpenRead),
    (Planted::Switch(Bug::EndsAnyTransaction), Anomaly::OpenRead),
    (Planted::Switch(Bug::MarkerLacksSequence), Anomaly::Doubled),
    (Planted::Switch(Bug::TimeoutKeepsEpoch), Anomaly::Torn),
    (Planted::Switch(Bug::IgnoresFreezes), Anomaly::LateEffect),
    (Planted::Switch(Bug::OverwritesNewer), Anomaly::LateEffect),
    (Planted::HidesHoles, Anomaly::AbortedRead),
];

fn run(seed: u64, planted: Option<Planted>, episodes: impl FnOnce(&mut StdRng) -> Vec<Episode>) -> Checked {
    let _turn = turn();
    let mut rng = StdRng::seed_from_u64(seed);
    let steps = interleave(episodes(&mut rng), &mut rng);
    let folder = memory_folder();
    let log = Server::start(folder.path());
    let mut driver = Driver::start(&log.address, planted, rng);
    for (producer, step) in steps {
        println!("seed {seed}, producer {producer}: {step:?}");
        driver.take(producer, step)?;
    }
    driver.finish()
}

#[test]
fn transactions_are_atomic_under_stalls_crashes_and_late_requests() {
    for seed in (first_seed()..).take(rounds(20)) {
        let episodes = |rng: &mut StdRng| {
            let mut episodes = Vec::from(BUGS.map(|(planted, _)| Episode::aimed_at(planted, rng)));
            episodes.extend(Late::all(rng).into_iter().map(|late| Episode::with_late(late, rng)));
            episodes
        };
        if let Err(violation) = run(seed, None, episodes) {
            panic!("{violation:?}; repeat it with FLEXLOG_EXHAUSTIVE=1 FLEXLOG_SEED={seed}");
        }
    }
}

#[test]
fn each_planted_bug_is_found() {
    for (planted, anomaly) in BUGS {
        let finds = |seed| {
            let outcome = run(seed, Some(planted), |rng| vec![Episode::aimed_at(planted, rng)]);
            println!("{planted:?} with seed {seed}: {outcome:?}");
            outcome.is_err_and(|violation| violation.anomaly == anomaly)
        };
        assert!((first_seed()..).take(SEEDS_FOR_A_BUG).any(finds), "no seed finds {planted:?}");
    }
}
