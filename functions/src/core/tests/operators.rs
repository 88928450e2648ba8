//! Explanations of blocked calls, the history of ended ones, and actions on many.

use std::sync::Arc;

use futures::FutureExt;

use super::rig::Do::{Add, Else, First, Join, Panic, Promise, Read, Run, Seq, Sleep, Tries, Write};
use super::rig::Outcome::NotSent;
use super::rig::{Checked, Rig, call, same, scripted, seq};
use crate::core::engine::Handler;
use crate::core::record::Id;
use crate::{BlockerKind, Bulk, BulkAction, CallState, Ctx, EndedCalls, Error, Limit, Outcome, Search};

/// The blocker of a call, as a worker that does not run it sees it.
fn blocker(rig: &Rig, id: Id) -> Option<(Id, BlockerKind)> {
    rig.client.1.admin().info(id)?.blocked_by.map(|blocker| (blocker.id, blocker.kind))
}

#[test]
fn a_stuck_call_blocks_exactly_the_calls_that_nothing_else_can_wake() {
    scripted(&[], |rig| {
        let stuck = rig.start('a', Panic)?;
        rig.repaired.push(stuck);
        let behind_key = || call('a', Read('a'));
        let holder = rig.start('b', call(None, call(None, behind_key())))?;
        let queued = rig.start('b', Read('a'))?;
        let joins = rig.start(None, Join(vec![call(None, Read('a')), behind_key(), behind_key()]))?;
        let has_timeout = rig.start(None, First((behind_key(), Sleep(600_000)).into()))?;
        let has_rival = rig.start(None, First((behind_key(), call(None, Promise)).into()))?;
        rig.advance(3000);
        let expected = Some((stuck, BlockerKind::Stuck));
        same([stuck, holder, queued, joins].map(|id| blocker(rig, id)), [expected; 4])?;
        same([has_timeout, has_rival].map(|id| blocker(rig, id)), [None; 2])?;
        rig.ask(async move |engine| engine.admin().kill(stuck).await)?;
        same(rig.client.1.admin().blockers().len(), 0)?;
        rig.ends(queued, &[0])
    });
}

#[test]
fn a_limit_blocks_its_queue_once_all_its_slots_are_blocked() {
    scripted(&[], |rig| {
        rig.ask(async |engine| engine.set_limits("do", &[Limit::concurrency(2)]).await)?;
        let stuck = rig.start('a', Panic)?;
        rig.repaired.push(stuck);
        rig.start(None, call('a', Read('a')))?;
        rig.start(None, seq([Sleep(5000), call('a', Read('a'))]))?;
        let queued = rig.start(None, Read('a'))?;
        rig.advance(3000);
        same(blocker(rig, queued), None)?;
        rig.advance(5000);
        same(blocker(rig, queued), Some((stuck, BlockerKind::Stuck)))?;
        rig.ask(async move |engine| engine.admin().kill(stuck).await)?;
        rig.ends(queued, &[0])
    });
}

#[test]
fn a_version_without_a_worker_blocks_its_calls_and_their_keys() {
    scripted(&[], |rig| {
        let old = rig.start('a', Sleep(8000))?;
        rig.advance(1000);
        rig.version = 2;
        rig.kill_workers();
        rig.advance(5000);
        let new = rig.start('a', Read('a'))?;
        rig.advance(1000);
        same([old, new].map(|id| blocker(rig, id)), [Some((old, BlockerKind::Unserved)); 2])?;
        rig.ask(async move |engine| engine.admin().retry(old, Some(2), None).await)?;
        rig.ends(new, &[0])
    });
}

#[test]
fn a_failing_handler_blocks_its_callers_until_it_works_again() {
    scripted(&[], |rig| {
        rig.advance(1000);
        let world = rig.world.clone();
        let start = move |ctx: Ctx, _| {
            let world = world.clone();
            async move {
                ctx.set_note(Some("connection refused".to_owned()));
                ctx.consult(async move { world.sleep(5_000_000).await }.map(Ok::<_, String>)).await;
                ctx.set_note(None);
                ctx.promise::<i64>().1.await.map(|_| "[]".to_owned())
            }
            .boxed()
        };
        let handler = Handler {
            is_keyed: true,
            is_replaced: false,
            knows_seeds: true,
            check: |_| Ok(()),
            start: Arc::new(start),
        };
        rig.workers[0].1.handlers.register("keyed.do", 2, handler);
        let id = rig.start(None, call('a', Read('a')))?;
        rig.advance(3000);
        let found = rig.client.1.admin().info(id).and_then(|call| call.blocked_by).ok_or("it is not blocked")?;
        same((found.kind, found.why.contains("connection refused")), (BlockerKind::Unreachable, true))?;
        rig.advance(5000);
        same(blocker(rig, id), None)
    });
}

#[test]
fn other_workers_see_that_an_effect_fails_until_it_succeeds() {
    scripted(&[], |rig| {
        let id = rig.start(None, seq([Tries(10, NotSent), Promise]))?;
        let seen = |rig: &Rig| {
            let call = rig.client.1.admin().info(id)?;
            Some((call.state, call.failure.map(|failure| (failure.operation, failure.error))))
        };
        // The five pauses take 3.1 s.
        rig.advance(2000);
        same(seen(rig), Some((CallState::Failing, Some(("run effect".to_owned(), "refused".to_owned())))))?;
        rig.advance(4000);
        same(seen(rig), Some((CallState::Running, None)))
    });
}

fn page(rig: &mut Rig, search: &Search) -> Checked<EndedCalls> {
    let search = search.clone();
    rig.ask(async move |engine| engine.admin().search(&search).await)
}

/// All pages of a search. Between two of them the collector moves on.
fn found(rig: &mut Rig, mut search: Search) -> Checked<Vec<Id>> {
    let mut ids = Vec::new();
    loop {
        let page = page(rig, &search)?;
        ids.extend(page.calls.iter().map(|call| call.id));
        search.cursor = page.next.map(|next| next.to_string().parse().unwrap());
        if search.cursor.is_none() {
            return Ok(ids);
        }
        let pause = rig.world.random_below(150);
        rig.advance(pause);
    }
}

#[test]
fn a_search_lists_each_call_once_while_calls_move_from_the_log_to_the_store() {
    scripted(&[], |rig| {
        let mut ids = Vec::new();
        for nth in 0..30 {
            let id = rig.start(['a', 'b'][nth % 2], Add('a', 1))?;
            rig.ends(id, &[])?;
            ids.insert(0, id);
            rig.advance(if nth < 15 { 60 } else { 2 });
        }
        same(found(rig, Search { limit: Some(3), ..Search::default() })?, ids.clone())?;
        rig.is_trimmed_in(3000)?;
        let with_key = Search { key: Some("b".to_owned()), limit: Some(4), ..Search::default() };
        same(found(rig, with_key)?, ids.iter().copied().step_by(2).collect())?;
        let calls = page(rig, &Search::default())?.calls;
        let between = Search { since: Some(calls[20].ended), until: Some(calls[10].ended), ..Search::default() };
        same(found(rig, between)?, ids[10..=20].to_vec())?;
        same(found(rig, Search { outcome: Some(Outcome::Failed), ..Search::default() })?, Vec::new())
    });
}

#[test]
fn a_call_and_its_callee_keep_a_summary_after_the_trim() {
    scripted(&[], |rig| {
        let id = rig.start(None, seq([call('a', Run(5)), Seq(vec![Write('a', 1); 100])]))?;
        rig.ends(id, &[])?;
        rig.is_trimmed_in(3000)?;
        let journal = rig.ask(async move |engine| engine.admin().journal(id).await)?;
        let last = journal.timeline().last().map(|operation| operation.position);
        same((journal.operations.len(), last, &journal.result), (0, Some(100), &Some(Ok("[]".to_owned()))))?;
        same(journal.abridgement().is_some_and(|note| note.contains("of 101 operations")), true)?;
        let callee: Id = journal.timeline()[0].what.rsplit(' ').next().unwrap().parse().unwrap();
        let journal = rig.ask(async move |engine| engine.admin().journal(callee).await)?;
        same(journal.timeline()[0].what.as_str(), "run effect")?;
        same(journal.ended.map(|call| (call.caller, call.outcome)), Some((Some(id), Outcome::Done)))?;
        same(rig.ask(async move |engine| engine.function_of(callee).await)?.as_deref(), Some("keyed.do"))
    });
}

#[test]
fn cancelling_many_reaches_a_callee_once_and_killing_many_wakes_no_caller() {
    scripted(&[], |rig| {
        let compensates = || Else((Promise, seq([Sleep(2000), Add('a', 1)])).into());
        let id = rig.start(None, call(None, compensates()))?;
        rig.advance(1000);
        let report = rig.ask(async |engine| engine.admin().bulk(&Bulk::new(BulkAction::Cancel)).await)?;
        same((report.matched, report.changed, report.left_to_callers), (2, 1, 1))?;
        rig.ends(id, &[])?;

        let id = rig.start(None, Else((call(None, Promise), Add('a', 1)).into()))?;
        rig.advance(1000);
        let report = rig.ask(async |engine| engine.admin().bulk(&Bulk::new(BulkAction::Kill)).await)?;
        same((report.matched, report.changed), (2, 2))?;
        same(rig.end(id)?, Err(Error::failed("it was killed")))?;
        rig.returns(Read('a'), &[1])
    });
}
