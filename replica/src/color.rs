//! The state of each color: its settled numbers, which of them have records, and its trim point.
//!
//! The state of a color on one shard ([`narrow`]) follows from this shard's log alone. For a color on several shards
//! ([`wide`]), the log has only a part, and the leader supplies the stable mark. The state changes only through
//! committed entries, in log order, and through stable marks, which apply after the entries that they cover.

mod all;
pub(crate) mod codec;
mod narrow;
mod wide;

use std::ops::Range;

use flexlog_protocol::ages::{Ages, ShardTime};
use flexlog_protocol::holes::{Deletions, NumberSet, Presence, counted};
use flexlog_protocol::peer::{self, ColorEnd};
use flexlog_protocol::{Color, Epoch, SeqNum};

pub(crate) use all::{ColorStates, Colors};
pub(crate) use narrow::{Narrow, Span};
pub(crate) use wide::Wide;

/// The most [`Settled::trimmed_holes`] of a wide color, whose shards cannot tell which of them follow its last record.
const MAX_TRIMMED_HOLES: usize = 256;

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

/// The state that narrow and wide colors have in common.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Settled {
    /// The stable mark: all numbers below it are settled, on whichever shard.
    pub(crate) stable: SeqNum,
    /// The inclusive trim point.
    pub(crate) trim: Option<SeqNum>,
    /// This log's holes. Trimmed ones may be missing.
    pub(crate) holes: NumberSet,
    /// See [`Compacted::extents`](flexlog_protocol::holes::Compacted::extents).
    pub(crate) removed_extents: NumberSet,
    /// The last ranges that had no record when they were trimmed, ascending. They may span epochs.
    pub(crate) trimmed_holes: Vec<Range<SeqNum>>,
    /// The attempt with which the color was last opened, if it has had another phase.
    pub(crate) attempt: Option<u64>,
    /// Empty while all records precede the shard's first reading of a clock.
    pub(crate) ages: Ages,
}

impl Settled {
    /// The status of `n`, unless it lies between the trim point and stable.
    fn status_if_outside(&self, n: SeqNum) -> Option<NumberStatus> {
        self.trim
            .filter(|trim| n <= *trim)
            .map(NumberStatus::Trimmed)
            .or((n >= self.stable).then_some(NumberStatus::Unsettled))
    }

    /// Whether records were removed above the trim point. Its holes are then packed wherever they are written.
    pub(crate) fn is_compacted(&self) -> bool {
        !self.removed_extents.is_empty()
    }

    /// Its holes, unless they are packed.
    pub(crate) fn listed_holes(&self) -> impl Iterator<Item = peer::Range> {
        self.holes.iter().take_while(|_| !self.is_compacted()).map(counted)
    }

    /// The number of its listed holes, and the bytes of its packed ones.
    fn usage(&self) -> (usize, usize) {
        if self.is_compacted() { (0, self.holes.encoded_len()) } else { (self.holes.len(), 0) }
    }

    /// Returns whether the trim point moves.
    fn raise_trim(&mut self, upto: SeqNum) -> bool {
        let before = self.trim;
        self.trim = before.max(Some(upto));
        self.holes.drop_below(upto.above());
        self.removed_extents.drop_below(upto.above());
        self.ages.trim(upto);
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

    pub(crate) fn set_attempt(&mut self, attempt: u64) {
        let (Self::Narrow(Narrow { settled, .. }) | Self::Wide(Wide { settled, .. })) = self;
        settled.attempt = Some(attempt);
    }

    /// The stamp of the records that precede the shard's first reading of a clock, unless they have one.
    fn missing_stamp(&self) -> Option<(ShardTime, SeqNum)> {
        let is_stamped = match self {
            Self::Narrow(state) => !state.settled.ages.is_empty(),
            Self::Wide(state) => state.is_stamped,
        };
        if is_stamped {
            return None;
        }
        Some((0, self.removable(&(SeqNum::MIN..SeqNum::MAX))?.end))
    }

    /// The stamps of all records, in a shard that has a clock.
    pub(crate) fn ages(&self) -> Ages {
        let mut ages = self.settled().ages.clone();
        if let Some((time, end)) = self.missing_stamp() {
            ages.stamp(time, end);
        }
        ages
    }

    /// Like [`Self::ages`], for a change. Call it before any entry moves the end of a wide color.
    pub(crate) fn ages_mut(&mut self) -> &mut Ages {
        let missing = self.missing_stamp();
        if let Self::Wide(state) = self {
            state.is_stamped = true;
        }
        let (Self::Narrow(Narrow { settled, .. }) | Self::Wide(Wide { settled, .. })) = self;
        if let Some((time, end)) = missing {
            settled.ages.stamp(time, end);
        }
        &mut settled.ages
    }

    /// What a leader needs of it, if anything.
    pub(crate) fn for_leader(&self, color: Color) -> Option<ColorEnd> {
        let (end, closed) = self.end().unwrap_or((SeqNum::MIN, false));
        let stable = self.stable();
        // A wide color without numbers was being watched, and the new leader must keep watching it.
        if let Self::Wide(state) = self {
            return Some(ColorEnd { color, end, closed, stable, own: state.own().collect() });
        }
        let stable = if stable.epoch() > end.epoch() { stable } else { SeqNum::MIN };
        (end.max(stable) > SeqNum::MIN).then(|| ColorEnd { stable, ..ColorEnd::narrow(color, end, closed) })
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

    /// Whether `n` must have a record here. `tag_trim` is the highest trim point of the color's tags.
    pub(crate) fn presence(&self, n: SeqNum, tag_trim: Option<SeqNum>) -> Presence {
        let Settled { trim, holes, .. } = self.settled();
        match (Deletions { trim: *trim, tag_trim, holes }.presence(n), self.status_of(n)) {
            (deleted @ (Presence::Trimmed | Presence::Hole), _) => deleted,
            (_, NumberStatus::Hole) => Presence::Hole,
            (_, NumberStatus::Unsettled) => Presence::Unsettled,
            (_, NumberStatus::Settled) => Presence::Optional,
            (presence, _) => presence,
        }
    }

    /// The first of `numbers` that must have a record, and is not among those that a read has `found` there.
    pub(crate) fn first_missing(
        &self,
        numbers: Range<SeqNum>,
        found: impl ExactSizeIterator<Item = SeqNum>,
        tag_trim: Option<SeqNum>,
    ) -> Option<SeqNum> {
        let narrow = self.narrow()?;
        if found.len() as u64 == numbers.end.to_raw().saturating_sub(numbers.start.to_raw()) {
            return None;
        }
        let mut holes = narrow.settled.holes.probe();
        let mut from = tag_trim.map_or(numbers.start, |trim| numbers.start.max(trim.above()));
        for next in found.chain([numbers.end]) {
            // A compacted color has a hole after most records, and the probe finds those quickly.
            if from < next
                && !holes.next_run(from).is_some_and(|hole| hole.start <= from && next <= hole.end)
                && let Some(number) = narrow.next_record(from).filter(|number| *number < next)
                && self.presence(number, tag_trim) == Presence::Required
            {
                return Some(number);
            }
            from = from.max(next.above());
        }
        None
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

    /// The part of a run of settled numbers that may have records here, if any.
    pub(crate) fn removable(&self, numbers: &Range<SeqNum>) -> Option<Range<SeqNum>> {
        let part = match self {
            Self::Narrow(state) => state.next_record(numbers.start)?..state.prev_record(numbers.end.below()?)?.above(),
            Self::Wide(Wide { settled, last, .. }) => {
                let start = settled.trim.map_or(numbers.start, |trim| numbers.start.max(trim.above()));
                settled.holes.skip(start)..numbers.end.min(last.as_ref()?.0)
            }
        };
        (!part.is_empty()).then_some(part)
    }

    /// Turns a run of settled numbers into holes. Returns its [removable](Self::removable) part.
    pub(crate) fn remove(&mut self, numbers: &Range<SeqNum>) -> Option<Range<SeqNum>> {
        let part = self.removable(numbers)?;
        let (Self::Narrow(Narrow { settled, .. }) | Self::Wide(Wide { settled, .. })) = self;
        settled.holes.insert(part.clone());
        let epoch = SeqNum::first_of(part.start.epoch())..SeqNum::new(part.start.epoch(), u32::MAX);
        let known = settled.removed_extents.overlapping(epoch).next().unwrap_or_else(|| part.clone());
        settled.removed_extents.insert(known.start.min(part.start)..known.end.max(part.end));
        Some(part)
    }

    /// Closes an epoch at the exclusive `end`. The color continues in `next`.
    pub(crate) fn end_epoch(&mut self, end: SeqNum, next: Epoch) -> Result<(), OutOfOrder> {
        match self {
            Self::Narrow(state) => state.end_epoch(end, next),
            Self::Wide(state) => state.end_epoch(end, next),
        }
    }

    /// [`Settled::trimmed_holes`], and a wide color's next holes, since a trim may reach its other shards first.
    pub(crate) fn holes_near_trim(&self) -> Vec<Range<SeqNum>> {
        let Settled { trim, holes, trimmed_holes, .. } = self.settled();
        let from = trim.map_or(SeqNum::MIN, SeqNum::above);
        let count = if self.narrow().is_some() { 0 } else { MAX_TRIMMED_HOLES };
        let next = holes.runs_from(from).take(count).map(|hole| hole.start.max(from)..hole.end);
        trimmed_holes.iter().cloned().chain(next).collect()
    }

    /// Updates [`Settled::trimmed_holes`] before a trim up to `upto`.
    pub(crate) fn note_trimmed_holes(&mut self, upto: SeqNum) {
        let trimmed = self.trim_point().map_or(SeqNum::MIN, SeqNum::above)..upto.above();
        let (found, limit) = match self {
            Self::Narrow(state) => {
                let after_records = state.prev_record(upto).map_or(trimmed.start, SeqNum::above)..trimmed.end;
                (vec![after_records], 1)
            }
            Self::Wide(state) => (state.last_holes_below(trimmed.end), MAX_TRIMMED_HOLES),
        };
        let (Self::Narrow(Narrow { settled, .. }) | Self::Wide(Wide { settled, .. })) = self;
        let kept = &mut settled.trimmed_holes;
        let clipped = found.into_iter().map(|hole| hole.start.max(trimmed.start)..hole.end.min(trimmed.end));
        for hole in clipped.filter(|hole| !hole.is_empty()) {
            match kept.last_mut() {
                Some(last) if last.end == hole.start => last.end = hole.end,
                _ => kept.push(hole),
            }
        }
        kept.drain(..kept.len().saturating_sub(limit));
        kept.shrink_to_fit();
    }

    /// Trims up to and including `upto`. Returns whether the trim point moved.
    pub(crate) fn trim(&mut self, upto: SeqNum) -> bool {
        match self {
            Self::Narrow(state) => state.trim(upto),
            Self::Wide(state) => state.trim(upto),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn n(counter: u32) -> SeqNum {
        SeqNum::new(Epoch(1), counter)
    }

    #[test]
    fn extents_name_removed_records_and_not_the_holes_around_them() {
        let mut state = ColorState::new(Color(1));
        state.hole(n(0), 2).unwrap();
        state.assign(n(2), 6).unwrap();
        state.hole(n(8), 1).unwrap();
        assert_eq!(state.remove(&(n(0)..n(2))), None);
        assert!(!state.settled().is_compacted());
        assert_eq!(state.remove(&(n(6)..n(9))), Some(n(6)..n(8)));
        assert_eq!(state.remove(&(n(0)..n(3))), Some(n(2)..n(3)));
        assert_eq!(state.settled().removed_extents.run_at(n(4)), Some(n(2)..n(8)));
        assert_eq!((state.status_of(n(4)), state.end()), (NumberStatus::Record, Some((n(9), false))));
        state.trim(n(7));
        assert!(!state.settled().is_compacted());
    }

    #[test]
    fn trimmed_holes_are_bounded_and_join_across_trims_and_epochs() {
        let next = SeqNum::first_of(Epoch(3));
        for count in [300, 3000] {
            let kinds = [(ColorState::new(Color(1)), 1), (ColorState::Wide(Wide::default()), MAX_TRIMMED_HOLES)];
            for (mut state, limit) in kinds {
                for at in 0..count {
                    state.assign(n(3 * at), 1).unwrap();
                    state.hole(n(3 * at + 1), 2).unwrap();
                }
                state.end_epoch(n(3 * count), Epoch(3)).unwrap();
                state.hole(next, 2).unwrap();
                for upto in [n(3 * count - 2), next, n(1)] {
                    state.note_trimmed_holes(upto);
                    state.trim(upto);
                }
                let kept = &state.settled().trimmed_holes;
                assert_eq!((kept.len(), kept.last()), (limit, Some(&(n(3 * count - 2)..next.above()))));
            }
        }
    }
}
