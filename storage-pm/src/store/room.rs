//! How much room a store has for appends, and whether more will come.

use flexlog_protocol::media::Device;

use super::{RESERVE, Store};
use crate::segments::Segment;

impl<D: Device> Store<D> {
    /// Bytes that can be staged; not counting what the medium refused to give.
    pub(super) fn left(&self) -> u64 {
        let segments = self.log.available().checked_sub(self.reserve());
        segments.map_or(0, |segments| segments as u64 * self.log.segment_bytes() + self.log.rest())
    }

    /// A bit more than half a segment: no append is longer.
    pub(super) fn one_append(&self) -> u64 {
        self.log.segment_bytes() / 8 * 5
    }

    /// Whether appends had better wait for room, if some will come: records move while two more segments are filled, or half of
    /// what a small area has for staging.
    pub(super) fn is_tight(&self) -> bool {
        let most = self.log.max_segments().saturating_sub(RESERVE) as u64;
        self.left() <= (self.log.segment_bytes() * most.min(4) / 2).max(self.one_append())
    }

    /// What is left for appends where no room will come: some is for records that other members have taken already.
    pub(super) fn left_at_last(&self) -> u64 {
        self.left().saturating_sub(self.one_append())
    }

    /// Whether a checkpoint or a move will free space, once the entries written so far are committed.
    pub(super) fn is_freeing_space(&self) -> bool {
        self.wanted
            || self.wanted_later
            || self.log.segments.leaving() > 0
            || self.will_move()
            || self.is_stuck_in_head()
    }

    /// Whether the only space that can be freed is in the head segment, which must then be closed.
    pub(super) fn is_stuck_in_head(&self) -> bool {
        let segments = &self.log.segments;
        // One free segment stays for the next opening.
        if !self.is_tight() || segments.free() <= 1 || segments.leaving() > 0 {
            return false;
        }
        let is_pinned = |segment: &Segment| segment.staged_bytes > 0 && !segment.moving && !self.has_records(segment);
        let is_last_resort = self.left_at_last() == 0 && !self.wanted && !self.wanted_later;
        if !segments.closed(self.log.head()).all(|segment| is_last_resort && is_pinned(segment)) {
            return false;
        }
        // Its staged appends and a checkpoint would only be written again.
        let head = segments.get(self.log.head());
        let gains_space = u64::from(head.end - head.staged_bytes) > self.relocation_margin();
        gains_space && (self.may_move() || !self.has_records(head))
    }

    /// Whether records that are still needed hold the segment.
    fn has_records(&self, segment: &Segment) -> bool {
        segment.own.iter().chain(segment.given.iter()).any(|(color, span)| self.index.any(color, span.low, span.high))
    }
}
