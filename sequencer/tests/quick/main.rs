#![allow(clippy::unwrap_used, clippy::print_stderr, reason = "tests")]
//! Tests whole trees of positions, leaders and model members under any interleaving of messages: late, lost, or from
//! processes that were replaced without knowing it. Positions are claimed again at any moment. A root with one shard
//! tests a leader most closely. Planted bugs show that the checks can fail.

mod checker;
mod member;
mod process;
mod shape;
mod world;

use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::{RngSeed, TestRunner};
use shape::Seed;
use world::{Coverage, PlantedBug, World};

/// A tree and a list of events, each with two numbers that select its targets.
type Script = (Seed, Vec<(u8, u8, u8)>);

fn trees() -> impl Strategy<Value = Script> {
    let seed =
        (any::<u8>(), prop::collection::vec(any::<u8>(), 1..16)).prop_map(|(size, bytes)| Seed::Tree(size, bytes));
    (seed, prop::collection::vec(any::<(u8, u8, u8)>(), 100..1500))
}

fn one_shard() -> impl Strategy<Value = Script> {
    prop::collection::vec(any::<(u8, u8, u8)>(), 100..1000).prop_map(|steps| (Seed::OneShard, steps))
}

fn run((seed, steps): &Script, bug: PlantedBug) -> Result<Coverage, String> {
    let mut world = World::new(seed, bug);
    let take = if matches!(seed, Seed::OneShard) { World::shard_step } else { World::tree_step };
    for (step, a, b) in steps {
        take(&mut world, *step, *a as usize, *b as usize)?;
    }
    world.finish()?;
    Ok(world.coverage())
}

fn cases() -> u32 {
    if std::env::var_os("FLEXLOG_EXHAUSTIVE").is_some() { 512 } else { 48 }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: cases(), failure_persistence: None, ..ProptestConfig::default() })]
    #[test]
    fn the_rules_hold_in_any_tree_under_any_interleaving(script in trees()) {
        if let Err(violation) = run(&script, PlantedBug::Nothing) {
            prop_assert!(false, "{}", violation);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 512, failure_persistence: None, ..ProptestConfig::default() })]
    #[test]
    fn the_rules_hold_in_one_shard_under_any_interleaving(script in one_shard()) {
        if let Err(violation) = run(&script, PlantedBug::Nothing) {
            prop_assert!(false, "{}", violation);
        }
    }
}

/// A new leader does not know that later appends have overtaken this one, and has the other members pull it while they
/// are full.
#[test]
fn a_late_append_that_one_member_has_does_not_stall_its_session() {
    #[rustfmt::skip]
    let steps = vec![
        (70, 45, 106), (0, 0, 0), (0, 0, 0), (0, 0, 0), (0, 0, 0), (0, 0, 0), (0, 0, 0), (0, 0, 0), (0, 0, 0),
        (0, 0, 0), (0, 0, 0), (0, 0, 0), (0, 0, 0), (0, 0, 0), (0, 0, 0), (0, 0, 0), (0, 0, 0), (0, 0, 0), (0, 0, 0),
        (0, 0, 0), (0, 0, 0), (0, 0, 0), (0, 0, 0), (0, 0, 0), (0, 0, 0), (0, 0, 0), (0, 0, 0), (0, 0, 0), (0, 0, 0),
        (0, 0, 0), (0, 0, 0), (0, 0, 0), (0, 0, 0), (0, 0, 0), (0, 0, 0), (0, 0, 0), (0, 0, 0), (0, 0, 0), (0, 0, 0),
        (0, 0, 0), (0, 0, 0), (0, 0, 0), (0, 0, 0), (0, 0, 0), (250, 0, 0), (0, 0, 0), (0, 0, 0), (0, 0, 0),
        (0, 0, 0), (0, 0, 0), (0, 0, 0), (70, 0, 1), (160, 0, 0), (0, 29, 192), (0, 83, 192), (0, 125, 77),
        (137, 132, 204), (200, 126, 219), (139, 152, 169), (132, 123, 96), (91, 168, 18), (21, 55, 7),
        (134, 102, 145), (229, 102, 120), (255, 201, 233), (20, 223, 151), (19, 172, 172), (34, 29, 49), (7, 57, 204),
        (10, 87, 170), (238, 33, 123), (7, 156, 181), (235, 147, 187), (254, 227, 153), (2, 62, 254), (36, 250, 243),
        (156, 181, 181), (229, 236, 77), (80, 92, 21), (121, 179, 98), (15, 36, 223), (247, 21, 251), (108, 183, 64),
        (21, 10, 78), (34, 9, 76), (95, 57, 15), (227, 55, 228), (252, 132, 233), (21, 244, 236), (11, 149, 235),
        (36, 182, 41), (138, 218, 241), (20, 169, 99), (27, 79, 109), (134, 68, 245), (140, 238, 246), (34, 186, 225),
        (111, 20, 98), (229, 2, 181), (255, 160, 88), (3, 73, 248), (189, 179, 105), (215, 114, 226), (70, 6, 227),
        (183, 225, 199), (142, 42, 166), (93, 184, 92), (38, 168, 125), (112, 16, 141), (199, 230, 164),
        (248, 113, 147), (42, 159, 242), (37, 4, 217), (37, 159, 235), (252, 119, 27), (23, 156, 47), (31, 49, 63),
        (1, 19, 157), (5, 119, 120), (18, 158, 217), (68, 67, 157), (64, 165, 92), (24, 143, 141), (1, 238, 41),
        (57, 37, 16), (28, 217, 69),
    ];
    run(&(Seed::OneShard, steps), PlantedBug::Nothing).unwrap();
}

fn sample(scripts: impl Strategy<Value = Script>, count: usize) -> impl Iterator<Item = Script> {
    let mut runner = TestRunner::deterministic();
    (0..count).filter_map(move |_| Some(scripts.new_tree(&mut runner).ok()?.current()))
}

/// The first violation that a planted bug causes.
fn found(bug: PlantedBug) -> Option<String> {
    sample(trees(), 2000).find_map(|script| run(&script, bug).err())
}

/// A broken invariant, for a bug that only one of many hundred scripts shows. `first_seed` has shown it before.
fn found_from(first_seed: u64, bug: PlantedBug) -> Option<String> {
    (first_seed..first_seed + 5000).find_map(|seed| {
        let mut runner =
            TestRunner::new(ProptestConfig { rng_seed: RngSeed::Fixed(seed), ..ProptestConfig::default() });
        let violation = run(&trees().new_tree(&mut runner).ok()?.current(), bug).err()?;
        eprintln!("seed {seed}: {violation}");
        violation.starts_with('I').then_some(violation)
    })
}

fn found_in_one_shard(bug: PlantedBug) -> Option<String> {
    sample(one_shard(), 100).find_map(|script| run(&script, bug).err())
}

fn coverage(scripts: impl Strategy<Value = Script>) -> Coverage {
    let mut sum = Coverage::default();
    sample(scripts, 100).for_each(|script| sum.add(&run(&script, PlantedBug::Nothing).unwrap()));
    sum
}

#[test]
fn numbering_before_all_members_have_the_record_is_found() {
    assert!(found_in_one_shard(PlantedBug::ForgedReports).is_some_and(|violation| violation.starts_with("I2")));
}

#[test]
fn committing_before_all_members_have_the_entry_is_found() {
    assert!(found_in_one_shard(PlantedBug::ForgedAcks).is_some_and(|violation| violation.starts_with("I2")));
}

#[test]
fn numbering_a_token_twice_is_found() {
    // In some runs the late reports ask for more numbers than an epoch has, and the shard stalls instead.
    let mut violations = sample(one_shard(), 100).filter_map(|script| run(&script, PlantedBug::LateReports).err());
    assert!(violations.any(|violation| violation.starts_with("I1")));
}

#[test]
fn accepting_an_old_parents_grants_is_found() {
    // A child passes the numbers to leaders again, or they are written.
    assert!(found_from(1972, PlantedBug::OldParentsGrants).is_some());
}

#[test]
fn accepting_a_replaced_childs_grants_is_found() {
    assert!(found_from(1154, PlantedBug::OldChildsGrants).is_some());
}

#[test]
fn stable_that_does_not_wait_for_a_child_is_found() {
    assert!(found(PlantedBug::EarlySettle).is_some_and(|violation| violation.starts_with("I6")));
}

#[test]
fn a_split_that_is_off_by_one_is_found() {
    assert!(found(PlantedBug::SplitOffByOne).is_some_and(|violation| violation.starts_with("a split grants")));
}

#[test]
fn requests_answered_out_of_order_are_found() {
    assert!(found(PlantedBug::OutOfOrder).is_some_and(|violation| violation.contains("nothing is in flight")));
}

/// The scripts cover the cases that they are meant to cover.
#[test]
fn runs_are_not_idle() {
    let sum = coverage(trees());
    let Coverage { numbered, wide, holes, ends, tails, merges, lost, full, replaced: [root, inner, leaf] } = sum;
    assert!(numbered > 3000 && wide > 1000 && ends > 200 && tails > 1000 && merges > 20, "{sum:?}");
    assert!(root > 50 && inner > 50 && leaf > 50, "{sum:?}");
    assert!(holes > 3 && lost > 50 && full > 0, "{sum:?}");
}

#[test]
fn runs_of_one_shard_are_not_idle() {
    let sum = coverage(one_shard());
    let Coverage { numbered, holes, ends, tails, full, replaced: [root, ..], .. } = sum;
    assert!(numbered > 1000 && ends > 100 && tails > 100 && root > 200, "{sum:?}");
    assert!(full > 0, "{sum:?}");
    // No grant is lost within one process, and no session is closed while its tokens wait for one.
    assert_eq!(holes, 0, "{sum:?}");
}
