//! Applies the color's records to the cache, and builds the cache anew if the log no longer continues it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use flexlog_client::{Event, NextOutcome, PrevOutcome, ReadOutcome, Subscription};
use flexlog_protocol::SeqNum;
use futures::FutureExt;
use tokio::task::spawn_blocking;

use super::Shared;
use crate::core::log_store::{Entry, Failed, Head, State};
use crate::shell::log::warn_of_foreign;

const PAUSE: Duration = Duration::from_millis(200);
/// The most records in one transaction, and their bytes.
const BATCH_RECORDS: usize = 4096;
const BATCH_BYTES: usize = 4 << 20;
/// The cache is synced after this time or these bytes, which bounds redb's memory and the replay after a crash.
const SYNC_INTERVAL: Duration = Duration::from_secs(10);
const SYNC_BYTES: usize = 32 << 20;

pub(super) async fn run(shared: Arc<Shared>) {
    loop {
        let Err(why) = follow(&shared).await;
        _ = shared.applied.send_replace(Err(why));
        tokio::time::sleep(PAUSE).await;
    }
}

async fn follow(shared: &Arc<Shared>) -> Result<!, Failed> {
    let recovering = Arc::clone(shared);
    spawn_blocking(move || recovering.cache.recover()).await??;
    // The cache may be new, far behind, of another cluster, or ahead of a restored log.
    let cached = shared.cache.snapshot().map(|snapshot| snapshot.state).unwrap_or_default();
    if let Some((number, nonce)) = cached.last
        && nonce != Entry::FOREIGN
        && read(shared, number).await?.is_some_and(|entry| entry.nonce == nonce)
    {
        replay(shared, cached).await?;
    }
    loop {
        let state = find_start(shared).await?;
        _ = shared.applied.send_replace(Ok(None));
        let resetting = Arc::clone(shared);
        spawn_blocking(move || resetting.cache.reset(state)).await??;
        replay(shared, state).await?;
    }
}

async fn read(shared: &Shared, number: u64) -> Result<Option<Entry>, Failed> {
    let number = SeqNum::from_raw(number);
    match shared.log.read(number).await? {
        ReadOutcome::Record(record) => Entry::decode(number, record.payload()).map(Some),
        ReadOutcome::Hole | ReadOutcome::Trimmed { .. } | ReadOutcome::NotYet { .. } => Ok(None),
    }
}

/// The state for an empty cache.
async fn find_start(shared: &Shared) -> Result<State, Failed> {
    // In this order, because a worker's trim follows the commit that allows it.
    let first = shared.log.read_next(SeqNum::MIN).await?;
    let last_commit = shared.log.tag(shared.commits.clone()).read_prev(SeqNum::MAX).await?;
    let mut state = State::default();
    if let PrevOutcome::Record { number, record } = last_commit
        && let Head::Commit { start, .. } = Entry::decode(number, record.payload())?.head
    {
        state = State::replaying(number.to_raw(), start);
    }
    match first {
        NextOutcome::Trimmed { point } if point >= state.next() => Err(Failed(format!(
            "it was trimmed up to {point} by hand or by a retention, and has lost state: restore a backup of the \
             application, and give this color no retention"
        ))),
        _ => Ok(state),
    }
}

/// Applies records until one that it needs is trimmed.
async fn replay(shared: &Arc<Shared>, mut state: State) -> Result<(), Failed> {
    let mut records = shared.log.subscribe(state.next());
    let mut synced = Instant::now();
    let mut unsynced = 0;
    loop {
        _ = shared.applied.send_replace(Ok(state.is_whole().then_some(state)));
        let Some(entries) = next_batch(shared, &mut records).await? else { return Ok(()) };
        unsynced += entries.iter().map(|entry| entry.body.len()).sum::<usize>();
        let is_durable = unsynced >= SYNC_BYTES || synced.elapsed() >= SYNC_INTERVAL;
        let shared = Arc::clone(shared);
        let apply = move || {
            shared.cache.apply(state, &entries, is_durable, |nonce, outcomes| {
                let mut awaited = shared.awaited.lock();
                if awaited.nonce == nonce {
                    awaited.outcomes = outcomes;
                }
            })
        };
        state = spawn_blocking(apply).await??;
        if is_durable {
            synced = Instant::now();
            unsynced = 0;
        }
    }
}

/// The next record, and those that have arrived with it. `None` if one is trimmed.
async fn next_batch(shared: &Shared, records: &mut Subscription) -> Result<Option<Vec<Entry>>, Failed> {
    let mut entries = Vec::new();
    let mut bytes = 0;
    while entries.len() < BATCH_RECORDS && bytes < BATCH_BYTES {
        let event = if entries.is_empty() { Some(records.next().await) } else { records.next().now_or_never() };
        let Some(event) = event else { break };
        let event = event.ok_or_else(|| Failed("the log's client was closed: restart the worker".to_owned()))??;
        match event {
            Event::Record { number, record } => {
                let entry = Entry::decode(number, record.payload())?;
                if entry.nonce == Entry::FOREIGN {
                    warn_of_foreign(&shared.log, number);
                }
                let Some(entry) = with_parts(shared, entry).await? else { return Ok(None) };
                bytes += entry.body.len();
                entries.push(entry);
            }
            Event::Trimmed { .. } => return Ok(None),
            Event::Progress { .. } => {}
        }
    }
    Ok(Some(entries))
}

/// Completes a commit's body. Its parts are read again, so those of abandoned commits take no memory.
async fn with_parts(shared: &Shared, mut entry: Entry) -> Result<Option<Entry>, Failed> {
    if let Head::Commit { parts, .. } = &entry.head
        && !parts.is_empty()
    {
        let mut body: Vec<u8> = Vec::new();
        for number in parts {
            let Some(part) = read(shared, *number).await? else { return Ok(None) };
            body.extend_from_slice(&part.body);
        }
        body.extend_from_slice(&entry.body);
        entry.body = body.into();
    }
    Ok(Some(entry))
}
