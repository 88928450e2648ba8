//! When a store writes a checkpoint, and how much space that leaves for appends. These are rules over numbers only.

use std::cmp::Ordering;

use flexlog_planted::planted_bug;
use flexlog_protocol::{Lsn, limit};

use crate::codec::ONE_ASSIGN_ENTRY;
use crate::layout::LogAddress;

/// Segments that staging leaves for entries and checkpoints.
const RESERVE: usize = 2;
/// The number of segments between small checkpoints: few enough for recovery to keep in memory.
const CHECKPOINT_INTERVAL_SEGMENTS: u64 = 3;
/// While there is space, a checkpoint waits for this many times its size in other writes.
const WRITES_PER_CHECKPOINT: u64 = 8;
/// The number of log entries after which the store checks again whether a checkpoint would free space.
const RECHECK_ENTRIES: u64 = 256;
/// An idle store gives up after this many checkpoints in a row that gain no segment. One is too few, since a checkpoint
/// may free a segment only after earlier ones have moved the head.
const MAX_FUTILE_CHECKPOINTS: u32 = 4;

/// The space of an area at one moment.
#[derive(Clone, Copy, Debug)]
pub(super) struct Space {
    pub segment_bytes: u64,
    pub head_bytes_left: u64,
    pub max_segments: usize,
    /// Segments that are free, or that the area may still grow by.
    pub available: usize,
    /// Segments that are allocated and free.
    pub free: usize,
    /// See [`CheckpointPolicy::reserve`].
    pub reserve: usize,
}

impl Space {
    /// Bytes that can be staged, excluding space that the medium has refused to allocate.
    #[inline]
    fn staging_bytes(self) -> u64 {
        let segments = self.available.checked_sub(self.reserve);
        segments.map_or(0, |segments| segments as u64 * self.segment_bytes + self.head_bytes_left)
    }

    /// An upper bound on the size of an append: a little more than half a segment.
    #[inline]
    fn max_append_bytes(self) -> u64 {
        self.segment_bytes / 8 * 5
    }

    /// Whether space is so short that appends should wait if some will be freed. The threshold gives a move the time in
    /// which two segments fill, or half of a small area's staging space.
    #[inline]
    pub(super) fn is_short(self) -> bool {
        let staging_segments = self.max_segments.saturating_sub(RESERVE) as u64;
        self.staging_bytes() <= (self.segment_bytes * staging_segments.min(4) / 2).max(self.max_append_bytes())
    }

    /// Bytes left for new appends if no space will be freed. Some is held back for records that other members have
    /// already accepted.
    #[inline]
    pub(super) fn bytes_for_new_appends(self) -> u64 {
        self.staging_bytes().saturating_sub(self.max_append_bytes())
    }

    /// Bytes of appends that certainly fit, if an empty segment takes `capacity`.
    #[inline]
    pub(super) fn sure_bytes(self, capacity: u64) -> u64 {
        match self.available.cmp(&self.reserve) {
            Ordering::Less => 0,
            Ordering::Equal => self.head_bytes_left,
            // At least one more segment is free, however little of the head can be used.
            Ordering::Greater => capacity,
        }
    }
}

/// Activity since the last checkpoint.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SinceCheckpoint {
    lsns: u64,
    pub trims: u64,
    pub segments: u64,
}

/// How far a store has written and committed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Progress {
    pub end: LogAddress,
    pub committed: Lsn,
}

/// Checkpoints with no other write, commit or trim between them. Each large one frees the segments of its predecessor,
/// and takes as many, so a full store would write them forever.
#[derive(Clone, Copy, Debug)]
pub(super) struct Streak {
    /// The progress after the last of them.
    progress: Progress,
    /// The fewest live segments that one has left, and the number of checkpoints since.
    fewest_live: usize,
    futile: u32,
}

/// The reason for a checkpoint.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Need {
    None,
    /// One is wanted only if it frees a segment.
    ToFreeSpace,
    /// One is wanted in any case, to keep recovery short.
    Periodic,
}

/// The state that decides when the next checkpoint is written, and the space that is kept for it.
#[derive(Debug, Default)]
pub(super) struct CheckpointPolicy {
    pub since: SinceCheckpoint,
    /// A checkpoint should be written now.
    pub is_wanted: bool,
    /// A checkpoint would free space once more entries are committed.
    pub is_wanted_later: bool,
    /// The two flags above were computed after the last commit, and after space became short.
    is_current: bool,
    checkpoint_bytes: usize,
    /// Segments of the reserve that staging need not allocate yet. After a large checkpoint the reserve is restored by
    /// a segment for each fence, since allocating all at once would stall the engine.
    deferred_reserve: usize,
    streak: Option<Streak>,
}

impl CheckpointPolicy {
    /// The policy of an opened store that has `segments` after its last checkpoint.
    pub(super) fn resume(segments: u64, checkpoint_bytes: usize) -> Self {
        // Earlier trims are unknown, so assume that a checkpoint may free space.
        Self { since: SinceCheckpoint { lsns: 0, trims: 1, segments }, checkpoint_bytes, ..Self::default() }
    }

    /// The size of the last checkpoint, as an estimate for the next.
    #[inline]
    pub(super) fn checkpoint_bytes(&self) -> usize {
        self.checkpoint_bytes
    }

    /// Free segments that staging must leave for checkpoints, and for the entries that number `staged` appends.
    #[inline]
    pub(super) fn reserve(&self, staged: usize, segment_bytes: u64) -> usize {
        RESERVE + (staged * ONE_ASSIGN_ENTRY + 2 * self.checkpoint_bytes) / segment_bytes as usize
    }

    /// The part of `reserve` that must be allocated before the next append.
    #[inline]
    pub(super) fn allocated_reserve(&self, reserve: usize, available: usize) -> usize {
        let may_defer = self.deferred_reserve > 0 && available > reserve;
        if may_defer { reserve.saturating_sub(self.deferred_reserve) } else { reserve }
    }

    /// The number of segments to fill before a checkpoint is a small share of the writes; 0 for a small checkpoint.
    #[inline]
    pub(super) fn spacing(&self, segment_bytes: u64) -> u64 {
        WRITES_PER_CHECKPOINT * self.checkpoint_bytes as u64 / segment_bytes
    }

    pub(super) fn need(&self, space: Space, knows_commits: bool, is_above_high_mark: impl FnOnce() -> bool) -> Need {
        let Space { segment_bytes, max_segments, available, free, reserve, .. } = space;
        let spacing = self.spacing(segment_bytes);
        let interval = spacing.max(CHECKPOINT_INTERVAL_SEGMENTS).min(max_segments as u64 / 4 + 1);
        // The last free segment is only for a checkpoint that frees others.
        let has_space = available >= RESERVE || !knows_commits;
        if has_space && self.since.segments >= interval {
            return Need::Periodic;
        }
        let is_below = |segments: usize| available < segments.max(reserve + 2);
        // Appends wait for this checkpoint while space is short.
        let is_low = space.is_short()
            || if self.since.segments < spacing {
                is_below(max_segments / 4)
            } else {
                is_below(max_segments / 2) || is_above_high_mark()
            };
        // Reuse segments before growing the area, unless the checkpoint itself would take much of a segment.
        let would_grow = free <= reserve && 4 * (self.checkpoint_bytes as u64) < segment_bytes;
        let has_changed = self.since.trims > 0 || self.since.lsns >= limit!(RECHECK_ENTRIES) || space.is_short();
        if (is_low || would_grow) && has_changed { Need::ToFreeSpace } else { Need::None }
    }

    /// The streak that a checkpoint would continue.
    pub(super) fn streak_at(&self, progress: Progress) -> Option<Streak> {
        self.streak.filter(|streak| streak.progress == progress && self.since.trims == 0)
    }

    /// Notes that the checkpoint after the streak `before` has left `live` segments.
    pub(super) fn extend_streak(&mut self, before: Option<Streak>, progress: Progress, live: usize) {
        self.streak = Some(match before {
            Some(before) if before.fewest_live <= live => {
                Streak { progress, futile: before.futile.saturating_add(1), ..before }
            }
            _ => Streak { progress, fewest_live: live, futile: 0 },
        });
    }

    /// Whether checkpoints are of no use until the next write, commit or trim.
    pub(super) fn has_given_up(&self, progress: Progress) -> bool {
        planted_bug!(CheckpointsNeverEnd => return false);
        self.streak_at(progress).is_some_and(|streak| streak.futile >= MAX_FUTILE_CHECKPOINTS)
    }

    /// Counts a log entry. Returns whether the need must be computed again.
    #[inline]
    pub(super) fn on_entry(&mut self) -> bool {
        self.since.lsns += 1;
        self.since.lsns.is_multiple_of(limit!(RECHECK_ENTRIES))
    }

    #[inline]
    pub(super) fn on_fence(&mut self) {
        self.deferred_reserve = self.deferred_reserve.saturating_sub(1);
    }

    #[inline]
    pub(super) fn on_commit(&mut self) {
        self.is_current = false;
    }

    /// Whether the need must be computed again: once space becomes short, and then after each commit. Otherwise a
    /// segment that is already empty would stay in use.
    #[inline]
    pub(super) fn take_recheck(&mut self, is_short: bool) -> bool {
        let was_current = std::mem::replace(&mut self.is_current, is_short);
        is_short && !was_current && !self.is_wanted
    }

    /// Notes a written checkpoint of `bytes`.
    pub(super) fn on_checkpoint(&mut self, bytes: usize, staged: usize, space: Space) {
        self.checkpoint_bytes = bytes;
        let missing = self.reserve(staged, space.segment_bytes).saturating_sub(space.free);
        self.deferred_reserve = missing.min(2 * bytes / space.segment_bytes as usize);
        self.since = SinceCheckpoint::default();
        self.is_wanted = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn space(available: usize, free: usize) -> Space {
        Space { segment_bytes: 800, head_bytes_left: 100, max_segments: 40, available, free, reserve: RESERVE }
    }

    #[test]
    fn a_store_that_is_short_of_space_always_considers_a_checkpoint() {
        for (max_segments, available, head_bytes_left) in
            (3..20).flat_map(|max| (0..max).flat_map(move |available| [0, 1].map(|left| (max, available, left))))
        {
            let space = Space { max_segments, head_bytes_left, ..space(available, available) };
            let need = CheckpointPolicy::default().need(space, true, || false);
            assert!(!space.is_short() || need != Need::None, "{space:?}");
        }
    }

    #[test]
    fn appends_leave_the_reserve_and_space_for_one_more() {
        for (available, is_short, for_new, sure) in
            [(1, true, 0, 0), (2, true, 0, 100), (3, true, 400, 750), (4, false, 1200, 750)]
        {
            let space = space(available, 0);
            assert_eq!(
                (space.is_short(), space.bytes_for_new_appends(), space.sure_bytes(750)),
                (is_short, for_new, sure)
            );
        }
    }

    #[test]
    fn the_need_follows_writes_trims_and_space() {
        for (case, checkpoint_bytes, segments, trims, space, need) in [
            ("plenty of space", 10, 2, 1, space(30, 5), Need::None),
            ("the interval has passed", 10, 3, 0, space(30, 5), Need::Periodic),
            ("only the last segment is free", 10, 3, 0, space(1, 1), Need::ToFreeSpace),
            ("half full", 10, 0, 1, space(19, 5), Need::ToFreeSpace),
            ("half full without a trim", 10, 0, 0, space(19, 5), Need::None),
            ("the area would grow", 10, 0, 1, space(30, 2), Need::ToFreeSpace),
            ("a large checkpoint waits", 800, 7, 1, space(19, 2), Need::None),
            ("until its interval has passed", 800, 8, 0, space(19, 2), Need::Periodic),
            ("or a quarter is left", 800, 7, 1, space(9, 2), Need::ToFreeSpace),
        ] {
            let mut policy = CheckpointPolicy::resume(segments, checkpoint_bytes);
            policy.since.trims = trims;
            assert_eq!(policy.need(space, true, || false), need, "{case}");
        }
    }

    #[test]
    fn the_reserve_of_a_large_checkpoint_is_allocated_by_a_segment_for_each_fence() {
        let mut policy = CheckpointPolicy::default();
        policy.on_checkpoint(800, 0, space(30, 2));
        let reserve = policy.reserve(0, 800);
        assert_eq!(policy.allocated_reserve(reserve, reserve), 4, "unless nothing else is left");
        for allocated in [2, 3, 4, 4] {
            assert_eq!(policy.allocated_reserve(reserve, 30), allocated);
            policy.on_fence();
        }
    }
}
