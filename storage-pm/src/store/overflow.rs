//! The last resort of an area that cannot free space: it grows beyond its limit, by a few segments and checkpoints.
//!
//! Every member must store the staged appends of all others before any is numbered and can move to an SSD file, and a
//! damaged record must be repaired before its segment can move. In the smallest areas these writes may not fit. No trim
//! and no restart would help then.

use flexlog_protocol::media::{Device, StoreError};
use flexlog_protocol::{Time, mark};
use tracing::warn;

use super::ReplicaStore;

/// How long an area must be blocked before it grows, in microseconds.
const DELAY_MICROS: u64 = 2_000_000;
/// The delay while many appends are staged, in microseconds. They usually wait for another member, but some are never
/// numbered.
const STAGED_DELAY_MICROS: u64 = 20_000_000;
/// The segments beyond the limit: enough for five members that each have another append of the largest size.
const MAX_EXTRA_SEGMENTS: usize = 4;
/// The checkpoints that may take further segments: the last one, and the reserve for the next.
const MAX_EXTRA_CHECKPOINTS: usize = 3;

/// Tracks for how long the area has been blocked. It is reset whenever records are written or move.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Overflow {
    /// A write of records was refused for lack of space.
    pub(super) has_refused: bool,
    /// The time at which the area grows, if it is still blocked.
    pub(super) due: Option<Time>,
}

impl<D: Device> ReplicaStore<D> {
    /// Whether the area may grow beyond its limit. One that is simply full of records does not.
    pub(super) fn may_overflow(&self) -> bool {
        self.has_extra_segments_left() && (self.may_move() || self.index.records() == 0)
    }

    fn has_extra_segments_left(&self) -> bool {
        self.has_extra_segments_for(0)
    }

    /// Whether the area may grow, if the next checkpoint has at least `checkpoint_bytes`.
    fn has_extra_segments_for(&self, checkpoint_bytes: usize) -> bool {
        let limit = self.log.max_segments();
        let checkpoints = MAX_EXTRA_CHECKPOINTS * checkpoint_bytes.max(self.policy.checkpoint_bytes());
        let extra = MAX_EXTRA_SEGMENTS + checkpoints / self.log.segment_bytes() as usize;
        (limit..limit + extra).contains(&(self.log.segments.len() - self.log.segments.retired()))
    }

    /// Adds a segment for a log entry or for the records that it numbers, even to an area that is full of records: no
    /// trim could commit before that entry. Returns whether it did.
    #[cold]
    pub(super) fn overflow_for_entry(&mut self) -> Result<bool, StoreError> {
        Ok(self.knows_commits && self.has_extra_segments_left() && self.add_extra_segment()?)
    }

    fn is_blocked(&self) -> bool {
        self.space().bytes_for_new_appends() == 0
            && self.may_overflow()
            && (self.overflow.has_refused || !self.is_freeing_space())
    }

    /// The time at which an area that is blocked from `now` on should grow.
    fn deadline(&self, now: Time) -> Time {
        let has_many_staged = self.log.segments.staged_bytes() > self.log.segment_bytes() / 8;
        now.after(if has_many_staged && !self.overflow.has_refused { STAGED_DELAY_MICROS } else { DELAY_MICROS })
    }

    /// Whether the replica's state is so large that its checkpoint and the reserve for the next leave no whole segment.
    fn is_outgrown(&self) -> bool {
        let segment = self.log.segment_bytes() as usize;
        let needed = || self.reserve() + self.policy.checkpoint_bytes().div_ceil(segment) + 2;
        self.policy.checkpoint_bytes() >= segment / 2 && self.log.segments.len() < needed()
    }

    /// Adds a segment to an area that has been blocked for [`DELAY_MICROS`], or that its checkpoints have outgrown.
    pub(super) fn overflow_if_blocked(&mut self, now: Time) -> Result<(), StoreError> {
        while self.is_outgrown() && self.may_move() && self.may_overflow() && self.add_extra_segment()? {}
        if !self.is_blocked() {
            self.overflow = Overflow::default();
            return Ok(());
        }
        let deadline = self.deadline(now);
        let due = self.overflow.due.map_or(deadline, |due| due.min(deadline));
        self.overflow.due = Some(due);
        if due <= now {
            self.overflow.has_refused = false;
            self.overflow.due = Some(self.deadline(now));
            if self.add_extra_segment()? {
                self.update_checkpoint_need();
            }
        }
        Ok(())
    }

    /// Tries to provide `count` free segments for a log entry or checkpoint, which cannot wait for records to move: a
    /// refusal may stop the replica. Returns whether it succeeded.
    #[cold]
    pub(super) fn require_free(&mut self, count: usize, checkpoint_bytes: usize) -> Result<bool, StoreError> {
        while !self.log.try_provide_free(count)? {
            let may_grow = self.knows_commits && self.may_move() && self.has_extra_segments_for(checkpoint_bytes);
            if !(may_grow && self.add_extra_segment()?) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn add_extra_segment(&mut self) -> Result<bool, StoreError> {
        let has_grown = self.log.add_segment()?;
        if has_grown {
            mark!("an area grows beyond its limit");
            warn!(
                area = self.log.what,
                bytes = self.log.device.len(),
                "the area has grown beyond its limit, because it could not free space: raise `area_limit`"
            );
        }
        Ok(has_grown)
    }
}
