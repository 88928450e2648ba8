//! The members of a process and their stores: writes, memory fences, reads and background work.

use std::mem;
use std::sync::Arc;

use flexlog_protocol::api::ReplicaStatus;
use flexlog_protocol::block::Block;
use flexlog_protocol::journal::{IDLE_COLORS_LEVEL, Page, PageReader};
use flexlog_protocol::media::{
    FenceId, FileScrub, Late, LaterRead, LaterScrub, LogStore, Query, ReadError, Reading, Recovered, Room, Scanned,
    Scanning, StoreError,
};
use flexlog_protocol::peer::PeerMessage;
use flexlog_protocol::summary::{Summarizing, SummaryQuery};
use flexlog_protocol::transaction::is_ending;
use flexlog_protocol::transfer::Command;
use flexlog_protocol::{Append, Body, Color, Record, ReplicaId, SeqNum, ShardId, Time, limit, limits, mark};
use flexlog_replica::history::Recorder;
use flexlog_replica::{Damage, Fetch, FetchId, Input, Output, Persist, Refusing, Replica, RestoreError};

use crate::admission::stored_bytes;
use crate::counts::Fences;
use crate::large_records::LargeRecords;
use crate::position::PositionCores;
use crate::refill::{ChunkRead, Refills};
use crate::scrub::Scrub;
use crate::space::SpaceWarning;
use crate::sync_limit::SyncLimit;
use crate::{Engine, MAX_SEARCHES, Message, OWN};

/// How long a learner holds copied records while its store frees space, in microseconds.
const HOLD_MICROS: u64 = 100_000;

/// The reason for a read of a store.
pub(crate) enum Purpose {
    Fetch(Fetch),
    Scrub,
}

/// A read that may block on a disk, and so must run off the engine's thread.
pub struct SlowRead {
    index: usize,
    fetch: Option<FetchId>,
    read: Box<dyn FnOnce() -> ReadResult + Send>,
}

/// The result of a [`SlowRead`], for [`Engine::read_done`].
pub struct ReadDone {
    index: usize,
    result: ReadResult,
}

enum ReadResult {
    Records(Purpose, Late),
    Block(FetchId, Block),
    Chunk(ChunkRead),
    Scrub(FileScrub),
    Input(Box<Input>),
}

impl SlowRead {
    pub(crate) fn of_records(index: usize, purpose: Purpose, read: LaterRead) -> Self {
        let fetch = if let Purpose::Fetch(fetch) = &purpose { Some(fetch.id) } else { None };
        Self { index, fetch, read: Box::new(move || ReadResult::Records(purpose, read())) }
    }

    pub(crate) fn of_chunk(index: usize, read: impl FnOnce() -> ChunkRead + Send + 'static) -> Self {
        Self { index, fetch: None, read: Box::new(move || ReadResult::Chunk(read())) }
    }

    pub(crate) fn of_scrub(index: usize, check: LaterScrub) -> Self {
        Self { index, fetch: None, read: Box::new(move || ReadResult::Scrub(check())) }
    }

    pub(crate) fn of_pages(index: usize, reader: Arc<dyn PageReader>, pages: Vec<Page>) -> Self {
        let read = move || ReadResult::Input(Box::new(Input::Pages(reader.read(&pages))));
        Self { index, fetch: None, read: Box::new(read) }
    }

    /// What to pass to [`Engine::read_done`] when the read reaches the archive, before its result.
    #[must_use]
    pub fn take_archive_notice(&mut self) -> Option<ReadDone> {
        Some(ReadDone {
            index: self.index,
            result: ReadResult::Input(Box::new(Input::ReadsArchive(self.fetch.take()?))),
        })
    }

    /// Performs the read. Call it on another thread.
    #[must_use]
    pub fn run(self) -> ReadDone {
        ReadDone { index: self.index, result: (self.read)() }
    }
}

/// Identifies the store that a piece of background work belongs to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StoreAt(pub(crate) usize);

/// Rebuilds a replica from the state that its store recovered, and replays the log's trims, voids and drops to the
/// store.
///
/// # Errors
/// The recovered data is not a valid replica state.
pub fn restore(
    id: ReplicaId,
    shard: ShardId,
    store: &mut impl LogStore,
    recovered: Recovered,
) -> Result<Replica, RestoreError> {
    let staged: Vec<_> = recovered.staged.iter().map(|staged| staged.token).collect();
    let (mut replica, outputs) = Replica::restore(id, shard, recovered)?;
    outputs.into_iter().for_each(|output| discard(store, output));
    // An unreadable one is reported when its records are needed.
    for append in staged.into_iter().filter_map(|token| store.read_staged(token).ok()?) {
        replica.count_recovered(&append);
    }
    Ok(replica)
}

/// Applies a trim, void or drop to a store.
pub(crate) fn discard(store: &mut impl LogStore, output: Output) {
    match output {
        Output::Trim { color, upto } => store.trim(color, upto),
        Output::TrimTag { color, tag, upto } => store.trim_tag(color, &tag, upto),
        Output::Void { color, first, count } => store.void(color, first, count),
        Output::Remove { color, numbers } => store.remove_records(color, numbers),
        Output::DropStaged(tokens) => store.drop_staged(&tokens),
        // Only `restore` passes its outputs on unfiltered.
        other => {
            tracing::error!(?other, "ignored an unexpected output of a replica during recovery; please report this bug")
        }
    }
}

/// A replica's core and its store.
pub struct Member<S> {
    pub(crate) id: ReplicaId,
    pub(crate) replica: Replica,
    pub(crate) store: S,
    pub(crate) recorder: Option<Recorder>,
    /// The store's location, for messages.
    pub(crate) path: String,
    /// Returns the free bytes of the file system at a path.
    pub(crate) free_bytes: fn(&str) -> Option<u64>,
    pub(crate) opened: u64,
    /// Number of writes submitted to the store.
    pub(crate) written: u64,
    /// Appends refused for lack of space, until the replica has handled the refusal.
    pub(crate) refusing: Refusing,
    /// Number of writes for which a fence was started.
    pub(crate) covered: u64,
    /// The fence in flight, which covers those writes.
    pub(crate) fence: Option<FenceId>,
    pub(crate) fences: Fences,
    pub(crate) sync_limit: SyncLimit,
    /// The last checkpoint did not fit; the next is tried only after space was freed.
    pub(crate) checkpoint_blocked: bool,
    /// Records copied from a donor, held until the store has space or until this deadline.
    held_copy: Option<(Time, Input)>,
    /// The last copy was refused for lack of space.
    copy_refused: bool,
    pub(crate) refills: Refills,
    /// Rate limiting of the low-space warning.
    pub(crate) space_warning: SpaceWarning,
    /// Problems of the store's location, which last while it is open.
    pub(crate) warnings: Vec<String>,
    /// The store has background work in flight.
    pub(crate) working: bool,
    pub(crate) failed: Option<String>,
    pub(crate) scrub: Scrub,
    /// Damage that the store has found, until it is reported to the replica.
    pub(crate) damage: Vec<Damage>,
    /// Records found damaged, repaired and lost since the process started.
    pub(crate) damaged: u64,
    pub(crate) repaired: u64,
    pub(crate) lost: u64,
    /// The number after the last repair, and whether that was written. Consecutive repairs are logged once.
    next_repair: Option<(Color, SeqNum, bool)>,
}

impl<S> Member<S> {
    /// A member over an open store, which is located at `path` and has been opened `opened` times.
    pub fn new(id: ReplicaId, replica: Replica, store: S, path: String, opened: u64) -> Self {
        Self {
            id,
            replica,
            store,
            recorder: None,
            path,
            free_bytes: |_| None,
            opened,
            written: 0,
            refusing: Refusing::default(),
            covered: 0,
            fence: None,
            fences: Fences::default(),
            sync_limit: SyncLimit::new(),
            checkpoint_blocked: false,
            held_copy: None,
            copy_refused: false,
            refills: Refills::default(),
            space_warning: SpaceWarning::default(),
            warnings: Vec::new(),
            working: false,
            failed: None,
            scrub: Scrub::default(),
            damage: Vec::new(),
            damaged: 0,
            repaired: 0,
            lost: 0,
            next_repair: None,
        }
    }
}

impl<S: LogStore> Member<S> {
    /// Logs a problem of the store's location, and keeps it for the status.
    pub fn add_warning(&mut self, warning: String) {
        tracing::warn!("{warning}");
        self.warnings.push(warning);
    }

    /// The replica's id.
    pub fn id(&self) -> ReplicaId {
        self.id
    }

    /// The replica's core.
    pub fn replica(&self) -> &Replica {
        &self.replica
    }

    /// The replica's store.
    pub fn store(&self) -> &S {
        &self.store
    }

    /// The store, for operations outside [`LogStore`] only: the engine relies on making all writes and fences itself.
    pub fn store_mut(&mut self) -> &mut S {
        &mut self.store
    }

    /// The reason why the member no longer accepts writes, if it has failed.
    pub fn failure(&self) -> Option<&str> {
        self.failed.as_deref()
    }

    /// Number of damaged records for which no replica had an intact copy, since the process started.
    pub fn lost(&self) -> u64 {
        self.lost
    }

    /// Sets the function that returns the free bytes of the file system at the store's path.
    #[must_use]
    pub fn with_free_bytes(mut self, free_bytes: fn(&str) -> Option<u64>) -> Self {
        self.free_bytes = free_bytes;
        self
    }

    /// Sets where the replica's commits are noted.
    #[must_use]
    pub fn with_recorder(mut self, recorder: Option<Recorder>) -> Self {
        self.recorder = recorder;
        self
    }

    /// Sets the damaged records that were found when the store was opened.
    #[must_use]
    pub fn with_damage(mut self, damage: Vec<Damage>) -> Self {
        self.damage = damage;
        self
    }

    /// Sets the rate at which the store is scrubbed for damage, in bytes per second; 0 turns scrubbing off.
    #[must_use]
    pub fn with_scrub(mut self, bytes_per_second: u64) -> Self {
        self.start_scrub(bytes_per_second);
        self
    }

    /// Lets the replica keep its tags in a journal, if the store has SSD files. Older programs may then refuse it.
    pub fn enable_tag_journal(&mut self, chunk_bytes: usize) {
        if let Some(journal) = self.store.journal() {
            journal.set_chunk_bytes(chunk_bytes);
            self.replica.enable_tag_journal(chunk_bytes);
        }
    }

    /// Lets the replica use the formats and messages that the cluster's level allows.
    pub fn set_level(&mut self, level: u32) {
        if level >= IDLE_COLORS_LEVEL {
            self.replica.omit_idle_colors();
        }
    }

    /// Notes a repair, and returns whether it is the first of a range with the same outcome.
    fn begins_repairs(&mut self, color: Color, number: SeqNum, is_written: bool) -> bool {
        self.next_repair.replace((color, number.above(), is_written)) != Some((color, number, is_written))
    }

    /// Whether appends need this member: it has not failed, and is not outside the view.
    pub(crate) fn takes_appends(&self) -> bool {
        self.failed.is_none() && !self.replica.is_outside()
    }

    /// The store's space for appends. A member that takes no part in appends never limits them.
    pub(crate) fn room(&self) -> Room {
        if !self.takes_appends() {
            return Room::Enough;
        }
        match self.store_room() {
            Room::None if self.replica.has_pinned_space() => Room::Soon,
            room => room,
        }
    }

    fn store_room(&self) -> Room {
        match self.store.room() {
            // No space is freed without another checkpoint.
            Room::Soon if self.checkpoint_blocked && !self.working => Room::None,
            room => room,
        }
    }

    /// Holds back a batch of copied records while the store is short of space, for at most [`HOLD_MICROS`]; returns any
    /// other input. If the store is still full then, it refuses the batch and the replica requests it again.
    ///
    /// At most one batch is held, because the next is requested only after this one was written.
    pub(crate) fn hold_copy(&mut self, now: Time, input: Input) -> Option<Input> {
        let is_copy = matches!(&input, Input::Peer { message: PeerMessage::Copied { .. }, .. });
        if !is_copy || !self.replica.is_learning() || self.failed.is_some() || !self.store.is_short_of_space() {
            return Some(input);
        }
        self.held_copy = Some((now.after(HOLD_MICROS), input));
        None
    }

    /// The time at which the held batch of copied records is released at the latest.
    pub(crate) fn copy_deadline(&self) -> Option<Time> {
        self.held_copy.as_ref().map(|(until, _)| *until)
    }
}

impl<S> Engine<S> {
    /// Reports to the replicas the damage that their stores found when they were opened, or moved records.
    pub(crate) fn report_damage(&mut self) {
        for (index, member) in self.members.iter_mut().enumerate() {
            let since = member.replica.newest_fetch();
            let report = |damage| Message::Member(index, Input::Damaged { damage, since });
            self.queue.extend(mem::take(&mut member.damage).into_iter().map(report));
        }
    }
}

impl<S: LogStore> Engine<S> {
    /// The status of the replica at `index`.
    pub(crate) fn replica(&self, index: usize) -> ReplicaStatus {
        let member = &self.members[index];
        let usage = member.store.usage();
        let (left, shortage) = self.shortage(index);
        ReplicaStatus {
            replica: member.id,
            state: member.failed.clone().unwrap_or_else(|| "ok".to_owned()),
            path: member.path.clone(),
            device: usage.device,
            used_bytes: usage.used_bytes,
            limit_bytes: usage.limit_bytes,
            records: usage.records,
            staged: usage.staged_tokens,
            index_bytes: usage.index_bytes,
            ssd_files: usage.ssd_files,
            ssd_bytes: usage.ssd_bytes,
            ssd_records: usage.ssd_records,
            opened: member.opened,
            damaged: member.damaged + member.replica.untold_damage(),
            repaired: member.repaired,
            lost: member.lost,
            scrubbed_bytes: member.scrub.bytes,
            scrub_passes: member.scrub.passes,
            scrub_ended_secs: member.scrub.ended.map_or(0, |ended| self.now.0.saturating_sub(ended.0) / 1_000_000),
            left_bytes: left.bytes,
            full: shortage.as_ref().is_some_and(|shortage| shortage.full),
            shortage: shortage.map(|shortage| shortage.message).unwrap_or_default(),
        }
    }

    /// Takes the result of a [`SlowRead`]. Call [`Engine::run`] next.
    pub fn read_done(&mut self, ReadDone { index, result }: ReadDone) {
        match result {
            ReadResult::Records(purpose, late) => self.on_records_read(index, purpose, late),
            ReadResult::Block(fetch, block) => self.scanned(index, fetch, block),
            ReadResult::Input(input) => self.queue.push_back(Message::Member(index, *input)),
            ReadResult::Scrub(found) => self.files_scrubbed(index, found),
            ReadResult::Chunk(read) => self.on_chunk_read(index, read),
        }
    }

    fn on_records_read(&mut self, index: usize, purpose: Purpose, late: Late) {
        match purpose {
            Purpose::Scrub => self.scrub_read(index, late),
            Purpose::Fetch(mut fetch)
                if late.error.is_none() && late.records.is_empty() && late.covered < fetch.query.upto =>
            {
                fetch.query.from = late.covered;
                self.read(index, fetch);
            }
            Purpose::Fetch(fetch) => self.fetched(index, fetch.id, late.records, late.error),
        }
    }

    /// Reports that a store's background work has finished. Call [`Engine::run`] next.
    pub fn work_done(&mut self, store: StoreAt) {
        self.members[store.0].working = false;
        // Moving records to SSD files may have freed space for a checkpoint.
        self.members[store.0].checkpoint_blocked = false;
    }

    /// Releases held copies whose store has space now, or whose deadline has passed.
    pub(crate) fn release_copies(&mut self, now: Time) {
        for index in 0..self.members.len() {
            let member = &mut self.members[index];
            let has_room = !member.store.is_short_of_space();
            if let Some((_, input)) = member.held_copy.take_if(|(until, _)| has_room || *until <= now) {
                mark!("a held copy is released");
                member.replica.handle(now, input, &mut self.member_out);
                self.route_member(index);
            }
        }
    }

    pub(crate) fn schedule_background_work(&mut self, now: Time) {
        for index in 0..self.members.len() {
            let member = &mut self.members[index];
            if member.working || member.failed.is_some() {
                continue;
            }
            let work = member.store.background(now, member.replica.commit());
            member.damage.extend(member.store.take_damage().into_iter().map(Damage::from));
            match work {
                Ok(Some(work)) => {
                    member.working = true;
                    self.work.push((StoreAt(index), work));
                }
                Ok(None) => {}
                Err(error) => self.fail(index, &error.to_string()),
            }
        }
        self.report_damage();
    }

    /// Runs a bounded number of the queued searches by tag. A search may start others, to skip records that the member
    /// must not show.
    pub fn search_on(&mut self) {
        self.searched = 0;
        for _ in 0..self.searches.len().min(limit!(MAX_SEARCHES)) {
            let Some((index, search)) = self.searches.pop_front() else { break };
            self.fetch(index, search);
        }
    }

    /// Whether searches by tag are queued for the next call of [`Engine::run`].
    #[must_use]
    pub fn is_searching(&self) -> bool {
        !self.searches.is_empty()
    }

    /// Starts a read. A search by tag beyond [`MAX_SEARCHES`] is queued for the next call of [`Engine::run`].
    pub(crate) fn fetch(&mut self, index: usize, fetch: Fetch) {
        if fetch.tag.is_some() && self.searched >= limit!(MAX_SEARCHES) {
            mark!("a search is postponed");
            self.searches.push_back((index, fetch));
        } else {
            self.read(index, fetch);
        }
    }

    /// Like [`Engine::fetch`], but leaves the records in their stored form where the store can.
    pub(crate) fn scan(&mut self, index: usize, fetch: Fetch) {
        match self.members[index].store.scan(fetch.query.with_tag(fetch.tag.as_ref())) {
            None => self.fetch(index, fetch),
            Some(Scanning::Done(block)) => self.scanned(index, fetch.id, block),
            Some(Scanning::Later(scan)) => {
                let id = fetch.id;
                let read = Box::new(move || match scan() {
                    Scanned::Block(block) => ReadResult::Block(fetch.id, block),
                    Scanned::Records(late) => ReadResult::Records(Purpose::Fetch(fetch), late),
                });
                self.reads.push(SlowRead { index, fetch: Some(id), read });
            }
        }
    }

    fn scanned(&mut self, index: usize, fetch: FetchId, records: Block) {
        if LargeRecords::are_in(&records) {
            // A small neighbour would keep this reader's copy of the large record alive.
            let detached = records.iter().map(|(number, record)| (number, record.to_record().detached()));
            let records = if records.len() == 1 { records.to_records() } else { detached.collect() };
            return self.fetched(index, fetch, records, None);
        }
        self.queue.push_back(Message::Member(index, Input::Scanned { fetch, records }));
    }

    pub(crate) fn summarize(&mut self, index: usize, query: Box<SummaryQuery>, fallback: Fetch) {
        let Some(started) = self.members[index].store.summarize(&query) else { return self.fetch(index, fallback) };
        let fetch = fallback.id;
        let input = move |summary| Input::Summarized { fetch, query, summary: Box::new(summary) };
        match started {
            Summarizing::Done(summary) => self.queue.push_back(Message::Member(index, input(summary))),
            Summarizing::Later(summarize) => {
                let read = Box::new(move || ReadResult::Input(Box::new(input(summarize()))));
                self.reads.push(SlowRead { index, fetch: Some(fetch), read });
            }
        }
    }

    fn read(&mut self, index: usize, mut fetch: Fetch) {
        let store = &self.members[index].store;
        let mut records = Vec::new();
        let query @ Query { color, tag, from, upto, .. } = fetch.query.with_tag(fetch.tag.as_ref());
        self.searched += usize::from(tag.is_some());
        let read = if fetch.is_backward {
            store.prev(color, tag, upto.below().unwrap_or(SeqNum::MIN), &mut records)
        } else {
            store.read(query, &mut records)
        };
        let is_unfinished = tag.is_some() && !fetch.is_backward && records.is_empty();
        match read {
            // The recursion is bounded by `MAX_SEARCHES`.
            Ok(Reading::Done { covered }) if is_unfinished && from < covered && covered < upto => {
                fetch.query.from = covered;
                self.fetch(index, fetch);
            }
            Ok(Reading::Later(read)) => self.reads.push(SlowRead::of_records(index, Purpose::Fetch(fetch), read)),
            read => self.fetched(index, fetch.id, records, read.err()),
        }
    }

    fn fetched(&mut self, index: usize, fetch: FetchId, mut records: Vec<(SeqNum, Record)>, error: Option<ReadError>) {
        self.large_records.share(&mut records);
        // Deliver the records that were read. The next fetch starts at the unreadable one, and reports the error.
        let input = match error.filter(|_| records.is_empty()) {
            Some(error @ ReadError::Unavailable { .. }) => Input::Unavailable { fetch, why: error.to_string() },
            error => Input::Fetched { fetch, result: error.map_or(Ok(records), |error| Err(Damage::from(error))) },
        };
        self.queue.push_back(Message::Member(index, input));
    }

    pub(crate) fn write(&mut self, index: usize, write: Persist) {
        let is_counted = index == self.reader_of(OWN);
        if is_counted {
            self.note_numbered(&write);
        }
        let member = &mut self.members[index];
        member.written += 1;
        if member.failed.is_some() {
            return;
        }
        let result = match &write {
            Persist::Stage(append) if member.refusing.stands_before(append) => return self.refuse(index, append),
            Persist::Stage(append) if member.replica.is_numbered(append.token()) => {
                mark!("a numbered append uses the reserve");
                member.store.stage_in_reserve(append)
            }
            // The replica bounds these.
            Persist::Stage(append) if self.announced_space == Room::None && is_ending(append) => {
                member.store.stage_in_reserve(append)
            }
            Persist::Stage(append) => member.store.stage(append),
            Persist::Entry(entry) => member.store.append(entry),
            Persist::Fence(incarnation) => member.store.seal(*incarnation),
            Persist::Copy { color, first, records } => member.store.copy(*color, *first, records),
            Persist::Repair { color, number, record } => member.store.repair(*color, *number, record).map(|written| {
                member.repaired += u64::from(written);
                if written && member.begins_repairs(*color, *number, true) {
                    tracing::warn!(store = member.path, %color, %number, "a damaged record was written again");
                }
            }),
            Persist::Truncate { upto, entries } => {
                tracing::info!(
                    replica = %member.id, after = %upto, entries = entries.len(),
                    "rolling back entries that are not known to be committed"
                );
                member.store.truncate(*upto, entries)
            }
            Persist::Commit(upto) => member.store.commit(*upto),
            Persist::Checkpoint { upto, state } if member.replica.ends_copy_at(*upto) => {
                member.store.checkpoint_after_copy(*upto, state)
            }
            Persist::Checkpoint { upto, state } => member.store.checkpoint(*upto, state),
        };
        if is_counted && result.is_ok() && !member.replica.is_learning() {
            self.written.add(&write, &member.replica, &mut self.traffic);
        }
        match (result, &write) {
            // If an append or a copy fitted, a checkpoint may fit too.
            (Ok(()), Persist::Stage(append)) => {
                member.checkpoint_blocked = false;
                member.sync_limit.on_staged(stored_bytes(append));
                // All members stage the same appends, so only the first one counts them.
                if index == 0 {
                    self.growth.on_staged(append);
                }
            }
            (Ok(()), Persist::Copy { .. }) => {
                member.copy_refused = false;
                member.checkpoint_blocked = false;
            }
            (Ok(()), _) => {}
            (Err(StoreError::Full { .. }), Persist::Stage(append)) => self.refuse(index, append),
            (Err(error @ StoreError::Full { .. }), Persist::Copy { .. }) => {
                if !mem::replace(&mut member.copy_refused, true) {
                    tracing::warn!(
                        replica = %member.id, %error, "no space for records copied from another replica; trim colors or add space"
                    );
                }
                self.queue.push_back(Message::Member(index, Input::CopyRefused));
            }
            (Err(error @ StoreError::Full { .. }), Persist::Repair { color, number, .. }) => {
                mark!("a repair does not fit");
                if member.begins_repairs(*color, *number, false) {
                    tracing::warn!(
                        store = member.path, %color, %number, %error,
                        "no space to repair a damaged record; trim colors or add space"
                    );
                }
            }
            // The space reserved for checkpoints is used up. The next attempt may succeed after a trim.
            (Err(error @ StoreError::Full { .. }), Persist::Checkpoint { upto, .. }) => {
                mark!("a checkpoint does not fit");
                tracing::warn!(replica = %member.id, %error, "no space for a checkpoint; trim colors or add space");
                member.checkpoint_blocked = true;
                // The replica may have written the checkpoint that ends its copy since, and would take this for that.
                if member.replica.ends_copy_at(*upto) {
                    self.queue.push_back(Message::Member(index, Input::CheckpointRefused));
                }
            }
            (Err(error), _) => self.fail(index, &error.to_string()),
        }
    }

    /// Refuses an append for lack of space.
    fn refuse(&mut self, index: usize, append: &Append) {
        // The replica derives the reason from this. The store may have less space than it assumed before the attempt.
        self.announce_space(self.members[index].store.room().min(Room::Soon));
        self.members[index].refusing.refused(append);
        self.queue.push_back(Message::Member(index, Input::StageRefused(append.token())));
    }

    /// Tells retention the colors whose numbers or ages a write changes.
    fn note_numbered(&mut self, write: &Persist) {
        let Persist::Entry(entry) = write else { return };
        match &entry.body {
            Body::Assign(runs) => {
                for run in runs {
                    self.growth.on_changed(run.color);
                }
            }
            Body::Command(Command::SetAges { color, .. }) => self.growth.on_changed(*color),
            _ => {}
        }
    }

    pub(crate) fn fail(&mut self, index: usize, why: &str) {
        let member = &mut self.members[index];
        if member.failed.is_some() {
            return;
        }
        tracing::error!(replica = %member.id, why, "a store failed");
        member.failed = Some(why.to_owned());
        self.queue.push_back(Message::Member(index, Input::StoreFailed(why.to_owned())));
        let replica = member.id;
        // Members in one process normally wait for each other without a timeout, but must not wait for a failed one.
        if let Some(cores) = &mut self.cores {
            cores.drop_after(limits::REPLICA_TIMEOUT_MICROS);
        }
        if !self.serving {
            self.do_without(replica);
        }
        if !self.is_stuck() {
            self.queue.push_back(Message::Member(index, Input::LeftOut));
        }
    }

    /// Tells the members that their stores have accepted their writes. The queue must be empty: it may hold refusals.
    pub(crate) fn flush_members(&mut self) {
        for index in 0..self.members.len() {
            let member = &mut self.members[index];
            let room = member.room();
            member.replica.flush(self.now, room, &mut self.member_out);
            self.route_member(index);
        }
    }

    /// Starts one fence per store for all writes since the previous fence, unless one is still in flight or all of them
    /// can wait.
    pub(crate) fn start_fences(&mut self) {
        for index in 0..self.members.len() {
            let member = &mut self.members[index];
            let is_due = member.replica.urgent_writes() > member.covered || member.sync_limit.left(1) == 0;
            if member.fence.is_some() || !is_due || member.failed.is_some() {
                continue;
            }
            member.fences.begin(self.now);
            member.sync_limit.on_sync_started(self.now);
            match member.store.fence() {
                Ok(id) => {
                    member.fence = Some(id);
                    member.covered = member.written;
                }
                Err(error) => self.fail(index, &error.to_string()),
            }
        }
        self.fenced();
    }

    /// Whether so many stores have failed that the shard's view would fall below `min_view`.
    pub(crate) fn is_stuck(&self) -> bool {
        let failed = self.members.iter().filter(|member| member.failed.is_some());
        let failed: Vec<ReplicaId> = failed.map(|member| member.id).collect();
        let has_enough_members = |cores: &PositionCores| {
            self.members.iter().all(|member| cores.can_do_without(member.replica.shard(), &failed))
        };
        !failed.is_empty() && !self.cores.as_ref().is_some_and(has_enough_members)
    }

    /// The end of a color's settled records, if a failed store blocks the shard. The owner's tail would include the
    /// append whose sync has failed, and readers would wait for it forever. Valid only if all members are local.
    #[must_use]
    pub fn tail_while_blocked(&self, color: Color) -> Option<SeqNum> {
        let is_in_view = |id| self.replicas().all(|it| it.view().is_some_and(|view| view.members.contains(&id)));
        let is_blocked = self.members.iter().any(|member| member.failed.is_some() && is_in_view(member.id));
        let current = self.replicas().filter(|it| it.is_led() && it.knows(color));
        (is_blocked && !color.is_wide()).then(|| current.map(|it| it.stable(color)).max())?
    }

    /// Checks that the medium under each store is still present. Call it periodically, then call [`Engine::run`].
    pub fn check_stores(&mut self) {
        for index in 0..self.members.len() {
            if self.members[index].failed.is_none()
                && let Err(error) = self.members[index].store.check_medium()
            {
                self.fail(index, &error.to_string());
            }
        }
    }

    /// Polls the stores for completed fences. Call it whenever a fence may have completed.
    pub fn fenced(&mut self) {
        for index in 0..self.members.len() {
            let member = &mut self.members[index];
            let Some(id) = member.fence else { continue };
            match member.store.fenced() {
                Ok(done) if done >= id => {
                    member.fence = None;
                    member.fences.end();
                    self.queue.push_back(Message::Member(index, Input::Durable { upto: member.covered }));
                }
                Ok(_) => {}
                Err(error) => {
                    member.fence = None;
                    self.fail(index, &error.to_string());
                }
            }
        }
    }

    pub(crate) fn request_checkpoints(&mut self) {
        for index in 0..self.members.len() {
            let member = &mut self.members[index];
            if member.replica.has_pinned_space() && member.store_room() == Room::None {
                member.replica.free_pinned_space(&mut self.member_out);
                self.route_member(index);
            }
        }
        for (index, member) in self.members.iter_mut().enumerate() {
            if member.failed.is_none() && member.replica.wants_pages() {
                self.queue.push_back(Message::Member(index, Input::Tick));
            }
            if member.failed.is_none()
                && let Some(store) = member.store.journal().and_then(|journal| journal.ready())
                && member.replica.wants_journal_rewrite(store.is_damaged)
            {
                mark!("a tag journal is rewritten");
                self.queue.push_back(Message::Member(index, Input::JournalReady(store)));
            }
            // Wait until the previous checkpoint is durable: only then does the store know whether it needs another.
            // Entries are not held back as appends are, so a store that is short of space cannot wait for a pause.
            let is_due = || member.store.room() != Room::Enough && !member.replica.is_writing_checkpoint();
            let may_write = !member.checkpoint_blocked && member.failed.is_none();
            // A replica without a leader learns of no new commits, so a checkpoint gains nothing, unless the replica is
            // a learner or is waiting for records: then it frees the space of records that moved to SSD files.
            let replica = &member.replica;
            let is_useful = replica.is_led() || replica.is_learning() || replica.is_waiting_for_records();
            // The request repeats immediately until the checkpoint is written, so never request one that cannot be
            // written.
            let is_wanted =
                may_write && is_useful && replica.may_write_checkpoint() && member.store.checkpoint_wanted();
            if is_wanted && (member.fence.is_none() || is_due()) {
                self.queue.push_back(Message::Member(index, Input::CheckpointWanted));
            }
        }
    }
}
