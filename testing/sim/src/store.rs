//! A replica's store as its engine has it here: the real one over simulated media, with a note of every write and fence
//! for the ledger, and with the mistakes that are planted between engine and store.

use std::cell::Cell;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use flexlog_protocol::holes::NumberSet;
use flexlog_protocol::journal::{JournalReady, JournalStore, JournalWrite, PageReader};
use flexlog_protocol::media::{
    Background, FenceId, LaterScrub, LogStore, Query, ReadError, Reading, Recovered, Room, Scanning, StoreError, Usage,
};
use flexlog_protocol::refill::{Chunks, CopyRange, RefillStore};
use flexlog_protocol::summary::{Summarizing, SummaryQuery};
use flexlog_protocol::{Append, Color, Entry, Incarnation, Lsn, Record, SeqNum, Tag, Time, Token};
use flexlog_storage_pm::device::SimDevice;

use crate::bug::Bug;
use crate::forged;
use crate::ledger::Write;

/// Bytes of records that are copied at once: segments are far smaller here than what a node lets one copy have.
const COPIED_BYTES: usize = 2048;
/// Two tags fill a chunk of the journal, or of a snapshot.
pub(crate) const JOURNAL_CHUNK_BYTES: usize = 24;

/// The engine of a process.
pub(crate) type Engine = flexlog_engine::Engine<Observed>;
pub(crate) type SimStore = flexlog_storage_pm::ReplicaStore<SimDevice>;
type Records = Vec<(SeqNum, Record)>;

/// Something that happened to a store.
#[derive(Debug)]
pub(crate) enum Call {
    Write(Write),
    /// A repair had no room.
    RepairRefused,
    /// A fence was started over so many writes.
    FenceStarted(u64),
    /// So many writes are durable.
    Durable(u64),
    Trim(Color, SeqNum),
    DropStaged(Vec<Token>),
    Failed(String),
    /// A write that must not be refused found no space. No injected fault explains that.
    ReserveExhausted,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Observed {
    pub(crate) store: SimStore,
    bug: Option<Bug>,
    /// What happened since these were taken last.
    pub(crate) calls: Vec<Call>,
    /// Writes that it was given, and those that a fence was started for.
    pub(crate) written: u64,
    pub(crate) covered: u64,
    /// The fence under way.
    pub(crate) fence: Option<FenceId>,
    /// A script's word on whether a checkpoint is wanted, until one is written.
    pub(crate) wants_checkpoint: Option<bool>,
    /// It wants a checkpoint only when it is short of space, as if its state were large.
    pub(crate) postpones_checkpoints: bool,
    /// It had no space for the last copy.
    pub(crate) has_refused_copy: bool,
    /// A scrub has read since this was taken last.
    pub(crate) scrubbed: Cell<bool>,
    /// A model of the tag journal and its replacement.
    journal: Vec<u8>,
    rewrite: Vec<u8>,
    is_attached: bool,
    /// The state of the real journal when it was last borrowed.
    ready: Option<JournalReady>,
    pages: Option<Arc<dyn PageReader>>,
}

impl Observed {
    pub(crate) fn new(store: SimStore, recovered: &Recovered, bug: Option<Bug>) -> Self {
        let state = recovered.checkpoint.as_ref().map_or(&[][..], |(_, state)| state);
        let journal = state[..store.journal_bytes() as usize].to_vec();
        let (calls, scrubbed) = (Vec::new(), Cell::new(false));
        Self {
            store,
            bug,
            calls,
            written: 0,
            covered: 0,
            fence: None,
            wants_checkpoint: None,
            has_refused_copy: false,
            postpones_checkpoints: false,
            scrubbed,
            journal,
            rewrite: Vec::new(),
            is_attached: false,
            ready: None,
            pages: recovered.pages.clone(),
        }
    }

    /// Makes a write, unless `lost_by` is planted. Where the medium failed a part of it may be there.
    fn write(
        &mut self,
        write: Write,
        lost_by: Option<Bug>,
        make: impl FnOnce(&mut SimStore) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let is_lost = lost_by.is_some() && lost_by == self.bug;
        let result = if is_lost { Ok(()) } else { make(&mut self.store) };
        let is_full = matches!(result, Err(StoreError::Full { .. }));
        let may_be_full =
            matches!(write, Write::Stage(_) | Write::Copy(_) | Write::Checkpoint(..) | Write::Repair { .. });
        self.written += 1;
        self.calls.push(Call::Write(if is_lost || is_full { Write::Nothing } else { write }));
        if is_full && may_be_full { result } else { self.noted(result) }
    }

    fn write_checkpoint(
        &mut self,
        upto: Lsn,
        state: &[u8],
        make: fn(&mut SimStore, Lsn, &[u8]) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let mut state = Bytes::copy_from_slice(state);
        if self.bug == Some(Bug::CheckpointLosesLasts) {
            state = forged::without_lasts(&state);
        }
        if self.bug == Some(Bug::CheckpointLosesRemovals) {
            state = forged::without_removals(&state);
        }
        self.wants_checkpoint = None;
        if !std::mem::take(&mut self.is_attached) {
            self.journal.clear();
        }
        let whole = [&self.journal[..], &state].concat().into();
        self.write(Write::Checkpoint(upto, whole), None, |store| make(store, upto, &state))
    }

    fn noted<T>(&mut self, result: Result<T, StoreError>) -> Result<T, StoreError> {
        result.inspect_err(|error| {
            let is_full = matches!(error, StoreError::Full { .. });
            self.calls.push(if is_full { Call::ReserveExhausted } else { Call::Failed(error.to_string()) });
        })
    }
}

impl LogStore for Observed {
    fn stage(&mut self, append: &Append) -> Result<(), StoreError> {
        self.write(Write::Stage(Arc::new(append.clone())), None, |store| store.stage(append))
    }

    fn stage_in_reserve(&mut self, append: &Append) -> Result<(), StoreError> {
        self.write(Write::Stage(Arc::new(append.clone())), None, |store| store.stage_in_reserve(append))
    }

    fn append(&mut self, entry: &Entry) -> Result<(), StoreError> {
        self.write(Write::Entry(Arc::new(entry.clone())), None, |store| store.append(entry))
    }

    fn seal(&mut self, incarnation: Incarnation) -> Result<(), StoreError> {
        self.write(Write::Fence(incarnation), Some(Bug::SealWithoutFence), |store| store.seal(incarnation))
    }

    fn copy(&mut self, color: Color, first: SeqNum, records: &[Record]) -> Result<(), StoreError> {
        let number = |at: usize| SeqNum::new(first.epoch(), first.counter() + at as u32);
        let copy_of = |count: usize| Write::Copy((0..count).map(|at| (color, number(at))).collect());
        let (mut from, mut bytes) = (0, 0);
        let result = self.write(copy_of(records.len()), Some(Bug::LosesCopies), |store| {
            for (at, record) in records.iter().enumerate() {
                bytes += record.read_len();
                if records.get(at + 1).is_none_or(|next| bytes + next.read_len() > COPIED_BYTES) {
                    store.copy(color, number(from), &records[from..=at])?;
                    (from, bytes) = (at + 1, 0);
                }
            }
            Ok(())
        });
        self.has_refused_copy = matches!(result, Err(StoreError::Full { .. }));
        // The pieces before one that has no room stay, and the learner does not write them again.
        if let (Err(StoreError::Full { .. }), 1.., Some(call)) = (&result, from, self.calls.last_mut()) {
            *call = Call::Write(copy_of(from));
        }
        result
    }

    fn refill(&mut self) -> Option<&mut dyn RefillStore> {
        self.store.refill()?;
        Some(self)
    }

    fn journal(&mut self) -> Option<&mut dyn JournalStore> {
        let journal = self.store.journal()?;
        self.ready = journal.ready();
        Some(self)
    }

    fn repair(&mut self, color: Color, number: SeqNum, record: &Record) -> Result<bool, StoreError> {
        let is_lost = self.bug == Some(Bug::LosesRepairs);
        let result = if is_lost { Ok(false) } else { self.store.repair(color, number, record) };
        let written = matches!(result, Ok(true));
        if matches!(result, Err(StoreError::Full { .. })) {
            self.calls.push(Call::RepairRefused);
        }
        let write = Write::Repair { color, number, written };
        self.write(write, Some(Bug::LosesRepairs), |_| result.map(drop)).map(|()| written)
    }

    fn truncate(&mut self, upto: Lsn, entries: &[Arc<Entry>]) -> Result<(), StoreError> {
        self.write(Write::Truncate(upto), Some(Bug::NotTruncated), |store| store.truncate(upto, entries))
    }

    fn checkpoint(&mut self, upto: Lsn, state: &[u8]) -> Result<(), StoreError> {
        self.write_checkpoint(upto, state, SimStore::checkpoint)
    }

    fn checkpoint_after_copy(&mut self, upto: Lsn, state: &[u8]) -> Result<(), StoreError> {
        self.write_checkpoint(upto, state, SimStore::checkpoint_after_copy)
    }

    fn commit(&mut self, upto: Lsn) -> Result<(), StoreError> {
        self.write(Write::Commit(upto), Some(Bug::CommitForgotten), |store| store.commit(upto))
    }

    fn checkpoint_wanted(&self) -> bool {
        if self.postpones_checkpoints && !self.store.is_short_of_space() && self.store.room() == Room::Enough {
            return false;
        }
        if self.bug == Some(Bug::StagedAppendsPinSegments) && self.store.usage().staged_tokens > 0 {
            return false;
        }
        self.wants_checkpoint.unwrap_or_else(|| self.store.checkpoint_wanted())
    }

    fn trim(&mut self, color: Color, upto: SeqNum) {
        let upto = if self.bug == Some(Bug::TrimsOneMore) { upto.plus(1).unwrap_or(upto) } else { upto };
        self.calls.push(Call::Trim(color, upto));
        self.store.trim(color, upto);
    }

    fn trim_tag(&mut self, color: Color, tag: &Tag, upto: SeqNum) {
        self.store.trim_tag(color, tag, upto);
    }

    fn void(&mut self, color: Color, first: SeqNum, count: u32) {
        self.store.void(color, first, count);
    }

    fn remove_records(&mut self, color: Color, numbers: NumberSet) {
        self.store.remove_records(color, numbers);
    }

    fn drop_staged(&mut self, tokens: &[Token]) {
        self.calls.push(Call::DropStaged(tokens.to_vec()));
        self.store.drop_staged(tokens);
    }

    fn fence(&mut self) -> Result<FenceId, StoreError> {
        let result = self.store.fence();
        let id = self.noted(result)?;
        (self.fence, self.covered) = (Some(id), self.written);
        self.calls.push(Call::FenceStarted(self.covered));
        Ok(id)
    }

    fn fenced(&mut self) -> Result<FenceId, StoreError> {
        let result = self.store.fenced();
        let done = self.noted(result).inspect_err(|_| self.fence = None)?;
        if self.fence.take_if(|id| *id <= done).is_some() {
            self.calls.push(Call::Durable(self.covered));
        }
        Ok(done)
    }

    fn background(&mut self, now: Time, commit: Lsn) -> Result<Option<Background>, StoreError> {
        let result = self.store.background(now, commit);
        self.noted(result)
    }

    fn take_damage(&mut self) -> Vec<ReadError> {
        self.store.take_damage()
    }

    fn background_at(&self) -> Option<Time> {
        self.store.background_at()
    }

    fn room(&self) -> Room {
        self.store.room()
    }

    fn look_for_room(&mut self) -> bool {
        self.store.look_for_room()
    }

    fn sure_bytes(&self) -> u64 {
        self.store.sure_bytes()
    }

    fn read(&self, query: Query<'_>, into: &mut Records) -> Result<Reading, ReadError> {
        self.store.read(query, into)
    }

    fn scan(&self, query: Query<'_>) -> Option<Scanning> {
        self.store.scan(query)
    }

    fn scrub(&self, query: Query<'_>, into: &mut Records) -> Result<Reading, ReadError> {
        self.scrubbed.set(true);
        self.store.scrub(query, into)
    }

    fn scrub_area(&self, query: Query<'_>, into: &mut Records) -> Result<Reading, ReadError> {
        self.scrubbed.set(true);
        self.store.scrub_area(query, into)
    }

    fn area_colors(&self) -> Vec<Color> {
        self.store.area_colors()
    }

    fn scrub_files(&self, bytes: u64) -> Option<LaterScrub> {
        // Files are small here, and a pass should still overlap with rewrites and restarts.
        self.store.scrub_files(bytes / 8)
    }

    fn prev(&self, color: Color, tag: Option<&Tag>, upto: SeqNum, into: &mut Records) -> Result<Reading, ReadError> {
        self.store.prev(color, tag, upto, into)
    }

    fn summarize(&self, query: &SummaryQuery) -> Option<Summarizing> {
        self.store.summarize(query)
    }

    fn read_staged(&self, token: Token) -> Result<Option<Append>, ReadError> {
        self.store.read_staged(token)
    }

    fn usage(&self) -> Usage {
        self.store.usage()
    }
}

impl JournalStore for Observed {
    fn set_chunk_bytes(&mut self, bytes: usize) {
        if let Some(journal) = self.store.journal() {
            journal.set_chunk_bytes(bytes);
        }
    }

    fn write_journal(&mut self, mut write: JournalWrite) {
        if let (Some(Bug::JournalLosesLasts), JournalWrite::Append(bytes)) = (self.bug, &mut write) {
            *bytes = forged::without_lasts(bytes);
        }
        write.apply_to(&mut self.journal, &mut self.rewrite);
        self.is_attached |= write == JournalWrite::Attach;
        if let Some(journal) = self.store.journal() {
            journal.write_journal(write);
        }
    }

    fn ready(&self) -> Option<JournalReady> {
        self.ready
    }

    fn pages(&self) -> Arc<dyn PageReader> {
        self.pages.clone().unwrap_or_else(|| unreachable!("a store with a journal has pages"))
    }
}

impl RefillStore for Observed {
    fn chunks(&self, ranges: &[CopyRange]) -> Chunks {
        self.store.chunks(ranges)
    }

    fn missing(&self, ranges: &[CopyRange]) -> Vec<CopyRange> {
        self.store.missing(ranges)
    }

    fn begin_pass(&mut self, upto: Lsn, missing: &[CopyRange]) -> Vec<CopyRange> {
        self.store.begin_pass(upto, missing)
    }

    fn add_chunk(&mut self, chunk: Bytes) -> Result<bool, StoreError> {
        // A chunk may raise the store's version, which writes to the medium.
        let result = self.store.add_chunk(chunk);
        self.noted(result)
    }

    fn end_pass(&mut self) {
        self.store.end_pass();
    }

    fn backlog(&self) -> usize {
        self.store.backlog()
    }
}

/// The record with a number, straight from a store.
pub(crate) fn read_one(store: &SimStore, color: Color, number: SeqNum) -> Result<Option<Record>, ReadError> {
    let mut found = Vec::new();
    store.read_through(Query::new(color, number..number.above()).limit(1, 1), &mut found)?;
    Ok(found.pop().map(|(_, record)| record))
}

/// The records in a range, straight from a store; and where it is damaged.
pub(crate) fn read_all(
    store: &SimStore,
    color: Color,
    mut range: Range<SeqNum>,
) -> (Records, Vec<(Range<SeqNum>, ReadError)>) {
    let (mut found, mut damaged) = (Vec::new(), Vec::new());
    while !range.is_empty()
        && let Err(error) = store.read_through(Query::new(color, range.clone()), &mut found)
    {
        let (ReadError::Damaged { number, end, .. }
        | ReadError::Io { number, end, .. }
        | ReadError::Unavailable { number, end, .. }) = error;
        range.start = end.max(number.above());
        damaged.push((number..end, error));
    }
    (found, damaged)
}
