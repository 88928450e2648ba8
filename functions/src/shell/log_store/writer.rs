//! Appends a worker's puts and advances, and compacts the color in proportion to them.

use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use flexlog_client::{AppendError, Condition, Record};
use flexlog_protocol::SeqNum;
use flexlog_protocol::limits::MAX_RECORD_BYTES;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::cache::Snapshot;
use super::{Awaited, QUEUE, Reply, Shared};
use crate::core::log_store::{Changes, Commit, Entry, Failed, Head, Sizes, State, Value};
use crate::shell::{host, stores};

/// The largest body. The rest of a record is for its head, which may list thousands of parts.
const BODY_BYTES: usize = MAX_RECORD_BYTES - (64 << 10);
const SIZES: Sizes = Sizes { slack: 64 << 10, step: 512 << 10 };
/// While the color is too long, each written byte waits for the copying of this many, so writes cannot outrun it.
const COPIES_PER_BYTE: u64 = 8;
/// How long a commit waits for the next part of another worker's. Only progress depends on it.
const PART_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) enum Job {
    Put { key: String, value: Value, reply: Reply<bool> },
    Advance { from: SeqNum, to: SeqNum, cells: Vec<(String, Value)>, reply: Reply<bool> },
}

/// Puts that share a record.
#[derive(Default)]
struct Batch {
    puts: Vec<(String, Value)>,
    replies: Vec<Reply<bool>>,
    bytes: u64,
}

pub(super) struct Writer {
    shared: Arc<Shared>,
    /// The bytes appended since the last compaction.
    written: u64,
    trimmed: Option<u64>,
}

impl Writer {
    pub fn new(shared: Arc<Shared>) -> Self {
        Self { shared, written: 0, trimmed: None }
    }

    pub async fn run(mut self, mut queue: mpsc::Receiver<Job>) {
        let mut jobs = Vec::new();
        while queue.recv_many(&mut jobs, QUEUE).await > 0 {
            let mut batch = Batch::default();
            for job in take(&mut jobs) {
                match job {
                    Job::Put { key, value, reply } => {
                        let bytes = value.bytes(&key);
                        if batch.bytes + bytes > SIZES.step {
                            self.flush(take(&mut batch)).await;
                        }
                        batch.bytes += bytes;
                        batch.puts.push((key, value));
                        batch.replies.push(reply);
                    }
                    Job::Advance { from, to, cells, reply } => {
                        let changes = Changes { advanced: cells, ..Changes::default() };
                        _ = reply.send(self.commit(changes, Some((from, to))).await);
                        self.keep_pace().await;
                    }
                }
            }
            self.flush(batch).await;
            // After a conflict, the other worker continues.
            while queue.is_empty() && self.compact().await == Some(true) {}
        }
    }

    async fn flush(&mut self, batch: Batch) {
        if batch.puts.is_empty() {
            return;
        }
        let outcomes = self.put(Changes { puts: batch.puts, ..Changes::default() }).await;
        for (nth, reply) in batch.replies.into_iter().enumerate() {
            _ = reply.send(outcomes.as_ref().map(|outcomes| outcomes[nth]).map_err(Failed::clone));
        }
        self.keep_pace().await;
    }

    async fn put(&mut self, changes: Changes) -> Result<Vec<bool>, Failed> {
        let body = changes.encode()?;
        if body.len() > BODY_BYTES {
            // Only a commit can have parts, since no trim comes between them and it.
            drop(body);
            self.commit(changes, None).await?;
        } else {
            // A worker whose cache has failed must not fill the log with its retries.
            self.shared.wait_for(|_| true).await?;
            let record = self.record(&Head::Puts, &body)?;
            let number = self.shared.log.append_record(record).await?;
            self.shared.wait_for(move |state| state.next() > number).await?;
        }
        let outcomes = self.shared.awaited.lock().outcomes.take();
        outcomes.ok_or_else(|| Failed("its cache was rebuilt during a write: repeat the write".to_owned()))
    }

    /// Commits changes, optionally with a move of the floor from one number to another. Returns `false` if the floor is
    /// not the first.
    async fn commit(&mut self, mut changes: Changes, advance: Option<(SeqNum, SeqNum)>) -> Result<bool, Failed> {
        let is_stale = move |state: State| advance.is_some_and(|(from, _)| state.floor() != from);
        let mut snapshot = self.await_turn().await?;
        while !is_stale(snapshot.state) {
            let mut commit = snapshot.state.commit(changes);
            if let Some((_, to)) = advance {
                let (floor, limit) = (to.to_raw(), stores::removal_limit(commit.changes.advanced.len()));
                commit.floor = floor;
                commit.changes.removals =
                    spawn_blocking(move || snapshot.obsolete(floor, host::now(), limit)).await??;
            }
            if self.try_commit(&commit).await? {
                return Ok(true);
            }
            changes = commit.changes;

            // An empty part asks the others to wait, or small commits would overtake a large one for ever.
            if is_stale(self.await_turn().await?.state) {
                break;
            }
            let announcement = self.record(&Head::Part, &[])?;
            self.shared.log.append_record(announcement).await?;
            snapshot = self.shared.snapshot().await?;
        }
        Ok(false)
    }

    /// The current cache, after the commit that another worker has begun.
    async fn await_turn(&self) -> Result<Snapshot, Failed> {
        let snapshot = self.shared.snapshot().await?;
        let mut seen = snapshot.state;
        if seen.last_part.is_none() {
            return Ok(snapshot);
        }
        drop(snapshot);
        let generation = seen.generation.commit;
        while seen.generation.commit == generation {
            let last_part = seen.last_part;
            let progress =
                self.shared.wait_for(move |state| state.generation.commit > generation || state.last_part > last_part);
            let Ok(state) = timeout(PART_TIMEOUT, progress).await else { break };
            seen = state?;
        }
        self.shared.snapshot().await
    }

    /// Appends a commit, and waits until the cache has it. Returns `false` if another came first.
    async fn try_commit(&mut self, commit: &Commit) -> Result<bool, Failed> {
        let body = commit.changes.encode()?;
        let mut rest = body.as_slice();
        let mut parts = Vec::new();
        while let Some((part, later)) = rest.split_at_checked(BODY_BYTES) {
            let Some(number) = self.append_after(commit.after, &Head::Part, part).await? else { return Ok(false) };
            parts.push(number.to_raw());
            rest = later;
        }
        let head = Head::Commit { floor: commit.floor, start: commit.start, parts };
        let Some(number) = self.append_after(commit.after, &head, rest).await? else { return Ok(false) };
        self.shared.wait_for(move |state| state.next() > number).await?;
        Ok(true)
    }

    /// Appends a record if `last` is still the last commit.
    async fn append_after(&mut self, last: Option<u64>, head: &Head, body: &[u8]) -> Result<Option<SeqNum>, Failed> {
        let record = self.record(head, body)?;
        let condition = Condition::Tag { tag: self.shared.commits.clone(), last: last.map(SeqNum::from_raw) };
        match self.shared.log.append_if(record, condition).await {
            Ok(number) => Ok(Some(number)),
            Err(AppendError::ConditionFailed { .. }) => {
                if self.shared.snapshot().await?.state.generation.commit == last {
                    let why = "another program has used its tag 'commit': restore a backup of the application";
                    return Err(Failed(why.to_owned()));
                }
                Ok(None)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Makes the next record, and has the follower look out for it.
    fn record(&mut self, head: &Head, body: &[u8]) -> Result<Record, Failed> {
        let nonce = (host::random() as u64).max(Entry::FOREIGN + 1);
        *self.shared.awaited.lock() = Awaited { nonce, outcomes: None };
        self.written += body.len() as u64;
        let tags = if matches!(head, Head::Commit { .. }) { vec![self.shared.commits.clone()] } else { Vec::new() };
        Ok(Record::with_tags(head.encode(nonce, body)?, tags)?)
    }

    /// Does the last write's share of the compaction.
    async fn keep_pace(&mut self) {
        // A step that only closes a generation copies nothing.
        let steps = 2 + COPIES_PER_BYTE * self.written / SIZES.step;
        for _ in 0..steps {
            if self.compact().await.is_none() {
                break;
            }
        }
    }

    /// One step of compaction. Returns whether it came before another commit; `None` if it was not needed, or failed.
    async fn compact(&mut self) -> Option<bool> {
        let outcome = self.try_compact().await;
        self.written = 0;
        outcome.unwrap_or_else(|Failed(why)| {
            tracing::warn!(why, color = self.shared.log.name(), "compaction has failed, and follows the next write");
            None
        })
    }

    async fn try_compact(&mut self) -> Result<Option<bool>, Failed> {
        let mut is_committed = None;
        if self.shared.wait_for(|_| true).await?.needs_compaction(SIZES) {
            let snapshot = self.await_turn().await?;
            if snapshot.state.needs_compaction(SIZES) {
                let commit = spawn_blocking(move || snapshot.compaction(SIZES)).await??;
                is_committed = Some(self.try_commit(&commit).await?);
            }
        }
        // Also for another worker's commit, since it may have crashed before its trim.
        let start = self.shared.wait_for(|_| true).await?.start.commit;
        if start > self.trimmed
            && let Some(upto) = start
        {
            self.shared.log.trim(SeqNum::from_raw(upto)).await?;
            self.trimmed = start;
        }
        Ok(is_committed)
    }
}
