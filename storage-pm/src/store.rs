//! The store of one replica: [`LogStore`] over any [`Device`].
//!
//! The log ([`crate::log`]) determines the order in which writes become durable. The store keeps in memory what readers
//! need: the index from numbers to records, the staged tokens, and what pins each segment. Opening rebuilds this state
//! from the area, and it grows only with the area: records in SSD files ([`crate::offload`]) take no memory each.

mod blockers;
mod catch_up;
mod final_trims;
mod moving;
mod overflow;
mod policy;
mod read;
mod refill;
mod relocation;
mod removal;
mod repair;
mod scan;
mod space;
mod staged;
mod summary;
mod validate;

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use flexlog_protocol::holes::NumberSet;
use flexlog_protocol::journal::JournalStore;
use flexlog_protocol::media::{
    Background, Device, FenceId, LaterScrub, LogStore, Query, ReadError, Reading, Recovered, Room, Scanning,
    StoreError, Usage,
};
use flexlog_protocol::refill::RefillStore;
use flexlog_protocol::summary::{Summarizing, SummaryQuery};
use flexlog_protocol::{Append, Assign, Body, Color, Entry, Incarnation, Lsn, Record, SeqNum, Tag, Time, Token};
use rustc_hash::FxHashMap;

use crate::codec::{
    self, CHECKPOINT_META, COMMITTED, Checkpoint, ONE_ASSIGN_ENTRY, PART_META, PartMeta, SavedJournal, Truncation,
};
use crate::index::Index;
use crate::index::zones::AppendSums;
use crate::journal::Journal;
use crate::layout::{ENTRY_HEADER, HEAD_BYTES, Kind, LogAddress, padded};
use crate::log::Log;
use crate::offload::{Cache, Offload};
use crate::open::{FolderLock, Options};
use crate::recover::RecoveredLog;
use crate::replay::Replayed;
use crate::segments::Span;
use crate::ssd::{Removal, Tier};
use blockers::Blocker;
use moving::{FinishedMove, PlannedMove};
use overflow::Overflow;
use policy::CheckpointPolicy;
use refill::Refill;
pub(crate) use staged::StagedAt;
use staged::StagedMap;

/// The maximum size of one checkpoint part, in bytes.
const PART_BYTES: usize = 1 << 20;

/// The store of one replica: a crash-safe log of entries and records on the device `D`.
#[derive(Debug)]
pub struct ReplicaStore<D> {
    log: Log<D>,
    index: Index,
    staged: StagedMap,
    /// The tags of staged appends that have tags or a condition, each with the index of its record.
    marked: FxHashMap<Token, Vec<(u32, Tag)>>,
    /// Appends that were assigned numbers which copied records already had: the assigning entry's lsn, and the append's
    /// area offset. The index lacks them, but a truncation of that entry must find them.
    shadowed: FxHashMap<Token, (Lsn, u64)>,
    /// Removals that take effect once the log is durable up to the given address, its end when they were requested.
    pending_removals: VecDeque<(LogAddress, Removal)>,
    /// The index has applied the first of them below this number.
    removed_upto: SeqNum,
    /// Whether compaction has removed records, as the replica tells after each opening. Its checkpoints then show which
    /// records may be missing.
    has_compacted_color: bool,
    /// The newest `Fence` in the log.
    fence: Option<Incarnation>,
    /// Truncations that affect live segments, in log order.
    truncations: Vec<Truncation>,
    /// Area offsets of the entries that had damaged records when the store was opened.
    damaged_entries: Vec<u64>,
    blockers: Vec<Blocker>,
    policy: CheckpointPolicy,
    /// The highest lsn known to be both committed and durable.
    committed: Lsn,
    /// A reported commit lsn that is not yet durable, with the end of the log at that time.
    committing: Option<(Lsn, LogAddress)>,
    /// The caller reports commits through `background`, not only through checkpoints.
    knows_commits: bool,
    offload: Option<Offload>,
    planned_move: Option<PlannedMove>,
    finished_move: Option<FinishedMove>,
    /// When the index next forgets tags of moved or trimmed records.
    forget_at: Option<Time>,
    /// Where the pass over the final trims continues.
    next_final: Option<Color>,
    journal: Option<Journal>,
    refill: Refill,
    overflow: Overflow,
    /// Percent of the area above which records move to SSD files.
    high_mark: u8,
    /// Bytes of the area above which they move in any case.
    move_above: u64,
    /// Caches only records from SSD files. The area is memory or mapped, so a lookup and an insertion would cost about
    /// as much as reading from it.
    cache: Option<Arc<Cache>>,
    /// Held for the lifetime of the store.
    _lock: Option<FolderLock>,
}

impl<D: Device> ReplicaStore<D> {
    /// Builds the store from the results of recovery, and returns it with the state that its replica starts from.
    pub(crate) fn resume(
        log: Log<D>,
        found: RecoveredLog,
        replayed: Replayed,
        tier: Option<Tier>,
        journal: Option<Journal>,
        options: &Options,
        lock: Option<FolderLock>,
    ) -> Result<(Self, Recovered), StoreError> {
        let Replayed { mut index, staged, staged_marks, numbered_marks: mut marks, entries, committed, fence, .. } =
            replayed;
        let segments = found.chain.iter().filter(|(_, end)| end.generation > found.checkpoint_at().generation).count();
        let RecoveredLog { checkpoint, truncations, mut damaged_entries, .. } = found;
        damaged_entries.sort_unstable();
        let checkpoint = checkpoint.map(|(_, checkpoint)| (checkpoint.upto, checkpoint.state));
        let mut staged: Vec<_> = staged.into_values().collect();
        staged.sort_unstable_by_key(|(.., staged)| staged.token);
        let in_files = journal.as_ref().map_or(0, Journal::file_bytes) as usize;
        let checkpoint_bytes = checkpoint.as_ref().map_or(0, |(_, state)| state.len() - in_files);
        let mut store = Self {
            staged: staged.iter().map(|(_, at, staged)| (staged.token, *at)).collect(),
            marked: staged_marks.iter().map(|(token, marks)| (*token, marks.tags.clone())).collect(),
            shadowed: FxHashMap::default(),
            pending_removals: VecDeque::new(),
            removed_upto: SeqNum::MIN,
            has_compacted_color: false,
            fence,
            truncations,
            damaged_entries,
            blockers: Vec::new(),
            policy: CheckpointPolicy::resume(segments as u64, checkpoint_bytes),
            committed: checkpoint.as_ref().map_or(Lsn(0), |(upto, _)| *upto),
            committing: None,
            knows_commits: false,
            refill: Refill::default(),
            offload: tier
                .map(|tier| Offload::new(tier, log.segment_bytes(), index.trims.list().iter().copied().collect())),
            planned_move: None,
            finished_move: None,
            forget_at: None,
            next_final: None,
            journal,
            overflow: Overflow::default(),
            high_mark: options.high_mark,
            move_above: u64::MAX,
            cache: Cache::new(options.cache_bytes),
            log,
            index,
            _lock: lock,
        };
        store.forget_repaired_damage();
        // Allocate now, so that the first append does not wait. If there is no space, staging reports it.
        store.log.try_provide_free(store.reserve())?;
        // Each opening may use a segment, so without checkpoints restarts alone would fill the area.
        store.update_checkpoint_need();
        // After a process crash, recovered bytes may be only in a cache. Make them durable before reporting them.
        let now = store.fence()?;
        store.wait(now)?;
        let staged = staged.into_iter().map(|(_, _, staged)| staged).collect();
        marks.extend(staged_marks);
        marks.sort_unstable_by_key(|(token, _)| *token);
        let pages = store.journal.as_ref().map(JournalStore::pages);
        Ok((store, Recovered { fence, checkpoint, entries, committed, staged, marks, pages }))
    }

    /// Closes the store as if this opening had not reached [`crate::Intended::advance`], so that the next opening
    /// reuses its nonce. This is for a store that was recovered but may not be used now. It MUST NOT have accepted or
    /// reported anything.
    ///
    /// # Errors
    /// A write error. The opening may then remain counted.
    pub fn retract(mut self) -> Result<(), StoreError> {
        self.log.retract()
    }

    /// Registers `wake`, which is called from any thread whenever a started memory fence completes or fails.
    pub fn on_fenced(&mut self, wake: Box<dyn Fn() + Send + Sync>) {
        self.log.device.on_fenced(wake);
    }

    /// Blocks until `fence` completes.
    ///
    /// # Errors
    /// `Failed`, which is final.
    pub fn wait(&mut self, fence: FenceId) -> Result<(), StoreError> {
        self.log.wait(fence)
    }

    /// The size of the area's segments, which was fixed when it was formatted.
    #[must_use]
    pub fn segment_bytes(&self) -> u64 {
        self.log.segment_bytes()
    }

    /// The length of the tag journal.
    #[must_use]
    pub fn journal_bytes(&self) -> u64 {
        self.journal.as_ref().map_or(0, Journal::bytes)
    }

    /// The device under the store.
    #[must_use]
    pub fn device(&self) -> &D {
        &self.log.device
    }

    /// Bytes left in the head segment.
    #[cfg(test)]
    pub(crate) fn head_bytes_left(&self) -> usize {
        self.log.head_bytes_left() as usize
    }

    /// The area offset of a record's entry, if the record is in the area.
    #[cfg(test)]
    pub(crate) fn entry_of(&self, color: Color, number: SeqNum) -> Option<u64> {
        self.index.find(color, number).map(|loc| loc.entry())
    }

    /// The area offsets of the staged appends.
    #[cfg(test)]
    pub(crate) fn staged_entries(&self) -> Vec<u64> {
        self.staged.values().map(|staged| staged.entry).collect()
    }

    /// Writes an entry. `fill` must append its body of `len` bytes.
    #[inline]
    fn put_entry(&mut self, kind: Kind, len: usize, fill: impl FnOnce(&mut Vec<u8>)) -> Result<(), StoreError> {
        self.log.check()?;
        let head = self.log.head();
        if !self.log.fits(ENTRY_HEADER + len) {
            while !self.require_free(self.log.min_free + 1, 0)? && self.overflow_for_entry()? {}
        }
        self.log.ensure_space_in_reserve(ENTRY_HEADER + len)?;
        self.policy.since.segments += u64::from(head != self.log.head());
        fill(self.log.begin());
        debug_assert_eq!(self.log.entry_len(), ENTRY_HEADER + len);
        self.log.finish(kind)
    }

    /// Applies an `Assign` from the entry `lsn`, which is in the segment `entry_slot`.
    #[inline]
    fn assign(&mut self, assign: &Assign, entry_slot: usize, lsn: Lsn) {
        self.log.segments.get_mut(entry_slot).assigned.add(assign.color, Span::new(assign.first, assign.count()));
        for (token, first) in assign.each() {
            let Some(staged) = self.staged.remove(token) else {
                // Repaired and moved records keep their numbers when the entry that first assigned them is truncated.
                let stayed = self.index.find(assign.color, first).is_some();
                debug_assert!(stayed || self.may_have_moved(lsn), "{token} was numbered but is not staged");
                continue;
            };
            if !self.index.insert_summed(assign.color, first, staged.records, staged.entry, staged.sums) {
                self.shadowed.insert(token, (lsn, staged.entry));
            }
            if !self.marked.is_empty() {
                self.index.tag_all(assign.color, first, &self.marked.remove(&token).unwrap_or_default());
            }
            let slot = self.log.slot_of(staged.entry);
            let segment = self.log.segments.get_mut(slot);
            segment.staged_bytes -= staged.bytes;
            segment.numbered_lsn = lsn;
            self.log.segments.note_assignment(slot, entry_slot, assign.color, Span::new(first, staged.records));
        }
    }

    /// Registers a written append as staged.
    #[inline]
    fn note_staged(&mut self, token: Token, staged: StagedAt) {
        if let Some(old) = self.staged.insert(token, staged) {
            debug_assert!(false, "{token} was staged twice");
            self.note_dropped(token, old);
        }
        self.log.segments.note_staged(self.log.slot_of(staged.entry), token, staged.bytes);
    }

    /// Registers that a copy of an append is no longer staged, and gets no numbers.
    fn note_dropped(&mut self, token: Token, old: StagedAt) {
        self.log.segment_of(old.entry).staged_bytes -= old.bytes;
        self.log.segments.note_dropped(token, self.log.address_of(old.entry).generation);
    }

    /// Whether a checkpoint up to `upto` would free any segment.
    fn would_free(&self, upto: Lsn) -> bool {
        let has_records = |color, span: Span| self.index.any(color, span.low, span.high);
        self.log.segments.removable(self.log.head(), upto, has_records).next().is_some()
            || self.relocatable(upto).is_some()
    }

    /// Returns the number of new segments that a checkpoint of `bytes` needs, and the payload size of each part.
    fn split_checkpoint(&self, bytes: usize) -> (usize, usize) {
        let piece = PART_BYTES.min(self.log.capacity() / 4) - ENTRY_HEADER - PART_META;
        let parts = bytes.div_ceil(piece).max(1);
        // A part is at most a quarter of a segment, so at least three whole ones fit.
        let in_one = self.log.capacity() / padded(ENTRY_HEADER + PART_META + piece);
        (parts.div_ceil(in_one), piece)
    }

    /// Writes an append as an entry of `kind`, unless that would use the reserve. Returns the entry's area offset.
    #[inline]
    fn put_append(&mut self, kind: Kind, append: &Append) -> Result<u64, StoreError> {
        self.put_append_leaving(kind, append, self.reserve())
    }

    /// Like [`Self::put_append`], but leaves only `reserve` segments free.
    #[inline]
    fn put_append_leaving(&mut self, kind: Kind, append: &Append, reserve: usize) -> Result<u64, StoreError> {
        self.log.check()?;
        let len = ENTRY_HEADER + codec::staged_len(append);
        let allocated = self.policy.allocated_reserve(reserve, self.log.available());
        if let Err(error) = self.log.ensure_space(len, allocated) {
            self.overflow.has_refused = true;
            self.update_checkpoint_need();
            return Err(error);
        }
        self.overflow = Overflow::default();
        codec::put_staged_head(self.log.begin(), append);
        let entry = self.log.finish_with(kind, len, append.records())?;
        self.log.grow_ahead(len, reserve);
        Ok(entry)
    }

    #[inline]
    fn stage_leaving(&mut self, append: &Append, reserve: usize) -> Result<(), StoreError> {
        let before = self.log.head();
        let entry = self.put_append_leaving(Kind::Staged, append, reserve)?;
        let bytes = (self.log.next_at() - entry) as u32;
        let sums = Some(AppendSums::of(append.records()));
        let staged = StagedAt { entry, color: append.color(), records: append.count(), bytes, sums };
        self.note_staged(append.token(), staged);
        if codec::has_marks(append) {
            self.marked.insert(append.token(), append.marks().tags);
        }
        if before != self.log.head() {
            self.policy.since.segments += 1;
            self.update_checkpoint_need();
        }
        Ok(())
    }

    fn take_checkpoint(&mut self, upto: Lsn, state: &[u8], ends_copy: bool) -> Result<(), StoreError> {
        let journal = self.journal.as_mut().and_then(Journal::take_attached);
        self.log.check()?;
        self.apply_removals();
        let streak = self.policy.streak_at(self.progress());
        self.relocate_staged(upto)?;
        // The last free segment is reserved for the next opening, except from a checkpoint that frees others. Otherwise
        // a completely full area could not benefit from a trim.
        self.log.min_free = usize::from(!self.would_free(upto));
        let result = self.write_checkpoint(upto, journal, state, ends_copy);
        self.log.min_free = 1;
        result?;
        let live = self.log.segments.used() - self.log.segments.pending_free();
        self.policy.extend_streak(streak, self.progress(), live);
        if let Some(offload) = &mut self.offload {
            offload.defer_trims_to(self.log.next());
        }
        Ok(())
    }

    fn write_checkpoint(
        &mut self,
        upto: Lsn,
        journal: Option<SavedJournal>,
        state: &[u8],
        ends_copy: bool,
    ) -> Result<(), StoreError> {
        let has_journal = journal.is_some();
        self.drop_final_trims(true);
        let trims = self.index.trims.list().to_vec();
        let lists = 8 * (self.log.segments.len() + self.staged.len()) + 16 * (trims.len() + self.truncations.len());
        let lists = lists + journal.as_ref().map_or(0, SavedJournal::encoded_len);
        let max_bytes = CHECKPOINT_META + lists + state.len();
        let (segments, piece) = self.split_checkpoint(max_bytes);
        let first = ENTRY_HEADER + PART_META + piece.min(max_bytes);
        // A checkpoint that fits into the head needs no free segment. It may be the only way to free any.
        let fits = self.log.fits(max_bytes + max_bytes.div_ceil(piece) * padded(ENTRY_HEADER + PART_META + 8));
        while !fits && !self.require_free(segments + self.log.min_free, max_bytes)? {
            if ends_copy && self.log.segments.pending_free() > 0 {
                self.log.wait_for_a_fence()?;
            } else if !(ends_copy && self.overflow_for_entry()?) {
                // A retry would fail too until something changes.
                self.policy.is_wanted = false;
                return Err(self.log.full_error());
            }
        }
        self.log.ensure_space_in_reserve(first)?;
        let head = self.log.head();
        let name = self.log.next();
        let has_records = |color, span: Span| self.index.any(color, span.low, span.high);
        let pending_free: Vec<usize> = self.log.segments.removable(head, upto, has_records).collect();
        let freed_generations: Vec<u32> =
            pending_free.iter().map(|slot| self.log.segments.get(*slot).generation).collect();
        let mut live = self.log.segments.live();
        live.retain(|end| end.generation < name.generation && !freed_generations.contains(&end.generation));
        let mut staged: Vec<LogAddress> =
            self.staged.values().map(|staged| self.log.address_of(staged.entry)).collect();
        staged.sort_unstable();
        // Drop truncations that affect only the segments being freed.
        let mut truncations = self.truncations.clone();
        truncations.retain(|truncation| self.log.segments.any_truncated(truncation.address, &pending_free));
        let truncates = truncations.clone();
        let mut bytes = Vec::with_capacity(CHECKPOINT_META + lists);
        // The replica's state follows. It may be large, so copy only what completes a part.
        Checkpoint { upto, fence: self.fence, live, staged, trims, truncates, journal, state: Bytes::new() }
            .put(&mut bytes);
        let total = bytes.len() + state.len();
        let (start, rest) = state.split_at(bytes.len().next_multiple_of(piece).min(total) - bytes.len());
        bytes.extend_from_slice(start);
        let parts = total.div_ceil(piece);
        for (part, piece) in bytes.chunks(piece).chain(rest.chunks(piece)).enumerate() {
            let meta = PartMeta { name, part: part as u32, parts: parts as u32 };
            self.put_entry(Kind::Part, PART_META + piece.len(), |body| {
                meta.put(body);
                body.extend_from_slice(piece);
            })?;
        }
        pending_free.iter().for_each(|slot| self.forget_removed(&self.records_in(*slot)));
        self.log.segments.schedule_free(&pending_free, self.log.next());
        if let Some(journal) = &mut self.journal {
            journal.on_checkpoint(has_journal, self.log.next());
        }
        self.truncations = truncations;
        self.shadowed.retain(|_, (lsn, _)| *lsn > upto);
        self.policy.on_checkpoint(total, self.staged.len(), self.space());
        self.committing.get_or_insert((upto, self.log.next()));
        debug_assert_eq!(self.validate().and_then(|()| self.validate_index()), Ok(()));
        Ok(())
    }
}

impl<D: Device> LogStore for ReplicaStore<D> {
    fn stage(&mut self, append: &Append) -> Result<(), StoreError> {
        self.stage_leaving(append, self.reserve())
    }

    fn stage_in_reserve(&mut self, append: &Append) -> Result<(), StoreError> {
        match self.stage(append) {
            Err(StoreError::Full { .. }) if self.fits_in_reserve(ENTRY_HEADER + codec::staged_len(append)) => {
                self.stage_leaving(append, self.reserve() - 1)
            }
            Err(StoreError::Full { .. }) if self.room() == Room::None && self.overflow_for_entry()? => {
                self.stage_in_reserve(append)
            }
            result => result,
        }
    }

    fn append(&mut self, entry: &Entry) -> Result<(), StoreError> {
        let marked = self.marked_assigns(&entry.body);
        self.put_entry(Kind::Entry, codec::entry_len(entry), |body| {
            codec::put_entry(body, entry);
            codec::mark_assigns(body, &marked);
        })?;
        let head = self.log.head();
        let segment = self.log.segments.get_mut(head);
        segment.lsn = segment.lsn.max(entry.lsn);
        if let Body::Assign(assigns) = &entry.body {
            for assign in assigns {
                self.assign(assign, head, entry.lsn);
            }
        }
        if self.policy.on_entry() {
            self.update_checkpoint_need();
        }
        self.log.keep_segment_for_entries()
    }

    fn seal(&mut self, incarnation: Incarnation) -> Result<(), StoreError> {
        self.put_entry(Kind::Fence, codec::FENCE, |body| codec::put_fence(body, &incarnation))?;
        self.fence = Some(incarnation);
        Ok(())
    }

    fn copy(&mut self, color: Color, first: SeqNum, records: &[Record]) -> Result<(), StoreError> {
        self.put_copies(color, first, records)
    }

    fn refill(&mut self) -> Option<&mut dyn RefillStore> {
        if self.offload.is_some() { Some(self) } else { None }
    }

    fn journal(&mut self) -> Option<&mut dyn JournalStore> {
        Some(self.journal.as_mut()?)
    }

    fn repair(&mut self, color: Color, number: SeqNum, record: &Record) -> Result<bool, StoreError> {
        self.put_repaired(color, number, record)
    }

    fn truncate(&mut self, upto: Lsn, entries: &[Arc<Entry>]) -> Result<(), StoreError> {
        self.truncate_entries(upto, entries)
    }

    fn checkpoint(&mut self, upto: Lsn, state: &[u8]) -> Result<(), StoreError> {
        self.take_checkpoint(upto, state, false)
    }

    fn checkpoint_after_copy(&mut self, upto: Lsn, state: &[u8]) -> Result<(), StoreError> {
        self.take_checkpoint(upto, state, true)
    }

    fn commit(&mut self, upto: Lsn) -> Result<(), StoreError> {
        self.put_entry(Kind::Committed, COMMITTED, |body| body.extend_from_slice(&upto.0.to_le_bytes()))
    }

    fn checkpoint_wanted(&self) -> bool {
        match &self.journal {
            Some(journal) if !self.is_short_of_space() => {
                (self.policy.is_wanted || journal.has_replaced_files()) && !journal.is_behind()
            }
            _ => self.policy.is_wanted,
        }
    }

    fn trim(&mut self, color: Color, upto: SeqNum) {
        if self.index.trim(color, upto) {
            self.policy.since.trims += 1;
            if let Some(offload) = &mut self.offload {
                offload.trim(color, upto, self.log.next());
            }
            self.update_checkpoint_need();
        }
    }

    fn trim_tag(&mut self, color: Color, tag: &Tag, upto: SeqNum) {
        self.pending_removals.push_back((self.log.next(), Removal::Tag { color, tag: tag.clone(), upto }));
    }

    fn void(&mut self, color: Color, first: SeqNum, count: u32) {
        self.pending_removals.push_back((self.log.next(), Removal::Void { color, first, count }));
    }

    fn remove_records(&mut self, color: Color, numbers: NumberSet) {
        self.has_compacted_color = true;
        self.pending_removals.push_back((self.log.next(), Removal::Numbers { color, numbers }));
    }

    fn drop_staged(&mut self, tokens: &[Token]) {
        for token in tokens {
            self.marked.remove(token);
            if let Some(staged) = self.staged.remove(*token) {
                self.note_dropped(*token, staged);
                self.policy.since.trims += 1;
            }
        }
        self.update_checkpoint_need();
    }

    fn check_medium(&mut self) -> Result<(), StoreError> {
        self.log.check()?;
        let ssd = self.offload.as_ref().map_or(Ok(()), |offload| offload.tier.check_medium());
        ssd.and_then(|()| self.log.device.check_medium()).map_err(|error| self.log.fail(&error))
    }

    #[inline]
    fn fence(&mut self) -> Result<FenceId, StoreError> {
        debug_assert_eq!(self.validate_if_small(), Ok(()));
        self.policy.on_fence();
        self.log.fence()
    }

    fn background(&mut self, now: Time, commit: Lsn) -> Result<Option<Background>, StoreError> {
        if let Some(offload) = &mut self.offload
            && let Some((batch, outcome)) = offload.take_outcome(now)
        {
            self.apply_outcome(batch, outcome)?;
        }
        self.log.check()?;
        self.apply_removals();
        self.forget_some(now);
        self.release_blockers();
        self.knows_commits = true;
        let durable = self.log.durable();
        // A newer commit may be durable too, and no further call need come for it.
        loop {
            if commit > self.committed {
                self.committing.get_or_insert((commit, self.log.end()));
            }
            let Some((upto, _)) = self.committing.take_if(|(_, address)| *address <= durable) else { break };
            self.committed = self.committed.max(upto);
            self.policy.on_commit();
        }
        self.leave_bad_head()?;
        if self.policy.take_recheck(self.is_short_of_space()) || self.log.has_bad_segment() {
            self.update_checkpoint_need();
        }
        if self.must_close_head() {
            self.log.roll()?;
            self.update_checkpoint_need();
        }
        self.close_crowded_head()?;
        self.overflow_if_blocked(now)?;
        self.next_job(now)
    }

    fn take_damage(&mut self) -> Vec<ReadError> {
        self.report_blockers()
    }

    fn background_at(&self) -> Option<Time> {
        // No other job starts before a move is applied.
        if self.forget_at.is_some() {
            return self.forget_at;
        }
        let offload = self.offload.as_ref().and_then(Offload::next_deadline);
        let journal = self.journal.as_ref().and_then(Journal::next_deadline);
        [offload, journal, self.overflow.due].into_iter().flatten().min()
    }

    fn room(&self) -> Room {
        if !self.is_short_of_space() {
            Room::Enough
        } else if self.is_freeing_space() {
            Room::Soon
        } else if self.space().bytes_for_new_appends() > 0 {
            Room::Enough
        } else if self.may_move() && (self.staged.len() > 0 || self.may_overflow() && !self.log.is_medium_full()) {
            // Staged appends move to SSD files once they are numbered.
            Room::Soon
        } else if self.offload.as_ref().is_some_and(Offload::lacks_descriptor) {
            // The disk is not full, and the next attempt may find a descriptor.
            Room::Soon
        } else {
            Room::None
        }
    }

    fn look_for_room(&mut self) -> bool {
        self.log.retry_growth()
    }

    fn sure_bytes(&self) -> u64 {
        self.space().sure_bytes(self.log.capacity() as u64)
    }

    #[inline]
    fn fenced(&mut self) -> Result<FenceId, StoreError> {
        self.log.fenced()
    }

    fn read(&self, query: Query<'_>, into: &mut Vec<(SeqNum, Record)>) -> Result<Reading, ReadError> {
        self.read_with(query, read::Purpose::Reader, into)
    }

    fn scan(&self, query: Query<'_>) -> Option<Scanning> {
        self.scan_block(query)
    }

    fn scrub(&self, query: Query<'_>, into: &mut Vec<(SeqNum, Record)>) -> Result<Reading, ReadError> {
        self.read_with(query, read::Purpose::Scrub, into)
    }

    fn scrub_area(&self, query: Query<'_>, into: &mut Vec<(SeqNum, Record)>) -> Result<Reading, ReadError> {
        self.read_with(query, read::Purpose::ScrubArea, into)
    }

    fn area_colors(&self) -> Vec<Color> {
        self.index.ids().collect()
    }

    fn scrub_files(&self, bytes: u64) -> Option<LaterScrub> {
        let scrubber = self.offload.as_ref().filter(|offload| !offload.tier.is_empty())?.scrubber.clone();
        Some(Box::new(move || scrubber.step(bytes)))
    }

    fn prev(
        &self,
        color: Color,
        tag: Option<&Tag>,
        upto: SeqNum,
        into: &mut Vec<(SeqNum, Record)>,
    ) -> Result<Reading, ReadError> {
        self.read_last(color, tag, upto, into)
    }

    fn summarize(&self, query: &SummaryQuery) -> Option<Summarizing> {
        self.start_summary(query)
    }

    fn read_staged(&self, token: Token) -> Result<Option<Append>, ReadError> {
        let Some(staged) = self.staged.get(token) else { return Ok(None) };
        // A staged append has no number yet, so the error identifies it by its offset.
        let color = staged.color;
        let at = staged.entry;
        let number = SeqNum::MIN;
        let end = SeqNum::MIN;
        match self.load_staged(token, at) {
            Ok(Some(append)) => Ok(Some(append)),
            Ok(None) => Err(ReadError::Damaged { what: self.log.what.clone(), color, number, end, at }),
            Err(source) => Err(ReadError::Io { what: self.log.what.clone(), color, number, end, source }),
        }
    }

    fn usage(&self) -> Usage {
        let segments = self.log.segments.used() as u64;
        let staged = self.staged.bytes() + self.marked.capacity() * size_of::<(Token, Vec<(u32, Tag)>)>();
        let ssd = self.offload.as_ref().map(|offload| offload.tier.usage()).unwrap_or_default();
        Usage {
            device: self.log.device.describe(),
            used_bytes: segments * self.log.segment_bytes(),
            area_bytes: self.log.device.len(),
            limit_bytes: HEAD_BYTES + self.log.max_segments() as u64 * self.log.segment_bytes(),
            segments,
            records: self.index.records(),
            staged_tokens: self.staged.len() as u64,
            index_bytes: self.index.bytes() + staged as u64 + ssd.index_bytes,
            cache_bytes: self.cache.as_ref().map_or(0, |cache| cache.bytes()),
            ssd_files: ssd.files,
            ssd_bytes: ssd.bytes,
            ssd_records: ssd.records,
            ssd_room: self
                .offload
                .as_ref()
                .and_then(|offload| offload.tier.space())
                .map(|space| (space.for_files(), space.total)),
            ssd_refusal: self.offload.as_ref().and_then(Offload::move_error).map(str::to_owned),
            archive_warning: self.offload.as_ref().and_then(|offload| offload.tier.archive_warning()),
            room: self.room(),
            free_bytes: self.space().bytes_for_new_appends(),
        }
    }
}

const _: () = assert!(padded(ONE_ASSIGN_ENTRY) == ONE_ASSIGN_ENTRY);
