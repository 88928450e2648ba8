//! The members of a process with their stores: writes and fences, reads, and what is done elsewhere meanwhile.

use std::mem;

use flexlog_protocol::api::ReplicaStatus;
use flexlog_protocol::media::{
    FenceId, Late, LaterRead, LogStore, Query, ReadError, Reading, Recovered, Room, StoreError,
};
use flexlog_protocol::peer::PeerMessage;
use flexlog_protocol::{Append, Body, Color, Record, ReplicaId, SeqNum, ShardId, Time, limits};
use flexlog_replica::{Damage, Fetch, FetchId, Input, Output, Persist, Refusing, Replica, RestoreError};

use crate::counts::Fences;
use crate::position::PositionCores;
use crate::room::Told;
use crate::scrub::Scrub;
use crate::{Engine, MAX_SEARCHES, Message, OWN};

/// How long what a member copies waits for room in its store.
const HOLD_MICROS: u64 = 100_000;

/// What a store is read for.
pub(crate) enum Purpose {
    Fetch(Fetch),
    Scrub(Color),
}

/// A read that may wait for a disk.
pub struct SlowRead {
    pub(crate) at: usize,
    pub(crate) purpose: Purpose,
    pub(crate) read: LaterRead,
}

/// What a [`SlowRead`] came to.
pub struct ReadDone {
    at: usize,
    purpose: Purpose,
    late: Late,
}

impl SlowRead {
    /// Reads. To be called on another thread.
    #[must_use]
    pub fn run(self) -> ReadDone {
        ReadDone { at: self.at, purpose: self.purpose, late: (self.read)() }
    }
}

/// Names the store that background work is for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StoreAt(pub(crate) usize);

/// A replica as its store has recovered it. The store is told again what the log has trimmed, voided and dropped.
///
/// # Errors
/// What was recovered is no state of a replica.
pub fn restore(
    id: ReplicaId,
    shard: ShardId,
    store: &mut impl LogStore,
    recovered: Recovered,
) -> Result<Replica, RestoreError> {
    let (replica, outputs) = Replica::restore(id, shard, recovered)?;
    outputs.into_iter().for_each(|output| discard(store, output));
    Ok(replica)
}

/// Tells a store what is gone.
pub(crate) fn discard(store: &mut impl LogStore, output: Output) {
    match output {
        Output::Trim { color, upto } => store.trim(color, upto),
        Output::TrimTag { color, tag, upto } => store.trim_tag(color, &tag, upto),
        Output::Void { color, first, count } => store.void(color, first, count),
        Output::DropStaged(tokens) => store.drop_staged(&tokens),
        // Only `restore` passes on whatever it gets.
        other => tracing::error!(?other, "a replica wants more than its store when it starts"),
    }
}

/// A member and its store.
pub struct Member<S> {
    pub(crate) id: ReplicaId,
    pub(crate) replica: Replica,
    pub(crate) store: S,
    /// Human-readable.
    pub(crate) path: String,
    /// Bytes that the file system at a path can still give.
    pub(crate) free_bytes: fn(&str) -> Option<u64>,
    pub(crate) opened: u64,
    /// Writes that the store was given.
    pub(crate) written: u64,
    /// Appends that it had no room for, until the member has heard.
    pub(crate) refusing: Refusing,
    /// Writes that a fence was started for.
    pub(crate) covered: u64,
    /// The fence under way, which covers them.
    pub(crate) fence: Option<FenceId>,
    pub(crate) fences: Fences,
    /// The last checkpoint had no room: the next is tried once more was given up.
    pub(crate) checkpoint_blocked: bool,
    /// Records that it copies from another replica, until its store has room, or this time has come.
    copied: Option<(Time, Input)>,
    /// The last of them had no room at all.
    copy_refused: bool,
    /// What the operator was told of the room that it has.
    pub(crate) told: Told,
    /// Work of its store is under way elsewhere.
    pub(crate) working: bool,
    pub(crate) failed: Option<String>,
    pub(crate) scrub: Scrub,
    /// What was found to be damaged when the store was opened, until the replica is told.
    pub(crate) damage: Vec<Damage>,
    /// Records that were found damaged, written again, and lost, since the start.
    pub(crate) damaged: u64,
    pub(crate) repaired: u64,
    pub(crate) lost: u64,
}

impl<S: LogStore> Member<S> {
    /// A member over an opened store, which lies at `path` and was opened `opened` times.
    pub fn new(id: ReplicaId, replica: Replica, store: S, path: String, opened: u64) -> Self {
        Self {
            id,
            replica,
            store,
            path,
            free_bytes: |_| None,
            opened,
            written: 0,
            refusing: Refusing::default(),
            covered: 0,
            fence: None,
            fences: Fences::default(),
            checkpoint_blocked: false,
            copied: None,
            copy_refused: false,
            told: Told::default(),
            working: false,
            failed: None,
            scrub: Scrub::default(),
            damage: Vec::new(),
            damaged: 0,
            repaired: 0,
            lost: 0,
        }
    }

    /// Which replica it is.
    pub fn id(&self) -> ReplicaId {
        self.id
    }

    /// Its core.
    pub fn replica(&self) -> &Replica {
        &self.replica
    }

    /// Its store.
    pub fn store(&self) -> &S {
        &self.store
    }

    /// The same, for what is not of [`LogStore`]: the engine counts on making all writes and fences itself.
    pub fn store_mut(&mut self) -> &mut S {
        &mut self.store
    }

    /// Why it takes nothing any more, if that is so.
    pub fn failure(&self) -> Option<&str> {
        self.failed.as_deref()
    }

    /// Damaged records that no replica had whole, since the start.
    pub fn lost(&self) -> u64 {
        self.lost
    }

    /// The same, with a way to ask how many bytes the file system at its path can still give.
    #[must_use]
    pub fn with_free_bytes(mut self, free_bytes: fn(&str) -> Option<u64>) -> Self {
        self.free_bytes = free_bytes;
        self
    }

    /// The same, whose store had these damaged records when it was opened.
    #[must_use]
    pub fn with_damage(mut self, damage: Vec<Damage>) -> Self {
        self.damage = damage;
        self
    }

    /// The same, whose store is read through at so many bytes a second to find what is damaged; 0 for not at all.
    #[must_use]
    pub fn with_scrub(mut self, bytes_per_second: u64) -> Self {
        self.start_scrub(bytes_per_second);
        self
    }

    /// What room its store has for appends, if it takes part in them.
    pub(crate) fn room(&self) -> Room {
        if self.failed.is_some() || self.replica.is_outside() {
            return Room::Enough;
        }
        match self.store.room() {
            // Without another checkpoint nothing is given back.
            Room::Soon if self.checkpoint_blocked && !self.working => Room::None,
            room => room,
        }
    }

    /// Keeps what it copies while its store is about to have room for that, but for no longer than a moment: a store that has
    /// none refuses it, and the replica asks again. There is one such message at a time: the next is asked for when this one
    /// was written.
    pub(crate) fn hold_copy(&mut self, now: Time, input: Input) -> Option<Input> {
        let is_copy = matches!(&input, Input::Peer { message: PeerMessage::Copied { .. }, .. });
        if !is_copy || !self.replica.is_learning() || self.failed.is_some() || !self.store.is_short_of_space() {
            return Some(input);
        }
        self.copied = Some((now.after(HOLD_MICROS), input));
        None
    }

    /// When what it copies is handed on at the latest.
    pub(crate) fn copy_at(&self) -> Option<Time> {
        self.copied.as_ref().map(|(until, _)| *until)
    }
}

impl<S: LogStore> Engine<S> {
    /// How a replica is, human-readable.
    pub(crate) fn replica(&self, at: usize) -> ReplicaStatus {
        let member = &self.members[at];
        let usage = member.store.usage();
        let (left, shortage) = self.shortage(at);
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
            shortage: shortage.map(|shortage| shortage.says).unwrap_or_default(),
        }
    }

    /// Tells the replicas what was found to be damaged when their stores were opened.
    pub(crate) fn tell_damage(&mut self) {
        for (at, member) in self.members.iter_mut().enumerate() {
            let since = member.replica.newest_fetch();
            let told = |damage| Message::Member(at, Input::Damaged { damage, since });
            self.queue.extend(mem::take(&mut member.damage).into_iter().map(told));
        }
    }

    /// A read has ended. [`Engine::run`] comes next.
    pub fn read_done(&mut self, ReadDone { at, purpose, late }: ReadDone) {
        match purpose {
            Purpose::Scrub(color) => self.scrub_read(at, color, late),
            Purpose::Fetch(mut fetch)
                if late.error.is_none() && late.records.is_empty() && late.covered < fetch.query.upto =>
            {
                fetch.query.from = late.covered;
                self.read(at, fetch);
            }
            Purpose::Fetch(fetch) => self.fetched(at, fetch.id, late.records, late.error),
        }
    }

    /// Work of a store has ended. [`Engine::run`] comes next.
    pub fn work_done(&mut self, store: StoreAt) {
        self.members[store.0].working = false;
        // What moved may have made room for a checkpoint.
        self.members[store.0].checkpoint_blocked = false;
    }

    /// Hands on what was held for want of room.
    pub(crate) fn copy_on(&mut self, now: Time) {
        for at in 0..self.members.len() {
            let member = &mut self.members[at];
            let has_room = !member.store.is_short_of_space();
            if let Some((_, input)) = member.copied.take_if(|(until, _)| has_room || *until <= now) {
                member.replica.handle(now, input, &mut self.member_out);
                self.route_member(at);
            }
        }
    }

    pub(crate) fn want_work(&mut self, now: Time) {
        for at in 0..self.members.len() {
            let member = &mut self.members[at];
            if member.working || member.failed.is_some() {
                continue;
            }
            match member.store.background(now, member.replica.commit()) {
                Ok(Some(work)) => {
                    member.working = true;
                    self.work.push((StoreAt(at), work));
                }
                Ok(None) => {}
                Err(error) => self.fail(at, &error.to_string()),
            }
        }
    }

    /// Does some of the searches by tag that wait. Each may bring others: what a member must not show is passed by.
    pub fn search_on(&mut self) {
        self.searched = 0;
        for _ in 0..self.searches.len().min(MAX_SEARCHES) {
            let Some((at, search)) = self.searches.pop_front() else { break };
            self.fetch(at, search);
        }
    }

    /// Whether searches by tag wait for the next call of [`Engine::run`].
    #[must_use]
    pub fn is_searching(&self) -> bool {
        !self.searches.is_empty()
    }

    /// Begins a read, or keeps it for the next call of [`Engine::run`] if it is one search too many for this one.
    pub(crate) fn fetch(&mut self, at: usize, fetch: Fetch) {
        if fetch.tag.is_some() && self.searched >= MAX_SEARCHES {
            self.searches.push_back((at, fetch));
        } else {
            self.read(at, fetch);
        }
    }

    fn read(&mut self, at: usize, mut fetch: Fetch) {
        let (store, mut records) = (&self.members[at].store, Vec::new());
        let query @ Query { color, tag, from, upto, .. } = fetch.query.with_tag(fetch.tag.as_ref());
        self.searched += usize::from(tag.is_some());
        let read = if fetch.is_backward {
            store.prev(color, tag, upto.below().unwrap_or(SeqNum::MIN), &mut records)
        } else {
            store.read(query, &mut records)
        };
        let is_unfinished = tag.is_some() && !fetch.is_backward && records.is_empty();
        match read {
            // No deeper than `MAX_SEARCHES`.
            Ok(Reading::Done { covered }) if is_unfinished && from < covered && covered < upto => {
                fetch.query.from = covered;
                self.fetch(at, fetch);
            }
            Ok(Reading::Later(read)) => self.reads.push(SlowRead { at, purpose: Purpose::Fetch(fetch), read }),
            read => self.fetched(at, fetch.id, records, read.err()),
        }
    }

    fn fetched(&mut self, at: usize, fetch: FetchId, records: Vec<(SeqNum, Record)>, error: Option<ReadError>) {
        // What was read goes out; the one that cannot be read is met again, first, by the next fetch.
        let input = match error.filter(|_| records.is_empty()) {
            Some(error @ ReadError::Unavailable { .. }) => Input::Unavailable { fetch, why: error.to_string() },
            error => Input::Fetched { fetch, result: error.map_or(Ok(records), |error| Err(Damage::from(error))) },
        };
        self.queue.push_back(Message::Member(at, input));
    }

    pub(crate) fn write(&mut self, at: usize, what: Persist) {
        let is_counted = at == self.reader_of(OWN);
        if is_counted {
            self.note_numbered(&what);
        }
        let member = &mut self.members[at];
        member.written += 1;
        if member.failed.is_some() {
            return;
        }
        let result = match &what {
            Persist::Stage(append) if member.refusing.stands_before(append) => return self.refuse(at, append),
            Persist::Stage(append) => member.store.stage(append),
            Persist::Entry(entry) => member.store.append(entry),
            Persist::Fence(incarnation) => member.store.seal(*incarnation),
            Persist::Copy { color, first, records } => member.store.copy(*color, *first, records),
            Persist::Repair { color, number, record } => member.store.repair(*color, *number, record).map(|written| {
                if written {
                    member.repaired += 1;
                    tracing::warn!(store = member.path, %color, %number, "a damaged record was written again");
                }
            }),
            Persist::Truncate { upto, entries } => member.store.truncate(*upto, entries),
            Persist::Commit(upto) => member.store.commit(*upto),
            Persist::Checkpoint { upto, state } => member.store.checkpoint(*upto, state),
        };
        if is_counted && result.is_ok() && !member.replica.is_learning() {
            self.written.add(&what);
        }
        match (result, &what) {
            // Every member stages the same, so what one stages is counted.
            (Ok(()), Persist::Stage(append)) if at == 0 => self.growth.count(append),
            // Where there is room for this there may be for a checkpoint.
            (Ok(()), Persist::Copy { .. }) => (member.copy_refused, member.checkpoint_blocked) = (false, false),
            (Ok(()), _) => {}
            (Err(StoreError::Full { .. }), Persist::Stage(append)) => {
                // What there is may be less than what the store knew before it tried.
                let room = member.store.room().min(Room::Soon);
                self.tell_room(room);
                self.refuse(at, append);
            }
            (Err(error @ StoreError::Full { .. }), Persist::Copy { .. }) => {
                if !mem::replace(&mut member.copy_refused, true) {
                    tracing::warn!(replica = %member.id, %error, "no room for what is copied from another replica");
                }
                self.queue.push_back(Message::Member(at, Input::CopyRefused));
            }
            (Err(error @ StoreError::Full { .. }), Persist::Repair { color, number, .. }) => {
                tracing::warn!(store = member.path, %color, %number, %error, "no room to write a damaged record again");
            }
            // The space kept back for checkpoints is gone: the next one may find more, once more was trimmed.
            (Err(error @ StoreError::Full { .. }), Persist::Checkpoint { .. }) => {
                tracing::warn!(replica = %member.id, %error, "no room for a checkpoint");
                member.checkpoint_blocked = true;
                self.queue.push_back(Message::Member(at, Input::CheckpointRefused));
            }
            (Err(error), _) => self.fail(at, &error.to_string()),
        }
    }

    /// The store has no room for an append.
    fn refuse(&mut self, at: usize, append: &Append) {
        self.members[at].refusing.refused(append);
        self.queue.push_back(Message::Member(at, Input::StageRefused(append.token())));
    }

    /// Notes which colors are given numbers by this.
    fn note_numbered(&mut self, what: &Persist) {
        match what {
            Persist::Entry(entry) => {
                if let Body::Assign(runs) = &entry.body {
                    runs.iter().for_each(|run| self.growth.has_moved(run.color, run.end()));
                }
            }
            Persist::Copy { color, first, records } => {
                self.growth.has_moved(*color, first.plus(records.len() as u32).unwrap_or(*first));
            }
            _ => {}
        }
    }

    pub(crate) fn fail(&mut self, at: usize, why: &str) {
        let member = &mut self.members[at];
        if member.failed.is_some() {
            return;
        }
        tracing::error!(replica = %member.id, why, "a store failed");
        member.failed = Some(why.to_owned());
        self.queue.push_back(Message::Member(at, Input::StoreFailed(why.to_owned())));
        let replica = member.id;
        // In one process members wait for each other for as long as it takes, but not for one that is lost.
        if let Some(cores) = &mut self.cores {
            cores.drop_after(limits::REPLICA_TIMEOUT_MICROS);
        }
        if !self.serving {
            self.do_without(replica);
        }
        if !self.is_stuck() {
            self.queue.push_back(Message::Member(at, Input::LeftOut));
        }
    }

    /// One fence for everything that a store was given since the last; none while one is under way.
    pub(crate) fn start_fences(&mut self) {
        for at in 0..self.members.len() {
            let member = &mut self.members[at];
            if member.fence.is_some() || member.written == member.covered || member.failed.is_some() {
                continue;
            }
            member.fences.begin(self.now);
            match member.store.fence() {
                Ok(id) => (member.fence, member.covered) = (Some(id), member.written),
                Err(error) => self.fail(at, &error.to_string()),
            }
        }
        self.fenced();
    }

    /// Whether stores failed that the shard cannot do without.
    pub(crate) fn is_stuck(&self) -> bool {
        let failed = self.members.iter().filter(|member| member.failed.is_some());
        let failed: Vec<ReplicaId> = failed.map(|member| member.id).collect();
        let spares = |cores: &PositionCores| {
            self.members.iter().all(|member| cores.can_do_without(member.replica.shard(), &failed))
        };
        !failed.is_empty() && !self.cores.as_ref().is_some_and(spares)
    }

    /// Looks whether what the stores are on is still there. To be called now and then; [`Engine::run`] comes next.
    pub fn check_stores(&mut self) {
        for at in 0..self.members.len() {
            if self.members[at].failed.is_none()
                && let Err(error) = self.members[at].store.check_medium()
            {
                self.fail(at, &error.to_string());
            }
        }
    }

    /// Some store's fence may be done.
    pub fn fenced(&mut self) {
        for at in 0..self.members.len() {
            let member = &mut self.members[at];
            let Some(id) = member.fence else { continue };
            match member.store.fenced() {
                Ok(done) if done >= id => {
                    member.fence = None;
                    member.fences.end();
                    self.queue.push_back(Message::Member(at, Input::Durable { upto: member.covered }));
                }
                Ok(_) => {}
                Err(error) => {
                    member.fence = None;
                    self.fail(at, &error.to_string());
                }
            }
        }
    }

    pub(crate) fn want_checkpoints(&mut self) {
        for (at, member) in self.members.iter_mut().enumerate() {
            // The next one waits until this one is durable: only then does the store know whether it wants another.
            let idle = member.fence.is_none() && !member.checkpoint_blocked && member.failed.is_none();
            // Before it is led nothing new is known to be committed. One that learns, or waits for records, gives back what it has
            // moved on to SSD files.
            let replica = &member.replica;
            let is_of_use = replica.is_led() || replica.is_learning() || replica.is_waiting_for_records();
            // It is asked for again at once until it is written, so one that will not be is not asked for.
            if idle && is_of_use && replica.may_write_checkpoint() && member.store.checkpoint_wanted() {
                self.queue.push_back(Message::Member(at, Input::CheckpointWanted));
            }
        }
    }
}
