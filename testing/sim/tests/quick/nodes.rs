//! Clusters of `flexlog serve` nodes: they survive their faults, and the bugs planted in them are found.

use flexlog_sim::{Bug, Config, Counts, Invariant, run};

use crate::cluster::{is_exhaustive, survives};

fn nodes() -> Config {
    Config { nodes: true, ..Config::default() }
}

#[test]
fn nodes_heal_without_an_operator() {
    let mut acknowledged = 0;
    let mut counts = Counts::default();
    for seed in 1..=if is_exhaustive() { 20 } else { 6 } {
        let report = survives(seed, nodes());
        acknowledged += report.acknowledged;
        counts += report.counts;
    }
    // Runs in which nothing happens would survive too.
    assert!(acknowledged > 0 && counts.placement_actions > 0 && counts.retired_replicas > 0, "{counts:?}");
    if is_exhaustive() {
        let Counts { lost_folders, lost_nodes, zone_faults, added_nodes, removed_nodes, drained_nodes, .. } = counts;
        let faults = [lost_folders, lost_nodes, zone_faults, added_nodes, removed_nodes, drained_nodes];
        assert!(!faults.contains(&0) && counts.stale_actions > 0, "{counts:?}");
        assert!(counts.degradations > 0 && counts.lasting_faults > 0, "{counts:?}");
    }
}

#[test]
fn a_seed_is_one_run() {
    let config = Config { events: 400, ..nodes() };
    assert_eq!(run(2, config), run(2, config));
}

#[test]
fn planted_bugs_are_caught() {
    let bugs = [
        (Bug::FoldersDeletedAtStart, Invariant::LastCopyIsKept),
        (Bug::HandoverIgnored, Invariant::PlacementConverges),
        (Bug::ClaimsOnOwnEvidence, Invariant::MajorityStaysAvailable),
        (Bug::RemovedWithoutDrain, Invariant::LastCopyIsKept),
        (Bug::LostReplicaNotReported, Invariant::PlacementConverges),
        (Bug::ProcessIdChanges, Invariant::PlacementConverges),
    ];
    for (bug, invariant) in bugs.into_iter().take(if is_exhaustive() { bugs.len() } else { 3 }) {
        let config = Config { bug: Some(bug), events: 600, ..nodes() };
        let violation = (1..=100).find_map(|seed| run(seed, config).violation);
        assert_eq!(violation.as_ref().map(|violation| violation.invariant), Some(invariant), "{bug:?}: {violation:?}");
    }
}
