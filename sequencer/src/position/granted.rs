//! The granted but unsettled numbers of a wide color, which hold back its stable mark.
//!
//! A position remembers which child received each range. A child reports cumulatively how far its ranges are settled. A
//! new child reports the ranges that its logs contain; its predecessor's other ranges are permanently lost, since
//! everything below has sealed to the new child. No leader will assign those numbers to a record, so they are holes and
//! count as settled. Settled ranges are discarded.

use std::collections::VecDeque;

use flexlog_protocol::SeqNum;
use flexlog_protocol::peer::Range;

#[derive(Debug, Default)]
pub(super) struct Granted {
    /// Ranges not known to be settled, ascending, each with the child that received it.
    unsettled: VecDeque<(Range, usize)>,
    /// By child: the exclusive end of its settled ranges.
    settled: Vec<SeqNum>,
    /// The exclusive end of all grants.
    upto: SeqNum,
    /// Every number below this one is settled or lost. The floor never decreases.
    floor: SeqNum,
}

impl Granted {
    /// Records a grant to a child. The range lies above all earlier ones.
    pub(super) fn grant(&mut self, range: Range, child: usize) {
        self.unsettled.push_back((range, child));
        self.upto = self.upto.max(range.end());
    }

    /// Marks the numbers below `upto` that were granted to no child as holes.
    pub(super) fn skip(&mut self, upto: SeqNum) {
        self.upto = self.upto.max(upto);
    }

    /// Marks the ranges of `child` below `upto` as settled.
    pub(super) fn settle(&mut self, child: usize, upto: SeqNum) {
        let settled = self.settled_mut(child);
        *settled = upto.max(*settled);
    }

    /// Replaces the ranges of `child` with `own`, the only ones that its new incarnation found in its logs.
    pub(super) fn replace(&mut self, child: usize, own: &[Range]) {
        *self.settled_mut(child) = SeqNum::MIN;
        let floor = self.floor;
        let mut all: Vec<_> = self.unsettled.drain(..).filter(|(_, other)| *other != child).collect();
        all.extend(own.iter().filter(|range| range.end() > floor).map(|range| (*range, child)));
        all.sort_unstable();
        self.upto = all.iter().fold(self.upto, |upto, (range, _)| upto.max(range.end()));
        self.unsettled = all.into();
    }

    /// Whether `child` has an unsettled range.
    pub(super) fn has(&self, child: usize) -> bool {
        self.unsettled.iter().any(|(_, other)| *other == child)
    }

    /// Returns the number below which all are settled or lost. Call it only when every child has reported, since the
    /// ranges of the others are unknown.
    pub(super) fn floor(&mut self) -> SeqNum {
        let settled = |child: usize| self.settled.get(child).copied().unwrap_or_default();
        let done = self.unsettled.iter().take_while(|(range, child)| range.end() <= settled(*child)).count();
        self.unsettled.drain(..done);
        let floor = self.unsettled.front().map_or(self.upto, |(range, _)| range.first);
        self.floor = self.floor.max(floor);
        self.floor
    }

    fn settled_mut(&mut self, child: usize) -> &mut SeqNum {
        if self.settled.len() <= child {
            self.settled.resize(child + 1, SeqNum::MIN);
        }
        &mut self.settled[child]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flexlog_protocol::Epoch;

    fn n(epoch: u32, counter: u32) -> SeqNum {
        SeqNum::new(Epoch(epoch), counter)
    }

    fn range(counter: u32, count: u32) -> Range {
        Range { first: n(7, counter), count }
    }

    #[test]
    fn the_floor_is_the_first_number_that_is_not_settled() {
        let mut granted = Granted::default();
        granted.skip(n(7, 0));
        assert_eq!(granted.floor(), n(7, 0));
        granted.grant(range(0, 3), 0);
        granted.grant(range(3, 2), 1);
        granted.grant(range(5, 1), 0);
        granted.settle(1, n(7, 5));
        assert_eq!(granted.floor(), n(7, 0));
        granted.settle(0, n(7, 3));
        assert_eq!(granted.floor(), n(7, 5));
        granted.settle(0, n(7, 2));
        assert_eq!(granted.floor(), n(7, 5), "a stale settlement is ignored");
        granted.settle(0, n(7, 6));
        assert_eq!(granted.floor(), n(7, 6));
        granted.grant(range(6, 1), 2);
        assert_eq!(granted.floor(), n(7, 6));
    }

    #[test]
    fn ranges_that_a_new_child_lacks_are_lost() {
        let mut granted = Granted::default();
        granted.grant(range(0, 4), 0);
        granted.grant(range(4, 4), 1);
        granted.grant(range(8, 4), 0);
        granted.replace(0, &[range(2, 2)]);
        assert!(granted.has(0));
        granted.settle(1, n(7, 8));
        assert_eq!(granted.floor(), n(7, 2), "0 and 1 are lost, 2 and 3 are not settled");
        granted.settle(0, n(7, 4));
        assert_eq!(granted.floor(), n(7, 12), "8 to 11 are lost too");
        assert!(!granted.has(0) && !granted.has(1));
    }

    #[test]
    fn a_report_of_settled_ranges_does_not_lower_the_floor() {
        let mut granted = Granted::default();
        granted.grant(range(0, 4), 0);
        granted.settle(0, n(7, 4));
        assert_eq!(granted.floor(), n(7, 4));
        granted.replace(0, &[range(0, 4)]);
        assert_eq!(granted.floor(), n(7, 4));
        granted.grant(range(4, 1), 0);
        assert_eq!(granted.floor(), n(7, 4), "the old child's settlement does not apply to the new child");
    }

    #[test]
    fn reported_ranges_are_sorted_across_children() {
        let mut granted = Granted::default();
        granted.replace(1, &[range(2, 1), range(7, 2)]);
        granted.settle(1, n(7, 3));
        granted.replace(0, &[range(3, 1)]);
        granted.skip(n(9, 0));
        assert_eq!(granted.floor(), n(7, 3));
        granted.settle(0, n(7, 4));
        granted.settle(1, n(7, 9));
        assert_eq!(granted.floor(), n(9, 0));
    }
}
