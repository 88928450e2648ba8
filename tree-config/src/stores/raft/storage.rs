//! openraft's log and state machine over a voter's journal.
//!
//! The state is in memory, and is rebuilt from the snapshot and the log at startup. A change to the log becomes visible
//! only once it is durable. Writes to a full disk are retried; any other failure stops the member until its process
//! restarts.

use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, IOFlushed, RaftLogStorage, RaftStateMachine};
use openraft::{EntryPayload, LogState, RaftLogReader, RaftSnapshotBuilder};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::journal::{Change, Contents, apply};
use super::marks::{Mark, Marks};
use super::pace::MAX_DELAY;
use super::stamps::{Stamp, Tenure};
use super::{Entry, Id, LogId, Membership, Snapshot, SnapshotMeta, Types, Vote, blocking, random_id};
use crate::key::{Key, Value};
use crate::metadata::Revision;
use crate::stores::journal::file::{AppendError, Journal};
use crate::stores::journal::folder::Folder;
use crate::stores::journal::{GONE, Inner, OpenError, Shared, State};

/// Log filters name this target, so it does not follow the module path.
const LOG_TARGET: &str = "flexlog_tree_config::embedded::raft::storage";

/// One request carries entries until they have this many bytes.
const BATCH_BYTES: usize = 128 << 10;
/// The delay before a write to a full disk is retried.
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// A member's journal and state. Clones share them.
#[derive(Clone)]
pub(super) struct Storage(Arc<Parts>);

struct Parts {
    file: PathBuf,
    /// Held while the journal and `contents` change, to keep them in the same order. `None` after a failure or close.
    disk: Mutex<Option<(Folder, Journal)>>,
    contents: Mutex<Contents>,
    state: Arc<Shared>,
    progress: watch::Sender<Progress>,
    recovered: Recovered,
    opening: u64,
}

/// What the journal held when it was opened, including entries that are not known to be committed.
#[derive(Clone, Copy)]
pub(super) struct Recovered {
    last_log_id: Option<LogId>,
    commit: Option<LogId>,
    pub(super) revision: Revision,
    pub(super) is_voter: bool,
}

/// A member's log positions and disk health.
#[derive(Clone, Debug)]
pub(super) struct Progress {
    applied: Option<LogId>,
    /// As of `applied`.
    pub(super) membership: Membership,
    purged: Option<LogId>,
    /// Whether the log is long enough for a new snapshot.
    pub(super) is_due: bool,
    /// The current write error, with advice.
    pub(super) trouble: Option<String>,
    /// How long the last write to the journal took, including its sync.
    last_sync: Duration,
    /// Whether another member has proved that the journal is an earlier copy. Never reset.
    pub(super) is_stale: bool,
    /// Whether a leader lacks entries that are committed here. Never reset.
    pub(super) is_outvoted: bool,
}

/// A failed append or journal rewrite.
enum Failure {
    /// Nothing has changed, so the write can be retried.
    Again(io::Error),
    Final(io::Error),
}

impl Storage {
    /// Opens a voter's journal. Blocks on the disk.
    pub(super) fn open(path: &Path) -> Result<Self, OpenError> {
        let folder = Folder::lock(path)?;
        let (journal, contents) = folder.read_journal(Contents::scan)?;
        Ok(Self::new(path, folder, journal, contents))
    }

    /// Creates the journal of a new member of `group`. The folder must have none.
    pub(super) fn create(path: &Path, group: Id) -> Result<Self, OpenError> {
        let folder = Folder::lock(path)?;
        let contents = Contents::empty(group);
        let journal = folder.create_journal(|file| contents.write(file))?;
        Ok(Self::new(path, folder, journal, contents))
    }

    /// Turns the journal of an embedded store into that of the only member of a new group.
    pub(super) fn found(path: &Path, voter: crate::record::Voter) -> Result<Self, OpenError> {
        let folder = Folder::lock(path)?;
        let (_, state) = folder.open_journal()?;
        let failed = |e| OpenError::writing("replace the journal in", path, path, e);
        let contents = Contents::founding(voter, &state).map_err(failed)?;
        let journal = folder.write_next(|file| contents.write(file)).map_err(failed)?;
        let journal = folder.install(journal).map_err(failed)?;
        Ok(Self::new(path, folder, journal, contents))
    }

    fn new(path: &Path, folder: Folder, journal: Journal, contents: Contents) -> Self {
        let file = path.join("journal");
        let state = Arc::new(Shared::new(path, contents.snapshot.clone()));
        let (applied, membership) = (contents.meta.last_log_id, contents.meta.last_membership.clone());
        let progress = watch::Sender::new(Progress {
            applied,
            membership,
            purged: applied,
            is_due: false,
            trouble: None,
            last_sync: Duration::ZERO,
            is_stale: false,
            is_outvoted: false,
        });
        let revision = contents.replay().revision();
        let recovered = Recovered {
            last_log_id: contents.last_log_id(),
            commit: contents.proven_commit(),
            revision,
            is_voter: contents.is_voter(),
        };
        let (disk, contents) = (Mutex::new(Some((folder, journal))), Mutex::new(contents));
        Self(Arc::new(Parts { file, disk, contents, state, progress, recovered, opening: random_id() }))
    }

    /// The ids of the group and of the member.
    pub(super) fn ids(&self) -> (Id, Id) {
        let contents = self.0.contents.lock();
        (contents.group, contents.id)
    }

    /// The state as of the last applied entry.
    pub(super) fn state(&self) -> &Arc<Shared> {
        &self.0.state
    }

    /// The newest value of `key`, committed or not. It searches the log first, since a member that has just started has
    /// applied nothing.
    pub(super) fn newest(&self, key: &Key) -> Option<Value> {
        let put = |entry: &Entry| {
            let EntryPayload::Normal(proposal) = &entry.payload else { return None };
            proposal.transaction.puts.iter().find(|(put, _)| put == key).map(|(_, value)| value.clone().into())
        };
        let applied = self.0.progress.borrow().applied.map_or(0, |applied| applied.index + 1);
        let logged = self.0.contents.lock().log.range(applied..).rev().find_map(|(_, entry)| put(entry));
        logged.or_else(|| Some(self.0.state.read().state.get(key)?.value))
    }

    /// What the journal held at the start, as long as the state lags behind that. Only a leader lets it catch up.
    pub(super) fn unapplied(&self) -> Option<Recovered> {
        (self.0.progress.borrow().applied < self.0.recovered.last_log_id).then_some(self.0.recovered)
    }

    /// Whether it has applied an entry that the journal lacked at the start.
    pub(super) fn has_new_commit(&self) -> bool {
        self.applied() > self.0.recovered.last_log_id
    }

    /// The last entry that the state includes.
    pub(super) fn applied(&self) -> Option<LogId> {
        self.0.progress.borrow().applied
    }

    pub(super) fn last_log_id(&self) -> Option<LogId> {
        let last = self.0.contents.lock().log.last_key_value().map(|(_, entry)| entry.log_id);
        last.max(self.0.progress.borrow().purged)
    }

    /// All known marks, including this member's own.
    pub(super) fn marks(&self) -> Marks {
        let contents = self.0.contents.lock();
        let mut marks = contents.marks.clone();
        marks.insert(contents.id, contents.own_mark());
        marks
    }

    /// Records that the journal of the member `id` has reached `mark`.
    pub(super) fn raise_mark(&self, id: Id, mark: Mark) {
        let mut contents = self.0.contents.lock();
        if id != contents.id {
            let known = contents.marks.entry(id).or_default();
            *known = mark.max(*known);
        } else if mark > contents.own_mark() {
            drop(contents);
            self.0.progress.send_modify(|progress| progress.is_stale = true);
        }
    }

    /// Merges the marks of a message. Fails with the [`Storage::refusal`] if the message must not be processed.
    pub(super) fn merge_marks(&self, marks: Marks) -> Result<(), String> {
        marks.into_iter().for_each(|(id, mark)| self.raise_mark(id, mark));
        self.refusal().map_or(Ok(()), Err)
    }

    /// Checks some entries of a leader's log against the commit. Every leader has all earlier commits, unless earlier
    /// copies have elected it. Fails with the [`Storage::refusal`] then, so that the journal is not overwritten.
    pub(super) fn check_leader(&self, vote: Vote, mut entries: impl Iterator<Item = LogId>) -> Result<(), String> {
        let commit = self.applied().max(self.0.recovered.commit);
        if let Some(commit) = commit.filter(|commit| commit.leader_id <= vote.leader_id)
            && entries.any(|entry| self.0.contents.lock().is_contradicted(commit, entry))
        {
            self.0.progress.send_modify(|progress| progress.is_outvoted = true);
        }
        self.refusal().map_or(Ok(()), Err)
    }

    /// The stamps that identify the log up to each of `ends`.
    pub(super) fn stamps(&self, ends: impl Iterator<Item = LogId>) -> Vec<Stamp> {
        let contents = self.0.contents.lock();
        let mut stamps = Vec::new();
        for end in ends {
            stamps.extend(contents.stamps(end));
        }
        stamps.dedup();
        stamps
    }

    /// A random number for this opening of the journal, which marks its [`Tenure`]s.
    pub(super) fn opening(&self) -> u64 {
        self.0.opening
    }

    /// The last tenure up to the leader of `end`.
    pub(super) fn last_tenure(&self, end: LogId) -> Option<Tenure> {
        let applied = self.applied();
        let contents = self.0.contents.lock();
        contents.all_tenures(applied).filter(|it| it.0.leader_id <= end.leader_id).max_by_key(|it| it.0)
    }

    pub(super) fn committed_tenures(&self) -> Vec<Tenure> {
        self.0.contents.lock().tenures.clone()
    }

    /// Keeps the tenures that come with a snapshot, unless its sender is deposed.
    pub(super) fn adopt_tenures(&self, vote: Vote, tenures: &[Tenure]) {
        let mut contents = self.0.contents.lock();
        if contents.vote.is_none_or(|own| own.leader_id <= vote.leader_id) {
            for tenure in tenures {
                contents.keep_tenure(*tenure);
            }
        }
    }

    /// Fails with the [`Storage::refusal`] if only a rollback explains how this log differs from a leader's: an id names
    /// two entries or tenures, or a later leader has written here without `commit`, which this leader has committed.
    ///
    /// A member yields to a lower vote only if its log is unchanged since its start. So one that returns does not depose
    /// a serving leader, and a leader that returns from a partition does not stop its successors.
    pub(super) fn check_fork(
        &self,
        vote: Vote,
        commit: Option<LogId>,
        mut stamps: impl Iterator<Item = Stamp>,
        tenures: &[Tenure],
    ) -> Result<(), String> {
        let applied = self.applied();
        let contents = self.0.contents.lock();
        let last = contents.last_log_id();
        let yields =
            last == self.0.recovered.last_log_id || contents.vote.is_none_or(|own| own.leader_id <= vote.leader_id);
        let lacks_commit = last.zip(commit).is_some_and(|(last, commit)| {
            last.leader_id > commit.leader_id && (last.index <= commit.index || contents.is_contradicted(last, commit))
        });
        let is_forked = lacks_commit
            || stamps.any(|stamp| contents.collides_with(stamp))
            || contents.all_tenures(applied).any(|own| tenures.iter().any(|theirs| own.collides_with(*theirs)));
        drop(contents);
        if yields && is_forked {
            self.0.progress.send_modify(|progress| progress.is_outvoted = true);
        }
        self.refusal().map_or(Ok(()), Err)
    }

    /// The error for the operator, if the journal is known to be an earlier copy, or is outvoted by such copies.
    pub(super) fn refusal(&self) -> Option<String> {
        if self.0.progress.borrow().is_outvoted {
            return Some(format!(
                "{} has committed changes that the metadata's leader lacks: other voters were restored from earlier \
                 copies. Move that file to a safe place and start the process, and the leader sends it a new copy",
                self.0.file.display()
            ));
        }
        self.0.progress.borrow().is_stale.then(|| {
            format!(
                "{} is an earlier copy: this voter has forgotten votes or entries that it acknowledged, so it must not \
                 vote. Move that file away and start the process, and the leader sends it a new copy. If most voters \
                 have lost their copies, recover with `flexlog metadata export`",
                self.0.file.display()
            )
        })
    }

    /// The time to allow for one sync of a voter, judging by this one's disk.
    pub(super) fn sync_time(&self) -> Duration {
        self.0.progress.borrow().last_sync.min(MAX_DELAY)
    }

    pub(super) fn progress(&self) -> watch::Receiver<Progress> {
        self.0.progress.subscribe()
    }

    /// Unlocks the folder. All later writes fail.
    pub(super) async fn close(&self) {
        let parts = Arc::clone(&self.0);
        blocking(move || drop(parts.disk.lock().take())).await;
        self.0.state.stop(GONE);
    }

    /// Changes the journal with `write`, and retries while the disk is full.
    async fn write<W>(&self, write: W) -> io::Result<()>
    where
        W: Fn(&Parts, &Folder, &mut Journal) -> Result<(), Failure> + Send + Sync + 'static,
    {
        let (write, file) = (Arc::new(write), self.0.file.display());
        loop {
            let (parts, write) = (Arc::clone(&self.0), Arc::clone(&write));
            let begun = Instant::now();
            #[cfg(test)]
            super::tests::delay_sync(&self.0.file).await;
            let written = blocking(move || {
                let mut disk = parts.disk.lock();
                let (folder, journal) = disk.as_mut()?;
                let written = write(&parts, folder, journal);
                let is_due = journal.is_compaction_due(&parts.contents.lock().snapshot);
                parts.progress.send_modify(|progress| progress.is_due = is_due);
                disk.take_if(|_| matches!(written, Err(Failure::Final(_))));
                Some(written)
            });
            let (error, advice, is_final) = match written.await {
                None => return Err(io::Error::other(GONE)),
                Some(Ok(())) => {
                    self.0.progress.send_modify(|progress| {
                        progress.trouble = None;
                        progress.last_sync = begun.elapsed();
                    });
                    return Ok(());
                }
                Some(Err(Failure::Again(error))) => (error, "Free space on its disk", false),
                Some(Err(Failure::Final(error))) => (error, "Check the disk, then restart the process", true),
            };
            let trouble =
                format!("{file} cannot be written, so this voter of the metadata has stopped: {error}. {advice}");
            if self.0.progress.borrow().trouble.as_ref() != Some(&trouble) {
                tracing::error!(target: LOG_TARGET, "{trouble}");
            }
            self.0.progress.send_modify(|progress| progress.trouble = Some(trouble));
            if is_final {
                return Err(error);
            }
            tokio::time::sleep(RETRY_AFTER).await;
        }
    }

    async fn change(&self, change: Change) -> io::Result<()> {
        let change = Mutex::new(Some(change));
        self.write(move |parts, _, journal| {
            let mut change = change.lock();
            let marks = parts.contents.lock().marks.clone();
            let line =
                change.as_ref().map(|change| change.line(journal.size(), marks)).transpose().map_err(Failure::Final)?;
            journal.append(&line.unwrap_or_default()).map_err(|error| match error {
                AppendError::Undone(error) => Failure::Again(error),
                AppendError::InDoubt(error) => Failure::Final(error),
            })?;
            change.take().into_iter().for_each(|change| parts.contents.lock().change(change));
            Ok(())
        })
        .await
    }

    /// Rewrites the journal with this snapshot, unless it already has a newer one.
    async fn save(&self, meta: SnapshotMeta, snapshot: State) -> io::Result<()> {
        self.write(move |parts, folder, journal| {
            let current = parts.contents.lock().clone();
            if current.meta.last_log_id < meta.last_log_id {
                let next = Contents { meta: meta.clone(), snapshot: snapshot.clone(), ..current };
                let written = folder.write_next(|file| next.write(file)).map_err(Failure::Again)?;
                *journal = folder.install(written).map_err(Failure::Final)?;
                let mut contents = parts.contents.lock();
                (contents.meta, contents.snapshot) = (next.meta, next.snapshot);
            }
            Ok(())
        })
        .await
    }
}

impl RaftLogReader<Types> for Storage {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<Entry>> {
        Ok(self.0.contents.lock().log.range(range).map(|(_, entry)| entry.clone()).collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.0.contents.lock().vote)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let (contents, mut bytes) = (self.0.contents.lock(), 0);
        // openraft would send later entries in the place of purged ones. Only its debug build checks for that gap.
        if !contents.log.contains_key(&start) {
            return Ok(Vec::new());
        }
        let fitting = contents.log.range(start..end).map(|(_, entry)| entry).take_while(|entry| {
            let fits = bytes < BATCH_BYTES;
            bytes += serde_json::to_vec(entry).map_or(BATCH_BYTES, |json| json.len());
            fits
        });
        Ok(fitting.cloned().collect())
    }
}

impl RaftLogStorage<Types> for Storage {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let last_purged_log_id = self.0.progress.borrow().purged;
        Ok(LogState { last_purged_log_id, last_log_id: self.last_log_id() })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.change(Change::Vote(*vote)).await
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + Send,
    {
        let change = Change::Append(entries.into_iter().collect());
        self.change(change).await?;
        flushed.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.change(Change::Truncate(last.map_or(0, |last| last.index + 1))).await
    }

    /// Only frees memory: openraft purges after the snapshot is saved, which removes the entries from the journal.
    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        self.0.contents.lock().log.retain(|index, _| *index > upto.index);
        self.0.progress.send_modify(|progress| progress.purged = Some(upto));
        Ok(())
    }
}

impl RaftStateMachine<Types> for Storage {
    type SnapshotData = State;
    type SnapshotBuilder = SnapshotWriter;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, Membership)> {
        let progress = self.0.progress.borrow();
        Ok((progress.applied, progress.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let id = Some(entry.log_id);
            let membership = match &entry.payload {
                EntryPayload::Membership(members) => Some(Membership::new(id, members.clone())),
                _ => None,
            };
            if let Some(tenure) = Tenure::of(&entry) {
                self.0.contents.lock().keep_tenure(tenure);
            }
            let outcome = apply(&mut self.0.state.write(), entry);
            self.0.progress.send_modify(|progress| {
                progress.applied = id;
                membership.into_iter().for_each(|membership| progress.membership = membership);
            });
            if let Some(responder) = responder {
                responder.send(outcome);
            }
        }
        self.0.state.wake.send_replace(());
        Ok(())
    }

    /// No entry is applied during this call, so the state and the progress agree.
    async fn get_snapshot_builder(&mut self) -> SnapshotWriter {
        let Progress { applied, membership, .. } = self.0.progress.borrow().clone();
        let meta = SnapshotMeta { last_log_id: applied, last_membership: membership };
        SnapshotWriter { storage: self.clone(), meta, state: self.0.state.read().state.clone() }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, state: State) -> io::Result<()> {
        self.save(meta.clone(), state.clone()).await?;
        *self.0.state.write() = Inner::new(state);
        self.0.state.wake.send_replace(());
        let applied = (meta.last_log_id, meta.last_membership.clone());
        self.0.progress.send_modify(|progress| (progress.applied, progress.membership) = applied);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let Contents { meta, snapshot, .. } = &*self.0.contents.lock();
        Ok(meta.last_log_id.map(|_| Snapshot { meta: meta.clone(), snapshot: snapshot.clone() }))
    }
}

/// The state at one entry, which is yet to be saved as the snapshot.
pub(super) struct SnapshotWriter {
    storage: Storage,
    meta: SnapshotMeta,
    state: State,
}

impl RaftSnapshotBuilder<Types> for SnapshotWriter {
    type SnapshotData = State;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        if self.storage.0.contents.lock().meta.last_log_id < self.meta.last_log_id {
            self.storage.save(self.meta.clone(), self.state.clone()).await?;
        }
        let Contents { meta, snapshot, .. } = &*self.storage.0.contents.lock();
        Ok(Snapshot { meta: meta.clone(), snapshot: snapshot.clone() })
    }
}

#[cfg(test)]
mod tests {
    use openraft::testing::log::{StoreBuilder, Suite};
    use tempfile::TempDir;

    use super::*;
    use crate::stores::journal::file;

    impl Storage {
        /// Makes the next append find the disk full.
        pub(in super::super) fn fill_disk(&self) {
            self.0.disk.lock().as_mut().unwrap().1.fault = Some(file::Fault::Full(0));
        }
    }

    struct Builder;

    impl StoreBuilder<Types, Storage, Storage, TempDir> for Builder {
        async fn build(&self) -> Result<(TempDir, Storage, Storage), openraft::StorageError<Types>> {
            let folder = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
            let storage = Storage::create(folder.path(), 1).unwrap();
            Ok((folder, storage.clone(), storage))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn passes_the_storage_suite_of_openraft() {
        Suite::test_all(Builder).await.unwrap();
    }
}
