//! I2: a number is asked for only when every member of the view at that time has written the record, or the leader's
//! anchor has; a member reports a record before it is durable only to a leader that allows it; an entry is acknowledged
//! only when it is durable with its records, and commits only when that holds on every member of the view in force; and
//! who joins a view has all that is committed.
//!
//! Checked against the media: what members report, what the leader asks for and gives out, and what it calls committed.

use std::collections::BTreeSet;

use flexlog_protocol::peer::Staged;
use flexlog_protocol::{Color, Lsn, ShardId, Token};

use super::{Checked, Invariant, check};
use crate::history::History;
use crate::ledger::{self, runs};

const I2: Invariant = Invariant::OnEveryMember;

/// Whether a replica lost the end of its log after it had said what it has.
fn is_short(history: &History, member: usize) -> bool {
    history.ledgers[member].short.is_some()
}

/// Whether a replica has a token's records, or had them when it said so. It gets them with the entry that numbers them.
fn had(history: &History, member: usize, token: Token) -> bool {
    let ledger = &history.ledgers[member];
    let is_past = ledger.forgotten.contains(&token) || ledger.was_staged_durably(token);
    is_short(history, member) || is_past || ledger.reported.contains(&token) || ledger.is_staged_durably(token)
}

/// Whether a token is complete: all `members` had it, or the anchor.
fn is_complete(history: &History, members: &[usize], anchor: Option<usize>, token: Token) -> bool {
    members.iter().all(|member| had(history, *member, token)) || anchor.is_some_and(|it| had(history, it, token))
}

/// A member says that it has these staged: durably, unless it `may_buffer`. The digests may be `stamped`.
pub(crate) fn reports_staged(
    history: &mut History,
    member: usize,
    list: &[Staged],
    may_buffer: bool,
    stamped: bool,
) -> Checked {
    for staged in list {
        // A learner may take a state that numbers it in the same step.
        let written = history.ledgers[member].written(staged.token);
        let right = written.is_some_and(|written| {
            let digest = written.append.digest() ^ if stamped { written.append.stamp() } else { 0 };
            (written.durable || may_buffer) && *staged == Staged { digest, ..written.staged() }
        });
        check(right, I2, || format!("member {member} reports {} staged, its medium does not have it", staged.token))?;
        history.ledgers[member].reported.insert(staged.token);
    }
    Ok(())
}

/// A member says that it has its log persisted up to `lsn`.
pub(crate) fn acknowledges(history: &History, member: usize, lsn: Lsn) -> Checked {
    let ledger = &history.ledgers[member];
    check(lsn.0 <= ledger.durable, I2, || {
        format!("member {member} acknowledges {lsn}, its medium has the log up to {}", ledger.durable)
    })
}

/// A leader asks for `count` numbers, for tokens that are at all `members` of the views in force. With those it has
/// asked for and not given out that is `outstanding`, beyond `numbered`: of these, members that joined meanwhile may
/// lack some, but not those that were there `since`.
pub(crate) fn asks(
    history: &History,
    (members, since, anchor): (&[usize], &[usize], Option<usize>),
    (shard, color): (ShardId, Color),
    (count, outstanding): (u32, u64),
    numbered: &BTreeSet<Token>,
) -> Checked {
    let records = |at: &[usize]| {
        let open = history.open.iter().filter(|(token, _)| token.shard == shard && !numbered.contains(token));
        let open = open.filter_map(|(token, colors)| Some((*token, *colors.get(&color)?)));
        let complete = open.filter(|(token, _)| is_complete(history, at, anchor, *token));
        complete.map(|(_, records)| u64::from(records)).sum::<u64>()
    };
    let (now, before) = (records(members), records(since));
    check(u64::from(count) <= now && outstanding <= before, I2, || {
        format!(
            "the leader asks for {count} numbers of color {color}, {outstanding} in all; all of {members:?} have {now} \
             records for them, all of {since:?} have {before}"
        )
    })
}

/// A leader gives a number to `token`, which these members or its anchor have had since it was asked for.
pub(crate) fn numbers(history: &History, members: &[usize], anchor: Option<usize>, token: Token) -> Checked {
    check(is_complete(history, members, anchor, token), I2, || {
        format!("the leader numbers {token}, which neither all of {members:?} nor the anchor {anchor:?} had")
    })
}

/// A leader says that its log is committed up to `lsn`.
pub(crate) fn commits(history: &History, shard: usize, lsn: Lsn) -> Checked {
    let committed = history.shards[shard].committed.len() as u64;
    check(lsn.0 <= committed, I2, || {
        format!("the leader commits {lsn}, every medium has the log up to {committed} only")
    })
}

/// The entry at index `at` is durable on every member of the view.
pub(crate) fn entry_is_the_same(history: &History, shard: usize, at: usize) -> Checked {
    let Some((member, ledger)) = history.members(shard).next() else { return Ok(()) };
    let first = &ledger.log[at];
    let other = history.members(shard).find(|(_, ledger)| ledger.log[at] != *first);
    check(other.is_none(), I2, || {
        format!("entry {} is {first:?} on member {member}, and another on member {other:?}", at + 1)
    })
}

/// A replica writes a state as of `upto`: that is committed, and where its own log ends before, that is a part of it.
pub(crate) fn copies(history: &History, member: usize, upto: Lsn) -> Checked {
    let (log, committed) = (&history.ledgers[member].log, &history.of(member).committed);
    check(upto.0 <= committed.len() as u64, I2, || {
        format!("replica {member} writes a state as of {upto}, only {} is committed", committed.len())
    })?;
    let differs = log.iter().zip(&committed[..upto.0 as usize]).position(|(here, there)| here != there);
    check(differs.is_none(), I2, || {
        format!("replica {member} writes a state as of {upto}, and its log is another one from index {differs:?} on")
    })
}

/// A replica takes back its log above `upto`: none that is in the view does so.
pub(crate) fn takes_back(history: &History, member: usize, upto: Lsn) -> Checked {
    check(!history.of(member).view.contains(&member) || is_short(history, member), I2, || {
        format!("replica {member} is in the view and takes back its log above {upto}")
    })
}

/// A replica joins the view, or says that it can follow: the log up to `upto` is durable there, and so is each record
/// that this numbers, unless it was trimmed.
pub(crate) fn has_all(history: &History, member: usize, upto: Lsn) -> Checked {
    let ledger = &history.ledgers[member];
    let (shard, committed) = (history.home(member), &history.of(member).committed);
    let whole = committed.iter().zip(&ledger.log).take(upto.0 as usize).all(|(a, b)| a == b);
    check(ledger.durable >= upto.0 && whole, I2, || {
        format!(
            "replica {member} is to have the log up to {upto}; its medium has {} entries, alike: {whole}",
            ledger.durable
        )
    })?;
    for run in committed.iter().take(upto.0 as usize).flat_map(|entry| runs(entry)) {
        let unstaged = run.each().filter(|(token, _)| !ledger.is_staged_durably(*token));
        for number in unstaged.flat_map(|(_, first)| ledger::numbers(first, run.records)) {
            let here = ledger.copied.get(&(run.color, number)).copied().unwrap_or_default();
            check(here || history.may_lack(shard, run.color, number), I2, || {
                format!("replica {member} has the log up to {upto} and not the record {}/{number}", run.color)
            })?;
        }
    }
    Ok(())
}

/// A replica joins the view.
pub(crate) fn joins(history: &History, member: usize) -> Checked {
    has_all(history, member, Lsn(history.of(member).committed.len() as u64))
}
