//! Each execution of `docs/internals/edge-protocol.md`: its planted bug is found, and the same seed passes without it.

mod features;

use std::time::Duration;

use flexlog_edge::edge::{self, End, Output};
use flexlog_edge::limits::{READ_BYTES, VALUE_BYTES};
use flexlog_edge::message::{Answer, Lineage, Request, Verdict};
use flexlog_edge::primary;
use flexlog_edge::record::{Term, to_bytes};
use flexlog_edge::run::{Outcome, Source, execute};
use flexlog_edge::system::{CODE, Code, SystemCall};
use flexlog_edge::{CallId, Edge, Exec, Input, Key, Keys, Place, Reply, Value, Versioned, Versions};

use crate::function::{KEYS, Program};
use crate::requests::RequestContent;
use crate::scenario::{Scenario, Setup};
use crate::world::World;
use crate::{Bug, Planted, run, run_scenario};

/// `first` is the first seed that finds it by `invariant`. A change of the cores or the simulator moves that, so later
/// ones are tried too.
fn assert_bug_is_found(
    bug: impl Into<Planted>,
    first: u64,
    invariant: &str,
    adjust: fn(&mut Setup),
    scenario: Scenario,
) {
    let bug = bug.into();
    let violation = |seed, bug| {
        let mut world = World::new(seed, false);
        adjust(&mut world.setup);
        run_scenario(world, scenario, bug).violation
    };
    let finds =
        |seed: &u64| violation(*seed, Some(bug)).is_some_and(|found| found.starts_with(&format!("{invariant}:")));
    let seed = (first..first + 3000).find(finds).expect("no seed finds it");
    println!("{bug:?} is found by seed {seed}");
    assert_eq!(violation(seed, None), None, "seed {seed}");
}

macro_rules! found_by_seed {
    ($($name:ident: $bug:expr, $first:literal, $invariant:literal;)*) => {$(
        #[test]
        fn $name() {
            assert_bug_is_found($bug, $first, $invariant, |_| {}, World::run_with_faults);
        }
    )*};
}

found_by_seed! {
    torn_read: Bug::TornRead, 839, "N6";
    read_then_write: Bug::ReadThenWrite, 0, "N4";
    unread_key: Bug::UnreadKey, 29, "N6";
    recreated_key: Bug::RebornKey, 17, "N1";
    stale_cache_entry: Bug::NeverHealed, 1, "stale cache";
    guessed_version: Bug::GuessedVersion, 30, "N1";
    deposed_reader: Bug::DeposedReader, 1733, "N1";
    late_done: Bug::LateDone, 3, "N2";
    changed_input: Bug::MovedInput, 34, "N6";
    unlocked_write: Bug::OtherKey, 6, "N1";
    write_skew: Bug::WriteSkew, 18, "N1";
    queued_twice: Bug::TwiceInList, 4, "N2";
    late_copy: Bug::LateCopy, 183, "N3";
    forgotten_commit: Bug::ForgottenName, 3, "N2";
    refused_twice: Bug::RefusedTwice, 673, "N3";
    retry_runs_again: Bug::RetryRunsAgain, 12, "N2";
    unlocked_intents: Bug::EarlyService, 18, "N4";
    repeated_batch: Bug::SecondIntent, 1, "N1";
    trimmed_input: Bug::TrimmedInput, 2234, "N3";
    early_trim: Bug::EarlyTrim, 0, "N7";
    gap: Bug::Gap, 87, "N2";
    moved_version: Bug::MovedVersion, 4, "N1";
    two_homes: Bug::TwoHomes, 16, "N7";
    finish_overflows_stack: Bug::SlowFinish, 38, "N6";
    new_code: Bug::NewCode, 459, "N6";
    full_domain: Bug::FullDomain, 111, "N6";
    phantom: Planted::Phantom, 9, "N1";
    unlocked_range: Planted::UnlockedRange, 4, "N1";
    expired_read: Planted::ExpiredRead, 9, "N1";
    alarm_twice: Planted::AlarmTwice, 8, "N9";
    reencoded_retry: Planted::ReencodedRetry, 33, "N2";
    other_caller: Planted::OtherCaller, 1, "N11";
}

#[test]
fn local_random() {
    assert_bug_is_found(
        Planted::LocalRandom,
        0,
        "N6",
        |setup| setup.workload.uses_format_3 = true,
        World::run_with_faults,
    );
}

/// A leader is partitioned from the log while it finishes an intent, and reconnects just when its successor has
/// finished it too.
#[test]
fn same_bytes() {
    let adjust = |setup: &mut Setup| {
        setup.primary.intent_timeout = Duration::from_millis(1);
        setup.work = 2;
    };
    assert_bug_is_found(Bug::SameBytes, 4, "N7", adjust, |world| {
        world.read_all(0)?;
        world.call_function(0, RequestContent::new(None), Program::declaring_a_write());
        world.wait(1000, |world| !world.checker.has_no_intents())?;
        let leader = world.checker.leader;
        world.primaries[leader].partitioned_until = u64::MAX;
        world.restart_edge(0);
        world.wait(5000, |world| world.checker.has_no_intents())?;
        world.primaries[leader].partitioned_until = 0;
        Ok(())
    });
}

/// A leader stops after the first part of a checkpoint, and continues after the first part of its successor's.
#[test]
fn mixed_snapshot() {
    fn next(world: &mut World, what: &str) -> crate::Checked<bool> {
        let before = world.counts.get(what).copied();
        world.wait(2000, |world| world.counts.get(what).copied() > before)
    }
    let adjust = |setup: &mut Setup| {
        setup.primary.checkpoint_bytes = 0;
        setup.primary.part_bytes = 100;
    };
    assert_bug_is_found(Bug::MixedSnapshot, 0, "N3", adjust, |world| {
        world.plan_calls();
        next(world, "checkpoints")?;
        next(world, "parts")?;
        let leader = world.checker.leader;
        world.freeze(leader, 10_000);
        next(world, "checkpoints")?;
        next(world, "parts")?;
        world.freeze(leader, 0);
        world.wait(5000, |_| false).map(drop)
    });
}

/// Every key has the largest value.
struct LargeValues;

impl Source for LargeValues {
    fn get(&mut self, key: &Key) -> Option<Versioned> {
        let value = if **key == *CODE { to_bytes(&Code::of(b"", 1)) } else { vec![0; VALUE_BYTES] };
        Some(Versioned::written(Some(value.into()), Place(1)))
    }

    fn declare(&mut self, _: &Versions, _: &Keys) -> bool {
        true
    }
}

/// The answer to a stale call has all that the primary's run has read.
#[test]
fn oversized_answer() {
    let fits = |bug| {
        flexlog_planted::plant(bug);
        let input = Input { function: "all".into(), once: None, time: Duration::ZERO, bytes: Value::default() };
        let outcome = execute(LargeValues, &input, |mut run, _| {
            let read = (0..40).try_for_each(|key| run.get(&key.to_string()).map(drop));
            (run, read.map(|()| Reply::new(200, Value::default())))
        });
        let verdict =
            Verdict::Ran { reply: outcome.reply().unwrap().clone(), fresh: outcome.reads.into_iter().collect() };
        to_bytes(&verdict).len() <= READ_BYTES + 2 * VALUE_BYTES
    };
    assert_eq!((fits(Some(Bug::EndlessAnswer)), fits(None)), (false, true));
}

const FIRST: (Term, Place) = (Term(1), Place(1));

fn key_a() -> Key {
    KEYS[0].into()
}

fn a_at(version: u64) -> Vec<(Key, Versioned)> {
    vec![(key_a(), Versioned::written(Some(Value::default()), Place(version)))]
}

/// Sends a call whose run has this outcome.
fn send_call(edge: &mut Edge, id: u128, outcome: Outcome) -> Exec {
    edge.begin(Duration::ZERO, CallId(id), SystemCall::Get(key_a()).input());
    edge.ended(CallId(id), outcome);
    let Some(Output::Send(Request::Call(call))) = edge.outputs().pop() else { panic!("no call is sent") };
    call.exec
}

/// An edge that has received a version of a key, at that place.
fn edge_with_a(version: u64) -> Edge {
    let mut edge = Edge::new(edge::Config::default());
    edge.received(Answer::Welcome(Lineage { terms: vec![FIRST], place: Place(1) }));
    let exec = send_call(&mut edge, 1, Outcome::incomplete());
    let verdict = Verdict::Ran { reply: Reply::new(200, Value::default()), fresh: a_at(version) };
    edge.received(Answer::Verdict { exec, copy: 1, place: Place(version), verdict });
    edge
}

#[test]
fn an_edge_keeps_its_cache_only_if_the_new_leaders_log_has_all_places_that_it_knows() {
    let keeps = |mut edge: Edge, successor_begins| {
        send_call(&mut edge, 2, Outcome::incomplete());
        edge.disconnected();
        let terms = vec![FIRST, (Term(2), Place(successor_begins))];
        edge.received(Answer::Welcome(Lineage { terms, place: Place(20) }));
        (edge.cached(&key_a()).is_some(), !edge.outputs().contains(&Output::End(CallId(2), End::Unknown)))
    };
    let pushed_to = |version| {
        let mut edge = edge_with_a(5);
        edge.received(Answer::Written(Place(version), a_at(version)));
        edge
    };
    for edge_at in [edge_with_a, pushed_to] {
        assert_eq!((keeps(edge_at(9), 10), keeps(edge_at(9), 9)), ((true, true), (false, false)));
    }
}

#[test]
fn an_edges_own_write_does_not_replace_a_later_one() {
    let cached_after = |own| {
        let mut edge = edge_with_a(9);
        let writes = [(key_a(), Some(Value::default()))].into();
        let end = Ok(Reply::new(200, Value::default()));
        let exec = send_call(&mut edge, 2, Outcome { writes, end, ..Outcome::incomplete() });
        edge.received(Answer::Verdict { exec, copy: 1, place: Place(10), verdict: Verdict::Valid(Place(own)) });
        edge.cached(&key_a()).unwrap().version
    };
    assert_eq!((cached_after(8), cached_after(10)), (Place(9), Place(10)));
}

#[test]
fn a_pushed_write_keeps_another_edges_run_valid() {
    let stays_valid = |push_bytes| {
        let mut world = World::new(0, false);
        let setup = &mut world.setup;
        setup.primary = primary::Config { push_bytes, domain_bytes: 1 << 20, ..setup.primary.clone() };
        setup.edge.cache_bytes = 1 << 20;
        setup.lost_pushes = 0;
        let scenario: Scenario = |world| {
            world.read_all(1)?;
            let put = SystemCall::Put(key_a(), Some(b"new".to_vec().into()));
            world.call_system(0, put.input(), None);
            world.wait(1000, |_| false)?;
            world.read_all(1)?.then_some(()).ok_or_else(|| "stale".to_owned())
        };
        run_scenario(world, scenario, None).violation
    };
    assert_eq!(stays_valid(1000), None);
    for too_small in [0, 3] {
        assert!(stays_valid(too_small).is_some_and(|violation| violation.contains("stale")));
    }
}

#[test]
fn a_push_adds_no_key_to_a_cache() {
    let mut edge = Edge::new(edge::Config::default());
    edge.received(Answer::Written(Place(1), a_at(1)));
    assert_eq!((edge.cached(&key_a()), edge.cache_bytes()), (None, 0));
}

#[test]
fn old_replies_are_deleted_although_their_deletion_exceeds_the_bound_on_calls() {
    let mut world = World::new(0, false);
    let call_bytes = 2000;
    let once_lifetime = Duration::from_secs(4);
    world.setup.primary = primary::Config { call_bytes, once_lifetime, domain_bytes: 1 << 20, ..world.setup.primary };
    let scenario: Scenario = |world| {
        for key in 0..40 {
            let call = world.call_function(0, RequestContent::new(Some(key)), Program::default());
            world.wait(1000, |world| world.calls[call].end.is_some())?;
        }
        // All replies expire while no primary runs.
        (0..world.primaries.len()).for_each(|at| world.kill(at));
        world.wait(5000, |_| false)?;
        (0..world.primaries.len()).try_for_each(|at| world.start(at))
    };
    assert_eq!(run_scenario(world, scenario, None).violation, None);
}

#[test]
fn seeds_pass() {
    for seed in 0..150 {
        assert_eq!(run(seed, None, false).violation, None, "seed {seed}");
    }
}

#[test]
fn a_seed_is_deterministic() {
    assert_eq!(run(1, None, true), run(1, None, true));
}
