//! I5: what was acknowledged or read stays readable, same number, same bytes, until trimmed; and who asks after that is
//! shown it, at whichever member.

use std::ops::Range;

use flexlog_protocol::api::Tally;
use flexlog_protocol::{Color, Record, SeqNum, UnixNanos};

use super::{Checked, Invariant, Violation, check};
use crate::history::{History, Scope};

const I5: Invariant = Invariant::StaysReadable;

/// Whether two records are equal, and their attributes too.
pub(crate) fn is_same(one: Option<&Record>, other: Option<&Record>) -> bool {
    one == other && one.map(Record::attributes) == other.map(Record::attributes)
}

/// The visible records of a color at a shard that is at rest, in order.
pub(crate) fn visible(history: &History, shard: usize, color: Color) -> Vec<(SeqNum, &Record)> {
    let Some(truth) = history.colors.get(&color) else { return Vec::new() };
    let numbers = truth.records.keys().copied();
    let here = numbers.filter(|number| truth.is_at(shard, *number) && !history.may_lack(shard, color, *number));
    here.filter_map(|number| Some((number, history.record(color, number)?))).collect()
}

/// A member of a shard that is at rest finds the first record at or after `time`; for `None`, with the highest time.
pub(crate) fn sought(history: &History, scope: &Scope, time: Option<UnixNanos>, told: Option<SeqNum>) -> Checked {
    let records = visible(history, scope.shard, scope.color);
    let least = time.or_else(|| records.iter().filter_map(|(_, record)| record.attributes().time).max());
    let first = records.iter().find(|(_, record)| least.is_some() && record.attributes().time >= least);
    let first = first.map(|(number, _)| *number);
    check(told == first, I5, || format!("a search for {time:?} in {scope:?} finds {told:?} instead of {first:?}"))
}

/// Whether a search by time may need more than 64 reads, after which a member leaves it to its client. Simulated blocks
/// have only a few records, and a hidden record may cost a read of its own. Up to 8 reads go into the sums.
pub(crate) fn may_exceed_seek_reads(history: &History, &Scope { shard, color, .. }: &Scope) -> bool {
    let stored = history.colors.get(&color).map_or(0, |it| it.records.len() + it.voids.len());
    stored > 256 || stored - visible(history, shard, color).len() >= 56
}

/// A member of a shard that is at rest tells the sum over a color.
pub(crate) fn sum(history: &History, &Scope { shard, color, .. }: &Scope, told: Tally) -> Checked {
    let tallies = visible(history, shard, color).into_iter().map(|(number, record)| Tally::of(number, record));
    let sum = tallies.fold(Tally::default(), Tally::plus);
    check(told == sum, I5, || format!("color {color} is told to hold {told:?} at shard {shard}, and holds {sum:?}"))
}

/// A record is shown: it is the one that was appended.
pub(crate) fn same_bytes(history: &History, color: Color, number: SeqNum, record: &Record) -> Checked {
    let appended = history.record(color, number);
    check(is_same(appended, Some(record)), I5, || {
        format!("{color}/{number} is shown as {record:?}, and was appended as {appended:?}")
    })
}

/// A reader that asked at `event` was told by a shard that it has no record in a range.
pub(crate) fn none_shown(history: &History, scope: &Scope, range: Range<SeqNum>, event: u64) -> Checked {
    let color = scope.color;
    let Some(truth) = history.colors.get(&color).filter(|_| !range.is_empty()) else { return Ok(()) };
    truth.shown.range(range).try_for_each(|(number, shown)| {
        check(*shown >= event || !history.is_in(scope, *number), I5, || {
            format!("{color}/{number} was shown at event {shown}; who asked at {event} is told that it is not there")
        })
    })
}

/// A tail is told to one who asked when everything below `floor` was given away.
pub(crate) fn tail(color: Color, tail: SeqNum, floor: SeqNum) -> Checked {
    check(tail >= floor, I5, || {
        format!(
            "the tail of color {color} is told to be {tail}, and all below {floor} were given away when it was asked"
        )
    })
}

/// A member says that it cannot read a record.
pub(crate) fn unreadable(why: &str) -> Violation {
    Violation { invariant: I5, what: format!("a settled record cannot be read: {why}") }
}
