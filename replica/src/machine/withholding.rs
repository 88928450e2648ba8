//! Decides which [discards](crate::discards) the store gets now: snapshots of clients and the donor's pin keep records.

use flexlog_protocol::mark;

use super::Replica;
use crate::Output;

impl Replica {
    /// Filters the outputs of a step, which begin at `start`.
    pub(super) fn withhold_discards(&mut self, start: usize) {
        let Self { exports, donor, discards, io, .. } = self;
        let may_have_shrunk = exports.take_change() | std::mem::take(&mut donor.pin.has_shrunk);
        let is_kept = |color| exports.keeps(color) || donor.pin.keeps(color);
        if exports.has_snapshots() || donor.pin.is_active() {
            discards.withhold(&mut io.out, start, is_kept);
        }
        if may_have_shrunk {
            discards.release(&mut io.out, is_kept);
        }
    }

    /// Whether [`Replica::free_pinned_space`] may free some.
    #[must_use]
    pub fn has_pinned_space(&self) -> bool {
        self.discards.has_grown && self.donor.pin.is_active()
    }

    /// Lets a full store discard the records that only a learner needs. That learner may have to copy again.
    pub fn free_pinned_space(&mut self, out: &mut Vec<Output>) {
        mark!("a full donor frees pinned records");
        self.discards.has_grown = false;
        self.discards.release(out, |color| self.exports.keeps(color));
    }
}
