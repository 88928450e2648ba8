//! Damaged records that keep their segments from moving to SSD files.
//!
//! A few of them fill a small area, so their repair cannot wait for a reader or the scrubber. The store reports each
//! one when a move finds it, and again if its repair was refused and would fit now. The segment may move again as soon
//! as the record is repaired or removed.

use flexlog_protocol::media::{Device, LogStore, ReadError};
use flexlog_protocol::{Color, SeqNum};

use super::ReplicaStore;
use crate::offload::MovingRecord;

/// The maximum number of blockers tracked per segment. The next move finds the others.
const MAX_PER_SEGMENT: usize = 64;

/// A damaged record that a move has found.
#[derive(Clone, Copy, Debug)]
pub(super) struct Blocker {
    record: MovingRecord,
    /// The blocker is reported once a write of this size fits. `None` after the report.
    report_at_bytes: Option<u64>,
}

impl<D: Device> ReplicaStore<D> {
    /// Finds the records of a failed move that cannot be read from the segment `slot`.
    pub(super) fn find_blockers(&mut self, slot: usize, records: &[MovingRecord]) {
        let is_in_slot = |record: &MovingRecord| self.log.slot_of(record.loc.entry()) == slot;
        let is_damaged = |record: &MovingRecord| self.read_at(record.color, record.number, record.loc).is_err();
        self.blockers = {
            let others = self.blockers.iter().copied().filter(|blocker| !is_in_slot(&blocker.record));
            let damaged = records.iter().copied().filter(is_in_slot).filter(is_damaged).take(MAX_PER_SEGMENT);
            others.chain(damaged.map(|record| Blocker { record, report_at_bytes: Some(0) })).collect()
        };
    }

    /// Lets segments move again in which a blocker was repaired, trimmed or made void.
    pub(super) fn release_blockers(&mut self) {
        self.blockers.retain(|Blocker { record, .. }| {
            let is_unchanged = self.index.find(record.color, record.number) == Some(record.loc);
            self.log.segment_of(record.loc.entry()).has_unreadable_record &= is_unchanged;
            is_unchanged
        });
    }

    /// Records that a repair entry of `bytes` did not fit.
    pub(super) fn on_repair_refused(&mut self, color: Color, number: SeqNum, bytes: u64) {
        let is_refused = |blocker: &&mut Blocker| (blocker.record.color, blocker.record.number) == (color, number);
        if let Some(blocker) = self.blockers.iter_mut().find(is_refused) {
            blocker.report_at_bytes = Some(bytes);
        }
    }

    /// Implements [`LogStore::take_damage`].
    pub(super) fn report_blockers(&mut self) -> Vec<ReadError> {
        if self.blockers.is_empty() {
            return Vec::new();
        }
        let space = self.sure_bytes();
        let mut due = Vec::new();
        for blocker in &mut self.blockers {
            if blocker.report_at_bytes.take_if(|bytes| *bytes <= space).is_some() {
                due.push(blocker.record);
            }
        }
        due.into_iter()
            .filter_map(|MovingRecord { color, number, loc }| self.read_at(color, number, loc).err())
            .collect()
    }
}
