//! Bits that rot do not stay: with faults at an end, and all replicas there, the scrub leaves nothing damaged that
//! another member has whole, and each store reads back every settled record as it was appended.

use flexlog_protocol::{Color, SeqNum};

use super::{Checked, Invariant, check};
use crate::history::History;
use crate::store::{SimStore, read_all};

/// Reads everything that is settled of `colors`, and was not trimmed, straight from a member's store. Returns what is
/// damaged; all else is there, and as it was appended.
pub(crate) fn reads_back(
    history: &History,
    member: usize,
    colors: &[Color],
    store: &SimStore,
) -> Checked<Vec<(Color, SeqNum)>> {
    let shard = history.home(member);
    let mut all = Vec::new();
    for color in colors {
        let Some(truth) = history.colors.get(color) else { continue };
        let (found, damaged) = read_all(store, *color, SeqNum::MIN..SeqNum::MAX);
        let mut found = found.iter().peekable();
        for number in truth.records.keys().filter(|number| truth.is_at(shard, **number)) {
            while found.next_if(|(other, _)| other < number).is_some() {}
            let read = found.peek().filter(|(other, _)| other == number).map(|(_, record)| record);
            // Of what is gone nobody need have a copy that is whole.
            let is_gone = read.is_none() && history.may_lack(shard, *color, *number);
            if read.is_none() && !is_gone && damaged.iter().any(|(range, _)| range.contains(number)) {
                all.push((*color, *number));
                continue;
            }
            let appended = history.record(*color, *number);
            check(super::i05_stays_readable::is_same(read, appended) || is_gone, Invariant::Mended, || {
                format!("member {member} has {color}/{number} as {read:?}, and it was appended as {appended:?}")
            })?;
        }
    }
    Ok(all)
}

/// Nothing is damaged any more.
pub(crate) fn nothing_is_left(damaged: &[(usize, Color, SeqNum)]) -> Checked {
    check(damaged.is_empty(), Invariant::Mended, || {
        format!("after all was read and nothing is under way these are damaged (member, color, number): {damaged:?}")
    })
}
