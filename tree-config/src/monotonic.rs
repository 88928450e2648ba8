//! Detects that a metadata store has been rolled back or replaced.
//!
//! The metadata at an address can be replaced: its host restarts with another folder or an older copy, or etcd is
//! restored from a backup or wiped. A process that kept running would then find that colors with records do not exist,
//! and would create new ones. [`Monotonic`] remembers the values that must never regress: the cluster id, the color and
//! replica counters, each shard's view, and the version of the access policy. After a regression, requests fail until
//! the store has recovered. Epochs are not tracked, because a holder whose epoch is too low claims again without loss.
//!
//! This relies on a linearizable store: each response is compared with what was known when its request was sent.

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use parking_lot::Mutex;

use crate::key::{Key, Kind, Value};
use crate::metadata::{Changes, CommitError, Event, Metadata, Page, ReadError, Revision, Versioned, Watch};
use crate::transaction::Transaction;

/// Wraps a metadata store, and refuses to answer while that store lacks data that it has returned before.
#[derive(Clone)]
pub struct Monotonic {
    store: Arc<dyn Metadata>,
    /// Recovery advice for error messages.
    advice: String,
    /// Shared with its watches.
    seen: Arc<Mutex<Seen>>,
}

#[derive(Default)]
struct Seen {
    facts: BTreeMap<Key, Versioned>,
    /// Whether the store has regressed and not yet recovered.
    is_behind: bool,
}

/// Describes how `found` has regressed from `known`, if it has.
fn lacks(known: &Value, found: &Value) -> Option<String> {
    match (known, found) {
        (Value::Cluster(known), Value::Cluster(found)) if known.id != found.id => {
            Some(format!("it is of cluster {}, and this process is of {}", found.id, known.id))
        }
        (Value::Cluster(known), Value::Cluster(found)) if found.next_color < known.next_color => {
            Some(format!("it has {} colors, but had {} before", found.colors(), known.colors()))
        }
        (Value::Cluster(known), Value::Cluster(found)) if found.next_replica < known.next_replica => {
            Some(format!("its next replica id is {}, but was {} before", found.next_replica, known.next_replica))
        }
        (Value::Access(known), Value::Access(found)) if found.version < known.version => {
            Some(format!("it has version {} of the rights, but had {} before", found.version, known.version))
        }
        (Value::Cluster(known), Value::Cluster(found)) if found.format < known.format => {
            Some("it is from before an upgrade".to_owned())
        }
        (Value::Shard(known), Value::Shard(found))
            if found.view.number < known.view.number
                || (found.view.number == known.view.number && found.view.members != known.view.members) =>
        {
            let (shard, number) = (known.shard, known.view.number);
            Some(format!(
                "it has view {} of shard {shard}, but had a different view {number} before",
                found.view.number
            ))
        }
        _ => None,
    }
}

impl Monotonic {
    /// Wraps `store` and checks all its responses from now on. `advice` is the clause in the error message that says
    /// how to recover, such as `put the newest copy of /var/flexlog back`.
    #[must_use]
    pub fn new(store: Arc<dyn Metadata>, advice: String) -> Self {
        Self { store, advice, seen: Arc::default() }
    }

    /// Wraps another client of the same store. Each refuses a store that lacks what the other has seen.
    #[must_use]
    pub fn beside(&self, store: Arc<dyn Metadata>) -> Self {
        Self { store, ..self.clone() }
    }

    /// Records a regression, disputes the store the first time, and returns the error.
    async fn lost(&self, lost: &str) -> Result<(), ReadError> {
        let was_behind = std::mem::replace(&mut self.seen.lock().is_behind, true);
        if !was_behind {
            self.store.dispute().await;
        }
        let why = format!(
            "it went back: {lost}. Metadata requests fail until it is up to date: {}. Cached metadata stays in use",
            self.advice
        );
        Err(ReadError::Unavailable { what: self.store.describe(), why })
    }

    /// Checks and remembers the value read for `key`. `known` is the value remembered when the request was sent.
    async fn take(&self, key: &Key, known: Option<&Versioned>, found: Option<&Versioned>) -> Result<(), ReadError> {
        match (known, found) {
            (None, None) => {}
            (Some(_), None) => self.lost(&format!("it has no record of {key} any more")).await?,
            (_, Some(found)) => match known.and_then(|known| lacks(&known.value, &found.value)) {
                Some(lost) => self.lost(&lost).await?,
                None => self.remember(key, found),
            },
        }
        Ok(())
    }

    fn remember(&self, key: &Key, found: &Versioned) {
        if !matches!(key, Key::Cluster | Key::Shard(_) | Key::Access) {
            return;
        }
        let mut seen = self.seen.lock();
        let known = seen.facts.get(key);
        // Responses may be reordered. Compare contents, not revisions: a store that was rolled back and then written
        // again can hold newer data at a lower revision.
        if known.is_none_or(|known| lacks(&known.value, &found.value).is_none()) {
            seen.facts.insert(key.clone(), found.clone());
        }
    }

    /// Checks and remembers the changes of a watch event.
    async fn follow(&self, changes: &Changes) -> Result<(), ReadError> {
        for change in &changes.changes {
            // A read may already have returned a newer version.
            let known =
                self.seen.lock().facts.get(&change.key).filter(|known| known.version < changes.revision).cloned();
            match &change.value {
                // These keys are never deleted in normal operation, so the rest of this event cannot be trusted either.
                None if matches!(change.key, Key::Cluster | Key::Shard(_) | Key::Position(_)) => {
                    return self.lost(&format!("it has no record of {} any more", change.key)).await;
                }
                None => {}
                Some(value) => {
                    let found = Versioned { version: changes.revision, value: value.clone() };
                    self.take(&change.key, known.as_ref(), Some(&found)).await?;
                }
            }
        }
        Ok(())
    }

    /// Fails if the store has regressed and has not recovered since.
    async fn check(&self) -> Result<(), ReadError> {
        if self.seen.lock().is_behind {
            self.compare().await?;
            self.seen.lock().is_behind = false;
        }
        Ok(())
    }

    /// Compares every remembered value with the store.
    async fn compare(&self) -> Result<(), ReadError> {
        let facts = self.seen.lock().facts.clone();
        for (key, known) in &facts {
            let found = self.store.get(key).await?;
            self.take(key, Some(known), found.as_ref()).await?;
        }
        Ok(())
    }
}

#[async_trait]
impl Metadata for Monotonic {
    fn describe(&self) -> String {
        self.store.describe()
    }

    async fn get(&self, key: &Key) -> Result<Option<Versioned>, ReadError> {
        self.check().await?;
        let known = self.seen.lock().facts.get(key).cloned();
        let found = self.store.get(key).await?;
        self.take(key, known.as_ref(), found.as_ref()).await?;
        Ok(found)
    }

    async fn list(&self, kind: Kind, after: Option<&Key>, limit: usize) -> Result<Page, ReadError> {
        self.check().await?;
        let known =
            if matches!(kind, Kind::Cluster | Kind::Shard) { self.seen.lock().facts.clone() } else { BTreeMap::new() };
        let page = self.store.list(kind, after, limit).await?;
        for (key, found) in &page.entries {
            self.take(key, known.get(key), Some(found)).await?;
        }
        Ok(page)
    }

    async fn commit(&self, transaction: Transaction) -> Result<Revision, CommitError> {
        self.check().await.map_err(ReadError::of_commit)?;
        let kept = transaction.puts.iter().filter(|(key, _)| matches!(key, Key::Cluster | Key::Shard(_) | Key::Access));
        let kept: Vec<(Key, Value)> = kept.cloned().collect();
        let version = self.store.commit(transaction).await?;
        for (key, value) in kept {
            self.remember(&key, &Versioned { version, value });
        }
        Ok(version)
    }

    async fn watch(&self, after: Revision) -> Result<Box<dyn Watch>, ReadError> {
        self.check().await?;
        let watch = self.store.watch(after).await?;
        Ok(Box::new(Watched { store: self.clone(), watch, next: None }))
    }

    async fn dispute(&self) {
        self.store.dispute().await;
    }
}

struct Watched {
    store: Monotonic,
    watch: Box<dyn Watch>,
    /// The event being checked, saved in case the caller drops the future.
    next: Option<Event>,
}

#[async_trait]
impl Watch for Watched {
    async fn next(&mut self) -> Result<Event, ReadError> {
        let event = match self.next.take() {
            Some(event) => event,
            None => self.watch.next().await?,
        };
        match self.next.insert(event.clone()) {
            Event::Changes(changes) => self.store.follow(changes).await?,
            // A store that was rolled back past the watched revision also reports a lag.
            Event::Lagged { .. } => self.store.compare().await?,
        }
        self.next = None;
        Ok(event)
    }
}
