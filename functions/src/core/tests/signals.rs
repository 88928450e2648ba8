//! Named signals, and failed calls that are run again.

use std::time::Duration;

use super::rig::Do::{Changed, Die, Fail, First, Join, Notify, Put, Run, Seq, Signal, Sleep, Write};
use super::rig::{Checked, Rig, same, scripted, seq, untrimmed};
use crate::core::record::{Event, Id};
use crate::planted::Bug;
use crate::{Error, Recipient};

fn send(rig: &mut Rig, id: Id, name: &'static str, value: &'static str) -> Checked<Id> {
    rig.ask(async move |engine| engine.send_signal(&Recipient::Call(id), name, value).await)
}

#[test]
fn a_signal_reaches_earlier_and_later_waits_across_trims_and_crashes() {
    scripted(&[], |rig| {
        let lost_race = First((Signal('b'), Sleep(10)).into());
        let id = rig.start(None, seq([lost_race, Signal('a'), Die(1), Signal('b'), Signal('a')]))?;
        rig.advance(500);
        send(rig, id, "b", "2")?;
        rig.is_trimmed_in(4000)?;
        send(rig, id, "b", "2")?;
        same(send(rig, id, "b", "3").is_err_and(|why| why.contains("only the first counts")), true)?;
        if rig.world.random_below(2) == 0 {
            rig.kill_workers();
        }
        rig.advance(rig.world.random_below(4000));
        send(rig, id, "a", "1")?;
        rig.ends(id, &[1, 2, 1])?;
        same(send(rig, id, "c", "1").is_err_and(|why| why.contains("has ended")), true)
    });
}

#[test]
fn a_loop_over_a_signal_is_stuck_before_it_uses_the_value_again() {
    scripted(&[Bug::RepeatsSignals], |rig| {
        let credits = rig.start(None, Seq(vec![seq([Signal('a'), Run(1)]); 25]))?;
        let joins = rig.start(None, Seq(vec![seq([Join(vec![Sleep(200), Signal('a')]), Run(1)]); 25]))?;
        let sums = rig.start(None, Seq(vec![Signal('a'); 25]))?;
        for id in [credits, joins, sums] {
            send(rig, id, "a", "100")?;
            rig.gets_stuck(id, "in a loop for the signal 'a'")?;
        }
        same([credits, joins].map(|id| rig.effects(id)), [1, 1])
    });
}

#[test]
fn a_signal_can_be_read_again_and_by_many_branches() {
    scripted(&[], |rig| {
        let again = rig.start(None, seq([Signal('a'), Run(1), Signal('a'), Write('x', 1), Run(1)]))?;
        let branches = (1..=4).map(|nth| seq([Sleep(100 * nth), Signal('a'), Run(1)]));
        let gate = rig.start(None, Join(branches.collect()))?;
        send(rig, again, "a", "1")?;
        send(rig, gate, "a", "2")?;
        rig.ends(again, &[1, 1])?;
        rig.ends(gate, &[2; 4])
    });
}

#[test]
fn the_earlier_of_two_signals_wins() {
    scripted(&[Bug::LastSignalWins], |rig| {
        let id = rig.start(None, seq([Sleep(1000), First((Signal('a'), Signal('b')).into())]))?;
        for (name, value) in [("b", "1"), ("b", "2"), ("a", "3")] {
            rig.signal(id, Event::Signal { name: name.to_owned(), value: value.to_owned() })?;
        }
        rig.ends(id, &[1])
    });
}

#[test]
fn a_functions_signal_reaches_one_call_of_a_key_wherever_the_worker_dies() {
    untrimmed(&[Bug::ForgetsRecipient], |rig| {
        let first = rig.start('k', Signal('a'))?;
        let second = rig.start('k', Signal('a'))?;
        let sender = rig.start(None, Notify('k', 'a', 7))?;
        rig.advance(rig.world.random_below(10));
        rig.kill_workers();
        rig.ends(sender, &[])?;
        rig.ends(first, &[7])?;
        rig.advance(1000);
        rig.signal(second, Event::Cancel)?;
        same(rig.end(second)?, Err(Error::Cancelled))?;
        let late = rig.start(None, Notify('k', 'a', 7))?;
        same(rig.end(late)?.is_err_and(|why| why.to_string().contains("no unfinished call")), true)
    });
}

#[test]
fn failed_and_killed_calls_run_again_once_with_their_whole_inputs() {
    scripted(&[], |rig| {
        let long = || Put("k".repeat(1000), 1);
        let failed = rig.start('k', Changed((Fail, long()).into()))?;
        let killed = rig.start(None, Changed((Signal('a'), long()).into()))?;
        let rerun =
            |rig: &mut Rig, id: Id| rig.ask(async move |engine| engine.admin().rerun(id).await).map(|rerun| rerun.id);
        same(rerun(rig, killed).is_err_and(|why| why.contains("unfinished")), true)?;
        rig.advance(1000);
        rig.ask(async move |engine| engine.admin().kill(killed).await)?;
        rig.version = 2;
        rig.kill_workers();
        rig.is_trimmed_in(6000)?;
        for id in [failed, killed] {
            let again = rerun(rig, id)?;
            rig.ends(again, &[])?;
            same(rerun(rig, id)?, again)?;
            same(rerun(rig, again).is_err_and(|why| why.contains("succeeded")), true)?;
        }
        Ok(())
    });
}

#[test]
fn a_delayed_call_gets_signals_from_before_and_after_its_start() {
    scripted(&[], |rig| {
        let id = Id(77);
        let program = seq([Signal('a'), Signal('b'), Signal('c')]);
        rig.ask(|engine| Rig::begin(engine, id, None, program, Some(Duration::from_secs(2))))?;
        send(rig, id, "a", "1")?;
        rig.advance(1900 + rig.world.random_below(150));
        send(rig, id, "b", "2")?;
        rig.kill_workers();
        same(send(rig, id, "a", "9").is_err_and(|why| why.contains("only the first counts")), true)?;
        rig.advance(5000);
        send(rig, id, "c", "3")?;
        rig.ends(id, &[1, 2, 3])
    });
}
