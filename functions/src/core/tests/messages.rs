//! Messages: each is taken once and in order, whatever is repeated, raced or killed.

use std::time::Duration;

use super::rig::Do::{Consult, Die, Else, First, Join, Post, Promise, Receive, ReceiveRacing, Seq, Signal, Sleep};
use super::rig::{Checked, Rig, holds, same, scripted, seq};
use crate::core::engine::Timing;
use crate::core::messages::RECEIPTS;
use crate::core::record::{Entry, Event, Id};
use crate::core::sim::{TIMING, World};
use crate::planted::Bug;
use crate::{CallError, Recipient};

pub fn send(rig: &mut Rig, to: impl Into<Recipient>, value: i64, key: Option<&str>) -> Checked<Id> {
    let (to, key) = (to.into(), key.map(str::to_owned));
    rig.ask(async move |engine| engine.send_message(&to, "a", &value.to_string(), key.as_deref()).await)
}

pub fn by_key() -> Recipient {
    Recipient::Key { function: "keyed.do".to_owned(), key: "k".to_owned() }
}

#[test]
fn each_message_is_taken_once_and_in_order_whatever_fails() {
    holds(
        |seed| Rig::new(World::new(seed), TIMING),
        20,
        &[Bug::RepeatsMessages, Bug::MessageFollowsOthers],
        |rig| {
            rig.wanted = 2;
            let id = rig.start('k', ReceiveRacing('a', 20))?;
            let sender = rig.start(None, Seq((100..110).map(|value| Post('k', 'a', value)).collect()))?;
            for value in 0..10 {
                let key = value.to_string();
                // A request at a worker that may die at any point, and its repetition.
                let (process, engine) = rig.workers[0].clone();
                let first = key.clone();
                rig.world
                    .on(process, async move { _ = engine.send_message(&by_key(), "a", &first, Some(&first)).await });
                rig.advance(rig.world.random_below(6));
                if rig.world.random_below(3) == 0 {
                    rig.world.kill(process);
                }
                same(send(rig, by_key(), value, Some(&key))?, id)?;
                let pause = [0, 30, 1000][rig.world.random_below(3) as usize];
                rig.advance(pause);
            }
            rig.ends(sender, &[])?;
            let taken = rig.end(id)?.map_err(|error| error.to_string())?;
            let expected: (Vec<_>, Vec<_>) = ((0..10).collect(), (100..110).collect());
            same(taken.into_iter().partition(|value| *value < 100), expected)
        },
    );
}

#[test]
fn a_wait_that_is_dropped_or_cancelled_takes_no_message() {
    scripted(&[], |rig| {
        let lost_race = First((Receive('a'), Sleep(10)).into());
        let cancelled = Else((Receive('a'), Sleep(500)).into());
        let id = rig.start(None, seq([lost_race, cancelled, Join(vec![Receive('a'), Receive('a')]), Die(1)]))?;
        rig.advance(1000);
        rig.signal(id, Event::Cancel)?;
        send(rig, id, 1, None)?;
        send(rig, id, 2, None)?;
        rig.ends(id, &[1, 2])?;
        same(rig.diagnosis(id)?.warnings, Vec::new())
    });
}

#[test]
fn a_repeated_message_does_not_reach_the_next_call_of_its_key() {
    scripted(&[], |rig| {
        let first = rig.start('k', Receive('a'))?;
        let second = rig.start('k', Receive('a'))?;
        same(send(rig, by_key(), 1, Some("x"))?, first)?;
        rig.ends(first, &[1])?;
        same(send(rig, by_key(), 1, Some("x"))?, first)?;
        rig.is_trimmed_in(4000)?;
        same(send(rig, by_key(), 1, Some("x"))?, first)?;
        same(send(rig, by_key(), 9, Some("x")).is_err_and(|why| why.contains("another value")), true)?;
        same(send(rig, first, 9, None).is_err_and(|why| why.contains("has ended")), true)?;
        same(send(rig, by_key(), 2, Some("y"))?, second)?;
        rig.ends(second, &[2])
    });
}

#[test]
fn an_expired_idempotency_key_takes_another_value() {
    scripted(&[], |rig| {
        let id = rig.start(None, seq([Receive('a'), Receive('a')]))?;
        send(rig, id, 1, Some("x"))?;
        rig.is_trimmed_in(4000)?;
        rig.world.expire(RECEIPTS);
        send(rig, id, 2, Some("x"))?;
        rig.ends(id, &[1, 2])
    });
}

#[test]
fn a_delayed_call_gets_its_messages_in_order() {
    scripted(&[], |rig| {
        let id = Id(77);
        rig.ask(|engine| Rig::begin(engine, id, None, ReceiveRacing('a', 12), Some(Duration::from_secs(2))))?;
        for value in 0..12 {
            same(send(rig, id, value, Some(&value.to_string()))?, id)?;
            if value == 4 {
                rig.advance(1900 + rig.world.random_below(60));
            }
        }
        rig.ends(id, &(0..12).collect::<Vec<_>>())
    });
}

#[test]
fn a_retry_from_an_earlier_wait_takes_its_messages_again() {
    scripted(&[], |rig| {
        let id = rig.start(None, seq([Receive('a'), Receive('a'), Receive('a'), Receive('a')]))?;
        rig.repaired.push(id);
        for value in 1..=3 {
            send(rig, id, value, None)?;
        }
        rig.advance(2000);
        rig.ask(async move |engine| engine.admin().retry(id, None, Some((1, None))).await)?;
        send(rig, id, 4, None)?;
        rig.ends(id, &[1, 2, 3, 4])
    });
}

#[test]
fn a_sender_whose_handler_is_silent_holds_up_no_other() {
    scripted(&[], |rig| {
        let id = rig.start('k', Promise)?;
        // Some of these consult their handlers in the middle of sending.
        for millis in 0..20 {
            rig.start(None, Join(vec![Post('k', 'a', 1), seq([Sleep(millis), Consult(600_000)])]))?;
            rig.advance(50);
        }
        let worker = rig.workers[0].clone();
        same(rig.ask_of(worker, async move |engine| engine.send_message(&by_key(), "a", "2", None).await)?, Ok(id))
    });
}

#[test]
fn a_full_inbox_refuses_messages_until_one_is_taken() {
    let timing = Timing { pin: Duration::from_secs(600), ..TIMING };
    holds(
        |seed| Rig::new(World::new(seed).reliable(), timing),
        1,
        &[],
        |rig| {
            let id = rig.start(None, seq([Signal('s'), Else((Receive('a'), Promise).into())]))?;
            let send_large = |rig: &mut Rig| {
                let value = format!("\"{}\"", "x".repeat(1_000_000));
                let client = rig.client.clone();
                rig.ask_of(client, async move |engine| engine.send_message(&id.into(), "a", &value, None).await)
            };
            for _ in 0..16 {
                same(send_large(rig)?, Ok(id))?;
            }
            same(matches!(send_large(rig)?, Err(CallError::Full(_))), true)?;
            rig.signal(id, Event::Signal { name: "s".to_owned(), value: "0".to_owned() })?;
            rig.advance(100);
            same(send_large(rig)?, Ok(id))
        },
    );
}

#[test]
fn the_pins_of_a_call_with_messages_have_the_format_of_messages() {
    scripted(&[], |rig| {
        let with = rig.start(None, Promise)?;
        let without = rig.start(None, Promise)?;
        send(rig, with, 1, None)?;
        rig.is_trimmed_in(4000)?;
        let log = rig.world.log();
        let format_of_last_pin = |id: Id| {
            let is_pin = |entry: Entry| entry.id == id && matches!(entry.event, Event::Pin(_));
            log.iter().rfind(|(_, payload)| Entry::of(payload).is_ok_and(is_pin)).map(|(_, payload)| payload[0])
        };
        same([with, without].map(format_of_last_pin), [Some(5), Some(3)])
    });
}

#[test]
fn a_message_costs_no_more_after_ten_times_as_many() {
    let timing = Timing { pin: Duration::from_secs(600), retention: Duration::from_secs(600), ..TIMING };
    holds(
        |seed| Rig::new(World::new(seed).reliable(), timing),
        1,
        &[Bug::LoadsForEachMessage],
        |rig| {
            let id = rig.start(None, Seq(vec![Receive('a'); 400]))?;
            let mut sent = 0;
            // The records that are read and appended for the last 20 of so many messages.
            let mut cost_at = |count: i64| {
                let mut before = 0;
                let records = |rig: &Rig| rig.world.records_read() + rig.world.extent().1;
                while sent < count {
                    if sent == count - 20 {
                        before = records(rig);
                    }
                    send(rig, id, sent, None)?;
                    rig.advance(10);
                    sent += 1;
                }
                Checked::Ok(records(rig) - before)
            };
            let (early, late) = (cost_at(40)?, cost_at(400)?);
            eprintln!("records for 20 messages: {early} at the 40th, {late} at the 400th");
            same(late, late.min(early * 5 / 4))?;
            same(rig.visits(id, "begun"), 1)
        },
    );
}
