//! Scripted executions that break naive versions of the protocol. Each passes, and fails with its planted bug.

use std::time::Duration;

use super::rig::Do::{Add, Delete, Die, First, Join, Pause, Read, Run, Seq, Sleep, Slow, UnawaitedWrite, Write};
use super::rig::{Rig, call, same, scripted, seq, transfer, untrimmed};
use crate::core::engine::{Config, Engine};
use crate::core::record::{Event, Id};
use crate::core::sim::{RequestKind, TIMING};
use crate::core::state::RESULTS;
use crate::planted::Bug;
use crate::{Error, Mode};

#[test]
fn e01_two_workers_append_the_same_step() {
    scripted(&[Bug::NoCondition], |rig| {
        rig.wanted = 2;
        rig.returns(seq([Read('a'), Pause(5000), Add('a', 1), Add('a', 1)]), &[0])?;
        rig.advance(6000);
        rig.returns(Read('a'), &[2])
    });
}

#[test]
fn e02_a_read_and_a_logged_answer_race() {
    scripted(&[Bug::LoggedFirst], |rig| rig.returns(seq([Join(vec![Read('a'), Write('b', 1)]), Die(1)]), &[0]));
}

#[test]
fn e03_a_write_is_not_awaited() {
    scripted(&[Bug::ForgetsAtTheEnd], |rig| {
        rig.returns(UnawaitedWrite('a', 1), &[])?;
        rig.returns(Read('a'), &[1])
    });
}

#[test]
fn e04_a_queued_call_reads_its_predecessors_write() {
    scripted(&[Bug::NoTurn], |rig| {
        rig.start('a', seq([Sleep(50), Write('a', 1)]))?;
        let queued = rig.start('a', Read('a'))?;
        rig.ends(queued, &[1])
    });
}

#[test]
fn e05_a_queued_call_is_taken_over_after_its_predecessor_is_trimmed() {
    scripted(&[Bug::EndWithoutKey], |rig| {
        rig.start('a', seq([Sleep(50), Write('a', 1)]))?;
        let queued = rig.start('a', Read('a'))?;
        // The worker is killed before it learns that the queued call's turn has come.
        rig.world.delay_next(RequestKind::Index(rig.workers[0].0), 9_000_000);
        rig.start(None, seq([]))?;
        rig.advance(100);
        rig.kill_workers();
        rig.wanted = 0;
        rig.advance(5000);
        rig.wanted = 1;
        rig.ends(queued, &[1])
    });
}

#[test]
fn e06_a_paused_worker_reads_after_the_floor_has_passed_its_cursor() {
    scripted(&[Bug::NoFloor], |rig| {
        rig.wanted = 2;
        rig.returns(seq([Pause(8000), Add('a', 1)]), &[])?;
        rig.advance(9000);
        rig.returns(Read('a'), &[1])
    });
}

#[test]
fn e07_a_call_is_not_pinned_while_an_attempt_may_be_ahead_of_its_journal() {
    scripted(&[Bug::PinsAnywhere], |rig| {
        rig.switch(Mode::LogReads)?;
        rig.wanted = 0;
        let id = rig.start(None, seq([Write('a', 1), Die(1)]))?;
        rig.advance(6000);
        rig.wanted = 1;
        rig.ends(id, &[])
    });
}

#[test]
fn e08_a_callee_that_is_unfinished_at_a_pin_runs_once() {
    scripted(&[Bug::ForgetsCalls], |rig| {
        let id = rig.start(None, call('a', seq([Add('a', 1), Sleep(6000)])))?;
        rig.advance(1000);
        rig.kill_workers();
        rig.ends(id, &[])?;
        rig.returns(Read('a'), &[1])
    });
}

#[test]
fn e09_the_step_after_a_pin_holds_back_the_floor() {
    scripted(&[Bug::NotIndexed], |rig| rig.returns(seq([Run(2000), Die(1), Read('a')]), &[0]));
}

#[test]
fn e10_a_lagging_worker_trims_only_what_it_has_read() {
    scripted(&[Bug::TrimsToFloor], |rig| {
        rig.wanted = 0;
        rig.advance(1000);
        rig.world.delay_next(RequestKind::Index(rig.client.0), 9_000_000);
        rig.advance(600);
        rig.wanted = 1;
        rig.advance(600);
        _ = rig.ask_of(rig.workers[0].clone(), |engine| Rig::begin(engine, Id(9), None, Sleep(7000), None))?;
        rig.wanted = 3;
        rig.advance(1000);
        rig.world.pause(rig.workers[0].0, 2_000_000);
        rig.ends(Id(9), &[])
    });
}

#[test]
fn e11_sleeping_calls_of_an_unserved_version_do_not_block_the_trim() {
    scripted(&[Bug::NoRepin], |rig| {
        let id = rig.start(None, seq([Sleep(9000), Read('a')]))?;
        rig.advance(1000);
        rig.kill_workers();
        rig.version = 2;
        rig.is_trimmed_in(6000)?;
        (rig.version, rig.wanted) = (1, 2);
        rig.ends(id, &[0])
    });
}

#[test]
fn e12_a_request_is_resent_after_its_tag_is_forgotten() {
    scripted(&[Bug::NoResult], |rig| {
        let add = seq([Add('a', 1), Read('a')]);
        let id = rig.start(None, add.clone())?;
        rig.ends(id, &[1])?;
        rig.is_trimmed_in(3000)?;
        rig.ask(|engine| Rig::begin(engine, id, None, add, None))?;
        rig.ends(id, &[1])
    });
}

#[test]
fn e13_the_callee_of_a_killed_call_does_not_answer_a_new_call_with_its_id() {
    scripted(&[Bug::AnyCallee], |rig| {
        let id = rig.start(None, call(None, Sleep(5000)))?;
        rig.repaired.push(id);
        rig.advance(100);
        rig.ask(async move |engine| engine.admin().kill(id).await)?;
        rig.is_trimmed_in(3000)?;
        rig.world.expire(RESULTS);
        rig.ask(|engine| Rig::begin(engine, id, None, call(None, seq([Sleep(5000), Read('a')])), None))?;
        rig.ends(id, &[0])
    });
}

#[test]
fn e14_a_cancelled_transfer_refunds_only_what_was_not_credited() {
    scripted(&[Bug::CancelsAtOnce], |rig| {
        rig.start('b', Sleep(1000))?;
        let id = rig.start(None, transfer('a', 'b', 5))?;
        rig.advance(100);
        rig.signal(id, Event::Cancel)?;
        rig.signal(id, Event::Cancel)?;
        rig.advance(2000);
        rig.returns(seq([Read('a'), Read('b')]), &[0, 0])
    });
}

#[test]
fn e15_an_effect_that_lost_a_race_is_not_run_again() {
    scripted(&[Bug::BeginsEarly], |rig| {
        let id = rig.start(None, seq([First((Run(9000), Sleep(10)).into()), Die(1)]))?;
        rig.ends(id, &[])?;
        same(rig.effects(id), 1)
    });
}

#[test]
fn e16_a_delayed_call_does_not_hold_its_key() {
    scripted(&[], |rig| {
        rig.ask(|engine| Rig::begin(engine, Id(9), Some('a'), Read('a'), Some(Duration::from_secs(5))))?;
        rig.returns(call('a', Write('a', 1)), &[])?;
        rig.ends(Id(9), &[1])
    });
}

#[test]
fn e17_a_call_that_crashes_every_worker_does_not_starve_others() {
    scripted(&[Bug::NoBackoff], |rig| {
        let other = rig.start(None, Run(150))?;
        let killer = rig.start(None, Die(u32::MAX))?;
        rig.ends(other, &[])?;
        rig.ask(async move |engine| engine.admin().kill(killer).await)
    });
}

#[test]
fn e18_a_write_is_moved_to_the_store_and_trimmed_during_a_read() {
    scripted(&[Bug::StoreFirst], |rig| {
        rig.returns(Write('a', 1), &[])?;
        rig.returns(seq([Slow(2000), Read('a')]), &[1])
    });
}

#[test]
fn e19_an_old_record_does_not_revive_a_deleted_key() {
    untrimmed(&[Bug::OldRecordsCount], |rig| {
        rig.returns(Write('a', 1), &[])?;
        rig.switch(Mode::LogReads)?;
        rig.returns(Delete('a'), &[])?;
        rig.advance(1000);
        rig.returns(Read('a'), &[0])
    });
}

#[test]
fn e20_an_old_record_does_not_hide_a_newer_cell() {
    untrimmed(&[Bug::NoFrom], |rig| {
        rig.returns(Write('a', 1), &[])?;
        rig.switch(Mode::LogReads)?;
        rig.returns(Write('a', 2), &[])?;
        rig.switch(Mode::LogWrites)?;
        rig.returns(Read('a'), &[2])
    });
}

#[test]
fn e21_workers_refuse_a_store_that_lacks_trimmed_writes() {
    scripted(&[Bug::AnyStore], |rig| {
        rig.advance(1000);
        let backup = rig.world.backup();
        rig.returns(Write('a', 1), &[])?;
        rig.is_trimmed_in(3000)?;
        rig.world.restore(backup);
        let running = rig.workers[0].1.clone();
        let (_, new) = rig.world.worker(Config::default(), TIMING);
        rig.advance(4000);
        let refuses = |engine: &Engine| engine.check_running().is_err_and(|why| why.to_string().contains("old backup"));
        same((refuses(&running), refuses(&new)), (true, true))
    });
}

#[test]
fn e22_a_call_with_a_long_series_of_unlogged_writes_is_pinned() {
    scripted(&[Bug::NoBarrier], |rig| {
        rig.switch(Mode::LogReads)?;
        let id = rig.start(None, Join(vec![Sleep(10), Seq(vec![Write('a', 1); 2500])]))?;
        rig.is_trimmed_in(2000)?;
        rig.kill_workers();
        rig.ends(id, &[])
    });
}

#[test]
fn e23_a_deadlock_between_two_keys_fails_one_call() {
    scripted(&[Bug::OnlyCallers], |rig| {
        let one = rig.start('a', seq([Sleep(50), call('b', Read('a'))]))?;
        let other = rig.start('b', seq([Sleep(100), call('a', Read('a'))]))?;
        same((rig.end(one)?, rig.end(other)?), (Ok(vec![0]), Err(Error::Circle)))
    });
}
