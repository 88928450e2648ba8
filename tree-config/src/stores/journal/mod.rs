//! The metadata store of one process: a folder with a journal in it.
//!
//! Everything is in memory as well, so reads never touch the disk. A thread of the store's own writes: it takes what
//! waits, up to a bound, writes one line a transaction, makes all of them durable with one `fdatasync`, and only then
//! publishes and answers them. A failed `fdatasync` is final: what the disk holds is not known from then on, so the store
//! stops answering, reads included, until it is opened again.
//!
//! The folder belongs to one process at a time (an exclusive lock on the file `lock`) and must be on a local disk.
//! Dropping the store writes what waits, then lets go of the folder.

mod error;
pub(super) mod file;
pub(super) mod folder;
#[cfg(test)]
mod monotonic_tests;
pub(super) mod state;
#[cfg(test)]
mod tests;
pub(super) mod worker;

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::thread::JoinHandle;

use async_trait::async_trait;
use tokio::sync::{mpsc, oneshot, watch};

pub use error::OpenError;

use crate::key::{Key, Kind};
use crate::metadata::{Changes, CommitError, Event, MAX_PAGE, Metadata, Page, ReadError, Revision, Versioned, Watch};
use crate::transaction::Transaction;
use state::State;
use worker::{Job, Worker};

/// The most transactions that wait for the store's thread; more callers wait for a place.
const MAX_WAITING: usize = 1024;
/// How many of the last transactions are kept for watchers.
const HISTORY: usize = 1024;
/// The most watchers at once.
const MAX_WATCHERS: usize = 1024;

/// Why a store without its thread does nothing.
pub(super) const GONE: &str = "it was closed, or its thread failed: open it again";

/// A metadata store in one process, kept in memory and in a journal file.
#[derive(Debug)]
pub struct Embedded {
    pub(super) shared: Arc<Shared>,
    /// `None` only while it is being dropped.
    jobs: Option<mpsc::Sender<Job>>,
    worker: Option<JoinHandle<()>>,
}

/// What the store's thread writes and everyone reads.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) path: PathBuf,
    /// Written by the store's thread alone.
    inner: RwLock<Inner>,
    /// Told after each change of `inner` that a watcher could wait for.
    pub(super) wake: watch::Sender<()>,
}

#[derive(Debug)]
pub(super) struct Inner {
    pub(super) state: State,
    /// The newest transactions, in order, the last of them at the state's revision.
    history: VecDeque<Arc<Changes>>,
    /// Why nothing is answered any more.
    pub(super) stopped: Option<String>,
}

impl Inner {
    pub(super) fn new(state: State) -> Self {
        Self { state, history: VecDeque::new(), stopped: None }
    }

    /// Makes a transaction's changes, and keeps them for watchers. Its conditions were looked at by the caller.
    pub(super) fn apply(&mut self, transaction: Transaction) -> Revision {
        if self.history.len() == HISTORY {
            self.history.pop_front();
        }
        self.history.push_back(Arc::new(self.state.apply(transaction)));
        self.state.revision()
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
        // Nothing panics between two changes that belong together.
        self.inner.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn write(&self) -> RwLockWriteGuard<'_, Inner> {
        self.inner.write().unwrap_or_else(PoisonError::into_inner)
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

    /// Stops answering, for good. The first reason stays.
    pub(super) fn stop(&self, why: &str) {
        self.write().stopped.get_or_insert_with(|| why.to_owned());
        self.wake.send_replace(());
    }
}

impl Embedded {
    /// Opens the store in `folder`, and creates both where they are not there.
    ///
    /// Blocks on the disk: for when a process starts. What a crash left half written is dropped: it was never
    /// acknowledged.
    ///
    /// # Errors
    /// Any [`OpenError`]. The journal is then as it was.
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
        // Without senders the thread writes what waits, and ends.
        self.jobs = None;
        if let Some(worker) = self.worker.take() {
            // A panic there has nothing left to stop here.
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

/// A place in the history. It holds nothing of the history itself, so a slow one costs nothing.
struct Watcher {
    shared: Arc<Shared>,
    wake: watch::Receiver<()>,
    /// The revision told last.
    seen: Revision,
}

impl Watcher {
    /// The next event, if it is there.
    fn poll_event(&mut self) -> Result<Option<Event>, ReadError> {
        let inner = self.shared.readable()?;
        let newest = inner.state.revision();
        if self.seen == newest {
            return Ok(None);
        }
        // Revisions in the history are contiguous and end at the newest.
        let behind = newest.0.checked_sub(self.seen.0).and_then(|n| usize::try_from(n).ok());
        let place = behind.and_then(|behind| inner.history.len().checked_sub(behind));
        let changes = place.and_then(|place| inner.history.get(place)).cloned();
        self.seen = changes.as_ref().map_or(newest, |changes| changes.revision);
        Ok(Some(changes.map_or(Event::Lagged { revision: newest }, Event::Changes)))
    }
}

#[async_trait]
impl Watch for Watcher {
    async fn next(&mut self) -> Result<Event, ReadError> {
        loop {
            // Marked before polling, so that what comes after the poll wakes this again.
            self.wake.mark_unchanged();
            if let Some(event) = self.poll_event()? {
                return Ok(event);
            }
            // The sender lives in what this holds; it cannot be gone.
            let _ = self.wake.changed().await;
        }
    }
}
