//! A color that is on several shards: this shard's log has some of its numbers, ascending, with gaps that belong to
//! others.
//!
//! The stable mark comes from the leader; this shard's entries do not move it. Below it, no state is kept per record,
//! and the store is asked which numbers belong to this shard. At or above it, the shard's own numbers are kept, for the
//! leader to report after a takeover. They are bounded by the appends in flight.

use std::collections::BTreeMap;

use flexlog_protocol::holes::run_of;
use flexlog_protocol::peer::Range;
use flexlog_protocol::{Epoch, SeqNum};

use super::{NumberStatus, OutOfOrder, Settled, predecessor};

/// A member's state of a wide color.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Wide {
    /// Whether an entry has changed it since the shard's first reading of a clock. Its end may then be above newer
    /// records of other shards.
    pub(crate) is_stamped: bool,
    /// Its stable mark is the minimum number until the leader sends one.
    pub(crate) settled: Settled,
    /// The known exclusive epoch ends, each with the color's next epoch. Fully trimmed epochs are omitted.
    pub(crate) ends: BTreeMap<SeqNum, Epoch>,
    /// The exclusive end of the last epoch with a number or an end here, and whether it is closed.
    pub(crate) last: Option<(SeqNum, bool)>,
    /// This log's numbers at or above `stable`, holes included, as disjoint ranges by first number and length.
    pub(crate) own: BTreeMap<SeqNum, u32>,
    /// The exclusive end of the numbers assigned to records. It is not in checkpoints, since it only checks a leader's
    /// entries.
    pub(crate) assigned: SeqNum,
}

impl Wide {
    /// This log's numbers at or above stable, as ascending disjoint ranges.
    pub(crate) fn own(&self) -> impl Iterator<Item = Range> {
        self.own.iter().map(|(first, count)| Range { first: *first, count: *count })
    }

    /// Assigns `count` numbers, starting at `first`, to records. Assigned numbers ascend within a log, across all of
    /// its leaders.
    pub(crate) fn assign(&mut self, first: SeqNum, count: u32) -> Result<(), OutOfOrder> {
        if first < self.assigned {
            return Err(OutOfOrder::NotNext { first, end: self.assigned });
        }
        self.assigned = self.add_range(first, count)?;
        Ok(())
    }

    /// Marks `count` numbers, starting at `first`, as a hole.
    pub(crate) fn hole(&mut self, first: SeqNum, count: u32) -> Result<(), OutOfOrder> {
        self.add_range(first, count)?;
        if self.settled.trim.is_none_or(|trim| trim < last_of(first, count)) {
            self.settled.holes.insert(run_of(first, count));
        }
        Ok(())
    }

    /// Adds a range to this log's numbers. Returns its exclusive end.
    fn add_range(&mut self, first: SeqNum, count: u32) -> Result<SeqNum, OutOfOrder> {
        let end = first.plus(count).filter(|end| first >= self.settled.stable && self.is_free(first, *end));
        let end = end.ok_or(OutOfOrder::NotFree { first })?;
        insert_merged(&mut self.own, first, count);
        self.last = match self.last {
            Some((last, closed)) if last >= end => Some((last, closed)),
            _ => Some((end, false)),
        };
        Ok(end)
    }

    /// Whether `first..end` neither overlaps this log's numbers at or above stable nor passes the end of its epoch.
    fn is_free(&self, first: SeqNum, end: SeqNum) -> bool {
        let overlaps =
            self.own.range(..end).next_back().is_some_and(|(at, count)| at.plus(*count).is_none_or(|e| e > first));
        let closed = self.ends.range(..end).next_back().is_some_and(|(_, next)| first.epoch() < *next);
        !overlaps && !closed
    }

    /// Closes an epoch at the exclusive `end`. The color continues in `next`.
    pub(crate) fn end_epoch(&mut self, end: SeqNum, next: Epoch) -> Result<(), OutOfOrder> {
        let of_epoch = SeqNum::first_of(end.epoch())..=SeqNum::new(end.epoch(), u32::MAX);
        let conflicts = next <= end.epoch()
            || self.last.is_some_and(|(last, _)| last > end && last.epoch() == end.epoch())
            || self.own.range(end..SeqNum::first_of(next)).next().is_some()
            || self.ends.range(of_epoch).any(|(other, _)| *other != end);
        if conflicts {
            return Err(OutOfOrder::ConflictingEnd { end });
        }
        if self.settled.trim.is_none_or(|trim| trim < predecessor(SeqNum::first_of(next))) {
            self.ends.insert(end, next);
        }
        if self.last.is_none_or(|(last, _)| last <= end) {
            self.last = Some((end, true));
        }
        Ok(())
    }

    /// Raises stable to `upto`: everything below is settled on all shards, and this log's part is committed. Returns
    /// whether stable moved.
    pub(crate) fn settle(&mut self, upto: SeqNum) -> bool {
        if upto <= self.settled.stable {
            return false;
        }
        self.settled.stable = upto;
        while let Some(range) = self.own.first_entry().filter(|range| *range.key() < upto) {
            let (first, count) = range.remove_entry();
            // The rest of the range begins at `upto`, which is therefore in the same epoch.
            if let Some(end) = first.plus(count).filter(|end| *end > upto) {
                self.own.insert(upto, end.counter() - upto.counter());
            }
        }
        true
    }

    /// Trims up to and including `upto`. Returns whether the trim point moved.
    pub(crate) fn trim(&mut self, upto: SeqNum) -> bool {
        if !self.settled.raise_trim(upto) {
            return false;
        }
        self.ends.retain(|_, next| predecessor(SeqNum::first_of(*next)) > upto);
        true
    }

    /// The gaps between the epochs below `end`, and this log's holes near each gap and near `end`, ascending.
    pub(super) fn last_holes_below(&self, end: SeqNum) -> Vec<std::ops::Range<SeqNum>> {
        /// Bounds the work, since a compacted color may have millions of holes.
        const NEAR: u32 = 1 << 16;
        let before = |end: SeqNum| {
            self.settled.holes.overlapping(SeqNum::new(end.epoch(), end.counter().saturating_sub(NEAR))..end)
        };
        let mut found = Vec::new();
        for (&closed, &next) in self.ends.range(..end) {
            found.extend(before(closed));
            found.push(closed..SeqNum::first_of(next));
        }
        if found.last().is_none_or(|gap| gap.end < end) {
            found.extend(before(end));
        }
        found
    }

    /// Whether `n` is in one of this log's holes.
    pub(crate) fn is_hole(&self, n: SeqNum) -> bool {
        self.settled.holes.contains(n)
    }

    /// The status of `n`.
    pub(crate) fn status_of(&self, n: SeqNum) -> NumberStatus {
        if let Some(status) = self.settled.status_if_outside(n) {
            return status;
        }
        let ended = self.ends.range(..=n).next_back().is_some_and(|(_, next)| n < SeqNum::first_of(*next));
        if self.is_hole(n) || ended { NumberStatus::Hole } else { NumberStatus::Settled }
    }
}

/// Inserts a range into a map from first number to length, merging adjacent ranges.
fn insert_merged(ranges: &mut BTreeMap<SeqNum, u32>, first: SeqNum, count: u32) {
    let following_length = first.plus(count).and_then(|end| ranges.remove(&end)).unwrap_or(0);
    match ranges.range_mut(..first).next_back() {
        Some((before, length)) if before.plus(*length) == Some(first) => *length += count + following_length,
        _ => _ = ranges.insert(first, count + following_length),
    }
}

/// The last number of a nonempty range within one epoch.
fn last_of(first: SeqNum, count: u32) -> SeqNum {
    SeqNum::new(first.epoch(), first.counter().saturating_add(count.saturating_sub(1)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn n(epoch: u32, counter: u32) -> SeqNum {
        SeqNum::new(Epoch(epoch), counter)
    }

    fn own(wide: &Wide) -> Vec<(SeqNum, u32)> {
        wide.own().map(|range| (range.first, range.count)).collect()
    }

    #[test]
    fn numbers_of_records_ascend_with_gaps() {
        let mut wide = Wide::default();
        wide.assign(n(1, 5), 2).unwrap();
        assert!(wide.clone().assign(n(1, 6), 1).is_err(), "no number is assigned twice");
        assert!(wide.clone().assign(n(1, 3), 1).is_err(), "numbers never decrease");
        wide.assign(n(1, 7), 1).unwrap();
        wide.assign(n(1, 20), 1).unwrap();
        wide.assign(n(3, 4), 2).unwrap();
        assert_eq!(own(&wide), [(n(1, 5), 3), (n(1, 20), 1), (n(3, 4), 2)], "adjacent ranges are merged");
        assert_eq!(wide.last, Some((n(3, 6), false)));
        assert!(wide.clone().assign(n(1, 30), 1).is_err(), "an earlier epoch has ended");
        assert!(wide.assign(n(3, u32::MAX), 1).is_err(), "an epoch has no such number");
    }

    #[test]
    fn holes_may_fill_any_free_range() {
        let mut wide = Wide::default();
        wide.assign(n(1, 5), 2).unwrap();
        wide.assign(n(1, 10), 2).unwrap();
        for (first, count) in [(n(1, 4), 2), (n(1, 6), 1), (n(1, 7), 4), (n(1, 0), 30)] {
            assert_eq!(wide.clone().hole(first, count), Err(OutOfOrder::NotFree { first }), "{first} {count}");
        }
        wide.hole(n(1, 7), 3).unwrap();
        wide.hole(n(1, 20), 3).unwrap();
        assert_eq!(own(&wide), [(n(1, 5), 7), (n(1, 20), 3)]);
        wide.assign(n(1, 15), 1).unwrap();
        assert_eq!(wide.last, Some((n(1, 23), false)));
        wide.settle(n(1, 23));
        assert_eq!(
            (wide.status_of(n(1, 9)), wide.status_of(n(1, 10)), wide.status_of(n(1, 22))),
            (NumberStatus::Hole, NumberStatus::Settled, NumberStatus::Hole)
        );
        assert!(wide.hole(n(1, 16), 1).is_err(), "numbers below stable cannot become holes");
    }

    #[test]
    fn only_the_leader_moves_stable_and_never_backwards() {
        let mut wide = Wide::default();
        wide.assign(n(1, 5), 4).unwrap();
        wide.end_epoch(n(1, 9), Epoch(2)).unwrap();
        wide.assign(n(2, 0), 1).unwrap();
        assert_eq!((wide.settled.stable, wide.status_of(n(1, 5))), (SeqNum::MIN, NumberStatus::Unsettled));
        assert!(wide.settle(n(1, 7)));
        assert!(!wide.settle(n(1, 6)) && !wide.settle(n(1, 7)));
        assert_eq!((wide.settled.stable, own(&wide)), (n(1, 7), vec![(n(1, 7), 2), (n(2, 0), 1)]));
        assert!(wide.settle(n(2, 0)));
        assert_eq!(own(&wide), [(n(2, 0), 1)]);
    }

    #[test]
    fn an_epoch_has_one_end() {
        let mut wide = Wide::default();
        wide.assign(n(2, 3), 2).unwrap();
        for end in [n(2, 3), n(2, 4)] {
            assert_eq!(
                wide.clone().end_epoch(end, Epoch(4)),
                Err(OutOfOrder::ConflictingEnd { end }),
                "the log has later numbers"
            );
        }
        wide.end_epoch(n(2, 9), Epoch(4)).unwrap();
        wide.end_epoch(n(2, 9), Epoch(4)).unwrap();
        assert!(wide.clone().end_epoch(n(2, 8), Epoch(4)).is_err());
        assert_eq!(wide.last, Some((n(2, 9), true)));
        assert!(wide.clone().assign(n(2, 9), 1).is_err() && wide.clone().assign(n(2, 8), 2).is_err(), "closed");
        assert!(wide.clone().hole(n(3, 0), 1).is_err(), "the epoch was skipped");
        wide.hole(n(2, 7), 2).unwrap();
        wide.assign(n(4, 0), 1).unwrap();
        assert!(wide.clone().end_epoch(n(3, 0), Epoch(5)).is_err(), "the log has later numbers");
        wide.settle(n(4, 1));
        assert_eq!(
            (wide.status_of(n(2, 6)), wide.status_of(n(2, 9)), wide.status_of(n(3, 7))),
            (NumberStatus::Settled, NumberStatus::Hole, NumberStatus::Hole)
        );
        assert_eq!(wide.status_of(n(4, 0)), NumberStatus::Settled);
    }

    #[test]
    fn a_trim_drops_holes_and_ends_that_it_fully_covers() {
        let mut wide = Wide::default();
        wide.hole(n(1, 0), 2).unwrap();
        wide.hole(n(1, 4), 3).unwrap();
        wide.end_epoch(n(1, 7), Epoch(2)).unwrap();
        wide.settle(n(2, 5));
        assert!(wide.trim(n(1, 5)));
        assert!(!wide.trim(n(1, 5)) && !wide.trim(n(1, 0)), "the trim point never decreases");
        assert_eq!((wide.settled.holes.len(), wide.ends.len()), (1, 1));
        assert_eq!(
            (wide.status_of(n(1, 5)), wide.status_of(n(1, 6))),
            (NumberStatus::Trimmed(n(1, 5)), NumberStatus::Hole)
        );
        assert!(wide.trim(n(1, 6)));
        assert_eq!((wide.settled.holes.len(), wide.ends.len(), wide.status_of(n(1, 9))), (0, 1, NumberStatus::Hole));
        assert!(wide.trim(n(2, 0)));
        assert_eq!((wide.ends.len(), wide.last), (0, Some((n(1, 7), true))));
        assert_eq!(wide.status_of(n(2, 1)), NumberStatus::Settled);
    }
}
