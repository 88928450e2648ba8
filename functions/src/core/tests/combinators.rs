//! Functions made of futures' combinators: their replays, their cancellation and their end.

use std::time::Duration;

use super::rig::Do::{
    self, Any, AnyOk, Else, Fail, Fetch, First, Join, Promise, Read, Run, Settle, Shield, Sleep, StopRetries, Tries,
    Unordered, Write,
};
use super::rig::{Checked, Ended, Outcome, Rig, holds, same, scripted, seq};
use crate::Error;
use crate::core::engine::Timing;
use crate::core::record::Event;
use crate::core::sim::{TIMING, World};
use crate::planted::Bug;

/// A program whose races depend only on the order of its promises' answers.
fn random_program(world: &World, depth: u32) -> Do {
    let part = || random_program(world, depth - 1);
    let parts = || vec![part(), part(), part()];
    match if depth == 0 { world.random_below(8) } else { 8 + world.random_below(11) } {
        0..=2 => Promise,
        3 => seq([Promise, Fail]),
        4 => seq([Run(0), Promise]),
        5 => seq([Promise, Run(0)]),
        6 => seq([Promise, Write('b', 1)]),
        7 => Read('a'),
        8 => First((part(), part()).into()),
        9 => Else((part(), part()).into()),
        10 => Shield(part().into()),
        11 => Join(parts()),
        12 => Settle(parts()),
        13 => Any(parts()),
        14 => AnyOk(parts()),
        15 => Unordered(2, parts()),
        16 => Do::KeepsLoser((part(), part(), seq([Promise, part()])).into()),
        17 => seq([Promise, Do::Pair(false), Promise, part()]),
        _ => seq([part(), part()]),
    }
}

/// Answers promises or cancels, as the seed says. Returns the result, the operations and the number of effects.
fn drive(rig: &mut Rig, program: &Do, seed: u64, replays: bool) -> Checked<(Ended, Vec<String>, u32)> {
    let choices = World::new(seed);
    let id = rig.start(None, program.clone())?;
    let mut runs = 1;
    loop {
        rig.advance(100);
        let journal = rig.ask(async move |engine| engine.admin().journal(id).await)?;
        if journal.result.is_some() {
            same(rig.visits(id, "begun"), runs)?;
            let operations = journal.operations.iter().map(|it| format!("{} {} {:?}", it.position, it.what, it.answer));
            return Ok((rig.end(id)?, operations.collect(), rig.effects(id)));
        }
        if replays {
            rig.drain(rig.workers[0].clone());
            rig.advance(700);
            runs += 1;
        }
        let open: Vec<_> = journal.operations.iter().filter(|it| it.what == "promise" && it.answer.is_none()).collect();
        same(open.is_empty(), false)?;
        let position = open[choices.random_below(open.len() as u64) as usize].position;
        let answer = Event::Answered { position, answer: Ok(position.to_string()) };
        rig.signal(id, if choices.random_below(8) == 0 { Event::Cancel } else { answer })?;
    }
}

#[test]
fn a_random_program_that_is_replayed_after_every_step_equals_one_that_never_is() {
    let seeds = if std::env::var_os("FLEXLOG_EXHAUSTIVE").is_some() { 2000 } else { 30 };
    // Parking would replay both.
    let timing = Timing { pin: Duration::from_secs(600), retention: Duration::from_secs(600), ..TIMING };
    holds(
        |seed| Rig::new(World::new(seed).reliable(), timing),
        seeds,
        &[],
        |rig| {
            let program = random_program(&rig.world, 3);
            let seed = rig.world.random_below(u64::MAX);
            let expected = drive(rig, &program, seed, false)?;
            same(drive(rig, &program, seed, true)?, expected)
        },
    );
}

#[test]
fn e37_effects_whose_arguments_change_places_are_stuck() {
    scripted(&[Bug::ComparesNames], |rig| {
        // The fingerprint comes from the snapshot, and then from the log.
        for replay in [Sleep(2000), Do::Die(1)] {
            for program in [[Fetch(1, 2), Fetch(2, 1), replay.clone()], [Fetch(1, 2), replay, Fetch(2, 1)]] {
                let id = rig.start(None, seq(program))?;
                rig.repaired.push(id);
                rig.advance(8000);
                let why = rig.client.1.admin().info(id).and_then(|call| call.stuck);
                same(why.is_some_and(|why| why.contains("in another order")), true)?;
            }
        }
        Ok(())
    });
}

#[test]
fn an_effect_whose_arguments_were_corrected_keeps_its_result_and_gets_a_warning() {
    scripted(&[], |rig| {
        let id = rig.start(None, seq([Fetch(1, 2), Fetch(1, 2), Do::Die(1), Fetch(1, 2), Do::Die(1)]))?;
        rig.ends(id, &[1, 1, 2])?;
        same(matches!(&rig.diagnosis(id)?.warnings[..], [text] if text.contains("has other arguments")), true)
    });
}

#[test]
fn effects_without_arguments_that_begin_in_another_order_are_stuck() {
    scripted(&[Bug::ComparesNames], |rig| {
        rig.returns(seq([Do::Pair(false), Do::Die(1)]), &[2, 1])?;
        let id = rig.start(None, seq([Do::Pair(true), Do::Die(1)]))?;
        rig.repaired.push(id);
        rig.advance(5000);
        let why = rig.client.1.admin().info(id).and_then(|call| call.stuck);
        same(why.is_some_and(|why| why.contains("another effect's result")), true)
    });
}

#[test]
fn a_kept_loser_that_waits_for_an_older_effect_gets_a_warning() {
    scripted(&[], |rig| {
        let cancel = |rig: &mut Rig, next: Do| {
            let loser = Settle(vec![Promise, Run(3000)]);
            let id = rig.start(None, Do::KeepsLoser((loser, Run(1000), next).into()))?;
            rig.advance(100);
            rig.signal(id, Event::Cancel).map(|_| id)
        };
        let id = cancel(rig, Shield(Run(1).into()))?;
        same((rig.end(id)?, rig.effects(id)), (Ok(Vec::new()), 3))?;
        for ship in [Run(1), seq([Write('a', 1), Run(1)])] {
            let id = cancel(rig, ship)?;
            rig.ends(id, &[])?;
            same(rig.diagnosis(id)?.warnings.iter().filter(|text| text.contains("drop the loser")).count(), 1)?;
        }
        Ok(())
    });
}

#[test]
fn e38_the_loser_of_a_race_does_not_absorb_a_cancellation() {
    scripted(&[Bug::LoserKeepsCancel], |rig| {
        let holds_error = Settle(vec![Promise, Shield(Promise.into())]);
        let handles_error = Else((Promise, Promise).into());
        for loser in [holds_error, handles_error] {
            let pack = seq([Run(1000), Write('a', 1)]);
            let keeps = Do::KeepsLoser((loser.clone(), pack.clone(), Run(1)).into());
            for program in [seq([Any(vec![loser, pack]), Run(1)]), keeps] {
                let id = rig.start(None, program)?;
                rig.advance(100);
                rig.signal(id, Event::Cancel)?;
                same((rig.end(id)?, rig.effects(id)), (Err(Error::Cancelled), 1))?;
            }
        }
        // A join hands the error on, so the compensation works, also with a race of its own.
        let refund = seq([First((Run(1), Promise).into()), Run(1)]);
        let id = rig.start(None, Else((Settle(vec![Promise, Run(1000)]), refund).into()))?;
        rig.advance(100);
        rig.signal(id, Event::Cancel)?;
        same((rig.end(id)?, rig.effects(id)), (Ok(Vec::new()), 3))
    });
}

#[test]
fn e39_a_running_try_outlasts_its_function_and_no_retry_follows() {
    scripted(&[Bug::CutsTries], |rig| {
        let id = rig.start(None, Join(vec![Run(1000), seq([Sleep(10), Fail])]))?;
        same((rig.end(id)?.is_err(), rig.visits(id, "finished")), (true, 0))?;
        rig.advance(1500);
        same(rig.visits(id, "finished"), 1)?;
        // A handler's function returns before the first try, and then before the second.
        for returns in [StopRetries, seq([Sleep(20), StopRetries])] {
            let id = rig.start(None, Join(vec![Tries(u32::MAX, Outcome::Retry), returns]))?;
            same((rig.end(id)?, rig.effects(id)), (Err(Error::failed("busy")), 1))?;
        }
        Ok(())
    });
}
