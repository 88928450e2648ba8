//! Every scenario comes to its end with every seed, and the rule that it is about is caught where it is broken.

use flexlog_sim::{Bug, Config, Invariant, Scenario, Violation, run};

/// Seeds of each scenario, and seeds within which it finds a planted mistake.
const BUG_SEEDS: u64 = 400;

fn seeds() -> u64 {
    if std::env::var_os("FLEXLOG_EXHAUSTIVE").is_some() { 10 } else { 1 }
}

fn played(name: &str, bug: Option<Bug>) -> Config {
    let scenario = Scenario::named(name);
    assert!(scenario.is_some(), "there is no scenario {name}");
    Config { scenario, bug, ..Config::default() }
}

#[test]
fn every_scenario_comes_to_its_end() {
    for scenario in Scenario::all() {
        for seed in 1..=seeds() {
            let report = run(seed, played(scenario.name, None));
            let again = format!(
                "again: cargo run --profile checked -p flexlog-sim -- --scenario {} --from {seed}",
                scenario.name
            );
            assert_eq!(report.violation, None, "{again} --seeds 1");
        }
    }
}

#[test]
fn the_same_seed_plays_the_same_way_and_another_does_not() {
    // One takes as long as many others together.
    for scenario in Scenario::all().into_iter().filter(|scenario| scenario.name != "many-colors-are-idle") {
        let config = played(scenario.name, None);
        let report = run(1, config);
        assert_eq!(report, run(1, config), "{}", scenario.name);
        assert_ne!(report.trace, run(2, config).trace, "{}", scenario.name);
    }
}

#[test]
fn names_are_told_apart_and_executions_come_in_order() {
    let all = Scenario::all();
    let executions: Vec<u32> = all.iter().map(|scenario| scenario.execution).collect();
    assert!(executions.is_sorted_by(|a, b| a < b), "{executions:?}");
    assert!(all.iter().all(|scenario| Scenario::named(scenario.name) == Some(*scenario)));
    assert_eq!(Scenario::named("no such thing"), None);
}

fn first_violation(name: &str, bug: Bug) -> Option<Violation> {
    (1..=BUG_SEEDS).find_map(|seed| run(seed, played(name, Some(bug))).violation)
}

/// Where the rule is broken, the scenario finds it, and not because its script gets stuck.
fn finds(name: &str, bug: Bug) {
    // At some seeds the script notices the bug before an invariant can.
    let mut violations = (1..=BUG_SEEDS).filter_map(|seed| run(seed, played(name, Some(bug))).violation);
    let is_found = violations.any(|violation| violation.invariant != Invariant::Scenario);
    assert!(is_found, "{name} with {bug:?}: {:?}", first_violation(name, bug));
}

/// The mistakes that a scenario is to find.
const FOUND: &[(&str, Bug)] = &[
    ("the-other-side-goes-on", Bug::LocalTail),
    ("the-other-side-goes-on", Bug::ConfirmedByOne),
    ("leaf-follows-the-old-inner-position", Bug::OldParentsGrants),
    ("assignment-on-one-member", Bug::NotTruncated),
    ("seal-during-a-fence", Bug::SealWithoutFence),
    ("seal-during-a-fence", Bug::EntriesDurableWhenFenceStarts),
    ("learner-outlives-the-old-members", Bug::JoinsEarly),
    ("learner-outlives-the-old-members", Bug::LosesCopies),
    ("positions-die-together", Bug::WrongEpochEnd),
    ("positions-die-together", Bug::ReportsCutShort),
    ("torn-entry-and-a-whole-one-behind", Bug::LyingFences),
    ("image-of-yesterday", Bug::OlderImage),
    ("shards-settle-apart", Bug::SettledWhenGranted),
    ("failovers-beside-a-lost-shard", Bug::MissingShardNotNamed),
    ("failovers-beside-a-lost-shard", Bug::LookupOmitsShards),
    ("failovers-beside-a-lost-shard", Bug::LookupsDropped),
    ("cut-off-with-grants", Bug::OldParentsGrants),
    ("added-member-is-all-that-is-reached", Bug::JoinsEarly),
    ("no-number-before-the-new-view", Bug::NumbersBeforeNewView),
    ("epoch-ends-twice", Bug::EpochEndsDiffer),
    ("epoch-ends-twice", Bug::WrongEpochEnd),
    ("assignment-before-its-record", Bug::AcksOnArrival),
    ("session-on-one-member", Bug::SessionToldEarly),
    ("checkpoint-below-what-is-taken-back", Bug::NotTruncated),
    ("trimmed-before-all-went-down", Bug::CommitForgotten),
    ("checkpoint-below-what-is-taken-back", Bug::LastsNotTakenBack),
    ("decided-and-nobody-told", Bug::PassesWhatWaits),
    ("commits-what-was-given-up", Bug::DecidedAsWished),
    ("clone-repeats-a-void-token", Bug::CloneGetsVoidOutcome),
    ("pulls-from-two-peers", Bug::PullsOvertake),
    ("segment-outlives-its-file", Bug::RepairedDamageReturns),
    ("joins-under-load", Bug::DonorPinsNothing),
    ("many-colors-are-idle", Bug::ChangesBeginTooLate),
];

#[test]
fn scenarios_find_what_breaks_their_rules() {
    FOUND.iter().for_each(|(name, bug)| finds(name, *bug));
}

#[test]
fn bugs_of_idling_forgetting_restoring_and_recalling_break_their_own_invariants() {
    for (name, bug, invariant) in [
        ("many-colors-are-idle", Bug::ColorsStayActive, Invariant::IdleColorsCostNothing),
        ("forgotten-and-created-again", Bug::ForgottenEpochIgnored, Invariant::PositionsAreNotReused),
        ("forgotten-and-created-again", Bug::ForgottenByOneShard, Invariant::ForgottenStaysGone),
        ("forgotten-and-created-again", Bug::ForgottenWhileForwarded, Invariant::ForgottenStaysGone),
        ("forgotten-and-created-again", Bug::StaleCopyTrusted, Invariant::ForgottenStaysGone),
        ("restored-into-its-cluster", Bug::RestoredInOldEpoch, Invariant::PositionsAreNotReused),
        ("shard-is-given-up", Bug::GivenUpShardStillLed, Invariant::LostShardStopsNoOther),
        ("drained-replica-is-recalled", Bug::RecalledReplicaNotAnnounced, Invariant::Liveness),
    ] {
        let violation = first_violation(name, bug);
        assert_eq!(violation.as_ref().map(|it| it.invariant), Some(invariant), "{bug:?}: {violation:?}");
    }
}
