//! The state of each color: its settled numbers, which of them have records, and its trim point.
//!
//! The state of a color on one shard ([`narrow`]) follows from this shard's log alone. For a color on several shards
//! ([`wide`]), the log has only a part, and the leader supplies the stable mark. The state changes only through
//! committed entries, in log order, and through stable marks, which apply after the entries that they cover.

mod narrow;
mod wide;

use std::collections::BTreeMap;

use flexlog_protocol::peer::ColorEnd;
use flexlog_protocol::{Color, Epoch, SeqNum, limits};
use rustc_hash::FxHashMap;

pub(crate) use narrow::{Narrow, Span};
pub(crate) use wide::Wide;

/// The status of a sequence number of a color, as this replica knows it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum NumberStatus {
    /// At or below the given trim point.
    Trimmed(SeqNum),
    /// The number has a record on this replica.
    Record,
    /// The number is settled. Only the store knows whether its record is on this shard.
    Settled,
    /// The number has no record and never will.
    Hole,
    /// At or above stable: not known here yet.
    Unsettled,
}

/// An entry does not continue the color's numbers, so the shard log violates its invariants.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum OutOfOrder {
    #[error("the numbers from {first} on do not continue from {end}, where the color's numbers end")]
    NotNext { first: SeqNum, end: SeqNum },
    #[error("the numbers from {first} on are already assigned, settled on all shards, or past the end of their epoch")]
    NotFree { first: SeqNum },
    #[error("an epoch cannot end at {end}: the log has later numbers in it, or a different end for it")]
    ConflictingEnd { end: SeqNum },
}

/// The predecessor of `n`, saturating at the minimum.
pub(crate) fn predecessor(n: SeqNum) -> SeqNum {
    n.below().unwrap_or(SeqNum::MIN)
}

/// Inserts a range into a map from first number to length, merging adjacent ranges.
fn insert_merged(ranges: &mut BTreeMap<SeqNum, u32>, first: SeqNum, count: u32) {
    let following_length = first.plus(count).and_then(|end| ranges.remove(&end)).unwrap_or(0);
    match ranges.range_mut(..first).next_back() {
        Some((before, length)) if before.plus(*length) == Some(first) => *length += count + following_length,
        _ => _ = ranges.insert(first, count + following_length),
    }
}

/// The state that narrow and wide colors have in common.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Settled {
    /// The stable mark: all numbers below it are settled, on whichever shard.
    pub(crate) stable: SeqNum,
    /// The inclusive trim point.
    pub(crate) trim: Option<SeqNum>,
    /// This log's holes, as disjoint ranges by first number and length. Trimmed ones may be missing.
    pub(crate) holes: BTreeMap<SeqNum, u32>,
}

impl Settled {
    /// The status of `n`, unless it lies between the trim point and stable.
    fn status_if_outside(&self, n: SeqNum) -> Option<NumberStatus> {
        self.trim
            .filter(|trim| n <= *trim)
            .map(NumberStatus::Trimmed)
            .or((n >= self.stable).then_some(NumberStatus::Unsettled))
    }

    /// Drops the lowest holes, up to the first that is not trimmed.
    fn drop_holes(&mut self, mut is_trimmed: impl FnMut(SeqNum, u32) -> bool) {
        while let Some(hole) = self.holes.first_entry().filter(|hole| is_trimmed(*hole.key(), *hole.get())) {
            hole.remove();
        }
    }

    /// Returns whether the trim point moves.
    fn raise_trim(&mut self, upto: SeqNum) -> bool {
        let before = self.trim;
        self.trim = before.max(Some(upto));
        self.trim > before
    }
}

/// The state of one color.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum ColorState {
    /// On this shard alone.
    Narrow(Narrow),
    /// On several shards.
    Wide(Wide),
}

impl ColorState {
    /// The initial state of `color`.
    pub(crate) fn new(color: Color) -> Self {
        if color.is_wide() { Self::Wide(Wide::default()) } else { Self::Narrow(Narrow::default()) }
    }

    /// The state, if the color is narrow.
    pub(crate) fn narrow(&self) -> Option<&Narrow> {
        if let Self::Narrow(state) = self { Some(state) } else { None }
    }

    pub(crate) fn settled(&self) -> &Settled {
        let (Self::Narrow(Narrow { settled, .. }) | Self::Wide(Wide { settled, .. })) = self;
        settled
    }

    pub(crate) fn stable(&self) -> SeqNum {
        self.settled().stable
    }

    pub(crate) fn trim_point(&self) -> Option<SeqNum> {
        self.settled().trim
    }

    /// The status of `n`.
    pub(crate) fn status_of(&self, n: SeqNum) -> NumberStatus {
        match self {
            Self::Narrow(state) => state.status_of(n),
            Self::Wide(state) => state.status_of(n),
        }
    }

    /// Whether `n` is a committed hole here, even if lower numbers are unsettled on other shards.
    pub(crate) fn is_hole(&self, n: SeqNum) -> bool {
        match self {
            Self::Narrow(state) => state.status_of(n) == NumberStatus::Hole,
            Self::Wide(state) => state.is_hole(n),
        }
    }

    /// The exclusive end of the last epoch with a number of this shard or an end, and whether it is closed.
    pub(crate) fn end(&self) -> Option<(SeqNum, bool)> {
        match self {
            Self::Narrow(state) => state.end(),
            Self::Wide(state) => state.last,
        }
    }

    /// Assigns `count` numbers, starting at `first`, to records.
    pub(crate) fn assign(&mut self, first: SeqNum, count: u32) -> Result<(), OutOfOrder> {
        match self {
            Self::Narrow(state) => state.assign(first, count),
            Self::Wide(state) => state.assign(first, count),
        }
    }

    /// Marks `count` numbers, starting at `first`, as a hole.
    pub(crate) fn hole(&mut self, first: SeqNum, count: u32) -> Result<(), OutOfOrder> {
        match self {
            Self::Narrow(state) => state.hole(first, count),
            Self::Wide(state) => state.hole(first, count),
        }
    }

    /// Closes an epoch at the exclusive `end`. The color continues in `next`.
    pub(crate) fn end_epoch(&mut self, end: SeqNum, next: Epoch) -> Result<(), OutOfOrder> {
        match self {
            Self::Narrow(state) => state.end_epoch(end, next),
            Self::Wide(state) => state.end_epoch(end, next),
        }
    }

    /// Trims up to and including `upto`. Returns whether the trim point moved.
    pub(crate) fn trim(&mut self, upto: SeqNum) -> bool {
        match self {
            Self::Narrow(state) => state.trim(upto),
            Self::Wide(state) => state.trim(upto),
        }
    }
}

/// All colors that a member knows.
#[derive(Debug, Default)]
pub(crate) struct Colors {
    all: FxHashMap<Color, ColorState>,
    /// The number of holes in all colors.
    holes: usize,
}

impl Colors {
    pub(crate) fn get(&self, color: Color) -> Option<&ColorState> {
        self.all.get(&color)
    }

    /// A change that may add or remove holes needs [`Colors::update`] instead.
    pub(crate) fn entry(&mut self, color: Color) -> &mut ColorState {
        self.all.entry(color).or_insert_with(|| ColorState::new(color))
    }

    pub(crate) fn forget(&mut self, color: Color) {
        self.holes -= self.all.remove(&color).map_or(0, |state| state.settled().holes.len());
    }

    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = (Color, &ColorState)> {
        self.all.iter().map(|(color, state)| (*color, state))
    }

    pub(crate) fn stable(&self, color: Color) -> SeqNum {
        self.get(color).map_or(SeqNum::MIN, ColorState::stable)
    }

    pub(crate) fn trim_point(&self, color: Color) -> Option<SeqNum> {
        self.get(color)?.trim_point()
    }

    pub(crate) fn trim_points(&self) -> impl Iterator<Item = (Color, SeqNum)> {
        self.iter().filter_map(|(color, state)| Some((color, state.trim_point()?)))
    }

    /// Changes a color, and counts the holes that it gains or loses.
    pub(crate) fn update<T>(&mut self, color: Color, change: impl FnOnce(&mut ColorState) -> T) -> T {
        let state = self.entry(color);
        let before = state.settled().holes.len();
        let result = change(state);
        let after = state.settled().holes.len();
        self.holes = self.holes + after - before;
        result
    }

    /// Whether there is space for another void append, whose hole stays until it is trimmed.
    pub(crate) fn has_space_for_holes(&self) -> bool {
        self.holes < limits::MAX_HOLES
    }

    /// The ends of all colors for a seal report, sorted by color.
    pub(crate) fn ends(&self) -> Vec<ColorEnd> {
        debug_assert_eq!(self.holes, self.all.values().map(|color| color.settled().holes.len()).sum::<usize>());
        let end_of = |(color, state): (Color, &ColorState)| {
            let (end, closed) = state.end().unwrap_or((SeqNum::MIN, false));
            let stable = state.stable();
            // A wide color without numbers was being watched, and the new leader must keep watching it.
            if let ColorState::Wide(state) = state {
                return Some(ColorEnd { color, end, closed, stable, own: state.own().collect() });
            }
            let stable = if stable.epoch() > end.epoch() { stable } else { SeqNum::MIN };
            (end.max(stable) > SeqNum::MIN).then(|| ColorEnd { stable, ..ColorEnd::narrow(color, end, closed) })
        };
        let mut ends: Vec<ColorEnd> = self.iter().filter_map(end_of).collect();
        ends.sort_unstable_by_key(|end| end.color);
        ends
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn n(counter: u32) -> SeqNum {
        SeqNum::new(Epoch(1), counter)
    }

    #[test]
    fn a_trim_visits_only_the_holes_that_it_drops() {
        for count in [100, 1000] {
            let mut settled = Settled { holes: (0..count).map(|at| (n(2 * at), 1)).collect(), ..Settled::default() };
            let mut visited = 0;
            settled.drop_holes(|first, _| {
                visited += 1;
                first < n(6)
            });
            assert_eq!((visited, settled.holes.len()), (4, count as usize - 3));
        }
    }

    #[test]
    fn the_limit_on_holes_needs_no_recount() {
        let color = Color(1);
        let mut colors = Colors { holes: limits::MAX_HOLES - 2, ..Colors::default() };
        colors.update(color, |state| state.hole(n(0), 1)).unwrap();
        colors.update(color, |state| state.hole(n(1), 1)).unwrap();
        assert!(colors.has_space_for_holes(), "adjacent holes count as one");
        colors.entry(color).assign(n(2), 1).unwrap();
        colors.update(color, |state| state.hole(n(3), 1)).unwrap();
        assert!(!colors.has_space_for_holes());
        colors.update(color, |state| state.trim(n(2)));
        assert!(colors.has_space_for_holes());
        colors.forget(color);
        assert_eq!(colors.holes, limits::MAX_HOLES - 2);
    }
}
