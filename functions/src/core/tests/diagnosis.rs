//! Warnings, and the errors that a call keeps.

use super::rig::Do::{Die, Join, Promise, Receive, Signal, Sleep, Tries};
use super::rig::{Outcome, same, scripted, seq};
use crate::Error;
use crate::core::diagnosis::Failure;
use crate::core::record::Event;

#[test]
fn a_repeated_wait_for_a_signal_gets_its_value_and_one_warning() {
    scripted(&[], |rig| {
        let id = rig.start(None, seq([Signal('a'), Signal('a'), Die(1), Sleep(8000)]))?;
        rig.signal(id, Event::Signal { name: "a".to_owned(), value: "7".to_owned() })?;
        rig.advance(5000);
        let warnings = rig.diagnosis(id)?.warnings;
        same(matches!(&warnings[..], [text] if text.contains("waits again for the signal 'a'")), true)?;
        rig.ends(id, &[7, 7])?;
        rig.is_trimmed_in(4000)?;
        same(rig.diagnosis(id)?.warnings, warnings)
    });
}

#[test]
fn a_wait_for_a_message_beside_an_older_one_gets_a_warning() {
    scripted(&[], |rig| {
        let id = rig.start(None, Join(vec![Receive('a'), seq([Sleep(10), Receive('a')])]))?;
        rig.advance(1000);
        same(matches!(&rig.diagnosis(id)?.warnings[..], [text] if text.contains("an earlier wait")), true)
    });
}

#[test]
fn a_cancelled_call_keeps_the_last_error_of_its_effect() {
    scripted(&[], |rig| {
        let busy = Failure { error: "busy".to_owned(), stack: Some("at send".to_owned()) };
        let id = rig.start(None, Tries(u32::MAX, Outcome::Retry))?;
        rig.advance(1000);
        same(rig.diagnosis(id)?.failures, [(0, busy.clone())].into())?;
        if rig.world.random_below(2) == 0 {
            rig.kill_workers();
        }
        rig.signal(id, Event::Cancel)?;
        same(rig.end(id)?, Err(Error::Cancelled))?;
        rig.is_trimmed_in(4000)?;
        same(rig.diagnosis(id)?.failures, [(0, busy)].into())
    });
}

#[test]
fn an_effect_that_succeeds_leaves_no_error() {
    scripted(&[], |rig| {
        let id = rig.start(None, seq([Tries(1, Outcome::NotSent), Promise]))?;
        rig.advance(5000);
        same((rig.effects(id), rig.diagnosis(id)?.is_empty()), (6, true))
    });
}
