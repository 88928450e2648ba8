//! The space that a store has for appends, and whether more will be freed.

use flexlog_protocol::media::Device;

use super::{RESERVE, ReplicaStore};
use crate::segments::Segment;

impl<D: Device> ReplicaStore<D> {
    /// Bytes that can be staged, excluding space that the medium has refused to allocate.
    pub(super) fn staging_bytes_left(&self) -> u64 {
        let segments = self.log.available().checked_sub(self.reserve());
        segments.map_or(0, |segments| segments as u64 * self.log.segment_bytes() + self.log.head_bytes_left())
    }

    /// Whether an entry of `len` bytes takes the reserve down by half a segment at most.
    pub(super) fn fits_in_reserve(&self, len: usize) -> bool {
        let segment = self.log.segment_bytes();
        let head = if self.log.fits(len) { self.log.head_bytes_left() } else { 0 };
        self.log.available() as u64 * segment + head + segment / 2 >= self.reserve() as u64 * segment + len as u64
    }

    /// An upper bound on the size of an append: a little more than half a segment.
    pub(super) fn max_append_bytes(&self) -> u64 {
        self.log.segment_bytes() / 8 * 5
    }

    /// Whether space is so short that appends should wait if some will be freed. The threshold gives a move the time in
    /// which two segments fill, or half of a small area's staging space.
    pub(super) fn is_short_of_space(&self) -> bool {
        let staging_segments = self.log.max_segments().saturating_sub(RESERVE) as u64;
        self.staging_bytes_left()
            <= (self.log.segment_bytes() * staging_segments.min(4) / 2).max(self.max_append_bytes())
    }

    /// Bytes left for new appends if no space will be freed. Some is held back for records that other members have
    /// already accepted.
    pub(super) fn bytes_left_for_new_appends(&self) -> u64 {
        self.staging_bytes_left().saturating_sub(self.max_append_bytes())
    }

    /// Whether a checkpoint or a move will free space, once the entries written so far are committed.
    pub(super) fn is_freeing_space(&self) -> bool {
        self.wants_checkpoint
            || self.wants_checkpoint_later
            || self.log.segments.pending_free() > 0
            || self.will_move()
            || self.must_close_head()
    }

    /// Whether the only space that can be freed is in the head segment, which must then be closed.
    pub(super) fn must_close_head(&self) -> bool {
        let segments = &self.log.segments;
        // One free segment stays for the next opening.
        if !self.is_short_of_space() || segments.free() <= 1 || segments.pending_free() > 0 {
            return false;
        }
        let is_pinned = |segment: &Segment| segment.staged_bytes > 0 && !segment.moving && !self.has_records(segment);
        let is_last_resort =
            self.bytes_left_for_new_appends() == 0 && !self.wants_checkpoint && !self.wants_checkpoint_later;
        if !segments.closed(self.log.head()).all(|segment| is_last_resort && is_pinned(segment)) {
            return false;
        }
        // Its staged appends and a checkpoint would only be written again.
        let head = segments.get(self.log.head());
        let gains_space = u64::from(head.end - head.staged_bytes) > self.relocation_margin();
        gains_space && (self.may_move() || !self.has_records(head))
    }

    /// Whether live records pin the segment.
    fn has_records(&self, segment: &Segment) -> bool {
        segment.pinning_spans().any(|(color, span)| self.index.any(color, span.low, span.high))
    }
}
