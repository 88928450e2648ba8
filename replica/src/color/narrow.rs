//! A color that is on one shard: all of its numbers are in this shard's log, in order and without gaps.
//!
//! Only committed entries change it, in log order, so it is identical on all members (I6).

use std::ops::Range;

use flexlog_protocol::holes::{epoch_extent, run_of};
use flexlog_protocol::{Epoch, SeqNum};

use super::{NumberStatus, OutOfOrder, Settled};

/// The numbers of one epoch: counters from 0 up to but not including `end`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Span {
    pub(crate) epoch: Epoch,
    pub(crate) end: u32,
    pub(crate) closed: bool,
}

/// The settled part of one color.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Narrow {
    /// Epochs that have numbers above the trim point, in order; at most the last is not closed.
    pub(crate) spans: Vec<Span>,
    pub(crate) settled: Settled,
}

impl Narrow {
    /// Assigns `count` numbers, starting at `first`, to records.
    pub(crate) fn assign(&mut self, first: SeqNum, count: u32) -> Result<(), OutOfOrder> {
        let end = match self.spans.last() {
            Some(span) if span.epoch == first.epoch() && !span.closed => SeqNum::new(span.epoch, span.end),
            Some(span) if span.epoch >= first.epoch() => {
                return Err(OutOfOrder::NotNext { first, end: self.settled.stable });
            }
            _ => SeqNum::first_of(first.epoch()),
        };
        let after = first.plus(count).filter(|_| first == end && first >= self.settled.stable);
        let Some(after) = after else { return Err(OutOfOrder::NotNext { first, end }) };
        match self.spans.last_mut() {
            Some(span) if span.epoch == first.epoch() => span.end = after.counter(),
            _ => self.spans.push(Span { epoch: first.epoch(), end: after.counter(), closed: false }),
        }
        self.settled.stable = after;
        Ok(())
    }

    /// Marks `count` numbers, starting at `first`, as a hole.
    pub(crate) fn hole(&mut self, first: SeqNum, count: u32) -> Result<(), OutOfOrder> {
        self.assign(first, count)?;
        self.void(first, count);
        Ok(())
    }

    /// Turns `count` assigned numbers, starting at `first`, into a hole.
    pub(crate) fn void(&mut self, first: SeqNum, count: u32) {
        // When appends race on one condition, all but one fail, so their holes are adjacent.
        self.settled.holes.insert(run_of(first, count));
    }

    /// Closes an epoch at the exclusive `end`. The color continues in `next`.
    pub(crate) fn end_epoch(&mut self, end: SeqNum, next: Epoch) -> Result<(), OutOfOrder> {
        match self.spans.last_mut() {
            Some(span) if span.epoch == end.epoch() => {
                if span.end != end.counter() {
                    return Err(OutOfOrder::NotNext { first: end, end: SeqNum::new(span.epoch, span.end) });
                }
                span.closed = true;
            }
            _ => {}
        }
        self.settled.stable = self.settled.stable.max(SeqNum::first_of(next));
        Ok(())
    }

    /// Advances stable to the owner's `epoch`, provided that every earlier epoch with numbers has its end in the
    /// committed log.
    pub(crate) fn advance_to(&mut self, epoch: Epoch) {
        if self.spans.last().is_none_or(|span| span.closed || span.epoch >= epoch) {
            self.settled.stable = self.settled.stable.max(SeqNum::first_of(epoch));
        }
    }

    /// Trims up to and including `upto`. Returns whether the trim point moved.
    pub(crate) fn trim(&mut self, upto: SeqNum) -> bool {
        if !self.settled.raise_trim(upto) {
            return false;
        }
        // The last span stays: it determines the next number.
        let trimmed_spans = self.spans.partition_point(|span| span.closed && SeqNum::new(span.epoch, span.end) <= upto);
        self.spans.drain(..trimmed_spans.min(self.spans.len().saturating_sub(1)));
        true
    }

    /// The status of `n`.
    pub(crate) fn status_of(&self, n: SeqNum) -> NumberStatus {
        if let Some(status) = self.settled.status_if_outside(n) {
            return status;
        }
        let is_assigned = self.spans.iter().rev().any(|span| span.epoch == n.epoch() && n.counter() < span.end);
        if is_assigned && self.hole_at(n).is_none() { NumberStatus::Record } else { NumberStatus::Hole }
    }

    /// The hole that `n` is in: first number and exclusive end.
    fn hole_at(&self, n: SeqNum) -> Option<(SeqNum, SeqNum)> {
        self.settled.holes.run_at(n).map(|hole| (hole.start, hole.end))
    }

    /// The number of records and holes in `numbers`, which are settled and not trimmed.
    pub(crate) fn count_assigned(&self, numbers: &Range<SeqNum>) -> u64 {
        self.spans.iter().map(|span| overlap(numbers, SeqNum::first_of(span.epoch), span.end)).sum()
    }

    /// Like [`Self::count_assigned`], without the holes.
    pub(crate) fn count_records(&self, numbers: Range<SeqNum>) -> u64 {
        self.count_assigned(&numbers).saturating_sub(self.settled.holes.count_in(numbers))
    }

    /// The first record at or after `from` that is settled and not trimmed.
    pub(crate) fn next_record(&self, from: SeqNum) -> Option<SeqNum> {
        let from = match self.settled.trim {
            Some(trim) if trim >= from => trim.above(),
            _ => from,
        };
        let start = self.spans.partition_point(|span| SeqNum::new(span.epoch, span.end) <= from);
        for span in &self.spans[start..] {
            let n = self.settled.holes.skip(from.max(SeqNum::first_of(span.epoch)));
            if n < SeqNum::new(span.epoch, span.end) {
                return Some(n);
            }
        }
        None
    }

    /// The last record at or before `upto` that is settled and not trimmed.
    pub(crate) fn prev_record(&self, upto: SeqNum) -> Option<SeqNum> {
        for span in self.spans.iter().rev() {
            let Some(last) = span.end.checked_sub(1).map(|counter| SeqNum::new(span.epoch, counter)) else { continue };
            let first = SeqNum::first_of(span.epoch);
            let mut n = upto.min(last);
            loop {
                if n < first || self.settled.trim.is_some_and(|trim| n <= trim) {
                    break;
                }
                match self.hole_at(n) {
                    None => return Some(n),
                    Some((hole, _)) if hole > first => n = SeqNum::new(span.epoch, hole.counter() - 1),
                    Some(_) => break,
                }
            }
        }
        None
    }

    /// The [`epoch_extent`] of each epoch up to `last`, among the numbers below `end`.
    pub(crate) fn epoch_extents(&self, last: Epoch, end: SeqNum) -> Vec<Range<SeqNum>> {
        let spans = self.spans.iter().take_while(|span| span.epoch <= last.min(end.epoch()));
        let ends = spans.map(|span| SeqNum::new(span.epoch, span.end).min(end));
        ends.filter_map(|end| epoch_extent(end, self.settled.trim, &self.settled.holes)).collect()
    }

    /// The exclusive end of the last epoch with numbers, and whether it is closed.
    pub(crate) fn end(&self) -> Option<(SeqNum, bool)> {
        self.spans.last().map(|span| (SeqNum::new(span.epoch, span.end), span.closed))
    }
}

/// How many of the `count` numbers from `first` on are in `numbers`.
fn overlap(numbers: &Range<SeqNum>, first: SeqNum, count: u32) -> u64 {
    let end = first.to_raw().saturating_add(count.into()).min(numbers.end.to_raw());
    end.saturating_sub(first.max(numbers.start).to_raw())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn n(epoch: u32, counter: u32) -> SeqNum {
        SeqNum::new(Epoch(epoch), counter)
    }

    #[test]
    fn numbers_must_be_consecutive() {
        let mut color = Narrow::default();
        assert!(color.assign(n(2, 1), 1).is_err(), "an epoch starts at 0");
        color.assign(n(2, 0), 3).unwrap();
        assert!(color.assign(n(2, 4), 1).is_err(), "no gap");
        assert!(color.assign(n(2, 2), 1).is_err(), "no number is assigned twice");
        assert!(color.assign(n(1, 0), 1).is_err(), "numbers never decrease");
        color.end_epoch(n(2, 3), Epoch(4)).unwrap();
        assert!(color.assign(n(2, 3), 1).is_err(), "a closed epoch stays closed");
        assert!(color.assign(n(3, 0), 1).is_err(), "a skipped epoch stays empty");
        color.assign(n(4, 0), 1).unwrap();
        assert_eq!(color.settled.stable, n(4, 1));
    }

    #[test]
    fn an_epoch_ends_where_its_numbers_end() {
        let mut color = Narrow::default();
        color.assign(n(1, 0), 3).unwrap();
        assert!(color.clone().end_epoch(n(1, 2), Epoch(2)).is_err());
        assert!(color.clone().end_epoch(n(1, 4), Epoch(2)).is_err());
        color.end_epoch(n(1, 3), Epoch(2)).unwrap();
        assert_eq!(color.settled.stable, n(2, 0));
        assert_eq!(color.status_of(n(1, 3)), NumberStatus::Hole);
        assert_eq!(color.status_of(n(2, 0)), NumberStatus::Unsettled);
    }

    #[test]
    fn stable_waits_for_the_end_of_an_open_epoch() {
        let mut color = Narrow::default();
        color.assign(n(1, 0), 3).unwrap();
        color.advance_to(Epoch(2));
        assert_eq!(color.settled.stable, n(1, 3));
        let mut never_used = Narrow::default();
        never_used.advance_to(Epoch(2));
        assert_eq!((never_used.settled.stable, never_used.status_of(n(1, 7))), (n(2, 0), NumberStatus::Hole));
    }

    #[test]
    fn trimmed_status_takes_precedence() {
        let mut color = Narrow::default();
        color.assign(n(1, 0), 3).unwrap();
        color.end_epoch(n(1, 3), Epoch(2)).unwrap();
        color.assign(n(2, 0), 2).unwrap();
        assert!(color.trim(n(2, 0)));
        assert!(!color.trim(n(1, 1)), "the trim point never decreases");
        assert_eq!(color.status_of(n(1, 1)), NumberStatus::Trimmed(n(2, 0)));
        assert_eq!(color.status_of(n(2, 1)), NumberStatus::Record);
        assert_eq!(color.spans.len(), 1);
        assert_eq!((color.next_record(SeqNum::MIN), color.prev_record(SeqNum::MAX)), (Some(n(2, 1)), Some(n(2, 1))));
        assert!(color.trim(n(2, 1)));
        assert_eq!(color.next_record(SeqNum::MIN), None);
        assert_eq!(color.assign(n(2, 2), 1), Ok(()), "numbers continue after everything was trimmed");
    }

    #[test]
    fn adjacent_holes_are_merged() {
        let mut color = Narrow::default();
        color.hole(n(1, 0), 2).unwrap();
        color.assign(n(1, 2), 5).unwrap();
        color.hole(n(1, 7), 1).unwrap();
        color.void(n(1, 5), 2);
        assert_eq!(Vec::from_iter(color.settled.holes.iter()), [n(1, 0)..n(1, 2), n(1, 5)..n(1, 8)]);
        color.void(n(1, 2), 1);
        color.void(n(1, 3), 2);
        assert_eq!((color.settled.holes.len(), color.settled.holes.hull()), (1, n(1, 0)..n(1, 8)));
    }

    #[derive(Clone, Debug)]
    enum Step {
        Assign(u32),
        Hole(u32),
        NewEpoch(u32),
        Trim(usize),
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            4 => (1u32..5).prop_map(Step::Assign),
            2 => (1u32..4).prop_map(Step::Hole),
            1 => (1u32..3).prop_map(Step::NewEpoch),
            1 => (0usize..40).prop_map(Step::Trim),
        ]
    }

    proptest! {
        #[test]
        fn next_and_previous_records_match_a_list_model(steps in prop::collection::vec(step(), 0..40)) {
            let mut color = Narrow::default();
            let mut epoch = 1;
            let mut next = 0;
            let mut records: Vec<SeqNum> = Vec::new();
            let mut all: Vec<SeqNum> = Vec::new();
            for step in steps {
                match step {
                    Step::Assign(count) => {
                        color.assign(n(epoch, next), count).unwrap();
                        records.extend((next..next + count).map(|c| n(epoch, c)));
                        all.extend((next..next + count).map(|c| n(epoch, c)));
                        next += count;
                    }
                    Step::Hole(count) => {
                        color.hole(n(epoch, next), count).unwrap();
                        all.extend((next..next + count).map(|c| n(epoch, c)));
                        next += count;
                    }
                    Step::NewEpoch(skip) => {
                        color.end_epoch(n(epoch, next), Epoch(epoch + skip)).unwrap();
                        epoch += skip;
                        next = 0;
                    }
                    Step::Trim(at) => {
                        if let Some(upto) = all.get(at).copied() {
                            color.trim(upto);
                        }
                    }
                }
            }
            let kept: Vec<SeqNum> =
                records.iter().copied().filter(|r| color.settled.trim.is_none_or(|t| *r > t)).collect();
            for epoch in 0..=epoch + 1 {
                for counter in 0..40 {
                    let at = n(epoch, counter);
                    prop_assert_eq!(color.next_record(at), kept.iter().copied().find(|r| *r >= at));
                    prop_assert_eq!(color.prev_record(at), kept.iter().copied().rfind(|r| *r <= at));
                    if color.settled.trim < Some(at) {
                        for numbers in [at..n(epoch, counter + 3), at..n(epoch + 2, 2)] {
                            let count = kept.iter().filter(|r| numbers.contains(r)).count();
                            prop_assert_eq!(color.count_records(numbers), count as u64);
                        }
                    }
                    let expected = match color.settled.trim {
                        Some(trim) if at <= trim => NumberStatus::Trimmed(trim),
                        _ if at >= color.settled.stable => NumberStatus::Unsettled,
                        _ if kept.contains(&at) => NumberStatus::Record,
                        _ => NumberStatus::Hole,
                    };
                    prop_assert_eq!(color.status_of(at), expected);
                }
            }
        }
    }
}
