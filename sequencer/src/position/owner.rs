//! The counters of the colors that a position owns.
//!
//! It relies on the children's reports for where each color's earlier numbers end, and on its epoch being unused. It
//! guarantees that each color's numbers are contiguous from 0 within the epoch, that each request gets one range, and
//! that every answer carries the reported end of the color's earlier epoch, which shards write once. The shard of a
//! narrow color that was not reported knows that end itself. All of this is soft state, a few words for each color.
//!
//! A [successor](Color::is_successor) without earlier numbers does not start at 0, but above every number granted in
//! this epoch. A position that a reader saved in a deleted color of the same name is therefore below all of its records
//! (I17). To the shards, the skipped numbers look like a lost grant.

use std::collections::BTreeMap;

use flexlog_protocol::{Color, Epoch, SeqNum};

/// The least distance between the highest granted counter and a successor's first. Appends that race with a deletion
/// may still be numbered in the deleted color.
const SUCCESSOR_GAP: u32 = 100_000;

/// An owner's answer to a request for numbers or a tail query.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Numbers {
    pub(super) first: SeqNum,
    /// The exclusive end of the color's earlier epoch, if it had one.
    pub(super) ends: Option<SeqNum>,
}

#[derive(Debug)]
pub(super) struct Owner {
    pub(super) epoch: Epoch,
    /// The most numbers of a color in this epoch. Once a color exceeds `threshold`, a new epoch is requested.
    limit: u32,
    threshold: u32,
    /// A hash table would stall the thread whenever it doubles.
    colors: BTreeMap<Color, State>,
    /// The highest exclusive end of any grant in this epoch.
    highest: u32,
    /// The count of numbers granted, over all colors.
    pub(super) granted: u64,
    /// Some color has used up its epoch, or nearly so.
    pub(super) is_full: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct State {
    /// The counter of the next number in this epoch.
    next: u32,
    ends: Option<SeqNum>,
    /// A request did not fit. Later, smaller ones are not granted either, since grants follow request order.
    full: bool,
    /// The color is a successor whose first number is fixed.
    is_started: bool,
}

impl Owner {
    /// Creates the owner for `epoch`. `ends` are the exclusive ends of the colors that had numbers before.
    ///
    /// Each end is announced again even if an `EpochEnd` has closed it: epochs without numbers may lie between that
    /// entry and this incarnation, and only a new `EpochEnd` records that.
    pub(super) fn new(epoch: Epoch, limit: u32, ends: impl IntoIterator<Item = (Color, SeqNum)>) -> Self {
        // Leaves enough numbers for the requests that arrive while the next epoch begins.
        let threshold = limit - limit / 64;
        let mut owner =
            Self { epoch, limit, threshold, colors: BTreeMap::new(), highest: 0, granted: 0, is_full: false };
        owner.add(ends);
        owner
    }

    /// Adds colors with the ends of their earlier epochs. A color that is already known keeps its state.
    pub(super) fn add(&mut self, ends: impl IntoIterator<Item = (Color, SeqNum)>) {
        for (color, end) in ends {
            self.colors.entry(color).or_insert(State { ends: (end > SeqNum::MIN).then_some(end), ..State::default() });
        }
    }

    /// Lets successors that have numbers of earlier epochs start at 0.
    pub(super) fn continue_all(&mut self, colors: impl Iterator<Item = Color>) {
        colors.for_each(|color| self.colors.entry(color).or_default().is_started = true);
    }

    pub(super) fn has(&self, color: Color) -> bool {
        self.colors.contains_key(&color)
    }

    /// Fixes the first number of a successor that has no numbers yet, and returns it. `None` for any other color.
    pub(super) fn start_successor(&mut self, color: Color) -> Option<SeqNum> {
        let has_start = |state: &State| state.is_started || state.ends.is_some();
        if !color.is_successor() || self.colors.get(&color).is_some_and(has_start) {
            return None;
        }
        let gap = SUCCESSOR_GAP.min(self.limit / 1024);
        let next = if self.highest == 0 { 0 } else { self.highest.saturating_add(gap).min(self.limit) };
        self.colors.insert(color, State { next, is_started: true, ..State::default() });
        Some(SeqNum::new(self.epoch, next))
    }

    /// Grants the next `count` numbers of `color`. Returns `None` if the epoch has too few left.
    pub(super) fn grant(&mut self, color: Color, count: u32) -> Option<Numbers> {
        let state = self.colors.entry(color).or_default();
        let end = state.next.checked_add(count).filter(|end| *end <= self.limit && !state.full);
        state.full |= end.is_none();
        self.is_full |= end.is_none_or(|end| end > self.threshold);
        let first = SeqNum::new(self.epoch, state.next);
        state.next = end?;
        self.highest = self.highest.max(state.next);
        self.granted += u64::from(count);
        Some(Numbers { first, ends: state.ends })
    }

    /// Returns the color's next number. A query creates no state, so colors without numbers use no memory.
    pub(super) fn tail(&self, color: Color) -> Numbers {
        let State { next, ends, .. } = self.colors.get(&color).copied().unwrap_or_default();
        Numbers { first: SeqNum::new(self.epoch, next), ends }
    }

    /// The number of counters.
    pub(super) fn colors(&self) -> usize {
        self.colors.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RED: Color = Color(1);
    const BLUE: Color = Color(2);

    fn n(epoch: u32, counter: u32) -> SeqNum {
        SeqNum::new(Epoch(epoch), counter)
    }

    fn numbers(first: SeqNum, ends: Option<SeqNum>) -> Numbers {
        Numbers { first, ends }
    }

    #[test]
    fn numbers_of_a_color_are_contiguous_from_0_in_the_own_epoch() {
        let mut owner = Owner::new(Epoch(7), u32::MAX, []);
        assert_eq!(owner.grant(RED, 3), Some(numbers(n(7, 0), None)));
        assert_eq!(owner.grant(BLUE, 2), Some(numbers(n(7, 0), None)));
        assert_eq!(owner.grant(RED, 1), Some(numbers(n(7, 3), None)));
        assert_eq!((owner.tail(RED), owner.tail(BLUE)), (numbers(n(7, 4), None), numbers(n(7, 2), None)));
        assert_eq!((owner.colors(), owner.granted), (2, 6));
    }

    #[test]
    fn the_end_of_an_earlier_epoch_comes_with_every_answer() {
        let mut owner = Owner::new(Epoch(7), u32::MAX, [(RED, n(3, 9)), (BLUE, SeqNum::MIN)]);
        assert_eq!(owner.tail(RED), numbers(n(7, 0), Some(n(3, 9))));
        assert_eq!(owner.grant(RED, 2), Some(numbers(n(7, 0), Some(n(3, 9)))));
        assert_eq!(owner.grant(RED, 2), Some(numbers(n(7, 2), Some(n(3, 9)))));
        assert_eq!(owner.grant(BLUE, 1), Some(numbers(n(7, 0), None)), "it was followed and had no numbers");
    }

    #[test]
    fn a_successor_starts_above_all_grants_and_keeps_its_tail() {
        let successor = Color(Color::SUCCESSOR | 3);
        let mut owner = Owner::new(Epoch(7), u32::MAX, []);
        owner.grant(RED, 5);
        // A position that serves without a shard adds each color before its first use.
        owner.add([(successor, SeqNum::MIN)]);
        assert_eq!(owner.start_successor(BLUE), None);
        assert_eq!(owner.start_successor(successor), Some(n(7, 100_005)));
        owner.grant(RED, 5);
        assert_eq!(owner.start_successor(successor), None);
        assert_eq!(owner.grant(successor, 1), Some(numbers(n(7, 100_005), None)));
    }

    #[test]
    fn a_successor_that_does_not_fit_waits_for_the_next_epoch() {
        let successor = Color(Color::SUCCESSOR | 3);
        let mut owner = Owner::new(Epoch(7), u32::MAX, []);
        owner.grant(RED, u32::MAX - 5);
        owner.start_successor(successor);
        assert_eq!((owner.grant(successor, 1), owner.is_full), (None, true));
    }

    #[test]
    fn a_query_creates_no_state() {
        let owner = Owner::new(Epoch(7), u32::MAX, []);
        assert_eq!((owner.tail(RED), owner.colors()), (numbers(n(7, 0), None), 0));
    }

    #[test]
    fn a_request_that_does_not_fit_blocks_later_ones() {
        let mut owner = Owner::new(Epoch(7), 128, []);
        assert_eq!(owner.grant(RED, 126).map(|n| n.first), Some(n(7, 0)));
        assert!(!owner.is_full);
        assert_eq!(owner.grant(RED, 3), None);
        assert!(owner.is_full);
        assert_eq!(owner.grant(RED, 1), None, "it must not overtake the request that did not fit");
        assert_eq!(owner.grant(BLUE, 1).map(|n| n.first), Some(n(7, 0)));
        assert_eq!(owner.tail(RED).first, n(7, 126));
    }

    #[test]
    fn a_new_epoch_is_requested_shortly_before_the_last_number() {
        let mut owner = Owner::new(Epoch(7), 128, []);
        assert!(owner.grant(RED, 126).is_some() && !owner.is_full);
        assert!(owner.grant(RED, 1).is_some() && owner.is_full);
        assert!(owner.grant(RED, 1).is_some(), "the remaining numbers are still granted");
        let mut owner = Owner::new(Epoch(7), u32::MAX, []);
        assert_eq!(owner.grant(RED, u32::MAX).map(|n| n.first), Some(n(7, 0)));
        assert_eq!((owner.grant(RED, 1), owner.tail(RED).first), (None, n(7, u32::MAX)));
    }
}
