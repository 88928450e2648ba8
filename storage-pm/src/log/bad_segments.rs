//! Ends the use of the segments in which the device has met a bad block.
//!
//! The block may have held the heads of entries, without which the store cannot open. So the log leaves such a segment,
//! and the store frees it as early as it can. The device then clears the block; if it cannot, the segment is retired.
//!
//! Nothing of this is stored. After a restart, a device that cannot clear its bad blocks finds them again, and any
//! other clears them when they are written.

use flexlog_protocol::media::{Device, StoreError};
use tracing::warn;

use super::Log;
use crate::layout::{self, HEAD_BYTES};
use crate::segments::SegmentState;

impl<D: Device> Log<D> {
    /// Takes the device's reports, and clears or retires the free segments among them.
    #[inline]
    pub(super) fn check_bad_blocks(&mut self) {
        for range in self.device.take_bad_blocks() {
            if range.end > HEAD_BYTES {
                let end = self.slot_of(range.end - 1).saturating_add(1).min(self.segments.len());
                self.bad_slots.extend(self.slot_of(range.start.max(HEAD_BYTES))..end);
            }
        }
        if !self.bad_slots.is_empty() {
            self.clear_free_segments();
        }
    }

    #[cold]
    fn clear_free_segments(&mut self) {
        let segment_bytes = self.segment_bytes();
        for slot in std::mem::take(&mut self.bad_slots) {
            let start = layout::start_of(slot, segment_bytes);
            match self.segments.get(slot).state {
                SegmentState::Live | SegmentState::PendingFree(_) => _ = self.bad_slots.insert(slot),
                SegmentState::Retired => {}
                SegmentState::Free if self.device.clear_bad_blocks(start..start + segment_bytes) => {}
                SegmentState::Free => {
                    self.segments.retire(slot);
                    warn!(
                        area = self.what,
                        byte = start,
                        "a segment has a bad block that cannot be cleared, so the area does without it: if that \
                         recurs, replace the medium"
                    );
                }
            }
        }
    }

    /// Closes the head segment if it has a bad block. Returns whether it did.
    #[inline]
    pub(crate) fn avoid_bad_blocks(&mut self) -> Result<bool, StoreError> {
        self.check_bad_blocks();
        // One free segment stays for the next opening.
        let must_roll = self.bad_slots.contains(&self.head) && self.try_provide_free(self.min_free + 1)?;
        if must_roll {
            self.roll()?;
        }
        Ok(must_roll)
    }

    /// Whether a segment that has a bad block is still part of the log.
    #[inline]
    pub(crate) fn has_bad_segment(&self) -> bool {
        self.bad_slots.iter().any(|slot| self.segments.get(*slot).state == SegmentState::Live)
    }

    /// Whether the segment in `slot` has a bad block.
    pub(crate) fn is_bad(&self, slot: usize) -> bool {
        self.bad_slots.contains(&slot)
    }
}
