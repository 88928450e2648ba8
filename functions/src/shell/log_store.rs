//! The state store in the log. [`crate::core::log_store`] has its rules.
//!
//! Three tasks serve a store: the follower applies the color to the cache, the writer appends, and the third finds the
//! color's end for reads. Concurrent operations share their requests to the log.

mod cache;
mod follower;
mod writer;

use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;
use flexlog_client::{Client, Log, PrevOutcome};
use flexlog_protocol::api::functions_state_of;
use flexlog_protocol::{SeqNum, Tag};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{JoinSet, spawn_blocking};

use self::cache::{Cache, Snapshot};
use self::writer::{Job, Writer};
use crate::core::log_store::{Failed, State, Value, full_key};
use crate::core::{Cell, Store, StoreError};

/// The most reads, and the most writes, that wait in a queue or share a request.
const QUEUE: usize = 1024;

type Reply<T> = oneshot::Sender<Result<T, Failed>>;

/// A state store in the color `APPLICATION.functions-state`, for any number of workers.
///
/// Each worker keeps a copy in a file, which is only a cache. [`Worker::cluster`](crate::Worker::cluster) uses it.
pub struct LogStore {
    shared: Arc<Shared>,
    jobs: mpsc::Sender<Job>,
    _tasks: JoinSet<()>,
}

struct Shared {
    log: Log,
    /// The tag of commits.
    commits: Tag,
    cache: Cache,
    /// The cache's state, `None` while it is being built, or why it cannot follow the log.
    applied: watch::Sender<Result<Option<State>, Failed>>,
    /// Requests for a number above all acknowledged records.
    ends: mpsc::Sender<Reply<SeqNum>>,
    awaited: Mutex<Awaited>,
}

/// The writer's record in flight, and which of its puts took effect.
#[derive(Default)]
struct Awaited {
    nonce: u64,
    outcomes: Option<Vec<bool>>,
}

impl LogStore {
    /// Opens the application's store, or creates it, and brings its cache in the folder `cache` up to date. Workers
    /// and applications can share that folder.
    ///
    /// # Errors
    /// The color cannot be created or read, or the folder cannot be written.
    pub async fn open(client: &Client, application: &str, cache: &Path) -> Result<Self, StoreError> {
        let color = functions_state_of(application);
        Self::start(client, &color, cache).await.map_err(|why| error(&color, why))
    }

    async fn start(client: &Client, color: &str, folder: &Path) -> Result<Self, Failed> {
        let log = client.color(color).await?;
        let (folder, color) = (folder.to_owned(), color.to_owned());
        let cache = spawn_blocking(move || Cache::open(&folder, &color)).await??;
        let (ends, readers) = mpsc::channel(QUEUE);
        let (jobs, queued) = mpsc::channel(QUEUE);
        let applied = watch::Sender::new(Ok(None));
        let commits = Tag::new("commit")?;
        let shared = Arc::new(Shared { log, commits, cache, applied, ends, awaited: Mutex::default() });
        let mut tasks = JoinSet::new();
        tasks.spawn(find_ends(Arc::clone(&shared), readers));
        tasks.spawn(follower::run(Arc::clone(&shared)));
        tasks.spawn(Writer::new(Arc::clone(&shared)).run(queued));
        shared.snapshot().await?;
        Ok(Self { shared, jobs, _tasks: tasks })
    }

    fn error(&self, why: Failed) -> StoreError {
        error(self.shared.log.name(), why)
    }
}

fn error(color: &str, Failed(why): Failed) -> StoreError {
    StoreError { store: format!("the store in color '{color}'"), why }
}

/// Sends a request to a task, and waits for its reply.
async fn ask<R, T>(task: &mpsc::Sender<R>, request: impl FnOnce(Reply<T>) -> R) -> Result<T, Failed> {
    let (reply, replied) = oneshot::channel();
    // A failure drops `reply`.
    _ = task.send(request(reply)).await;
    replied.await.map_err(|_| Failed("its tasks have ended: restart the worker".to_owned()))?
}

impl Shared {
    /// Waits until the cache is whole, and its state satisfies `holds`.
    async fn wait_for(&self, holds: impl Fn(&State) -> bool) -> Result<State, Failed> {
        let mut changes = self.applied.subscribe();
        loop {
            let applied = changes.borrow_and_update().clone();
            if let Some(state) = applied?.filter(&holds) {
                return Ok(state);
            }
            changes.changed().await?;
        }
    }

    /// The cache, with all records that were acknowledged before the call.
    async fn snapshot(&self) -> Result<Snapshot, Failed> {
        let end = ask(&self.ends, |reply| reply).await?;
        loop {
            self.wait_for(move |state| state.next() >= end).await?;
            let snapshot = self.cache.snapshot()?;
            // The follower may have emptied the cache meanwhile.
            if snapshot.state.is_whole() && snapshot.state.next() >= end {
                return Ok(snapshot);
            }
        }
    }
}

/// A tail of the color, and the number after the last record below it. They differ after a void append or a failover.
#[derive(Default)]
struct End {
    tail: SeqNum,
    of_records: SeqNum,
}

impl End {
    async fn update(&mut self, shared: &Shared) -> Result<SeqNum, Failed> {
        let tail = shared.log.tail().await?;
        if matches!(&*shared.applied.borrow(), Ok(Some(state)) if state.next() >= tail) {
            return Ok(tail);
        }
        if tail != self.tail {
            self.of_records = match shared.log.read_prev(tail.below().unwrap_or(tail)).await? {
                PrevOutcome::Record { number, .. } | PrevOutcome::Trimmed { point: number } => number.above(),
                PrevOutcome::Nothing => SeqNum::MIN,
            };
            self.tail = tail;
        }
        Ok(self.of_records)
    }
}

/// Answers all waiting readers with one request, which is sent after they have asked.
async fn find_ends(shared: Arc<Shared>, mut readers: mpsc::Receiver<Reply<SeqNum>>) {
    let mut end = End::default();
    let mut waiting = Vec::new();
    while readers.recv_many(&mut waiting, QUEUE).await > 0 {
        let found = end.update(&shared).await;
        for reader in waiting.drain(..) {
            _ = reader.send(found.clone());
        }
    }
}

#[async_trait]
impl Store for LogStore {
    async fn get(&self, table: &str, key: &str) -> Result<(Option<Cell>, SeqNum), StoreError> {
        let snapshot = self.shared.snapshot().await.map_err(|why| self.error(why))?;
        // No blocking thread: cells that are read often are in the page cache.
        let cell = snapshot.get(&full_key(table, key)).map_err(|why| self.error(why))?;
        Ok((cell, snapshot.state.floor()))
    }

    async fn list(&self, table: &str, after: &str, limit: usize) -> Result<(Vec<(String, Cell)>, SeqNum), StoreError> {
        let snapshot = self.shared.snapshot().await.map_err(|why| self.error(why))?;
        let floor = snapshot.state.floor();
        let (table, after) = (table.to_owned(), after.to_owned());
        let listed = spawn_blocking(move || snapshot.list(&table, &after, limit)).await;
        let cells = listed.unwrap_or_else(|error| Err(error.into())).map_err(|why| self.error(why))?;
        Ok((cells, floor))
    }

    async fn put(&self, table: &str, key: &str, cell: Cell) -> Result<bool, StoreError> {
        let (key, value) = (full_key(table, key), Value::new(cell));
        ask(&self.jobs, |reply| Job::Put { key, value, reply }).await.map_err(|why| self.error(why))
    }

    async fn advance(&self, from: SeqNum, to: SeqNum, cells: Vec<(String, String, Cell)>) -> Result<bool, StoreError> {
        let cells = cells.into_iter().map(|(table, key, cell)| (full_key(&table, &key), Value::new(cell))).collect();
        ask(&self.jobs, |reply| Job::Advance { from, to, cells, reply }).await.map_err(|why| self.error(why))
    }
}
