//! A single-process metadata store, backed by a journal file in a folder.
//!
//! The whole state is also in memory, so reads never touch the disk. A dedicated thread does group commit: it takes a
//! bounded batch of transactions, writes one line for each, calls `fdatasync` once, and only then publishes and
//! acknowledges them. A failed `fdatasync` leaves the disk contents unknown, so all requests, including reads, fail
//! until the store is reopened.
//!
//! The folder must be on a local disk. An exclusive lock on the file `lock` restricts it to one process. Dropping the
//! store commits the queued transactions and then releases the lock.

#[cfg(test)]
mod block_tests;
mod error;
pub(super) mod file;
pub(super) mod folder;
#[cfg(any(flexlog_fuzz, clippy))]
pub mod fuzz;
mod local_copy;
#[cfg(test)]
mod monotonic_tests;
#[cfg(test)]
mod node_tests;
pub(super) mod packed;
pub(super) mod state;
#[cfg(test)]
mod tests;
pub(super) mod worker;

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;

use async_trait::async_trait;
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::sync::{mpsc, oneshot, watch};

pub use error::OpenError;
pub use {local_copy::LocalCopy, state::State};

use crate::key::{Key, Kind};
use crate::metadata::{
    Change, Changes, CommitError, Event, MAX_PAGE, Metadata, Page, ReadError, Revision, Versioned, Watch,
};
use crate::transaction::Transaction;
use packed::{Packed, PackedTransaction, Writes};
use worker::{Job, Worker};

/// The capacity of the writer thread's queue. Callers wait while it is full.
const MAX_WAITING: usize = 1024;
/// The number of recent transactions retained for watchers.
const HISTORY: usize = 1024;
/// The maximum number of concurrent watchers.
const MAX_WATCHERS: usize = 1024;

/// The reason reported once the writer thread has exited.
pub(super) const GONE: &str = "it was closed, or its thread failed: open it again";

/// A metadata store in one process, kept in memory and in a journal file.
#[derive(Debug)]
pub struct Embedded {
    pub(super) shared: Arc<Shared>,
    /// `None` only while it is being dropped.
    jobs: Option<mpsc::Sender<Job>>,
    worker: Option<JoinHandle<()>>,
}

/// State shared between the writer thread and readers.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) path: PathBuf,
    /// Modified only by the writer thread.
    inner: RwLock<Inner>,
    /// Wakes watchers after a change to `inner`.
    pub(super) wake: watch::Sender<()>,
}

#[derive(Debug)]
pub(super) struct Inner {
    pub(super) state: State,
    /// All transactions after `history_begins`, in order.
    history: VecDeque<(Revision, Arc<Writes>)>,
    history_begins: Revision,
    /// Why the store has stopped, if it has.
    pub(super) stopped: Option<String>,
}

impl Inner {
    pub(super) fn new(state: State) -> Self {
        Self { history_begins: state.revision(), state, history: VecDeque::new(), stopped: None }
    }

    /// Applies a transaction, and retains its changes for watchers. The caller has checked its conditions.
    pub(super) fn apply(&mut self, transaction: PackedTransaction) -> Revision {
        self.write(self.state.revision().next(), transaction.into_writes());
        self.state.revision()
    }

    fn write(&mut self, revision: Revision, writes: Writes) {
        if self.history.len() == HISTORY
            && let Some((oldest, _)) = self.history.pop_front()
        {
            self.history_begins = oldest;
        }
        self.history.push_back((revision, Arc::new(self.state.write(revision, writes))));
    }
}

impl Shared {
    pub(super) fn new(path: &Path, state: State) -> Self {
        Self { path: path.to_owned(), inner: RwLock::new(Inner::new(state)), wake: watch::Sender::new(()) }
    }

    pub(super) fn watch(self: &Arc<Self>, after: Revision) -> Result<Box<dyn Watch>, ReadError> {
        drop(self.readable()?);
        if self.wake.receiver_count() >= MAX_WATCHERS {
            return Err(ReadError::TooManyWatchers { what: self.what(), limit: MAX_WATCHERS });
        }
        Ok(Box::new(Watcher { shared: Arc::clone(self), wake: self.wake.subscribe(), seen: after }))
    }

    pub(super) fn read(&self) -> RwLockReadGuard<'_, Inner> {
        self.inner.read()
    }

    pub(super) fn write(&self) -> RwLockWriteGuard<'_, Inner> {
        self.inner.write()
    }

    pub(super) fn what(&self) -> String {
        format!("the metadata in {}", self.path.display())
    }

    /// The state, unless the store has stopped.
    pub(super) fn readable(&self) -> Result<RwLockReadGuard<'_, Inner>, ReadError> {
        let inner = self.read();
        match &inner.stopped {
            Some(why) => Err(ReadError::Unavailable { what: self.what(), why: why.clone() }),
            None => Ok(inner),
        }
    }

    /// Stops the store permanently. Only the first reason is kept.
    pub(super) fn stop(&self, why: &str) {
        self.write().stopped.get_or_insert_with(|| why.to_owned());
        self.wake.send_replace(());
    }
}

impl Embedded {
    /// Opens the store in `folder`, creating both if necessary.
    ///
    /// Does blocking I/O, so call it at startup. Torn writes from a crash are discarded: they were never acknowledged.
    ///
    /// # Errors
    /// Any [`OpenError`]. The journal is left unchanged.
    pub fn open(folder: impl AsRef<Path>) -> Result<Self, OpenError> {
        let worker = Worker::open(folder.as_ref())?;
        let shared = Arc::clone(&worker.shared);
        let (jobs, waiting) = mpsc::channel(MAX_WAITING);
        let thread = std::thread::Builder::new()
            .name("metadata".to_owned())
            .spawn(move || worker.run(waiting))
            .map_err(|source| OpenError::io("start the thread for", &shared.path, source))?;
        Ok(Self { shared, jobs: Some(jobs), worker: Some(thread) })
    }
}

impl Drop for Embedded {
    fn drop(&mut self) {
        // Closing the channel makes the thread drain its queue and exit.
        self.jobs = None;
        if let Some(worker) = self.worker.take() {
            // Ignore a panic of the thread: the store is closing anyway.
            let _ = worker.join();
        }
    }
}

#[async_trait]
impl Metadata for Embedded {
    fn describe(&self) -> String {
        self.shared.what()
    }

    async fn get(&self, key: &Key) -> Result<Option<Versioned>, ReadError> {
        Ok(self.shared.readable()?.state.get(key))
    }

    async fn list(&self, kind: Kind, after: Option<&Key>, limit: usize) -> Result<Page, ReadError> {
        Ok(self.shared.readable()?.state.list(kind, after, limit.min(MAX_PAGE)))
    }

    async fn commit(&self, transaction: Transaction) -> Result<Revision, CommitError> {
        transaction.check()?;
        let unavailable = || CommitError::Unavailable { what: self.shared.what(), why: GONE.to_owned() };
        let jobs = self.jobs.as_ref().ok_or_else(unavailable)?;
        let (answer, answered) = oneshot::channel();
        jobs.send(Job { transaction, answer }).await.map_err(|_| unavailable())?;
        let unknown = |_| CommitError::Unknown { what: self.shared.what(), why: GONE.to_owned() };
        answered.await.map_err(unknown)?
    }

    async fn watch(&self, after: Revision) -> Result<Box<dyn Watch>, ReadError> {
        self.shared.watch(after)
    }
}

/// A cursor into the shared history. It buffers no events, so a slow watcher uses no extra memory.
struct Watcher {
    shared: Arc<Shared>,
    wake: watch::Receiver<()>,
    /// The last revision delivered.
    seen: Revision,
}

impl Watcher {
    /// The next event, if one is ready.
    fn poll_event(&mut self) -> Result<Option<Event>, ReadError> {
        let inner = self.shared.readable()?;
        let newest = inner.state.revision();
        if self.seen == newest {
            return Ok(None);
        }
        let next = inner.history.get(inner.history.partition_point(|(revision, _)| *revision <= self.seen));
        let Some((revision, writes)) = next.filter(|_| self.seen >= inner.history_begins).cloned() else {
            self.seen = newest;
            return Ok(Some(Event::Lagged { revision: newest }));
        };
        drop(inner);
        self.seen = revision;
        let unpack = |(key, value): &(Key, Option<Packed>)| Change {
            key: key.clone(),
            value: value.as_ref().map(Packed::unpack),
        };
        Ok(Some(Event::Changes(Arc::new(Changes { revision, changes: writes.iter().map(unpack).collect() }))))
    }
}

#[async_trait]
impl Watch for Watcher {
    async fn next(&mut self) -> Result<Event, ReadError> {
        loop {
            // Mark before polling, so that a change after the poll is not missed.
            self.wake.mark_unchanged();
            if let Some(event) = self.poll_event()? {
                return Ok(event);
            }
            // Cannot fail: `self.shared` keeps the sender alive.
            let _ = self.wake.changed().await;
        }
    }
}
