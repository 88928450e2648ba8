//! A record that is damaged here and whole on another member: it is written again, and takes the place of the damaged one.
//!
//! The new one is an entry of its own in the area, wherever the damaged bytes are: in an older entry, or in an SSD file.
//! The index names it from then on; recovery does the same when it meets the entry, which always stands behind the one
//! that gave the number, and the segment of the new one stays as long as that of the damaged one. From there it moves to
//! an SSD file like any other; where two files have the number, reading takes the whole one.

#[cfg(doc)]
use flexlog_protocol::media::LogStore;
use flexlog_protocol::media::{Device, Query, ReadError, StoreError};
use flexlog_protocol::{Append, Color, Record, SeqNum};

use super::Store;
use crate::codec;
use crate::index::Loc;
use crate::layout::{ENTRY_HEADER, Kind, padded};
use crate::segments::Span;

/// The most damaged records that are named after an opening.
const MAX_NAMED: usize = 1024;

impl<D: Device> Store<D> {
    /// Numbers in the area whose records were found to be damaged when the store was opened, as far as they still are: some of
    /// them, if they are many. What else is damaged is found by reading.
    pub fn damaged(&self) -> Vec<ReadError> {
        if self.spoiled.is_empty() {
            return Vec::new();
        }
        let in_spoiled = self.index.all().filter(|(_, _, loc)| self.spoiled.binary_search(&loc.entry()).is_ok());
        in_spoiled.filter_map(|(color, number, loc)| self.read_at(color, number, loc).err()).take(MAX_NAMED).collect()
    }

    /// See [`LogStore::repair`].
    pub(super) fn put_repaired(&mut self, color: Color, number: SeqNum, record: &Record) -> Result<bool, StoreError> {
        self.log.check()?;
        if self.index.trim_point(color).is_some_and(|point| point >= number) || self.is_whole(color, number) {
            return Ok(false);
        }
        let token = codec::copied_token(number);
        let append = Append::new(token, color, None, vec![record.clone()]).ok().filter(|_| number.plus(1).is_some());
        let Some(append) = append else {
            debug_assert!(false, "{color}/{number} is not a record's number");
            return Ok(false);
        };
        let before = self.log.head();
        let bytes = padded(ENTRY_HEADER + codec::staged_len(&append)) as u64;
        let written = self.put_append(Kind::Repaired, &append);
        let entry = written.inspect_err(|_| self.on_repair_refused(color, number, bytes))?;
        let slot = self.log.slot_of(entry);
        if let Some(damaged) = self.index.replace(color, number, Loc::new(entry, 0)) {
            let old = self.log.segment_of(damaged.entry());
            // It was this record that kept the others from moving, or there is another one that does.
            old.stuck = false;
            let generation = old.generation;
            self.log.segments.stand_in(slot, generation);
        } else {
            record.tags().iter().for_each(|tag| self.index.tag(color, number, tag));
        }
        self.log.segments.get_mut(slot).own.add(color, Span { low: number, high: number });
        if before != self.log.head() {
            self.since.segments += 1;
        }
        self.consider();
        Ok(true)
    }

    /// Whether the record of a number can be read where it is. Waits for a disk, if need be: it is asked only of what
    /// could not be read before. It does not wait for the archive: to write a record once more does no harm.
    fn is_whole(&self, color: Color, number: SeqNum) -> bool {
        if let Some(loc) = self.index.find(color, number) {
            return matches!(self.load(color, loc), Ok(Some(_)));
        }
        let (query, mut found) = (Query::new(color, number..number.above()).limit(1, usize::MAX), Vec::new());
        self.offload.as_ref().is_some_and(|offload| offload.tier.read_local(query, &mut found).is_ok())
            && !found.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use flexlog_protocol::media::LogStore;
    use flexlog_protocol::{Assign, Body, ClusterId, Entry, Epoch, Lsn, ReplicaId, SessionId, ShardId, StoreId, Token};
    use uuid::Uuid;

    use super::*;
    use crate::device::{SimDevice, SimMedia};
    use crate::{Closed, Options, Owner};

    const C: Color = Color(1);

    fn open(media: &SimMedia) -> Store<SimDevice> {
        let owner = Owner { cluster: ClusterId(Uuid::from_u128(1)), replica: ReplicaId(2) };
        let options = Options { segment_bytes: 4096, limit_bytes: 1 << 18, ..Options::default() };
        let closed =
            Closed::open(media.device(), "sim".to_owned(), owner, StoreId(Uuid::from_u128(3)), options).unwrap();
        closed.open_alone(Uuid::from_u128(4)).unwrap().0
    }

    #[test]
    fn records_that_an_earlier_program_numbered_without_having_them_are_damaged_until_they_are_written_again() {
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
        // As it did: two records, and none of them in the area.
        let body = Body::Assign(vec![Assign::one(token(2), C, n(1), 2)]);
        let entry = Entry { lsn: Lsn(2), epoch: Epoch(1), body };
        store.put_entry(Kind::Entry, codec::entry_len(&entry), |bytes| codec::put_entry(bytes, &entry)).unwrap();
        let fence = store.fence().unwrap();
        store.wait(fence).unwrap();

        let mut store = open(&media);
        let damaged = |store: &Store<SimDevice>| -> Vec<SeqNum> {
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
            "what it lacks is not passed by"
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
