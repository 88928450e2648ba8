//! How much room a store has for appends, and whether more will come.

use flexlog_protocol::Color;
use flexlog_protocol::media::Device;

use super::{RESERVE, Store};
use crate::segments::Span;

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

    /// Whether all that could be given back is in the segment that is written: then another one is to be.
    pub(super) fn is_stuck_in_head(&self) -> bool {
        let (head, segments) = (self.log.head(), &self.log.segments);
        let gives_way = || {
            let here = |(color, span): (Color, Span)| self.index.any(color, span.low, span.high);
            let segment = segments.get(head);
            self.may_move() || segment.staged == 0 && !segment.own.iter().chain(segment.given.iter()).any(here)
        };
        // One free segment stays for the next opening.
        let is_alone = || segments.free() > 1 && segments.leaving() == 0 && !segments.may_give_way(head);
        self.is_tight() && is_alone() && gives_way()
    }
}
