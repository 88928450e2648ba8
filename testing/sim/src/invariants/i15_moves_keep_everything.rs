//! I15: a move keeps every record under its number, with the tails and trims of its tags, and invents none; nothing is
//! numbered in a closed color; and the new color goes on above all numbers and tails of the old one.
//!
//! What is settled includes all that was acknowledged or read (I3). What was called durable must be settled by then, or
//! I14 finds it without a number. That the new color keeps to its epoch is left to I4 and I5, which are told its floor.

use flexlog_protocol::transfer::{Phase, Placement};
use flexlog_protocol::{Append, Color, SeqNum, Token};

use super::i05_stays_readable::is_same;
use super::{Checked, Invariant, check, i26_removed_stays_gone as i26};
use crate::client::nth_tag;
use crate::history::History;
use crate::ledger::numbers;
use crate::transfers::Move;
use crate::transfers::mover::Contents;

const I15: Invariant = Invariant::MovesKeepEverything;

/// An append gets its number.
pub(crate) fn numbered(token: Token, color: Color, phase: Phase) -> Checked {
    check(!matches!(phase, Phase::Closed | Phase::Dropped), I15, || {
        format!("{token} gets a number in color {color}, which is {phase:?}")
    })
}

/// It does so in a color that is being imported.
pub(crate) fn imported(history: &History, append: &Append, first: SeqNum) -> Checked {
    let (color, placement) = (append.color(), append.guard().and_then(Placement::of));
    let source = history.colors.get(&color).and_then(|truth| truth.source).unwrap_or_default();
    let is_copy = |(number, record)| {
        history.name(source, number).is_some() && is_same(history.record(source, number), Some(record))
    };
    let is_right = placement.is_some_and(|it| it.first == first)
        && numbers(first, append.count()).zip(append.records()).all(is_copy);
    check(is_right, I15, || format!("{color}/{first} is imported as {append:?}, which color {source} has not there"))
}

/// The name is given to the target.
pub(crate) fn switched(history: &History, done: &Move) -> Checked {
    let Move { source, target, .. } = *done;
    let (Some(old), Some(new)) = (history.colors.get(&source), history.colors.get(&target)) else { return Ok(()) };
    // A trim that some shard of a wide color has may be carried out by all.
    let trim = done.from.iter().filter_map(|shard| old.trim(*shard)).max();
    for shard in &done.onto {
        let (phase, point) = (history.phase(*shard, target), new.trim(*shard));
        check((phase, point) == (Phase::Open, trim), I15, || {
            format!("{done:?}: shard {shard} has it {phase:?} and trimmed up to {point:?}, not {trim:?}")
        })?;
    }
    i26::copied(history, target, old.removed.keys().copied())?;
    let waits = old.waiting.keys().find(|number| Some(**number) > trim);
    check(waits.is_none(), I15, || format!("{done:?}: {waits:?} waits for a decision"))?;
    // A wide color knows nothing of tags but what its records say.
    let has_tags = !source.is_wide() && !target.is_wide();
    let tags: Vec<_> = (0..3).filter_map(nth_tag).filter(|_| has_tags).collect();
    for number in old.records.keys().copied().filter(|number| Some(*number) > trim) {
        for tag in tags.iter().map(Some).chain([None]) {
            let (was, is) = (history.would_show(source, number, tag), history.would_show(target, number, tag));
            check(was == is || is && !has_tags, I15, || {
                format!("{done:?}: {number} was shown under {tag:?}: {was}; and is: {is}")
            })?;
        }
    }
    for tag in &tags {
        let (was, is) = (history.model.last(source, tag), history.model.last(target, tag));
        check(was == is, I15, || format!("{done:?}: the last number of {tag:?} was {was:?}, and is {is:?}"))?;
    }
    goes_on_above(history, done)
}

/// A restored color gets its name.
pub(crate) fn restored(history: &History, backup: &Contents, color: Color) -> Checked {
    let numbers = history.colors.get(&color).into_iter().flat_map(|truth| truth.records.keys().copied());
    i26::copied(history, color, numbers.filter(|number| backup.is_hole(*number)))?;
    let mut kept = backup.records.iter().filter(|(number, _)| Some(**number) > backup.trim);
    let missing = kept.find(|(number, record)| !is_same(history.record(color, **number), Some(record)));
    check(missing.is_none(), I15, || format!("the restored color {color} lacks {missing:?}"))
}

/// Nobody was told a number, a tail or a stable of the source that lies in the epochs of the target.
pub(crate) fn goes_on_above(history: &History, done: &Move) -> Checked {
    let Some((old, next)) = history.colors.get(&done.source).zip(done.next) else { return Ok(()) };
    let told = old.floor.max(old.passed).max(old.end.unwrap_or_default());
    check(told <= SeqNum::first_of(next), I15, || format!("{done:?}: its source has come as far as {told}"))
}
