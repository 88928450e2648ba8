//! Catch-up of a returning member: copies of records that settled elsewhere, and the rollback of entries that never
//! settled.
//!
//! Nothing on the media is erased. A `Truncate` entry cancels earlier entries. Their effects in memory are undone here,
//! and recovery skips them ([`crate::recover`]).

use std::sync::Arc;

#[cfg(doc)]
use flexlog_protocol::media::LogStore;
use flexlog_protocol::media::{Device, StoreError};
use flexlog_protocol::{Append, Assign, Body, Color, Entry, Lsn, Record, SeqNum, Token, mark};

use super::{ReplicaStore, StagedAt};
use crate::codec::{self, STAGED_META, StagedMeta, TRUNCATE, Truncate, Truncation};
use crate::index::Loc;
use crate::index::zones::AppendSums;
use crate::layout::{ENTRY_HEADER, Header, Kind, LogAddress, padded};
use crate::segments::Span;

impl<D: Device> ReplicaStore<D> {
    /// Implements [`LogStore::copy`].
    pub(super) fn put_copies(&mut self, color: Color, first: SeqNum, records: &[Record]) -> Result<(), StoreError> {
        if records.is_empty() {
            return self.log.check();
        }
        let is_in_range = first.plus(records.len() as u32).is_some();
        let append =
            Append::new(codec::copied_token(first), color, None, records.to_vec()).ok().filter(|_| is_in_range);
        let Some(append) = append else {
            debug_assert!(false, "{} records from {color}/{first} on are not an append", records.len());
            return Err(self.log.full_error());
        };
        let old_head = self.log.head();
        let entry = self.put_append(Kind::Copied, &append)?;
        self.index.insert_summed(color, first, append.count(), entry, Some(AppendSums::of(records)));
        for (at, record) in (0..).zip(records) {
            let Some(number) = first.plus(at) else { break };
            record.tags().iter().for_each(|tag| self.index.tag(color, number, tag));
        }
        self.log.segment_of(entry).stored.add(color, Span::new(first, append.count()));
        if old_head != self.log.head() {
            self.policy.since.segments += 1;
            self.update_checkpoint_need();
        }
        Ok(())
    }

    /// Implements [`LogStore::truncate`].
    pub(super) fn truncate_entries(&mut self, upto: Lsn, entries: &[Arc<Entry>]) -> Result<(), StoreError> {
        let Some(last) = entries.last().map(|entry| entry.lsn) else { return self.log.check() };
        debug_assert_eq!((entries[0].lsn, last.0), (upto.next(), upto.0 + entries.len() as u64));
        debug_assert!(upto >= self.committed, "{upto} is below {}, which is committed", self.committed);
        self.put_entry(Kind::Truncate, TRUNCATE, |body| Truncate { upto, last }.put(body))?;
        let LogAddress { generation, offset: end } = self.log.next();
        let address = LogAddress::new(generation, end - padded(ENTRY_HEADER + TRUNCATE) as u32);
        self.truncations.push(Truncation { address, upto });
        self.log.segments.truncate(upto);
        for entry in entries.iter().rev() {
            if let Body::Assign(assigns) = &entry.body {
                mark!("numbered appends are truncated");
                assigns.iter().rev().for_each(|assign| self.unassign(assign, entry.lsn));
            }
        }
        self.update_checkpoint_need();
        Ok(())
    }

    /// Undoes an `Assign` of the truncated entry `lsn`.
    fn unassign(&mut self, assign: &Assign, lsn: Lsn) {
        for (token, first) in assign.each() {
            let offset = self.index.find(assign.color, first).filter(|loc| loc.index() == 0).map(Loc::entry);
            let offset = self.shadowed.remove(&token).map(|(_, entry)| entry).or(offset);
            let Some(entry) = offset.filter(|entry| self.is_staged_at(token, *entry)) else {
                // Only settled records are repaired, so a repaired record stays: the same entry will assign its number
                // again. So do records that were copied before this opening or that moved to SSD files.
                let repaired = (0..assign.records).filter_map(|i| first.plus(i));
                let repaired = repaired.filter_map(|number| self.index.find(assign.color, number));
                debug_assert!(
                    repaired.into_iter().any(|loc| self.is_repaired_at(loc.entry())) || self.may_have_moved(lsn),
                    "{token} is not the append stored at {}/{first}",
                    assign.color
                );
                continue;
            };
            let mut tags = Vec::new();
            for (i, number) in (0..assign.records).filter_map(|i| Some((i, first.plus(i)?))) {
                tags.extend(self.index.tags_of(assign.color, number).map(|tag| (i, tag)));
                self.index.forget(assign.color, number, Loc::new(entry, i));
            }
            // An entry whose header is unreadable is never relocated, so its length does not matter.
            let body_len = self.header_at(entry).map_or(0, |header| header.body_len.min(self.log.capacity() as u32));
            self.note_staged(token, StagedAt::new(entry, assign.color, assign.records, body_len as usize));
            if !tags.is_empty() || self.is_marked_at(entry) {
                mark!("a truncated append has tags or a condition");
                self.marked.insert(token, tags);
            }
        }
    }

    /// Whether the records that the entry `lsn` numbered may be in SSD files. If so it was committed, which a replica
    /// may not know after a crash.
    pub(super) fn may_have_moved(&self, lsn: Lsn) -> bool {
        self.offload.iter().flat_map(|offload| offload.tier.files()).any(|file| lsn <= file.upto)
    }

    /// Whether the entry at this area offset is a copy or a repair, or is unreadable.
    fn is_repaired_at(&self, entry: u64) -> bool {
        self.header_at(entry).is_none_or(|header| matches!(header.kind, Kind::Repaired | Kind::Copied))
    }

    pub(super) fn header_at(&self, entry: u64) -> Option<Header> {
        Header::peek(&self.bytes(entry, ENTRY_HEADER, ENTRY_HEADER).ok()?)
    }

    /// Whether the append at this area offset has a condition or tags. True if it is unreadable.
    fn is_marked_at(&self, entry: u64) -> bool {
        let bytes = self.bytes(entry, ENTRY_HEADER + STAGED_META, ENTRY_HEADER + STAGED_META).ok();
        let meta = bytes.and_then(|bytes| StagedMeta::decode(bytes.get(ENTRY_HEADER..)?));
        meta.is_none_or(|meta| meta.is_marked())
    }

    /// Whether the entry at this area offset is the append of `token`. After an I/O error the index is trusted: a read
    /// of the append will report the fault.
    fn is_staged_at(&self, token: Token, entry: u64) -> bool {
        let Ok(bytes) = self.bytes(entry, ENTRY_HEADER + STAGED_META, ENTRY_HEADER + STAGED_META) else { return true };
        let meta = bytes.get(ENTRY_HEADER..).and_then(StagedMeta::decode);
        meta.is_some_and(|meta| meta.staged.token == token)
    }
}

#[cfg(test)]
mod tests {
    use flexlog_protocol::holes::{PackedHoles, run_of};
    use flexlog_protocol::media::{LogStore, Query};
    use flexlog_protocol::{ClusterId, Epoch, ReplicaId, StoreId, Time};
    use uuid::Uuid;

    use super::*;
    use crate::device::{SimDevice, SimMedia};
    use crate::inspect::{Depth, examine};
    use crate::ssd::SimFolder;
    use crate::{Closed, Options, Owner};

    const COLOR: Color = Color(1);

    fn open(media: &SimMedia, ssd: &SimFolder) -> ReplicaStore<SimDevice> {
        let owner = Owner { cluster: ClusterId(Uuid::from_u128(1)), replica: ReplicaId(2) };
        let options = Options { segment_bytes: 4096, limit_bytes: 1 << 18, high_mark: 1, ..Options::default() };
        let closed = Closed::open(media.device(), "sim".to_owned(), owner, StoreId(Uuid::from_u128(3)), options);
        closed.unwrap().with_ssd(Arc::new(ssd.clone())).open_alone(Uuid::from_u128(4)).unwrap().0
    }

    fn sync(store: &mut ReplicaStore<SimDevice>) {
        let fence = store.fence().unwrap();
        store.wait(fence).unwrap();
    }

    #[test]
    fn entries_whose_records_moved_can_be_truncated_and_rewritten() {
        let (media, ssd) = (SimMedia::new(1 << 20), SimFolder::new());
        let mut store = open(&media, &ssd);
        let mut entries = Vec::new();
        let mut records = Vec::new();
        for seq in 1..=12 {
            let token = Token { seq, ..Token::default() };
            let number = SeqNum::new(Epoch(1), seq as u32 - 1);
            let record = Record::new(vec![seq as u8; 1000]).unwrap();
            store.stage(&Append::new(token, COLOR, None, vec![record.clone()]).unwrap()).unwrap();
            let body = Body::Assign(vec![Assign::one(token, COLOR, number, 1)]);
            let entry = Arc::new(Entry { lsn: Lsn(seq), epoch: Epoch(1), body });
            store.append(&entry).unwrap();
            entries.push(entry);
            records.push((number, record));
        }
        sync(&mut store);
        for _ in 0..10 {
            store.background(Time(0), Lsn(12)).unwrap().into_iter().for_each(|work| work());
        }
        assert!(store.usage().ssd_records > 0);
        drop(store);

        // The commit lsn was never persisted.
        let mut store = open(&media, &ssd);
        store.truncate(Lsn(0), &entries).unwrap();
        entries.iter().for_each(|entry| store.append(entry).unwrap());
        sync(&mut store);
        let read = |store: ReplicaStore<SimDevice>| {
            let mut found = Vec::new();
            store.read_through(Query::new(COLOR, SeqNum::MIN..SeqNum::MAX).limit(99, usize::MAX), &mut found).unwrap();
            found
        };
        assert_eq!(read(store), records);
        assert_eq!(read(open(&media, &ssd)), records);
    }

    #[test]
    fn removed_records_neither_move_nor_count_as_damaged() {
        for checkpointed in [0, 5, 10] {
            assert_eq!(reopen_after_removals(checkpointed, 10), (true, true), "{checkpointed}");
        }
    }

    #[test]
    fn a_missing_record_is_noticed_among_removed_ones() {
        assert_eq!(reopen_after_removals(5, 9), (false, false));
    }

    /// Discards ten runs of records. The checkpoint names the last `checkpointed` of them, and entries name more, up to
    /// `named` in all. Returns whether an inspection, and whether an opening, finds the store intact.
    fn reopen_after_removals(checkpointed: u32, named: u32) -> (bool, bool) {
        let (media, ssd) = (SimMedia::new(1 << 20), SimFolder::new());
        let mut store = open(&media, &ssd);
        let n = |at| SeqNum::new(Epoch(1), at);
        for at in 0..40_u32 {
            let token = Token { seq: u64::from(at) + 1, ..Token::default() };
            store
                .stage(&Append::new(token, COLOR, None, vec![Record::new(vec![7_u8; 1000]).unwrap()]).unwrap())
                .unwrap();
        }
        let run = Assign { tokens: 40, ..Assign::one(Token { seq: 1, ..Token::default() }, COLOR, n(0), 1) };
        store.append(&Entry { lsn: Lsn(1), epoch: Epoch(1), body: Body::Assign(vec![run]) }).unwrap();
        store.remove_records(COLOR, (0..10).map(|at| run_of(n(4 * at), 3)).collect());
        sync(&mut store);
        for _ in 0..20 {
            store.background(Time(0), Lsn(1)).unwrap().into_iter().for_each(|work| work());
        }
        assert!((1..=10).contains(&store.usage().ssd_records));
        let hole = |nth: u32| Body::Hole { color: COLOR, first: n(36 - 4 * nth), count: 3 };
        let mut packed = PackedHoles::default();
        (0..checkpointed).for_each(|nth| packed.note(&hole(nth)));
        let mut state = vec![8, 6];
        packed.put(&mut state);
        store.checkpoint(Lsn(1), &state).unwrap();
        for (lsn, nth) in (2..).zip(checkpointed..named) {
            store.append(&Entry { lsn: Lsn(lsn), epoch: Epoch(1), body: hole(nth) }).unwrap();
        }
        sync(&mut store);
        drop(store);
        let is_sound = examine(&media.device(), "sim", Some(&ssd), Depth::Everything).is_sound();

        let store = open(&media, &ssd);
        let mut found = Vec::new();
        store.read_through(Query::new(COLOR, n(3)..SeqNum::MAX).limit(99, usize::MAX), &mut found).unwrap();
        assert_eq!(found.iter().filter(|(number, _)| number.counter() % 4 == 3).count(), 10);
        assert!(found.len() < 37);
        (is_sound, store.damaged().is_empty())
    }
}
