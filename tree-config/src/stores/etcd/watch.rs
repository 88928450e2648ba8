//! Watches the changes under the prefix.

use std::collections::VecDeque;
use std::sync::Arc;

use async_trait::async_trait;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep};
use tonic::{Code, Streaming};

use super::api::{WatchCreateRequest, WatchResponse, event};
use super::rpc::judge;
use super::{Shared, revision, to_revision};
use crate::metadata::{Change, Changes, Event, ReadError, Revision, Watch, backoff};

/// A watch over an etcd stream, which resumes after a disconnect.
pub(super) struct Watcher {
    shared: Arc<Shared>,
    /// Counts this watch against the limit on watchers.
    _place: OwnedSemaphorePermit,
    /// All changes up to this revision have been delivered or are in `ready`.
    seen: Revision,
    /// Undelivered events, from at most one etcd response.
    ready: VecDeque<Event>,
    /// `None` before the first use and after a disconnect.
    stream: Option<Streaming<WatchResponse>>,
}

impl Watcher {
    /// Creates a watch of the changes after `after`. `newest` is etcd's current revision.
    pub(super) fn new(shared: Arc<Shared>, place: OwnedSemaphorePermit, after: Revision, newest: Revision) -> Self {
        let mut watcher = Self { shared, _place: place, seen: after, ready: VecDeque::new(), stream: None };
        watcher.look_ahead(newest);
        watcher
    }

    /// Reports a lag if etcd is behind this watch, as happens after a restore from a backup.
    fn look_ahead(&mut self, newest: Revision) {
        if self.seen > newest {
            self.lag(newest);
        }
    }

    fn lag(&mut self, revision: Revision) {
        self.seen = revision;
        self.ready.push_back(Event::Lagged { revision });
        self.stream = None;
    }

    async fn skip_to_newest(&mut self) -> Result<(), ReadError> {
        self.stream = None;
        let newest = self.shared.newest().await?;
        self.lag(newest);
        Ok(())
    }

    /// Opens the stream after the last seen revision. If etcd has not reached it, queues a lag event in `ready`
    /// instead.
    async fn connect(&mut self) -> Result<(), ReadError> {
        let newest = self.shared.newest().await?;
        self.look_ahead(newest);
        if !self.ready.is_empty() {
            return Ok(());
        }
        let (from, to) = self.shared.keys.all();
        let start_revision = i64::try_from(self.seen.next().0).unwrap_or(i64::MAX);
        let range =
            WatchCreateRequest { key: from.into(), range_end: to.into(), start_revision, progress_notify: true };
        let stream = self.shared.rpc.watch(range).await;
        self.stream = Some(stream.map_err(|fault| self.shared.unavailable(fault))?);
        Ok(())
    }

    /// Converts an etcd response into events.
    async fn take(&mut self, response: &WatchResponse) -> Result<(), ReadError> {
        if response.compact_revision > 0 || response.canceled {
            // The next revisions were compacted, or etcd cancelled the watch.
            return self.skip_to_newest().await;
        }
        let (gate, place) = (self.shared.keys.gate(), self.shared.keys.place());
        let events = response.events.iter().filter_map(|event| Some((event.kv.as_ref()?, event.kind())));
        let news: Vec<_> =
            events.filter(|(kv, _)| to_revision(kv.mod_revision) > self.seen && kv.key != gate).collect();
        // All events of a revision arrive in one response.
        for transaction in news.chunk_by(|(a, _), (b, _)| a.mod_revision == b.mod_revision) {
            let mut changes = Vec::new();
            for (kv, kind) in transaction.iter().filter(|(kv, _)| kv.key != place) {
                let key = self.shared.key(&kv.key)?;
                let value = if *kind == event::Kind::Put { Some(self.shared.versioned(kv)?.value) } else { None };
                changes.push(Change { key, value });
            }
            let revision = to_revision(transaction[0].0.mod_revision);
            self.ready.push_back(Event::Changes(Arc::new(Changes { revision, changes })));
        }
        // A response without events is a progress notification. One with events is complete up to its last event.
        let told = match response.events.last().and_then(|event| event.kv.as_ref()) {
            Some(kv) => kv.mod_revision,
            None if response.created => 0,
            None => revision(response.header),
        };
        self.seen = self.seen.max(to_revision(told));
        Ok(())
    }
}

#[async_trait]
impl Watch for Watcher {
    async fn next(&mut self) -> Result<Event, ReadError> {
        // When the current outage began.
        let mut broken: Option<Instant> = None;
        let mut tries = 0;
        loop {
            if let Some(event) = self.ready.pop_front() {
                return Ok(event);
            }
            let failure = match &mut self.stream {
                None => {
                    broken.get_or_insert_with(Instant::now);
                    self.connect().await.err()
                }
                Some(stream) => match stream.message().await {
                    Ok(Some(response)) => {
                        broken = None;
                        self.take(&response).await?;
                        continue;
                    }
                    // The response exceeds the size limit. Report a lag, so that the caller rereads.
                    Err(status) if status.code() == Code::OutOfRange => {
                        self.skip_to_newest().await?;
                        continue;
                    }
                    ended => {
                        self.stream = None;
                        ended.err().map(|error| self.shared.unavailable(judge(&error)))
                    }
                },
            };
            let Some(error) = failure else { continue };
            if broken.get_or_insert_with(Instant::now).elapsed() >= self.shared.rpc.patience {
                return Err(error);
            }
            sleep(backoff(tries)).await;
            tries += 1;
        }
    }
}
