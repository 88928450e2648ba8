//! Limits on concurrency and rate, judged by the log: a call runs from its turn to its end.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::rig::Do::{Join, Promise, Read, Run, Sleep};
use super::rig::{Checked, Rig, call, holds, same, scripted, seq};
use crate::core::journal::TURN;
use crate::core::record::{Entry, Event, Id};
use crate::core::sim::{TIMING, World};
use crate::planted::Bug;
use crate::{Error, Limit};

fn limit(rig: &mut Rig, function: &'static str, limits: Vec<Limit>) -> Checked {
    rig.ask(async move |engine| engine.set_limits(function, &limits).await)
}

fn entries(rig: &Rig) -> Vec<Entry> {
    rig.world.log().iter().map(|(_, payload)| Entry::of(payload).unwrap()).collect()
}

/// The time at which each call began to run, and the most calls that ran at once.
fn runs(rig: &Rig) -> (BTreeMap<Id, u64>, usize) {
    let (mut starts, mut running, mut most) = (BTreeMap::new(), BTreeSet::new(), 0);
    for Entry { at, id, event } in entries(rig) {
        match event {
            Event::Step { position: TURN, .. } => {
                starts.insert(id, at);
                running.insert(id);
            }
            Event::End { .. } => _ = running.remove(&id),
            _ => {}
        }
        most = most.max(running.len());
    }
    (starts, most)
}

/// Kills or pauses a worker now and then, for this long.
fn disturb(rig: &mut Rig, seconds: u64) {
    for _ in 0..seconds {
        rig.advance(1000);
        let (process, _) = rig.workers[rig.world.random_below(rig.workers.len() as u64) as usize];
        match rig.world.random_below(4) {
            0 => rig.world.kill(process),
            1 => rig.world.pause(process, rig.world.random_below(4_000_000)),
            _ => {}
        }
    }
}

fn with_faults(without: &[Bug], script: fn(&mut Rig) -> Checked) {
    holds(|seed| Rig::new(World::new(seed).reliable(), TIMING), 5, without, script);
}

#[test]
fn e34_a_concurrency_limit_holds_across_workers_takeovers_and_trims() {
    with_faults(&[Bug::QueuesByArrival], |rig| {
        rig.wanted = 2;
        limit(rig, "do", vec![Limit::concurrency(2)])?;
        let ids = (0..8).map(|_| rig.start(None, Sleep(3000))).collect::<Checked<Vec<_>>>()?;
        disturb(rig, 12);
        ids.iter().try_for_each(|id| rig.ends(*id, &[]))?;
        let (starts, most) = runs(rig);
        same((starts.len(), most), (8, 2))
    });
}

#[test]
fn e35_a_rate_limit_holds_across_workers_takeovers_and_trims() {
    with_faults(&[Bug::ForgetsPasses], |rig| {
        rig.wanted = 2;
        limit(rig, "keyed.do", vec![Limit::rate(2, Duration::from_secs(6)), Limit::concurrency(3)])?;
        let ids = "aabcde".chars().map(|key| rig.start(key, Read('a'))).collect::<Checked<Vec<_>>>()?;
        disturb(rig, 12);
        ids.iter().try_for_each(|id| rig.ends(*id, &[0]))?;
        let mut starts: Vec<_> = runs(rig).0.into_values().collect();
        starts.sort_unstable();
        same((starts.len(), starts.windows(3).find(|three| three[2] - three[0] < 6000)), (6, None))
    });
}

#[test]
fn a_tenant_that_waits_at_its_own_limit_takes_no_slot_from_others() {
    scripted(&[], |rig| {
        limit(rig, "do", vec![Limit::concurrency(2), Limit::concurrency(1).per("/Sleep")])?;
        (0..3).try_for_each(|_| rig.start(None, Sleep(60_000)).map(drop))?;
        rig.returns(Sleep(10), &[])?;
        same((runs(rig).0.len(), rig.world.now() < 3_000_000), (2, true))
    });
}

#[test]
fn a_queued_call_can_be_cancelled_and_a_higher_limit_applies_to_those_that_wait() {
    scripted(&[], |rig| {
        limit(rig, "do", vec![Limit::concurrency(1)])?;
        rig.start(None, Promise)?;
        let (cancelled, waiting) = (rig.start(None, Run(1))?, rig.start(None, Read('a'))?);
        rig.signal(cancelled, Event::Cancel)?;
        same((rig.end(cancelled)?, rig.effects(cancelled)), (Err(Error::Cancelled), 0))?;
        rig.advance(1500);
        same(
            rig.client.1.admin().info(waiting).is_some_and(|call| call.waits_for.contains("concurrency limit")),
            true,
        )?;
        limit(rig, "do", vec![Limit::concurrency(2)])?;
        rig.ends(waiting, &[0])
    });
}

#[test]
fn a_call_that_would_wait_for_its_callers_slot_fails() {
    scripted(&[], |rig| {
        limit(rig, "do", vec![Limit::concurrency(1)])?;
        let id = rig.start(None, call(None, Read('a')))?;
        same(rig.end(id)?.is_err_and(|error| error.to_string().contains("would wait for itself")), true)
    });
}

#[test]
fn a_cycle_through_keys_and_slots_fails_once_no_holder_can_end() {
    scripted(&[], |rig| {
        let transfer = |millis, to| seq([Sleep(millis), call(to, Read('a'))]);
        limit(rig, "keyed.do", vec![Limit::concurrency(2)])?;
        let holders = [rig.start('a', transfer(1000, 'c'))?, rig.start('b', transfer(2000, 'c'))?];
        // It holds the key that the holders of both slots will need.
        let queued = rig.start('c', Read('a'))?;
        same(rig.end(holders[1])?, Err(Error::Circle))?;
        rig.ends(queued, &[0])?;
        rig.ends(holders[0], &[0])
    });
}

#[test]
fn functions_whose_slots_wait_for_each_other_do_not_hang() {
    scripted(&[], |rig| {
        limit(rig, "do", vec![Limit::concurrency(1)])?;
        limit(rig, "keyed.do", vec![Limit::concurrency(1)])?;
        let one = rig.start(None, seq([Sleep(1000), call('b', Read('a'))]))?;
        let other = rig.start('a', seq([Sleep(2000), call(None, Read('a'))]))?;
        same(rig.end(other)?.is_err_and(|error| error.to_string().contains("slots of its limit")), true)?;
        rig.ends(one, &[0])
    });
}

#[test]
fn a_function_may_call_itself_while_another_slot_becomes_free() {
    scripted(&[], |rig| {
        limit(rig, "do", vec![Limit::concurrency(2)])?;
        rig.returns(Join(vec![call(None, Read('a')); 4]), &[0; 4])
    });
}

/// The shortest time between two starts.
fn shortest_gap(rig: &Rig) -> Option<u64> {
    let starts: BTreeSet<_> = runs(rig).0.into_iter().map(|(id, at)| (at, id)).collect();
    starts.iter().zip(starts.iter().skip(1)).map(|(earlier, later)| later.0 - earlier.0).min()
}

#[test]
fn a_rate_holds_for_calls_that_waited_at_a_later_gate() {
    scripted(&[], |rig| {
        limit(rig, "do", vec![Limit::concurrency(1), Limit::rate(1, Duration::from_secs(1)).per("/Read")])?;
        rig.start(None, Sleep(4000))?;
        let ids = (0..3).map(|_| rig.start(None, Read('a'))).collect::<Checked<Vec<_>>>()?;
        ids.iter().try_for_each(|id| rig.ends(*id, &[0]))?;
        same(shortest_gap(rig) >= Some(1000), true)
    });
}

#[test]
fn a_new_period_or_scope_applies_to_the_calls_that_wait() {
    scripted(&[], |rig| {
        let rate = |seconds| Limit::rate(1, Duration::from_secs(seconds));
        limit(rig, "do", vec![rate(3600)])?;
        let ids = (0..4).map(|_| rig.start(None, Read('a'))).collect::<Checked<Vec<_>>>()?;
        limit(rig, "do", vec![rate(1)])?;
        rig.ends(ids[1], &[0])?;
        limit(rig, "do", vec![rate(2).per("/Read")])?;
        rig.ends(ids[3], &[0])?;
        same((shortest_gap(rig) >= Some(1000), rig.world.now() < 10_000_000), (true, true))
    });
}

#[test]
fn a_rate_keeps_its_calls_and_its_passes_while_another_comes_and_goes() {
    scripted(&[], |rig| {
        let [slow, fast] =
            [(1, 3600), (10, 1)].map(|(calls, seconds)| Limit::rate(calls, Duration::from_secs(seconds)));
        for limits in [vec![slow.clone()], vec![slow.clone()], vec![fast, slow.clone()], vec![slow]] {
            limit(rig, "do", limits)?;
            rig.start(None, Read('a'))?;
            rig.advance(1500);
        }
        same(runs(rig).0.len(), 1)
    });
}

#[test]
fn a_fan_out_is_spread_over_the_workers() {
    with_faults(&[], |rig| {
        rig.wanted = 3;
        rig.advance(1000);
        rig.returns(Join(vec![call(None, Run(1)); 60]), &[])?;
        let mut shares = BTreeMap::new();
        for entry in entries(rig) {
            if let Event::Init(init) = entry.event {
                *shares.entry(init.owner).or_insert(0) += 1;
            }
        }
        same((shares.len(), shares.values().all(|calls| *calls >= 8)), (3, true))
    });
}

#[test]
fn invalid_limits_are_refused_with_the_valid_forms() {
    let second = Duration::from_secs(1);
    for invalid in
        [Limit::concurrency(0), Limit::rate(0, second), Limit::rate(10_001, second), Limit::rate(1, Duration::ZERO)]
    {
        assert!(invalid.check().unwrap_err().contains("expected a concurrency from 1"), "{invalid}");
    }
    assert!(Limit::concurrency(1).per("tenant").check().unwrap_err().contains("'/tenant'"));
    assert_eq!(Limit::rate(5, second).per_key().check(), Ok(()));
}
