//! I7: a record whose condition was false is void on all members alike; a tag's sub-stream is the same everywhere.
//!
//! What members say is held against the [`Model`](crate::model::Model) that replays the committed log.

use flexlog_protocol::transaction::Stable;
use flexlog_protocol::{Append, Color, Condition, Lsn, Record, SeqNum, Tag, Token};

use super::{Checked, Invariant, check};
use crate::history::History;
use crate::model::Outcome;

const I7: Invariant = Invariant::ConditionsAlike;

/// What a client is told of an append's condition: `None` where it held, else what it met.
pub(crate) type Told = Option<Option<SeqNum>>;

/// Somebody tells a client what came of an append that got its numbers from `first` on. It is as the model has it, if
/// these are settled.
pub(crate) fn told(history: &History, token: Token, first: SeqNum, told: Told) -> Checked {
    if history.tokens.get(&token) != Some(&first) {
        return Ok(());
    }
    let outcome = history.model.outcome(token);
    let right = match (outcome, told) {
        // One who got the append by its numbers does not know what it met.
        (Outcome::Void(met), Some(told)) => told == met || told.is_none(),
        (Outcome::Counts | Outcome::Waits(_), None) => true,
        _ => false,
    };
    check(right, I7, || {
        format!(
            "the client of {token}, numbered {first}, is told of its condition {told:?}, and it came to {outcome:?}"
        )
    })
}

/// A client may take its append for one that counts: of those with its tag that name the same last number it is the
/// only one.
pub(crate) fn wins(history: &mut History, append: &Append) -> Checked {
    let Some(Condition::Tag { tag, last }) = append.condition() else { return Ok(()) };
    if !append.records().iter().any(|record| record.has_tag(tag)) {
        return Ok(());
    }
    // Where that was forgotten, it may be the last one once more.
    let times = history.model.forgotten_before(append.token());
    let before = history.winners.insert((append.color(), tag.clone(), *last, times), append.token());
    check(before.is_none_or(|before| before == append.token()), I7, || {
        format!(
            "{} and {before:?} both count as the first in color {} behind {last:?} of {tag:?}",
            append.token(),
            append.color()
        )
    })
}

/// A reader who asked for records with `tag`, if any, is shown one.
pub(crate) fn shows(history: &History, color: Color, number: SeqNum, record: &Record, tag: Option<&Tag>) -> Checked {
    let is_void = history.colors.get(&color).is_some_and(|truth| truth.voids.contains_key(&number));
    check(!is_void, I7, || format!("{color}/{number} is shown, and is void"))?;
    check(tag.is_none_or(|tag| record.has_tag(tag)), I7, || {
        format!("{color}/{number} is shown under {tag:?}, and has {:?}", record.tags())
    })
}

/// With nothing under way all members say the same of a tag's records.
pub(crate) fn level<T: PartialEq + std::fmt::Debug>(color: Color, all: &[T]) -> Checked {
    check(all.iter().all(|one| *one == all[0]), I7, || {
        format!("members differ in what color {color} has under tags: {all:?}")
    })
}

/// An entry releases a tag, which must have no number above the bound of a request.
pub(crate) fn releases(history: &mut History, color: Color, tag: &Tag) -> Checked {
    let last = history.model.last(color, tag);
    check(history.model.release(color, tag), I7, || format!("{tag:?} of {color} is released while in use at {last:?}"))
}

/// A reader of committed records is told whether a tag is held, and which numbers from `from` on are holes. Both must
/// be of one committed state: an answer that knows of the tag's release lists what was removed before it.
pub(crate) fn told_hold(history: &History, color: Color, tag: &Tag, from: SeqNum, told: &Stable) -> Checked {
    let Some(truth) = history.colors.get(&color) else { return Ok(()) };
    let has_tag = |number: &SeqNum| history.record(color, *number).is_some_and(|record| record.has_tag(tag));
    let newest = truth.records.range(..told.end).rev().map(|(number, _)| *number).find(has_tag);
    let releases = history.model.forgotten(color, tag);
    let known_upto = match (&told.hold, newest) {
        (Some((_, held)), _) => {
            let was_last = history.model.last(color, tag) >= Some(*held) || releases.iter().any(|it| it.0 >= *held);
            (Some(*held) >= newest && was_last).then_some(Lsn::default())
        }
        (None, Some(newest)) => releases.iter().find(|(last, _)| *last >= newest).map(|(_, lsn)| *lsn),
        (None, None) => Some(Lsn::default()),
    };
    check(known_upto.is_some(), I7, || {
        format!("{tag:?} of color {color} is told to be {told:?}, has {newest:?}, and was released at {releases:?}")
    })?;
    let removed = truth.removed.iter().filter(|(_, lsn)| Some(**lsn) < known_upto).map(|(number, _)| number);
    let void = truth.voids.keys().filter(|number| !truth.parts.contains_key(number));
    let is_asked = |number: SeqNum| (from..told.listed_bound()).contains(&number) && Some(number) > told.trim_point;
    let missed = removed.chain(void).find(|number| is_asked(**number) && !told.is_hole(**number));
    check(missed.is_none(), I7, || format!("{color}/{missed:?} is no record, and {told:?} does not list it"))
}
