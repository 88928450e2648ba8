//! Executions around restarts, new code and cancellations. Each passes, and fails without its rule.

use std::sync::Arc;

use futures::FutureExt;

use super::rig::Do::{
    Add, BesidePromise, Changed, Consult, Die, Else, Fail, Named, Promise, Read, Run, Shield, Sleep, Tries, WriteMap,
};
use super::rig::{Checked, Outcome, Rig, call, same, scripted, seq};
use crate::core::calling::NewCall;
use crate::core::engine::Handler;
use crate::core::record::{Event, Id};
use crate::planted::Bug;
use crate::{CallError, Error};

/// Checks that the simulated time is within this range of milliseconds.
fn is_now(rig: &Rig, range: std::ops::Range<u64>) -> Checked {
    let now = rig.world.now() / 1000;
    if range.contains(&now) { Ok(()) } else { Err(format!("it is {now} ms, not within {range:?}")) }
}

#[test]
fn e24_a_cancellation_skips_a_shielded_refund_and_reaches_the_next_wait() {
    scripted(&[Bug::NoShield], |rig| {
        rig.start('a', Sleep(2000))?;
        let refund = Shield(call('a', Add('a', 5)).into());
        let id = rig.start(None, seq([Add('a', -5), Else((Fail, refund).into()), Sleep(9000)]))?;
        rig.advance(500);
        rig.signal(id, Event::Cancel)?;
        rig.kill_workers();
        same(rig.end(id)?, Err(Error::Cancelled))?;
        rig.returns(Read('a'), &[0])
    });
}

#[test]
fn e25_a_promise_that_nobody_awaits_does_not_absorb_a_cancellation() {
    scripted(&[Bug::CancelIsLost], |rig| {
        let id = rig.start(None, BesidePromise(seq([Run(500), Sleep(9000)]).into()))?;
        rig.advance(100);
        rig.signal(id, Event::Cancel)?;
        same(rig.end(id)?, Err(Error::Cancelled))
    });
}

#[test]
fn e26_a_sleep_counts_from_its_start_and_survives_a_takeover() {
    scripted(&[Bug::SleepsFromRecord], |rig| {
        let id = rig.start(None, seq([Consult(2000), Sleep(10_000)]))?;
        let began = rig.world.now() / 1000;
        rig.advance(5000);
        rig.kill_workers();
        rig.ends(id, &[])?;
        is_now(rig, began + 11_990..began + 12_600)
    });
}

#[test]
fn e27_tries_are_counted_across_takeovers() {
    scripted(&[Bug::ForgetsTries], |rig| {
        let id = rig.start(None, Tries(2, Outcome::KillsWorker))?;
        let unknown = Error::failed("its worker stopped during try 2 of 2, so the outcome is unknown");
        same((rig.end(id)?, rig.effects(id)), (Err(unknown), 2))
    });
}

#[test]
fn only_tries_that_were_sent_count_and_a_final_error_ends_them() {
    scripted(&[], |rig| {
        for (outcome, result, effects) in [
            (Outcome::Retry, Err(Error::failed("busy")), 3),
            (Outcome::Final, Err(Error::failed("declined")), 1),
            (Outcome::NotSent, Ok(Vec::new()), 6),
        ] {
            let id = rig.start(None, Tries(3, outcome))?;
            same((rig.end(id)?, rig.effects(id)), (result, effects))?;
        }
        Ok(())
    });
}

#[test]
fn e28_a_young_call_moves_to_new_code_and_its_running_effect_keeps_its_key() {
    scripted(&[Bug::KeysByPosition], |rig| {
        let id = rig.start(None, Changed((Run(150), seq([Read('a'), Run(150)])).into()))?;
        rig.repaired.push(id);
        rig.advance(50);
        rig.kill_workers();
        rig.version = 2;
        rig.advance(3500);
        rig.ask(async move |engine| engine.admin().retry(id, Some(2), None).await)?;
        rig.ends(id, &[0])?;
        same((rig.effects(id), rig.keys_of_effects(id).len()), (2, 1))
    });
}

#[test]
fn changed_code_is_compared_with_open_sleeps_and_promises() {
    scripted(&[], |rig| {
        for (old, was) in [(Sleep(60_000), "sleep"), (Promise, "promise")] {
            rig.kill_workers();
            rig.version = 1;
            // A call that began now would get the version of a worker whose death is not yet known.
            rig.advance(3500);
            let id = rig.start(None, Changed((old, Run(1)).into()))?;
            rig.repaired.push(id);
            rig.advance(4000);
            rig.kill_workers();
            rig.version = 2;
            rig.advance(3500);
            rig.ask(async move |engine| engine.admin().retry(id, Some(2), None).await)?;
            rig.advance(1000);
            let why =
                format!("its code does not match its journal: its operation 0 was '{was}', and is 'run effect' now");
            same((rig.client.1.admin().info(id).and_then(|call| call.stuck), rig.effects(id)), (Some(why), 0))?;
        }
        Ok(())
    });
}

#[test]
fn e29_a_callee_without_a_worker_gets_the_version_of_the_first_that_serves_it() {
    scripted(&[Bug::CallersVersion], |rig| {
        let id = rig.start(None, Named("mail".to_owned()))?;
        rig.is_trimmed_in(3000)?;
        let start = Arc::new(|_, _| async { Ok("[7]".to_owned()) }.boxed());
        rig.workers[0].1.handlers.register(
            "mail",
            7,
            Handler { is_keyed: false, is_replaced: false, knows_seeds: true, check: |_| Ok(()), start },
        );
        rig.ends(id, &[7])
    });
}

#[test]
fn e30_an_idempotency_key_stays_bound_to_its_input() {
    scripted(&[Bug::ForgetsInput], |rig| {
        let program = seq([Sleep(3000), Add('a', 1), Read('a')]);
        let id = rig.start(None, program.clone())?;
        // While the log has its first record, only a pin, its end, and nothing.
        for millis in [0, 2000, 1100, 3000] {
            rig.advance(millis);
            let other = rig.ask_of(rig.client.clone(), |engine| Rig::begin(engine, id, None, Read('b'), None))?;
            same(other, Err(CallError::Other(id)))?;
            same(rig.ask(|engine| Rig::begin(engine, id, None, program.clone(), None))?, false)?;
        }
        rig.ends(id, &[1])
    });
}

#[test]
fn e31_restarts_do_not_delay_a_call_that_only_waits() {
    scripted(&[Bug::BlamesSleepers], |rig| {
        let ids = [rig.start('a', Promise)?, rig.start('a', Read('a'))?];
        for _ in 0..14 {
            // Before the next pin, which would also show that the calls are harmless.
            let takeovers = |rig: &Rig| rig.workers[0].1.metrics.takeovers.get();
            rig.kill_workers();
            let deadline = rig.world.now() + 3_500_000;
            while rig.workers.is_empty() || takeovers(rig) < 2 {
                rig.step();
                same(rig.world.now() < deadline, true)?;
            }
            rig.advance(30);
        }
        rig.signal(ids[0], Event::Answered { position: 0, answer: Ok("1".to_owned()) })?;
        rig.ends(ids[1], &[0])
    });
}

#[test]
fn e32_a_drain_journals_the_running_effect_and_hands_over_at_once() {
    scripted(&[Bug::DrainsAtOnce], |rig| {
        let id = rig.start(None, seq([Run(5000), Run(100)]))?;
        let began = rig.world.now() / 1000;
        rig.wanted = 2;
        rig.advance(1000);
        let draining = rig.workers[0].clone();
        rig.drain(draining.clone());
        rig.advance(100);
        let refused = rig.ask_of(draining, |engine| Rig::begin(engine, Id(9), None, Read('a'), None))?;
        same(matches!(refused, Err(CallError::Unavailable(_))), true)?;
        rig.ends(id, &[])?;
        same(rig.effects(id), 2)?;
        is_now(rig, began + 5000..began + 5700)
    });
}

#[test]
fn the_order_of_an_objects_members_does_not_matter_in_a_replay() {
    scripted(&[], |rig| rig.returns(seq([WriteMap, Die(1)]), &[]));
}

#[test]
fn a_cancellation_reaches_a_callee_that_races_a_timeout() {
    scripted(&[], |rig| {
        let callee = call(None, seq([Sleep(2000), Add('a', 1)]));
        let id = rig.start(None, super::rig::Do::First((callee, Sleep(60_000)).into()))?;
        // Before, while or after the callee begins.
        for _ in 0..rig.world.random_below(60) {
            rig.step();
        }
        rig.signal(id, Event::Cancel)?;
        same(rig.end(id)?, Err(Error::Cancelled))?;
        rig.advance(3000);
        rig.returns(Read('a'), &[0])
    });
}

#[test]
fn an_idempotency_key_stays_bound_to_its_input_while_the_store_is_unreachable() {
    scripted(&[], |rig| {
        let id = rig.start(None, Read('a'))?;
        rig.ends(id, &[0])?;
        rig.is_trimmed_in(3000)?;
        rig.world.break_store(false, true);
        let world = rig.world.clone();
        let other = rig.ask_of(rig.client.clone(), async move |engine| {
            let input = serde_json::to_string(&Read('b')).unwrap();
            let call = NewCall { id, function: "do".to_owned(), key: None, input, trace: None };
            let mut listener = engine.listen(id);
            listener.started = engine.call(call, false, None).await?;
            world.break_store(false, false);
            listener.end().await
        })?;
        same(other, Err(CallError::Other(id)))?;
        same(rig.ask(|engine| Rig::begin(engine, id, None, Read('a'), None))?, false)
    });
}

#[test]
fn a_call_continues_if_a_kill_takes_it_and_is_interrupted() {
    scripted(&[], |rig| {
        let id = rig.start(None, seq([Sleep(2000), Read('a')]))?;
        rig.advance(1000);
        rig.wanted = 2;
        rig.advance(700);
        rig.signal(id, Event::Take { owner: rig.workers[1].1.me, version: None })?;
        rig.ends(id, &[0])
    });
}
