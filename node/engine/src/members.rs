//! A replica's core with its store.

mod writes;

use std::mem;

use flexlog_protocol::api::ReplicaStatus;
use flexlog_protocol::journal::IDLE_COLORS_LEVEL;
use flexlog_protocol::media::{FenceId, LogStore, Recovered, Room};
use flexlog_protocol::peer::PeerMessage;
use flexlog_protocol::{Color, ReplicaId, SeqNum, ShardId, Time, mark};
use flexlog_replica::history::Recorder;
use flexlog_replica::{Damage, Input, Output, Refusing, Replica, RestoreError};

pub(crate) use self::writes::Outcome;
use crate::counts::Fences;
use crate::refill::Refills;
use crate::router::Router;
use crate::scrub::Scrub;
use crate::space::{Remaining, Shortage, SpaceWarning};
use crate::sync_limit::SyncLimit;

/// How long a learner holds copied records while its store frees space, in microseconds.
const HOLD_MICROS: u64 = 100_000;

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
    /// Its place among the engine's members.
    pub(crate) index: usize,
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
            index: 0,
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

    /// Reports to the replica the damage that its store found when it was opened, or moved records.
    pub(crate) fn report_damage(&mut self, router: &mut Router) {
        for damage in mem::take(&mut self.damage) {
            router.tell_member(self.index, Input::Damaged { damage, since: self.replica.newest_fetch() });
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
    fn copy_deadline(&self) -> Option<Time> {
        self.held_copy.as_ref().map(|(until, _)| *until)
    }

    /// Takes the held batch, if the store has space now or its deadline has passed.
    pub(crate) fn release_copy(&mut self, now: Time) -> Option<Input> {
        let (_, input) = self.held_copy.take_if(|(until, _)| *until <= now || !self.store.is_short_of_space())?;
        mark!("a held copy is released");
        Some(input)
    }

    pub(crate) fn next_deadline(&self) -> Option<Time> {
        let store = if self.working || self.failed.is_some() { None } else { self.store.background_at() };
        [self.replica.next_deadline(), store, self.scrub_deadline(), self.copy_deadline()].into_iter().flatten().min()
    }

    /// Whether only the replica can free space for appends.
    pub(crate) fn must_free_pinned_space(&self) -> bool {
        self.replica.has_pinned_space() && self.store_room() == Room::None
    }

    pub(crate) fn status(&self, now: Time, (left, shortage): (Remaining, Option<Shortage>)) -> ReplicaStatus {
        let usage = self.store.usage();
        ReplicaStatus {
            replica: self.id,
            state: self.failed.clone().unwrap_or_else(|| "ok".to_owned()),
            path: self.path.clone(),
            device: usage.device,
            used_bytes: usage.used_bytes,
            limit_bytes: usage.limit_bytes,
            records: usage.records,
            staged: usage.staged_tokens,
            index_bytes: usage.index_bytes,
            ssd_files: usage.ssd_files,
            ssd_bytes: usage.ssd_bytes,
            ssd_records: usage.ssd_records,
            opened: self.opened,
            damaged: self.damaged + self.replica.untold_damage(),
            repaired: self.repaired,
            lost: self.lost,
            scrubbed_bytes: self.scrub.bytes,
            scrub_passes: self.scrub.passes,
            scrub_ended_secs: self.scrub.ended.map_or(0, |ended| now.0.saturating_sub(ended.0) / 1_000_000),
            left_bytes: left.bytes,
            full: shortage.as_ref().is_some_and(|shortage| shortage.full),
            shortage: shortage.map(|shortage| shortage.message).unwrap_or_default(),
        }
    }
}
