//! However a call ends, each message that it has accepted is taken, passed on, or reported.

use std::time::Duration;

use super::messages::{by_key, send};
use super::rig::Do::{Abandon, Fail, Post, Promise, Receive, ReceiveRacing, Seq, Sleep};
use super::rig::{Checked, Rig, holds, same, scripted, seq};
use crate::core::engine::Timing;
use crate::core::record::{Event, Id};
use crate::core::sim::{TIMING, World};
use crate::planted::Bug;

/// The values that an ended call has left, and whether each is held for its key.
fn unread(rig: &mut Rig, id: Id) -> Checked<Vec<(String, bool)>> {
    let journal = rig.ask(async move |engine| engine.admin().journal(id).await)?;
    same(journal.warnings.iter().any(|text| text.contains("unread messages")), !journal.unread.is_empty())?;
    Ok(journal.unread.into_iter().map(|message| (message.value, message.held)).collect())
}

fn kill(rig: &mut Rig, id: Id) -> Checked {
    rig.ask(async move |engine| engine.admin().kill(id).await)
}

/// Calls of one key end all the time, while a function and two kinds of clients send to it and workers die.
fn conversation(rig: &mut Rig) -> Checked {
    rig.wanted = 2;
    let mut calls = Vec::new();
    for _ in 0..12 {
        let takes = rig.world.random_below(3) as usize;
        calls.push(rig.start('k', seq([Seq(vec![Receive('a'); takes]), Sleep(rig.world.random_below(12))]))?);
    }
    let takes_rest = rig.start('k', ReceiveRacing('a', 40))?;
    let sender = rig.start(None, Seq((100..110).map(|value| Post('k', 'a', value)).collect()))?;
    for value in 0..20 {
        let key = (value % 2 == 0).then(|| value.to_string());
        if let Some(key) = key.clone() {
            // A request at a worker that may die at any point, and its repetition.
            let (process, engine) = rig.workers[0].clone();
            rig.world.on(process, async move { _ = engine.send_message(&by_key(), "a", &key, Some(&key)).await });
            rig.advance(rig.world.random_below(12));
            if rig.world.random_below(5) == 0 {
                rig.world.kill(process);
            }
        }
        send(rig, by_key(), value, key.as_deref())?;
    }
    rig.ends(sender, &[])?;
    let mut taken = Vec::new();
    for id in calls {
        taken.extend(rig.end(id)?.map_err(|error| error.to_string())?);
    }
    // These end the last call, and follow any message that came twice.
    for _ in 0..10 + taken.len() {
        send(rig, by_key(), -1, None)?;
    }
    taken.extend(rig.end(takes_rest)?.map_err(|error| error.to_string())?);
    taken.retain(|value| *value >= 0);
    let expected: (Vec<_>, Vec<_>) = ((0..20).collect(), (100..110).collect());
    same(taken.into_iter().partition(|value| *value < 100), expected)
}

#[test]
fn each_message_for_a_key_is_taken_once_and_in_order_across_its_calls() {
    let timing = Timing { retention: Duration::from_secs(600), ..TIMING };
    let bugs = [Bug::DropsLeftovers, Bug::OvertakesHeld, Bug::AcceptsAfterEnd];
    holds(|seed| Rig::new(World::new(seed).reliable(), timing), 10, &bugs, conversation);
}

#[test]
fn messages_for_a_key_outlast_a_failure_a_cancellation_a_kill_and_a_trim() {
    scripted(&[Bug::DropsLeftovers], |rig| {
        let failed = rig.start('k', seq([Sleep(500), Fail]))?;
        let cancelled = rig.start('k', Promise)?;
        let killed = rig.start('k', Promise)?;
        send(rig, by_key(), 1, Some("x"))?;
        same(rig.end(failed)?.is_err(), true)?;
        send(rig, by_key(), 2, None)?;
        rig.signal(cancelled, Event::Cancel)?;
        same(rig.end(cancelled)?.is_err(), true)?;
        send(rig, by_key(), 3, None)?;
        rig.advance(rig.world.random_below(2000));
        kill(rig, killed)?;
        rig.is_trimmed_in(4000)?;
        same(unread(rig, killed)?, vec![("3".to_owned(), true)])?;
        same(send(rig, by_key(), 1, Some("x"))?, failed)?;
        let next = rig.start('k', Seq(vec![Receive('a'); 4]))?;
        send(rig, by_key(), 4, None)?;
        rig.ends(next, &[1, 2, 3, 4])?;
        same(unread(rig, killed)?, Vec::new())
    });
}

#[test]
fn an_unread_message_for_an_id_is_shown_and_its_repetition_refused() {
    scripted(&[Bug::ConfirmsDropped], |rig| {
        let id = rig.start('k', seq([Receive('a'), Sleep(500)]))?;
        send(rig, id, 1, Some("x"))?;
        send(rig, id, 2, Some("y"))?;
        rig.ends(id, &[1])?;
        for _ in 0..2 {
            same(unread(rig, id)?, vec![("2".to_owned(), false)])?;
            same(send(rig, id, 1, Some("x"))?, id)?;
            same(send(rig, id, 2, Some("y")).is_err_and(|why| why.contains("has ended")), true)?;
            rig.is_trimmed_in(4000)?;
        }
        Ok(())
    });
}

#[test]
fn a_delayed_call_reports_its_unread_messages() {
    scripted(&[], |rig| {
        let (killed, ended) = (Id(77), Id(78));
        for id in [killed, ended] {
            rig.ask(|engine| Rig::begin(engine, id, None, Receive('a'), Some(Duration::from_secs(2))))?;
            send(rig, id, 1, Some("x"))?;
            send(rig, id, 2, Some("y"))?;
        }
        kill(rig, killed)?;
        rig.ends(ended, &[1])?;
        same((unread(rig, killed)?.len(), unread(rig, ended)?), (2, vec![("2".to_owned(), false)]))?;
        same(send(rig, ended, 1, Some("x"))?, ended)?;
        same([killed, ended].map(|id| send(rig, id, 2, Some("y")).is_err()), [true; 2])
    });
}

#[test]
fn a_wait_that_is_dropped_with_its_answer_unread_returns_the_message() {
    scripted(&[Bug::KeepsAbandoned], |rig| {
        let first = rig.start('k', seq([Abandon('a', 500), Receive('a'), Abandon('a', 500)]))?;
        let second = rig.start('k', ReceiveRacing('a', 2))?;
        for value in 1..=3 {
            send(rig, by_key(), value, None)?;
        }
        rig.advance(rig.world.random_below(1100));
        rig.kill_workers();
        rig.ends(first, &[1])?;
        rig.ends(second, &[2, 3])
    });
}

#[test]
fn leftovers_may_be_larger_than_an_append() {
    let timing = Timing { pin: Duration::from_secs(600), ..TIMING };
    holds(
        |seed| Rig::new(World::new(seed).reliable(), timing),
        1,
        &[],
        |rig| {
            let id = rig.start('k', Promise)?;
            let value = format!("\"{}\"", "x".repeat(900_000));
            for _ in 0..5 {
                let value = value.clone();
                rig.ask(async move |engine| engine.send_message(&by_key(), "a", &value, None).await)?;
            }
            kill(rig, id)?;
            same(unread(rig, id)? == vec![(value, true); 5], true)
        },
    );
}
