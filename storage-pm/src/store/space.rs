//! The space that a store has for appends, and whether more will be freed.

use flexlog_protocol::Lsn;
use flexlog_protocol::media::Device;

use super::ReplicaStore;
use super::policy::{Need, Progress, Space};
use crate::segments::{Segment, Span};

impl<D: Device> ReplicaStore<D> {
    #[inline]
    pub(super) fn reserve(&self) -> usize {
        self.policy.reserve(self.staged.len(), self.log.segment_bytes())
    }

    #[inline]
    pub(super) fn space(&self) -> Space {
        Space {
            segment_bytes: self.log.segment_bytes(),
            head_bytes_left: self.log.head_bytes_left(),
            max_segments: self.log.max_segments(),
            available: self.log.available(),
            free: self.log.segments.free(),
            reserve: self.reserve(),
        }
    }

    /// Whether an entry of `len` bytes takes the reserve down by half a segment at most.
    pub(super) fn fits_in_reserve(&self, len: usize) -> bool {
        let segment = self.log.segment_bytes();
        let head = if self.log.fits(len) { self.log.head_bytes_left() } else { 0 };
        self.log.available() as u64 * segment + head + segment / 2 >= self.reserve() as u64 * segment + len as u64
    }

    pub(super) fn is_short_of_space(&self) -> bool {
        self.space().is_short()
    }

    pub(super) fn progress(&self) -> Progress {
        Progress { end: self.log.end(), committed: self.committed }
    }

    /// Recomputes whether a checkpoint is wanted.
    pub(super) fn update_checkpoint_need(&mut self) {
        if self.policy.has_given_up(self.progress()) {
            self.policy.is_wanted = false;
            self.policy.is_wanted_later = false;
            return;
        }
        let space = self.space();
        let need = self.policy.need(space, self.knows_commits, || self.is_above_high_mark());
        if need == Need::Periodic {
            self.policy.is_wanted = true;
            return;
        }
        // If the commit lsn is known, do not ask for a checkpoint that would free nothing.
        let upto = if self.knows_commits { self.committed } else { Lsn(u64::MAX) };
        self.policy.is_wanted = need == Need::ToFreeSpace && self.would_free(upto) || self.would_free_bad_segment(upto);
        self.policy.is_wanted_later = !self.policy.is_wanted && space.is_short() && self.would_free(Lsn(u64::MAX));
    }

    fn would_free_bad_segment(&self, upto: Lsn) -> bool {
        let has_records = |color, span: Span| self.index.any(color, span.low, span.high);
        self.log.has_bad_segment()
            && self.log.segments.removable(self.log.head(), upto, has_records).any(|slot| self.log.is_bad(slot))
    }

    /// Whether a checkpoint or a move will free space, once the entries written so far are committed.
    pub(super) fn is_freeing_space(&self) -> bool {
        self.policy.is_wanted
            || self.policy.is_wanted_later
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
        // By staged appends, or by a repair in the head of a record that the segment has numbered.
        let has_records = |color, span: Span| self.index.any(color, span.low, span.high);
        let is_pinned = |segment: &Segment| !segment.moving && !segment.stored.any(has_records);
        let is_last_resort =
            self.space().bytes_for_new_appends() == 0 && !self.policy.is_wanted && !self.policy.is_wanted_later;
        if !segments.closed(self.log.head()).all(|segment| is_last_resort && is_pinned(segment)) {
            return false;
        }
        // Its staged appends and a checkpoint would only be written again.
        let head = segments.get(self.log.head());
        let gains_space = u64::from(head.end - head.staged_bytes) > self.relocation_margin();
        gains_space
            && (self.may_move() || !head.is_pinned_by(has_records))
            && !self.policy.has_given_up(self.progress())
    }
}

#[cfg(test)]
mod tests {
    use flexlog_protocol::media::{LogStore, Room};
    use flexlog_protocol::{Color, Epoch, Record, SeqNum, Time};

    use super::*;
    use crate::device::{SimDevice, SimMedia};
    use crate::planted::Bug;
    use crate::store::repair::tests::open;

    /// Writes the checkpoints that the store asks for, and returns whether they end.
    fn comes_to_rest(store: &mut ReplicaStore<SimDevice>, state: &[u8]) -> bool {
        for _ in 0..20 {
            let fence = store.fence().unwrap();
            store.wait(fence).unwrap();
            store.background(Time(0), Lsn(0)).unwrap();
            if !store.checkpoint_wanted() {
                return true;
            }
            store.checkpoint(Lsn(0), state).unwrap();
        }
        false
    }

    /// Fills a store whose state takes `tenths` of a segment, and trims it. Returns whether it always came to rest.
    fn fill_and_trim(tenths: usize) -> bool {
        let mut store = open(&SimMedia::new(1 << 20));
        let state = vec![0; store.segment_bytes() as usize * tenths / 10];
        let records = [Record::new(vec![1; 900]).unwrap()];
        let mut next = SeqNum::new(Epoch(1), 0);
        while store.room() == Room::Enough {
            store.copy(Color(1), next, &records).unwrap();
            next = next.above();
            if !comes_to_rest(&mut store, &state) {
                return false;
            }
        }
        assert_eq!(store.room(), Room::None, "{tenths} tenths: appends must not wait for space that never comes");
        store.trim(Color(1), next);
        comes_to_rest(&mut store, &state) && store.room() == Room::Enough
    }

    #[test]
    fn a_full_store_stops_writing_checkpoints_until_it_is_trimmed() {
        for tenths in 1..=20 {
            assert!(fill_and_trim(tenths), "{tenths} tenths of a segment");
        }
    }

    #[test]
    fn endless_checkpoints_are_caught() {
        if flexlog_planted::check_build().is_ok() {
            flexlog_planted::plant(Some(Bug::CheckpointsNeverEnd));
            assert!(!(1..=20).all(fill_and_trim));
        }
    }
}
