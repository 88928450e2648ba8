//! Calls that only wait, and answers to their promises.

use super::rig::Do::{First, Promise, Read, Run, Sleep};
use super::rig::{call, same, scripted, seq, untrimmed};
use crate::core::promises::Ignored;
use crate::core::record::Event;
use crate::planted::Bug;
use crate::{Error, Mode, PromiseId};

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
        same(rig.workers[0].1.info(answered).map(|call| call.waits_for), Some(format!("promise {answered}-0")))?;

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
