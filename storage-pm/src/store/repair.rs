//! Repair of a damaged record with an intact copy from another member.
//!
//! The copy is a new entry in the area, whether the damaged bytes are in an older entry or in an SSD file. The index
//! points to it from then on. Recovery does the same, because the copy always follows the entry that assigned the
//! number, and its segment lives as long as the damaged one. It moves to an SSD file like any other record; if two
//! files have the number, a read takes the intact copy.
//!
//! A segment may outlive the file that its records moved to, if all of that file is trimmed or replaced by repairs.
//! Recovery then indexes the segment's records again, so an opening prefers an intact copy in a file to a damaged one.

use flexlog_planted::planted_bug;
#[cfg(doc)]
use flexlog_protocol::media::LogStore;
use flexlog_protocol::media::{Device, Query, ReadError, StoreError};
use flexlog_protocol::{Append, Color, Record, SeqNum, mark};

use super::ReplicaStore;
use crate::codec;
use crate::index::Loc;
use crate::layout::{ENTRY_HEADER, Kind, padded};
use crate::segments::Span;

/// The maximum number of damaged records reported after an opening.
const MAX_REPORTED: usize = 1024;

impl<D: Device> ReplicaStore<D> {
    /// The area's records that were damaged when the store was opened and are not yet repaired, at most 1024. Other
    /// damage is found by reading.
    pub fn damaged(&self) -> Vec<ReadError> {
        let errors = self.suspects().filter_map(|(color, number, loc)| self.read_at(color, number, loc).err());
        errors.take(MAX_REPORTED).collect()
    }

    /// The records of the entries that had damage when the store was opened.
    fn suspects(&self) -> impl Iterator<Item = (Color, SeqNum, Loc)> {
        let records = (!self.damaged_entries.is_empty()).then(|| self.index.all()).into_iter().flatten();
        records.filter(|(_, _, loc)| self.damaged_entries.binary_search(&loc.entry()).is_ok())
    }

    /// Drops the damaged records from the index that are intact in an SSD file, so that reads find them there.
    pub(super) fn forget_repaired_damage(&mut self) {
        planted_bug!(RepairedDamageReturns => return);
        let damaged = self.suspects().filter(|(color, number, _)| !self.is_intact(*color, *number));
        let repaired: Vec<_> = damaged.filter(|(color, number, _)| self.is_intact_in_file(*color, *number)).collect();
        for (color, number, loc) in repaired {
            self.index.forget(color, number, loc);
        }
    }

    /// Implements [`LogStore::repair`].
    pub(super) fn put_repaired(&mut self, color: Color, number: SeqNum, record: &Record) -> Result<bool, StoreError> {
        self.log.check()?;
        if self.index.trim_point(color).is_some_and(|point| point >= number) || self.is_intact(color, number) {
            return Ok(false);
        }
        let token = codec::copied_token(number);
        let append = Append::new(token, color, None, vec![record.clone()]).ok().filter(|_| number.plus(1).is_some());
        let Some(append) = append else {
            debug_assert!(false, "{color}/{number} is not a record's number");
            return Ok(false);
        };
        self.leave_bad_head()?;
        let old_head = self.log.head();
        let bytes = padded(ENTRY_HEADER + codec::staged_len(&append)) as u64;
        let written = self.put_append(Kind::Repaired, &append);
        let entry = written.inspect_err(|_| self.on_repair_refused(color, number, bytes))?;
        let slot = self.log.slot_of(entry);
        if let Some(damaged) = self.index.replace(color, number, Loc::new(entry, 0)) {
            let old = self.log.segment_of(damaged.entry());
            // Let the segment try to move again. The move finds any other damaged record.
            old.has_unreadable_record = false;
            let generation = old.generation;
            self.log.segments.note_replacement(slot, generation);
        } else {
            mark!("a record of a file is repaired");
            record.tags().iter().for_each(|tag| self.index.tag(color, number, tag));
        }
        self.log.segments.get_mut(slot).stored.add(color, Span { low: number, high: number });
        if old_head != self.log.head() {
            self.policy.since.segments += 1;
        }
        self.update_checkpoint_need();
        Ok(true)
    }

    /// Continues the log in another segment if its head has a bad block.
    #[inline]
    pub(super) fn leave_bad_head(&mut self) -> Result<(), StoreError> {
        self.policy.since.segments += u64::from(self.log.avoid_bad_blocks()?);
        Ok(())
    }

    /// Whether the record is readable. This may block on the disk, which is acceptable because it is only called after
    /// a failed read. It does not wait for the archive, since a redundant repair is harmless.
    fn is_intact(&self, color: Color, number: SeqNum) -> bool {
        match self.index.find(color, number) {
            Some(loc) => matches!(self.load(color, loc), Ok(Some(_))),
            None => self.is_intact_in_file(color, number),
        }
    }

    fn is_intact_in_file(&self, color: Color, number: SeqNum) -> bool {
        let query = Query::new(color, number..number.above()).limit(1, usize::MAX);
        let mut found = Vec::new();
        self.offload.as_ref().is_some_and(|offload| offload.tier.read_local(query, &mut found).is_ok())
            && !found.is_empty()
    }
}

#[cfg(test)]
pub(super) mod tests {
    use flexlog_protocol::media::LogStore;
    use flexlog_protocol::{Assign, Body, ClusterId, Entry, Epoch, Lsn, ReplicaId, SessionId, ShardId, StoreId, Token};
    use uuid::Uuid;

    use super::*;
    use crate::device::{SimDevice, SimMedia};
    use crate::{Closed, Options, Owner};

    const C: Color = Color(1);

    pub(in crate::store) fn open(media: &SimMedia) -> ReplicaStore<SimDevice> {
        let owner = Owner { cluster: ClusterId(Uuid::from_u128(1)), replica: ReplicaId(2) };
        let options = Options { segment_bytes: 4096, limit_bytes: 1 << 18, ..Options::default() };
        let closed =
            Closed::open(media.device(), "sim".to_owned(), owner, StoreId(Uuid::from_u128(3)), options).unwrap();
        closed.open_alone(Uuid::from_u128(4)).unwrap().0
    }

    #[test]
    fn missing_records_numbered_by_an_earlier_release_are_damaged_until_repaired() {
        let media = SimMedia::new(1 << 20);
        let mut store = open(&media);
        let session = SessionId { epoch: Epoch(1), lsn: Lsn(1) };
        let token = |seq| Token { shard: ShardId(0), session, seq };
        let n = |counter| SeqNum::new(Epoch(1), counter);
        let record = |text: &'static str| Record::new(text).unwrap();
        let here = Append::new(token(1), C, None, vec![record("a")]).unwrap();
        store.stage(&here).unwrap();
        store
            .append(&Entry {
                lsn: Lsn(1),
                epoch: Epoch(1),
                body: Body::Assign(vec![Assign::one(token(1), C, n(0), 1)]),
            })
            .unwrap();
        // Imitate an earlier release: number two records that are not in the area.
        let body = Body::Assign(vec![Assign::one(token(2), C, n(1), 2)]);
        let entry = Entry { lsn: Lsn(2), epoch: Epoch(1), body };
        store.put_entry(Kind::Entry, codec::entry_len(&entry), |bytes| codec::put_entry(bytes, &entry)).unwrap();
        let fence = store.fence().unwrap();
        store.wait(fence).unwrap();

        let mut store = open(&media);
        let damaged = |store: &ReplicaStore<SimDevice>| -> Vec<SeqNum> {
            let number = |error| match error {
                ReadError::Damaged { number, .. } => number,
                other => panic!("{other}"),
            };
            store.damaged().into_iter().map(number).collect()
        };
        assert_eq!(damaged(&store), [n(1), n(2)]);
        let mut found = Vec::new();
        assert!(
            store.read_through(Query::new(C, n(0)..SeqNum::MAX).limit(9, 99), &mut found).is_err(),
            "missing records must not be skipped"
        );
        assert_eq!(found, [(n(0), record("a"))]);
        for (number, text) in [(n(1), "b"), (n(2), "c")] {
            assert!(store.repair(C, number, &record(text)).unwrap());
        }
        let fence = store.fence().unwrap();
        store.wait(fence).unwrap();

        let store = open(&media);
        assert_eq!(damaged(&store), []);
        found.clear();
        store.read_through(Query::new(C, n(0)..SeqNum::MAX).limit(9, 99), &mut found).unwrap();
        assert_eq!(found, [(n(0), record("a")), (n(1), record("b")), (n(2), record("c"))]);
    }
}
