//! Scripted faults that lead to situations which random faults seldom reach. Times, the workload and a few more faults
//! are still drawn, and scenarios are independent of the planted bug.

use flexlog_cache_core::Millis;
use flexlog_testkit::simulation::Dice;

use crate::faults::Fault;
use crate::plan::{FAULT_PHASE, Plan};
use crate::users::Grant;
use crate::workload::{Kind, Task};

/// Faults, each with the time since the one before.
type Scenario = Vec<(Millis, Fault)>;

pub(crate) fn apply(plan: &mut Plan, rng: &mut Dice) {
    let scenarios: [fn(&mut Plan, &mut Dice) -> Scenario; 8] = [
        accepted_then_refused,
        back_after_months,
        two_sites_destroyed,
        one_of_two_destroyed,
        source_destroyed,
        two_are_added,
        home_and_replica_removed,
        all_destroyed,
    ];
    let mut at = 0;
    for (pause, fault) in rng.pick(&scenarios)(plan, rng) {
        at += rng.within(pause * 3 / 4..pause * 5 / 4 + 1);
        plan.faults.push((at, fault));
    }
}

fn cut(from: usize, to: usize, duration: Millis) -> (Millis, Fault) {
    (0, Fault::CutSites { from, to, duration })
}

/// A site accepts transactions without acknowledging them, and the next site refuses them.
fn accepted_then_refused(plan: &mut Plan, rng: &mut Dice) -> Scenario {
    plan.sites = 3;
    plan.clients = 2;
    plan.names = vec![0, 2];
    plan.kinds.extend([rng.pick(&[Kind::Set, Kind::Map, Kind::Type]); 4]);
    let rights = |site| (0, Fault::Rights { site, user: 0, grant: Grant::Read });
    vec![
        rights(1),
        rights(2),
        (2000, Fault::CutCache { client: 0, only_replies: true, duration: 4000 }),
        cut(0, 1, rng.within(4000..10_000)),
        cut(0, 2, rng.within(4000..10_000)),
        cut(1, 2, rng.within(0..8000)),
    ]
}

/// A cache gets no reply, and reconnects after sites have restarted from snapshots or forgotten its run.
fn back_after_months(plan: &mut Plan, rng: &mut Dice) -> Scenario {
    plan.sites = 2;
    plan.snapshot_bytes = 1;
    vec![
        (1500, Fault::CutCache { client: 0, only_replies: true, duration: 2000 }),
        (1500, Fault::Offline { client: 0, duration: 8000 }),
        (500, Fault::Days(rng.pick(&[60, 90, 91, 95, 95]))),
        (4000, Fault::Crash { site: rng.below(2), duration: 100 }),
        (500, Fault::Clock { site: rng.below(2), ahead: -95 }),
    ]
}

/// Two sites are destroyed, and with them transactions that were stable.
fn two_sites_destroyed(plan: &mut Plan, rng: &mut Dice) -> Scenario {
    plan.sites = rng.pick(&[3, 4]);
    let mut scenario = vec![(2000, Fault::Epoch { site: 0 })];
    scenario.extend((2..plan.sites).flat_map(|to| [cut(0, to, FAULT_PHASE), cut(1, to, FAULT_PHASE)]));
    if rng.percent(50) {
        scenario.push((1500, Fault::CutCache { client: 0, only_replies: true, duration: 3000 }));
    }
    scenario.push((2000, Fault::Destroy { site: 0 }));
    scenario.push((0, Fault::Destroy { site: 1 }));
    scenario.extend([(1000, Fault::Remove { site: 0, at: 2 }), (500, Fault::Remove { site: 1, at: 2 })]);
    scenario
}

/// The surviving site does not know of all stable dots.
fn one_of_two_destroyed(plan: &mut Plan, _: &mut Dice) -> Scenario {
    plan.sites = 2;
    vec![(3000, Fault::CutSites { from: 0, to: 1, duration: FAULT_PHASE }), (2000, Fault::Destroy { site: 0 })]
}

/// A new site's source is destroyed while it has records that another existing site lacks.
fn source_destroyed(plan: &mut Plan, _: &mut Dice) -> Scenario {
    plan.sites = 2;
    vec![
        (2000, Fault::Add { source: 0 }),
        (1200, Fault::CutSites { from: 0, to: 1, duration: FAULT_PHASE }),
        (6000, Fault::Destroy { site: 0 }),
    ]
}

/// Two sites are added under the same number, and the older sites are removed.
fn two_are_added(plan: &mut Plan, rng: &mut Dice) -> Scenario {
    plan.sites = 2;
    plan.tasks.extend([Task::Call; 2]);
    let duration = rng.pick(&[2000, FAULT_PHASE]);
    let mut scenario =
        vec![cut(0, 1, duration), cut(1, 0, duration), (500, Fault::Add { source: 0 }), (0, Fault::Add { source: 1 })];
    scenario.extend([(10, Fault::CutSites { from: 0, to: 3, duration }), cut(1, 2, duration)]);
    scenario.extend([(6000, Fault::Destroy { site: 0 }), (0, Fault::Destroy { site: 1 })]);
    scenario.extend([(0, 2), (1, 2), (0, 3), (1, 3)].map(|(site, at)| (100, Fault::Remove { site, at })));
    scenario
}

/// The home is removed, and then the only site that has its last answers, which a third still reads.
fn home_and_replica_removed(plan: &mut Plan, _: &mut Dice) -> Scenario {
    plan.sites = 4;
    plan.tasks.extend([Task::Call; 2]);
    vec![
        (1500, Fault::CutSites { from: 0, to: 1, duration: FAULT_PHASE }),
        cut(0, 3, FAULT_PHASE),
        cut(2, 1, FAULT_PHASE),
        cut(2, 3, 8000),
        (3000, Fault::Remove { site: 0, at: 1 }),
        (2000, Fault::CutSites { from: 1, to: 3, duration: 6000 }),
        (300, Fault::Remove { site: 2, at: 1 }),
    ]
}

/// Only a backup is left.
fn all_destroyed(_: &mut Plan, rng: &mut Dice) -> Scenario {
    vec![
        (4000, Fault::Backup { site: rng.below(4) }),
        (3000, Fault::Restore),
        (3000, Fault::Add { source: rng.below(840) }),
    ]
}
