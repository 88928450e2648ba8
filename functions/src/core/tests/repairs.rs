//! Calls that are stuck, cancelled or killed; stores that are full, unreachable or emptied.

use std::time::Duration;

use super::rig::Do::{Add, Changed, Else, Panic, Promise, Read, Run, Seq, Sleep, Tries, Unanswered, Write};
use super::rig::{Checked, Outcome, Rig, call, holds, same, scripted, seq, untrimmed};
use crate::core::engine::Timing;
use crate::core::record::{Event, Id};
use crate::core::sim::{Backup, TIMING, World};
use crate::{Error, Filter, Mode};

fn is_stuck(rig: &mut Rig, id: Id, why: &str) -> Checked {
    rig.repaired.push(id);
    let stuck = rig.ask(async |engine| engine.admin().list(&Filter { stuck: true, ..Filter::default() }).await)?;
    same(stuck.iter().map(|call| (call.id, call.stuck.as_ref().unwrap().contains(why))).collect(), vec![(id, true)])
}

#[test]
fn a_stuck_call_blocks_neither_trim_nor_switch_and_resumes_in_another_version() {
    scripted(&[], |rig| {
        let id = rig.start(None, seq([Add('a', 1), Changed((Panic, Read('a')).into())]))?;
        rig.is_trimmed_in(3000)?;
        is_stuck(rig, id, "it panicked: a scripted failure")?;
        rig.switch(Mode::LogReads)?;
        let retry = async move |engine: std::sync::Arc<crate::core::engine::Engine>| {
            engine.admin().retry(id, Some(2), None).await
        };
        same(rig.ask(retry).is_err_and(|why| why.contains("no worker serves do in version 2")), true)?;
        (rig.version, rig.wanted) = (2, 2);
        rig.advance(1000);
        rig.ask(retry)?;
        rig.ends(id, &[1])
    });
}

#[test]
fn a_journal_mismatch_is_reported_by_a_check_and_repaired_by_a_retry() {
    scripted(&[], |rig| {
        let id = rig.start(None, seq([Add('a', 1), Changed((Run(1), Read('b')).into()), Promise, Read('a')]))?;
        let fits = rig.start(None, seq([Run(1), Promise]))?;
        (rig.version, rig.wanted) = (2, 2);
        rig.advance(1000);
        let found = rig.ask_of(rig.workers[1].clone(), async |engine| engine.admin().check_version(2).await)?.unwrap();
        same((found.iter().map(|stuck| stuck.id).collect(), rig.effects(fits)), (vec![id], 1))?;
        rig.ask(async move |engine| engine.admin().retry(id, Some(2), None).await)?;
        rig.advance(1000);
        is_stuck(rig, id, "its operation 2 was 'run effect', and is 'read t' now")?;
        rig.ask(async move |engine| engine.admin().retry(id, None, Some((2, Some("7".to_owned())))).await)?;
        rig.advance(1500);
        same(rig.client.1.admin().info(id).map(|call| call.waits_for), Some(format!("promise {id}-3")))?;
        rig.signal(id, Event::Answered { position: 3, answer: Ok("8".to_owned()) })?;
        rig.ends(id, &[7, 8, 1])
    });
}

#[test]
fn a_cancellation_is_delivered_once_to_the_next_wait() {
    scripted(&[], |rig| {
        let id = rig.start(None, seq([Run(100), Else((Promise, seq([Sleep(10), Read('a')])).into())]))?;
        rig.advance(20);
        rig.signal(id, Event::Cancel)?;
        rig.ends(id, &[0])
    });
}

#[test]
fn an_effect_that_keeps_failing_is_in_the_timeline() {
    scripted(&[], |rig| {
        let id = rig.start(None, Tries(u32::MAX, Outcome::Retry))?;
        rig.advance(500);
        let journal = rig.ask(async move |engine| engine.admin().journal(id).await)?;
        same(journal.operations.into_iter().map(|operation| operation.what).collect(), vec!["run effect".to_owned()])
    });
}

#[test]
fn a_retry_begins_the_next_try_of_a_failing_effect() {
    let timing = Timing { pin: Duration::from_secs(600), retention: Duration::from_secs(600), ..TIMING };
    holds(
        |seed| Rig::new(World::new(seed).reliable(), timing),
        3,
        &[],
        |rig| {
            let id = rig.start(None, Tries(10, Outcome::Retry))?;
            // The seventh try is at 6.3 s, and the eighth at 12.7 s.
            rig.advance(9000);
            same(rig.effects(id), 7)?;
            let rewound = rig.ask(async move |engine| engine.admin().retry(id, None, Some((0, None))).await);
            same(rewound.is_err_and(|why| why.contains("is running")), true)?;
            rig.ask(async move |engine| engine.admin().retry(id, None, None).await)?;
            rig.advance(2000);
            same(rig.effects(id), 8)
        },
    );
}

#[test]
fn a_call_that_is_killed_while_running_releases_its_key() {
    scripted(&[], |rig| {
        let id = rig.start('a', Seq(vec![Write('a', 1); 500]))?;
        rig.advance(20);
        rig.ask(async move |engine| engine.admin().kill(id).await)?;
        same(rig.end(id)?, Err(Error::failed("it was killed")))?;
        rig.returns(call('a', Read('a')), &[1])
    });
}

#[test]
fn a_full_or_unreachable_store_is_reported_and_loses_nothing() {
    scripted(&[], |rig| {
        for (sum, is_unreachable, why) in
            [(1, false, "the store: it is full"), (2, true, "the store: it is unreachable")]
        {
            rig.advance(1000);
            rig.world.break_store(true, is_unreachable);
            let id = rig.start(None, seq([Add('a', 1), Sleep(1000), Read('a')]))?;
            rig.advance(5000);
            same(rig.workers[0].1.tables.health.store_trouble().as_deref(), Some(why))?;
            rig.world.break_store(false, false);
            rig.ends(id, &[sum])?;
        }
        rig.is_trimmed_in(4000)?;
        same(rig.workers[0].1.tables.health.store_trouble(), None)
    });
}

#[test]
fn an_emptied_store_is_restored_from_the_log_and_a_lost_snapshot_is_reported() {
    untrimmed(&[], |rig| {
        let id = rig.start(None, seq([Add('a', 1), Promise]))?;
        rig.advance(2000);
        rig.kill_workers();
        rig.world.restore(Backup::default());
        rig.advance(5000);
        same(
            rig.ask(async |engine| Ok(engine.tables.get_any("t", "a").await.0.and_then(|cell| cell.value)))?.as_deref(),
            Some("1"),
        )?;
        // The call is parked, so nothing reads its snapshot before this.
        rig.signal(id, Event::Cancel)?;
        rig.advance(1500);
        is_stuck(rig, id, "the store has lost")?;
        rig.ask(async move |engine| engine.admin().kill(id).await)
    });
}

#[test]
fn an_unresponsive_handler_blocks_neither_the_trim_nor_a_kill() {
    scripted(&[], |rig| {
        let (given_up, killed) = (rig.start(None, Unanswered(1000))?, rig.start(None, Unanswered(600_000))?);
        rig.advance(100);
        rig.ask(async move |engine| engine.admin().kill(killed).await)?;
        rig.is_trimmed_in(4000)?;
        is_stuck(rig, given_up, "silence")?;
        same(rig.workers[0].1.state.lock().running.len(), 0)
    });
}
