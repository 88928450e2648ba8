//! The segments of an area: which are in use, what pins them, and which can be freed.
//!
//! A segment is *pinned* by indexed records (neither trimmed nor moved to an SSD file), by the `Assign`s of such
//! records, by staged records, by a replacement whose original still exists, and by shard-log entries until a
//! checkpoint covers them. Appends that were numbered after the checkpoint pin their segments too, because recovery
//! must report their conditions and tags. Truncated entries pin nothing, as long as checkpoints list the truncation.
//!
//! A *replacement* is a repaired record, or an append that is staged again after it was dropped or relocated. Without it
//! recovery would give its numbers to the original, which may be damaged, or have a clone's records.
//!
//! An unpinned segment is free once a checkpoint that omits it is durable. Segments are freed in any order, so an old
//! color does not pin the segments after its own.

use std::cell::Cell;

use flexlog_planted::planted_bug;
use flexlog_protocol::{Color, Lsn, SeqNum, Token, mark};
use rustc_hash::{FxHashMap, FxHashSet};

use crate::layout::LogAddress;

/// An inclusive range of one color's numbers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Span {
    pub(crate) low: SeqNum,
    pub(crate) high: SeqNum,
}

impl Span {
    /// `count` numbers from `first` on. `count` must be at least 1.
    #[inline]
    pub(crate) fn new(first: SeqNum, count: u32) -> Self {
        Self { low: first, high: first.plus(count - 1).unwrap_or(first) }
    }

    fn union(self, other: Self) -> Self {
        Self { low: self.low.min(other.low), high: self.high.max(other.high) }
    }
}

/// For each color, one span that covers the numbers which pin a segment.
#[derive(Debug, Default)]
pub(crate) struct Spans {
    /// The most recently added color, which is not in `rest`.
    last: Option<(Color, Span)>,
    rest: FxHashMap<Color, Span>,
    /// The color that last had live records. Trying it first spares a search through deleted ones.
    witness: Cell<Option<Color>>,
}

impl Spans {
    #[inline]
    pub(crate) fn add(&mut self, color: Color, span: Span) {
        match &mut self.last {
            Some((last, held)) if *last == color => *held = held.union(span),
            _ => self.switch_color(color, span),
        }
    }

    fn switch_color(&mut self, color: Color, span: Span) {
        let held = self.rest.remove(&color);
        if let Some((last, before)) = self.last.replace((color, held.map_or(span, |held| held.union(span)))) {
            self.rest.insert(last, before);
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (Color, Span)> {
        self.last.iter().copied().chain(self.rest.iter().map(|(color, span)| (*color, *span)))
    }

    fn get(&self, color: Color) -> Option<Span> {
        let last = self.last.filter(|(last, _)| *last == color).map(|(_, span)| span);
        last.or_else(|| self.rest.get(&color).copied())
    }

    pub(crate) fn has(&self, color: Color) -> bool {
        self.get(color).is_some()
    }

    pub(crate) fn covers(&self, color: Color, number: SeqNum) -> bool {
        self.get(color).is_some_and(|span| (span.low..=span.high).contains(&number))
    }

    /// The number of colors.
    pub(crate) fn len(&self) -> usize {
        self.rest.len() + usize::from(self.last.is_some())
    }

    /// Whether `has_records` holds for any span.
    pub(crate) fn any(&self, has_records: impl Fn(Color, Span) -> bool) -> bool {
        let known = self.witness.get().and_then(|color| Some((color, self.get(color)?)));
        let mut spans = known.into_iter().chain(self.iter());
        self.witness.set(spans.find(|(color, span)| has_records(*color, *span)).map(|(color, _)| color));
        self.witness.get().is_some()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.last.is_none()
    }
}

/// The state of a segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum SegmentState {
    /// It can be written.
    #[default]
    Free,
    /// It is part of the log.
    Live,
    /// It is free once the checkpoint that ends at this address is durable.
    PendingFree(LogAddress),
    /// It has a bad block that cannot be cleared, and is never written again.
    Retired,
}

/// One segment.
#[derive(Debug, Default)]
pub(crate) struct Segment {
    pub(crate) state: SegmentState,
    pub(crate) generation: u32,
    /// The offset at which its entries end.
    pub(crate) end: u32,
    /// The numbers of the records that it holds.
    pub(crate) stored: Spans,
    /// The numbers that its entries assign to records in other segments.
    pub(crate) assigned_elsewhere: Spans,
    /// Bytes of the staged appends in it that have no number.
    pub(crate) staged_bytes: u32,
    /// All numbers that its entries assign, whichever tier holds the records now. Recovery looks for those records.
    pub(crate) assigned: Spans,
    /// The highest LSN in it.
    pub(crate) lsn: Lsn,
    /// The highest lsn of an entry that numbered one of its records.
    pub(crate) numbered_lsn: Lsn,
    /// Its records are being moved to an SSD file.
    pub(crate) moving: bool,
    /// It has an unreadable record, so it cannot move.
    pub(crate) has_unreadable_record: bool,
    /// Generations of the segments that have the originals of its replacements.
    pub(crate) replaced_generations: Vec<u32>,
    /// Some of its shard-log entries were truncated.
    pub(crate) has_truncated_entries: bool,
}

impl Segment {
    fn is_used(&self) -> bool {
        matches!(self.state, SegmentState::Live | SegmentState::PendingFree(_))
    }

    /// Whether live records pin the segment. `has_records` says whether the area has any in a span.
    pub(crate) fn is_pinned_by(&self, has_records: impl Fn(Color, Span) -> bool) -> bool {
        self.stored.any(&has_records) || self.assigned_elsewhere.any(&has_records)
    }
}

/// The segments of an area: which are in use, and which can be freed.
#[derive(Debug, Default)]
pub(crate) struct Segments {
    list: Vec<Segment>,
    /// A stack of the free slots.
    free: Vec<usize>,
    pending_free: usize,
    retired: usize,
    stored_spans: usize,
    /// The dropped appends that are still in the area, each with the generation of its segment.
    dropped: FxHashMap<Token, u32>,
}

impl Segments {
    /// Extends the area to `count` segments.
    pub(crate) fn grow(&mut self, count: usize) {
        // New slots go to the bottom of the stack, so that segments that were used before are reused first.
        for slot in self.list.len()..count {
            self.list.push(Segment::default());
            self.free.insert(0, slot);
        }
    }

    /// Whether the stack of free slots and the count of pending ones agree with the segments' states.
    pub(crate) fn are_counted(&self) -> bool {
        let count = |state| self.list.iter().filter(|segment| segment.state == state).count();
        self.free.iter().all(|slot| self.list[*slot].state == SegmentState::Free)
            && self.free.len() == count(SegmentState::Free)
            && self.retired == count(SegmentState::Retired)
            && self.used() == count(SegmentState::Live) + self.pending_free
    }

    /// The total number of segments.
    pub(crate) fn len(&self) -> usize {
        self.list.len()
    }

    pub(crate) fn free(&self) -> usize {
        self.free.len()
    }

    /// The number of segments that are live or waiting to be freed.
    pub(crate) fn used(&self) -> usize {
        self.list.len() - self.free.len() - self.retired
    }

    pub(crate) fn retired(&self) -> usize {
        self.retired
    }

    /// Takes a free segment out of use.
    pub(crate) fn retire(&mut self, slot: usize) {
        debug_assert_eq!(self.list[slot].state, SegmentState::Free);
        self.free.retain(|free| *free != slot);
        self.list[slot].state = SegmentState::Retired;
        self.retired += 1;
    }

    #[inline]
    pub(crate) fn get(&self, slot: usize) -> &Segment {
        &self.list[slot]
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, slot: usize) -> &mut Segment {
        &mut self.list[slot]
    }

    /// Notes that an entry in the segment `entry_slot` assigned these numbers to records in the segment `slot`.
    #[inline]
    pub(crate) fn note_assignment(&mut self, slot: usize, entry_slot: usize, color: Color, span: Span) {
        self.list[slot].stored.add(color, span);
        if entry_slot != slot {
            self.list[entry_slot].assigned_elsewhere.add(color, span);
        }
    }

    /// The numbers in the segments that are not free.
    pub(crate) fn spans(&self) -> impl Iterator<Item = &Spans> {
        self.list.iter().filter(|segment| segment.is_used()).flat_map(|segment| [&segment.stored, &segment.assigned])
    }

    /// The colors with records in each live segment, added up at the last [`Self::count_stored_spans`].
    pub(crate) fn stored_spans(&self) -> usize {
        self.stored_spans
    }

    pub(crate) fn count_stored_spans(&mut self) {
        let live = self.list.iter().filter(|segment| segment.state == SegmentState::Live);
        self.stored_spans = live.map(|segment| segment.stored.len()).sum();
    }

    /// Notes that the entries above `upto` were truncated.
    pub(crate) fn truncate(&mut self, upto: Lsn) {
        for segment in self.list.iter_mut().filter(|segment| segment.lsn > upto) {
            segment.lsn = upto;
            segment.has_truncated_entries = true;
        }
        for segment in &mut self.list {
            segment.numbered_lsn = segment.numbered_lsn.min(upto);
        }
    }

    /// Whether a live segment that is not in `pending_free` has entries that the truncation at `address` may have
    /// cancelled.
    pub(crate) fn any_truncated(&self, address: LogAddress, pending_free: &[usize]) -> bool {
        let mut list = self.list.iter().enumerate();
        list.any(|(slot, segment)| {
            let stays = segment.state == SegmentState::Live && !pending_free.contains(&slot);
            stays && segment.has_truncated_entries && segment.generation <= address.generation
        })
    }

    /// Allocates a free segment.
    pub(crate) fn allocate(&mut self, generation: u32) -> Option<usize> {
        let slot = self.free.pop()?;
        self.list[slot] = Segment { state: SegmentState::Live, generation, ..Segment::default() };
        self.count_stored_spans();
        Some(slot)
    }

    /// Marks a recovered segment as live.
    pub(crate) fn adopt(&mut self, slot: usize, address: LogAddress) {
        self.free.retain(|free| *free != slot);
        let LogAddress { generation, offset: end } = address;
        self.list[slot] = Segment { state: SegmentState::Live, generation, end, ..Segment::default() };
    }

    /// Notes that a record in the segment `slot` replaces one in the segment of `generation`.
    pub(crate) fn note_replacement(&mut self, slot: usize, generation: u32) {
        let segment = &mut self.list[slot];
        if segment.generation != generation && !segment.replaced_generations.contains(&generation) {
            segment.replaced_generations.push(generation);
        }
    }

    /// Notes that an append in the segment of `generation` is no longer staged, and has no numbers.
    pub(crate) fn note_dropped(&mut self, token: Token, generation: u32) {
        self.dropped.insert(token, generation);
    }

    /// Notes that an append of `bytes` is staged in the segment `slot`.
    #[inline]
    pub(crate) fn note_staged(&mut self, slot: usize, token: Token, bytes: u32) {
        self.list[slot].staged_bytes += bytes;
        if !self.dropped.is_empty()
            && let Some(generation) = self.dropped.remove(&token)
        {
            mark!("a dropped append is staged again");
            planted_bug!(RestagedCopyFreedFirst => return);
            self.note_replacement(slot, generation);
        }
    }

    fn is_live(&self, generation: u32) -> bool {
        self.list.iter().any(|segment| segment.state == SegmentState::Live && segment.generation == generation)
    }

    /// The segments other than `head` that a checkpoint up to `upto` would free. `has_records` says whether the area
    /// has live records in a span.
    pub(crate) fn removable(
        &self,
        head: usize,
        upto: Lsn,
        has_records: impl Fn(Color, Span) -> bool,
    ) -> impl Iterator<Item = usize> {
        self.drained(head, upto, has_records).filter(|slot| self.list[*slot].staged_bytes == 0)
    }

    /// The segments that would be [removable](Self::removable) without their staged appends.
    pub(crate) fn drained(
        &self,
        head: usize,
        upto: Lsn,
        has_records: impl Fn(Color, Span) -> bool,
    ) -> impl Iterator<Item = usize> {
        self.list.iter().enumerate().filter_map(move |(slot, segment)| {
            let is_pinned = slot == head
                || segment.state != SegmentState::Live
                || segment.moving
                || segment.lsn > upto
                // Recovery must report the marks of appends that were numbered after the checkpoint.
                || segment.numbered_lsn > upto
                || segment.replaced_generations.iter().any(|other| self.is_live(*other))
                || segment.is_pinned_by(&has_records);
            (!is_pinned).then_some(slot)
        })
    }

    /// The segments whose records can move to SSD files, in log order: closed, durable, and numbered at or below
    /// `upto`.
    pub(crate) fn movable(&self, head: usize, fenced: LogAddress, upto: Lsn) -> Vec<usize> {
        let is_closed = |(_, segment): &(usize, &Segment)| {
            let end = LogAddress::new(segment.generation, segment.end);
            segment.state == SegmentState::Live && end <= fenced && !segment.stored.is_empty()
        };
        let list = self.list.iter().enumerate().filter(|(slot, _)| *slot != head).filter(is_closed);
        let mut slots: Vec<usize> = list
            .filter(|(_, segment)| !segment.moving && !segment.has_unreadable_record && segment.numbered_lsn <= upto)
            .map(|(slot, _)| slot)
            .collect();
        slots.sort_unstable_by_key(|slot| self.list[*slot].generation);
        slots
    }

    /// The live segments other than `head`, without those whose records are unreadable.
    pub(crate) fn closed(&self, head: usize) -> impl Iterator<Item = &Segment> {
        let others = self.list.iter().enumerate().filter(move |(slot, _)| *slot != head);
        others
            .map(|(_, segment)| segment)
            .filter(|segment| segment.state == SegmentState::Live && !segment.has_unreadable_record)
    }

    /// Bytes of all staged appends.
    pub(crate) fn staged_bytes(&self) -> u64 {
        self.list.iter().map(|segment| u64::from(segment.staged_bytes)).sum()
    }

    /// The number of segments that are freed once a checkpoint is durable.
    pub(crate) fn pending_free(&self) -> usize {
        self.pending_free
    }

    /// The generations of the segments that recovery may read.
    pub(crate) fn generations(&self) -> Vec<u32> {
        let used = self.list.iter().filter(|segment| segment.is_used());
        used.map(|segment| segment.generation).collect()
    }

    /// The end addresses of the live segments, in log order.
    pub(crate) fn live(&self) -> Vec<LogAddress> {
        let live = self.list.iter().filter(|segment| segment.state == SegmentState::Live);
        let mut live: Vec<LogAddress> = live.map(|segment| LogAddress::new(segment.generation, segment.end)).collect();
        live.sort_unstable();
        live
    }

    /// Schedules segments to be freed once the log is durable up to `address`.
    pub(crate) fn schedule_free(&mut self, slots: &[usize], address: LogAddress) {
        for slot in slots {
            self.list[*slot].state = SegmentState::PendingFree(address);
        }
        self.pending_free += slots.len();
        self.count_stored_spans();
        let freed: FxHashSet<u32> = slots.iter().map(|slot| self.list[*slot].generation).collect();
        self.dropped.retain(|_, generation| !freed.contains(generation));
    }

    /// Frees the segments that waited for an address up to `fenced`. Returns their number.
    #[inline]
    pub(crate) fn free_up_to(&mut self, fenced: LogAddress) -> usize {
        if self.pending_free == 0 {
            return 0;
        }
        let mut freed = 0;
        for (slot, segment) in self.list.iter_mut().enumerate() {
            if matches!(segment.state, SegmentState::PendingFree(address) if address <= fenced) {
                *segment = Segment::default();
                self.free.push(slot);
                freed += 1;
            }
        }
        self.pending_free -= freed;
        freed
    }
}

#[cfg(test)]
mod tests {
    use flexlog_protocol::Epoch;

    use super::*;

    fn n(counter: u32) -> SeqNum {
        SeqNum::new(Epoch(1), counter)
    }

    #[test]
    fn each_pin_alone_keeps_a_segment() {
        let mut segments = Segments::default();
        segments.grow(5);
        let slots: Vec<usize> = (1..=4).map(|generation| segments.allocate(generation).unwrap()).collect();
        assert_eq!(slots, [0, 1, 2, 3], "in the order of the area");
        let head = slots[3];
        segments.get_mut(0).staged_bytes = 1;
        for (color, low, high) in [(1, 5, 5), (2, 7, 7), (1, 2, 4), (2, 6, 6)] {
            segments.get_mut(1).stored.add(Color(color), Span { low: n(low), high: n(high) });
        }
        segments.get_mut(2).lsn = Lsn(9);
        let spans: Vec<_> = segments.get(1).stored.iter().collect();
        assert_eq!(spans, [(Color(2), Span { low: n(6), high: n(7) }), (Color(1), Span { low: n(2), high: n(5) })]);
        let with = |lsn, one, two| {
            let trims = [n(0), n(one), n(two)];
            let has_records = move |color: Color, span: Span| span.high > trims[color.0 as usize];
            segments.removable(head, Lsn(lsn), has_records).collect::<Vec<_>>()
        };
        assert_eq!(with(8, 4, 7), Vec::<usize>::new());
        assert_eq!(with(8, 5, 6), Vec::<usize>::new());
        assert_eq!(with(8, 5, 7), [1]);
        assert_eq!(with(9, 5, 7), [1, 2]);
        segments.get_mut(1).moving = true;
        let none = segments.removable(head, Lsn(9), |_, _| false).collect::<Vec<_>>();
        assert_eq!(none, [2], "a segment is pinned during its move");
    }

    #[test]
    fn movable_segments_are_closed_durable_and_numbered_by_committed_entries() {
        let mut segments = Segments::default();
        segments.grow(5);
        let slots: Vec<usize> = [4, 3, 2, 5].map(|generation| segments.allocate(generation).unwrap()).to_vec();
        for slot in &slots {
            segments.get_mut(*slot).stored.add(Color(1), Span { low: n(1), high: n(2) });
            segments.get_mut(*slot).numbered_lsn = Lsn(7);
            segments.get_mut(*slot).end = 16;
        }
        let with = |segments: &Segments, generation, upto| {
            segments.movable(slots[3], LogAddress::new(generation, 8), Lsn(upto))
        };
        assert_eq!(with(&segments, 5, 7), [2, 1, 0], "in the order of the log, without the head");
        assert_eq!(with(&segments, 4, 7), [2, 1]);
        assert!(with(&segments, 5, 6).is_empty());
        segments.get_mut(1).moving = true;
        segments.get_mut(2).stored = Spans::default();
        assert_eq!(with(&segments, 5, 7), [0]);
    }

    #[test]
    fn a_segment_is_freed_only_after_the_fence() {
        let mut segments = Segments::default();
        segments.grow(2);
        let slot = segments.allocate(1).unwrap();
        segments.schedule_free(&[slot], LogAddress::new(2, 64));
        assert_eq!((segments.free_up_to(LogAddress::new(2, 56)), segments.free()), (0, 1));
        assert_eq!((segments.free_up_to(LogAddress::new(2, 64)), segments.free()), (1, 2));
    }
}
