//! What a member knows of each color: which numbers are settled, which of them name records, and what was trimmed.
//!
//! A color that is on one shard ([`narrow`]) is known from this shard's log alone. Of one that is on several ([`wide`]) the
//! log has a part, and the leader tells how far all of it is settled. Nothing changes either but committed entries, in the
//! order of the shard log, and that word of the leader, which stands behind the entries that it covers.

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
    /// At or below the trim point, which is this.
    Trimmed(SeqNum),
    /// It names a record, and the record is here.
    Record,
    /// It is settled; whether its record is here, the store knows.
    Settled,
    /// It names none and never will.
    Hole,
    /// At or above stable: not known here yet.
    Beyond,
}

/// An entry does not go on where the color's numbers ended: the shard log is not what its rules promise.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum OutOfOrder {
    #[error("the numbers from {first} on do not follow on {end}, where the color's numbers end")]
    NotNext { first: SeqNum, end: SeqNum },
    #[error(
        "the numbers from {first} on are given already, or settled on all shards, or behind the end of their epoch"
    )]
    NotFree { first: SeqNum },
    #[error("an epoch cannot end at {end}: the log has numbers behind that, or another end of it")]
    OtherEnd { end: SeqNum },
}

/// The number before this one in the order of all numbers.
pub(crate) fn before(n: SeqNum) -> SeqNum {
    n.below().unwrap_or(SeqNum::MIN)
}

/// Adds `count` numbers from `first` on to ranges that are kept by their first numbers. Neighbours become one.
fn insert_joined(ranges: &mut BTreeMap<SeqNum, u32>, first: SeqNum, count: u32) {
    let behind = first.plus(count).and_then(|end| ranges.remove(&end)).unwrap_or(0);
    match ranges.range_mut(..first).next_back() {
        Some((before, so_many)) if before.plus(*so_many) == Some(first) => *so_many += count + behind,
        _ => _ = ranges.insert(first, count + behind),
    }
}

/// What is known of a color of either width.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Settled {
    /// Everything below is settled, on whichever shard.
    pub(crate) stable: SeqNum,
    /// Everything at or below is gone.
    pub(crate) trim: Option<SeqNum>,
    /// Numbers of this log that name no record: first number and count, apart. What is trimmed may be missing.
    pub(crate) holes: BTreeMap<SeqNum, u32>,
}

impl Settled {
    /// What `n` is, if it does not lie between the trim point and stable.
    fn outside(&self, n: SeqNum) -> Option<NumberStatus> {
        self.trim
            .filter(|trim| n <= *trim)
            .map(NumberStatus::Trimmed)
            .or((n >= self.stable).then_some(NumberStatus::Beyond))
    }

    /// Returns whether the trim point moves.
    fn raise_trim(&mut self, upto: SeqNum) -> bool {
        let before = self.trim;
        self.trim = before.max(Some(upto));
        self.trim > before
    }
}

/// One color.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum ColorState {
    /// On this shard alone.
    Narrow(Narrow),
    /// On several shards.
    Wide(Wide),
}

impl ColorState {
    /// One that nothing is known of.
    pub(crate) fn new(color: Color) -> Self {
        if color.is_wide() { Self::Wide(Wide::default()) } else { Self::Narrow(Narrow::default()) }
    }

    /// What is known where it is on this shard alone.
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

    /// What `n` is.
    pub(crate) fn status_of(&self, n: SeqNum) -> NumberStatus {
        match self {
            Self::Narrow(state) => state.status_of(n),
            Self::Wide(state) => state.status_of(n),
        }
    }

    /// Whether `n` is committed here as one that names nothing, be all before it settled on other shards or not.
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

    /// `count` numbers from `first` on are given to records.
    pub(crate) fn assign(&mut self, first: SeqNum, count: u32) -> Result<(), OutOfOrder> {
        match self {
            Self::Narrow(state) => state.assign(first, count),
            Self::Wide(state) => state.assign(first, count),
        }
    }

    /// `count` numbers from `first` on name no record.
    pub(crate) fn hole(&mut self, first: SeqNum, count: u32) -> Result<(), OutOfOrder> {
        match self {
            Self::Narrow(state) => state.hole(first, count),
            Self::Wide(state) => state.hole(first, count),
        }
    }

    /// The epoch of `end` has no number from `end` on, and the color goes on in `next`.
    pub(crate) fn end_epoch(&mut self, end: SeqNum, next: Epoch) -> Result<(), OutOfOrder> {
        match self {
            Self::Narrow(state) => state.end_epoch(end, next),
            Self::Wide(state) => state.end_epoch(end, next),
        }
    }

    /// Everything at or below `upto` is gone. Returns whether that is news.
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
    /// An upper bound of their holes, if one is known. They are counted when it comes to the limit.
    max_holes: Option<usize>,
}

impl Colors {
    pub(crate) fn get(&self, color: Color) -> Option<&ColorState> {
        self.all.get(&color)
    }

    pub(crate) fn entry(&mut self, color: Color) -> &mut ColorState {
        self.all.entry(color).or_insert_with(|| ColorState::new(color))
    }

    pub(crate) fn forget(&mut self, color: Color) {
        self.all.remove(&color);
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

    /// Up to so many holes are new.
    pub(crate) fn count_holes(&mut self, new: usize) {
        self.max_holes = self.max_holes.map(|holes| holes + new);
    }

    /// Whether an append may turn out to be void: its hole stays until it is trimmed.
    pub(crate) fn has_room_for_holes(&mut self) -> bool {
        self.max_holes.take_if(|holes| *holes >= limits::MAX_HOLES);
        let count = || self.all.values().map(|color| color.settled().holes.len()).sum();
        *self.max_holes.get_or_insert_with(count) < limits::MAX_HOLES
    }

    /// What a new leader has to know of them, sorted.
    pub(crate) fn ends(&self) -> Vec<ColorEnd> {
        let end_of = |(color, state): (Color, &ColorState)| {
            let ((end, closed), stable) = (state.end().unwrap_or((SeqNum::MIN, false)), state.stable());
            // A wide color without numbers was watched: the new leader goes on with that.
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
