//! I10: after a crash at any instruction, recovery yields every entry that was reported persisted, none torn, none
//! invented.

use std::collections::BTreeSet;
use std::sync::Arc;

use flexlog_protocol::media::{LogStore, Recovered};
use flexlog_protocol::{Append, Color, Entry, Lsn, Marks, SeqNum, Token};

use super::{Checked, Invariant, Violation, check};
use crate::history::History;
use crate::ledger::{Short, Written, numbers, runs};
use crate::store::{SimStore, read_all, read_one};

const I10: Invariant = Invariant::Recovery;

/// A store was opened: compares what it found with what it was given, and takes that as the member's medium from here
/// on.
///
/// `Recovered` is looked at as the store gives it, before its replica has seen it.
pub(crate) fn recovered(history: &mut History, member: usize, found: &Recovered, store: &SimStore) -> Checked {
    if history.ledgers[member].short == Some(Short::Unread) {
        recovered_short(history, member, found, store)?;
    } else {
        recovered_whole(history, member, found, store)?;
    }
    let ledger = &mut history.ledgers[member];
    (ledger.fence, ledger.fences) = (found.fence, found.fence.into_iter().collect());
    ledger.staged.values_mut().for_each(|written| written.durable = true);
    let there: Vec<Token> = ledger.staged.keys().copied().collect();
    there.into_iter().for_each(|token| history.note_staged(member, token));
    history.advance(history.home(member))
}

/// All that was durable is due.
fn recovered_whole(history: &mut History, member: usize, found: &Recovered, store: &SimStore) -> Checked {
    let broken = |what: String| Violation { invariant: I10, what: format!("member {member} recovers {what}") };
    let ledger = &mut history.ledgers[member];

    let from = found.checkpoint.as_ref().map_or(Lsn(0), |(upto, _)| *upto);
    let written = found.checkpoint.as_ref().is_none_or(|checkpoint| ledger.checkpoints.contains(checkpoint));
    check(written, I10, || format!("member {member} recovers a checkpoint of {from} that it never wrote"))?;
    // What was not fenced may be there or not: the found log is one that the store had on the way.
    let (written, durable) = (ledger.log.len(), ledger.durable);
    while !is_found(&ledger.log, from, found) {
        if !ledger.take_back() {
            let last = from.0 + found.entries.len() as u64;
            return Err(broken(format!(
                "a log up to {last}, from a checkpoint of {from}; {written} entries were written, {durable} of them \
                 durable; found: {:?}; what is due: {:?}",
                found.entries, ledger.log
            )));
        }
    }
    ledger.found();
    // A copy that no fence covered may be there, and then a learner does not ask for it again.
    for ((color, number), is_durable) in ledger.copied.iter_mut().filter(|(_, is_durable)| !**is_durable) {
        *is_durable = has_record(store, *color, *number);
    }

    let (due, known) = (ledger.committed, found.committed.max(from));
    check(known >= due, I10, || format!("member {member} recovers that all up to {known} is committed, {due} is due"))?;

    let due = ledger.fence;
    let known = found.fence.is_none_or(|fence| ledger.fences.contains(&fence));
    if !known || due.is_some_and(|due| found.fence.is_none_or(|fence| fence.epoch < due.epoch)) {
        return Err(broken(format!("the fence {:?}, {due:?} is due", found.fence)));
    }

    for staged in &found.staged {
        let is_found = matcher(store, staged.token, staged.digest);
        ledger.found_staged(staged.token, &is_found);
        let over = ledger.over.get(&staged.token);
        let given = over.or(ledger.staged.get(&staged.token));
        let right = given.is_some_and(|given| given.append.digest() == staged.digest)
            && (over.is_some() || !ledger.assigned.contains_key(&staged.token));
        if !right {
            return Err(broken(format!("{staged:?} as staged, and was given {given:?}")));
        }
        let read = store.read_staged(staged.token).ok().flatten();
        if given.map(|given| &*given.append) != read.as_ref() {
            return Err(broken(format!("{} as {read:?}, and was given {given:?}", staged.token)));
        }
    }
    // What was dropped may come back with the process: the store has no word for that.
    found.staged.iter().for_each(|staged| _ = ledger.dropped.remove(&staged.token));
    let is_staged = |token: &Token| found.staged.iter().any(|staged| staged.token == *token);
    let is_there = |token: &Token| ledger.assigned.contains_key(token) || is_staged(token);
    let mut persisted =
        ledger.staged.iter().filter(|(token, written)| written.durable && !ledger.dropped.contains(token));
    if let Some((token, _)) = persisted.find(|(token, _)| !is_there(token)) {
        return Err(broken(format!("no trace of {token}, which it had persisted")));
    }
    ledger.staged.retain(|token, _| is_there(token));
    let here = |token: &Token| found.marks.binary_search_by_key(token, |(token, _)| *token).is_ok();
    let due = history.marks(member, found);
    let missing = due.iter().find(|(token, _)| !here(token));
    // One that got an append by its number may have had it from its client before, and find that.
    let was_sent = |token: &Token, marks: &Marks| {
        let is_due = due.binary_search_by_key(token, |(token, _)| *token).is_ok_and(|at| due[at].1 == *marks);
        is_due
            || history.sent.get(token).is_some_and(|sent| sent.variants.iter().any(|append| append.marks() == *marks))
    };
    let invented = found.marks.iter().find(|(token, marks)| !was_sent(token, marks));
    check(missing.is_none() && invented.is_none(), I10, || {
        format!("member {member} recovers no marks of {missing:?}, and invents {invented:?}")
    })
}

/// Recognizes the variant that a store has recovered under `token`. Its digest does not cover the times.
fn matcher(store: &SimStore, token: Token, digest: u64) -> impl Fn(&Append) -> bool + use<> {
    let stamp = store.read_staged(token).ok().flatten().map(|append| append.stamp());
    move |append: &Append| append.digest() == digest && stamp.is_none_or(|stamp| stamp == append.stamp())
}

/// The same of a store whose log lost its end: nothing is due, and nothing is invented.
fn recovered_short(history: &mut History, member: usize, found: &Recovered, store: &SimStore) -> Checked {
    let from = found.checkpoint.as_ref().map_or(Lsn(0), |(upto, _)| *upto);
    let committed = history.of(member).committed.clone();
    let ledger = &mut history.ledgers[member];
    for staged in &found.staged {
        let is_found = matcher(store, staged.token, staged.digest);
        ledger.found_staged(staged.token, &is_found);
        let given = ledger.written(staged.token);
        let right = given.is_none_or(|given| given.append.digest() == staged.digest);
        check(right, I10, || format!("member {member} recovers {staged:?} as staged, and was given {given:?}"))?;
        // What it forgot when it was short before may be back, as the area was.
        let sent = history.sent.get(&staged.token).filter(|_| given.is_none());
        let append = sent.and_then(|sent| sent.variants.iter().find(|append| is_found(append)));
        if let Some(append) = append {
            ledger.staged.insert(staged.token, Written { append: Arc::clone(append), durable: true });
        }
    }
    let staged: BTreeSet<Token> = found.staged.iter().map(|staged| staged.token).collect();
    ledger.found_short(from, &found.entries, &staged, &committed);
    ledger.committed = found.committed.max(from);
    // What is in SSD files has its number whatever the log says; a learner does not ask for it again.
    for run in committed.iter().flat_map(|entry| runs(entry)) {
        ledger.copied.extend(numbers(run.first, run.count()).map(|number| ((run.color, number), true)));
    }
    ledger.copied.retain(|(color, number), _| has_record(store, *color, *number));
    Ok(())
}

/// Whether a store has a record, damaged or not.
fn has_record(store: &SimStore, color: Color, number: SeqNum) -> bool {
    !matches!(read_one(store, color, number), Ok(None))
}

/// Whether `log` is what was found: a checkpoint of `from` and entries behind it.
fn is_found(log: &[Arc<Entry>], from: Lsn, found: &Recovered) -> bool {
    let behind = log.get(from.0 as usize..);
    behind.is_some_and(|behind| {
        behind.len() == found.entries.len() && behind.iter().zip(&found.entries).all(|(given, entry)| **given == *entry)
    })
}

/// Reads everything that a member's log has numbered and that was not trimmed, straight from its store.
pub(crate) fn reads_back(history: &History, member: usize, store: &SimStore) -> Checked {
    let ledger = &history.ledgers[member];
    for run in ledger.log.iter().flat_map(|entry| runs(entry)) {
        let (found, damaged) = read_all(store, run.color, run.first..run.end());
        for (range, error) in &damaged {
            // Where the place of one does not say which it is, some of those that it may be.
            let is_rotten = ledger.rot.is_any(run.color, range.start, range.end);
            // A store may give up the repaired copy of a record that is gone before the rotten one.
            let is_gone = |number| history.may_lack(history.home(member), run.color, number);
            let was_rotten = ledger.rot.ever(run.color, range.start, range.end).any(is_gone);
            let is_punched = ledger.rot.is_punched(run.color, range.end.min(run.end()));
            // The lost end of a log may have had the entry that let the store discard this record.
            let is_discarded = ledger.short.is_some() && range.end <= range.start.above() && is_gone(range.start);
            // A full learner applies its donor's removals ahead of its log.
            let is_removed_ahead = !history.of(member).view.contains(&member)
                && range.end <= range.start.above()
                && history.is_removed(run.color, range.start);
            let is_excused = is_rotten || was_rotten || is_punched || is_discarded || is_removed_ahead;
            check(is_excused, I10, || format!("member {member}: {error}"))?;
        }
        for (token, first) in run.each() {
            let staged = ledger.staged.get(&token).map(|written| &written.append);
            let Some(append) = staged.or(history.appends.get(&token)) else { continue };
            for (number, record) in numbers(first, append.count()).zip(append.records()) {
                let is_rotten = damaged.iter().any(|(range, _)| range.contains(&number));
                let may_lack = || is_rotten || history.may_lack(history.home(member), run.color, number);
                let read = found.iter().find(|(of, _)| *of == number).map(|(_, record)| record);
                check(read.map_or_else(may_lack, |read| read == record), I10, || {
                    format!("member {member} has {}/{number} as {read:?}, and was given {record:?}", run.color)
                })?;
            }
        }
    }
    Ok(())
}

/// A store cannot be opened, and nobody broke it; or one was opened that is not the member's.
pub(crate) fn opening(member: usize, why: &str) -> Violation {
    Violation { invariant: I10, what: format!("the store of member {member}: {why}") }
}

/// What is committed is on every member of the view, whatever happened.
pub(crate) fn committed_is_there(history: &History) -> Checked {
    for member in history.shards.iter().flat_map(|shard| shard.view.iter().copied()) {
        let ledger = &history.ledgers[member];
        let committed = &history.of(member).committed;
        let same = committed.iter().zip(&ledger.log).all(|(a, b)| Arc::ptr_eq(a, b) || a == b);
        check(same && ledger.log.len() >= committed.len(), I10, || {
            format!("member {member} lacks a part of the committed log")
        })?;
    }
    Ok(())
}
