//! Calls that only wait, and answers to their promises.

use std::time::Duration;

use super::rig::Do::{Add, Consult, First, Promise, Read, Run, Sleep};
use super::rig::{Rig, call, holds, same, scripted, seq, untrimmed};
use crate::core::engine::Timing;
use crate::core::promises::Ignored;
use crate::core::record::Event;
use crate::core::sim::{TIMING, World};
use crate::planted::Bug;
use crate::{Error, Limit, Mode, PromiseId};

#[test]
fn e36_a_parked_call_is_replayed_only_for_its_next_event() {
    scripted(&[Bug::StaysParked, Bug::ParksForever], |rig| {
        let timed = rig.start(None, seq([Run(1), Sleep(12_000), Read('a')]))?;
        let answered = rig.start(None, Promise)?;
        let cancelled = rig.start(None, call(None, Promise))?;
        rig.advance(1000);
        same(rig.workers[0].1.attempt_count(), 0)?;
        rig.kill_workers();
        rig.is_trimmed_in(6000)?;
        rig.switch(Mode::LogReads)?;
        same([timed, answered, cancelled].map(|id| rig.visits(id, "begun")), [1; 3])?;
        same(
            rig.workers[0].1.admin().info(answered).map(|call| call.waits_for),
            Some(format!("promise {answered}-0")),
        )?;

        rig.signal(answered, Event::Answered { position: 0, answer: Ok("7".to_owned()) })?;
        rig.signal(cancelled, Event::Cancel)?;
        rig.advance(6500);
        same(rig.client.1.with_index(|index| index.calls().len()), 0)?;
        rig.ends(answered, &[7])?;
        rig.ends(timed, &[0])?;
        same((rig.end(cancelled)?, rig.effects(timed)), (Err(Error::Cancelled), 1))
    });
}

#[test]
fn an_answer_that_races_the_parking_is_not_missed() {
    scripted(&[], |rig| {
        for millis in 185..200 {
            let id = rig.start(None, Promise)?;
            rig.returns(Sleep(millis), &[])?;
            rig.signal(id, Event::Answered { position: 0, answer: Ok("7".to_owned()) })?;
            rig.ends(id, &[7])?;
        }
        Ok(())
    });
}

#[test]
fn an_ignored_answer_is_reported() {
    untrimmed(&[], |rig| {
        let id = rig.start(None, seq([First((Promise, Sleep(10)).into()), Promise, Promise]))?;
        rig.advance(1000);
        for (position, value, expected) in [
            (0, "1", Some(Ignored::Dropped)),
            (1, "1", Some(Ignored::NoPromise)),
            (2, "2", None),
            (2, "2.0", None),
            (2, "3", Some(Ignored::Answered)),
            (9, "1", Some(Ignored::NoPromise)),
            (3, "4", None),
        ] {
            let answer = Ok(value.to_owned());
            same(rig.ask(async move |engine| engine.resolve(PromiseId { id, position }, answer).await)?, expected)?;
        }
        rig.ends(id, &[2, 4])
    });
}

#[test]
fn an_answer_near_a_timeout_is_accepted_only_if_it_wins() {
    untrimmed(&[], |rig| {
        for millis in 30..55 {
            let id = rig.start(None, seq([First((Promise, Sleep(50)).into()), Consult(20)]))?;
            rig.returns(Sleep(millis), &[])?;
            let answer = Ok("7".to_owned());
            let ignored = rig.ask(async move |engine| engine.resolve(PromiseId { id, position: 0 }, answer).await)?;
            same(rig.end(id)? == Ok(vec![7]), ignored.is_none())?;
        }
        Ok(())
    });
}

#[test]
fn calls_in_a_long_queue_leave_memory_and_get_their_turns() {
    let timing = Timing { pin_again: Duration::from_secs(4), ..TIMING };
    holds(
        |seed| Rig::new(World::new(seed).reliable(), timing),
        1,
        &[],
        |rig| {
            rig.ask(async move |engine| engine.set_limits("do", &[Limit::concurrency(1)]).await)?;
            let mut holders = Vec::new();
            let mut queued = Vec::new();
            for (key, counter) in [(Some('k'), 'a'), (None, 'b')] {
                holders.push((rig.start(key, Promise)?, counter));
            }
            for _ in 0..150 {
                queued.extend([rig.start('k', Add('a', 1))?, rig.start(None, Add('b', 1))?]);
            }
            rig.advance(5000);
            same(rig.workers[0].1.attempt_count() <= 256, true)?;
            rig.kill_workers();
            for (holder, _) in &holders {
                rig.signal(*holder, Event::Cancel)?;
            }
            for id in queued {
                rig.ends(id, &[])?;
            }
            holders.into_iter().try_for_each(|(_, counter)| rig.returns(Read(counter), &[150]))
        },
    );
}

#[test]
fn a_call_whose_effects_a_replay_could_confuse_stays_in_memory() {
    scripted(&[], |rig| {
        let id = rig.start(None, seq([Run(1), Run(1), Sleep(3000)]))?;
        rig.ends(id, &[])?;
        same(rig.visits(id, "begun"), 1)
    });
}
