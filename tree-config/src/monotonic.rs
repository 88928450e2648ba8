//! A store that is checked for going back in time.
//!
//! Metadata can become another one behind its address: the process that keeps it is started in another folder or with
//! an earlier copy, an etcd is restored from a backup or emptied. A process that ran on would be told that colors which
//! have records do not exist, and would make others. [`Monotonic`] remembers of what it is told the facts that only
//! ever grow: which cluster it is, how many colors and replicas were numbered, and the view of each shard. Once the
//! store says less, nothing is asked of it any more but whether it is back. Epochs are left out: a holder whose epoch
//! is too low claims again, and nothing is lost by it.
//!
//! It relies on the store being linearizable: an answer is held against what was known when the question was asked.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use async_trait::async_trait;

use crate::key::{Key, Kind, Value};
use crate::metadata::{Changes, CommitError, Event, Metadata, Page, ReadError, Revision, Versioned, Watch};
use crate::transaction::Transaction;

/// A store that answers only as long as it knows what it knew. See the module.
pub struct Monotonic {
    shared: Arc<Shared>,
}

struct Shared {
    store: Arc<dyn Metadata>,
    /// How the store is brought back.
    advice: String,
    seen: Mutex<Seen>,
}

#[derive(Clone, Default)]
struct Seen {
    facts: BTreeMap<Key, Versioned>,
    /// What the store forgot, as long as it does not know it again.
    lost: Option<String>,
}

impl Monotonic {
    /// Holds `store` to what it says from now on. `advice` says how to bring back what it forgot: the end of a sentence,
    /// such as `put the newest copy of /var/flexlog back`.
    #[must_use]
    pub fn new(store: Arc<dyn Metadata>, advice: String) -> Self {
        Self { shared: Arc::new(Shared { store, advice, seen: Mutex::default() }) }
    }
}

/// What `found` lacks of what was known, human-readable.
fn lacks(known: &Value, found: &Value) -> Option<String> {
    match (known, found) {
        (Value::Cluster(known), Value::Cluster(found)) if known.id != found.id => {
            Some(format!("it is of cluster {}, and this process is of {}", found.id, known.id))
        }
        (Value::Cluster(known), Value::Cluster(found)) if found.next_color < known.next_color => {
            Some(format!("it knows {} colors, and knew {}", found.colors(), known.colors()))
        }
        (Value::Cluster(known), Value::Cluster(found)) if found.next_replica < known.next_replica => {
            Some(format!("it has numbered replicas below {}, and had below {}", found.next_replica, known.next_replica))
        }
        (Value::Shard(known), Value::Shard(found))
            if found.view.number < known.view.number
                || (found.view.number == known.view.number && found.view.members != known.view.members) =>
        {
            let (shard, number) = (known.shard, known.view.number);
            Some(format!("it has view {} of shard {shard}, and had another one, {number}", found.view.number))
        }
        _ => None,
    }
}

impl Shared {
    fn seen(&self) -> MutexGuard<'_, Seen> {
        // Nothing panics between two changes that belong together.
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn unavailable(&self, lost: &str) -> ReadError {
        let why = format!(
            "it went back: {lost}. Nothing is asked of it until it is the newest again: {}. What is known goes on",
            self.advice
        );
        ReadError::Unavailable { what: self.store.describe(), why }
    }

    /// The store forgot something.
    async fn lost<T>(&self, lost: String) -> Result<T, ReadError> {
        let error = self.unavailable(&lost);
        let is_news = self.seen().lost.replace(lost).is_none();
        if is_news {
            self.store.dispute().await;
        }
        Err(error)
    }

    /// Takes in what the store says under `key`, which was `known` when it was asked.
    async fn take(&self, key: &Key, known: Option<&Versioned>, found: Option<&Versioned>) -> Result<(), ReadError> {
        let lost = match (known, found) {
            (Some(_), None) => Some(format!("it has no record of {key} any more")),
            (Some(known), Some(found)) => lacks(&known.value, &found.value),
            (None, _) => None,
        };
        if let Some(lost) = lost {
            return self.lost(lost).await;
        }
        if let Some(found) = found {
            self.remember(key, found);
        }
        Ok(())
    }

    fn remember(&self, key: &Key, found: &Versioned) {
        if !matches!(key, Key::Cluster | Key::Shard(_)) {
            return;
        }
        let mut seen = self.seen();
        let known = seen.facts.get(key);
        // Answers may come in another order than they were given. Revisions do not tell: those of a store that went back and
        // on from there are lower, and may know more.
        if known.is_none_or(|known| lacks(&known.value, &found.value).is_none()) {
            seen.facts.insert(key.clone(), found.clone());
        }
    }

    /// Takes in what changed.
    async fn follow(&self, changes: &Changes) -> Result<(), ReadError> {
        for change in &changes.changes {
            // A read may have told more already.
            let known = self.seen().facts.get(&change.key).filter(|known| known.version < changes.revision).cloned();
            match &change.value {
                // These are never deleted, and all else that goes with them is no news of the cluster.
                None if matches!(change.key, Key::Cluster | Key::Shard(_) | Key::Position(_)) => {
                    return self.lost(format!("it has no record of {} any more", change.key)).await;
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

    /// Where the store had forgotten something: whether it knows it again.
    async fn check(&self) -> Result<(), ReadError> {
        if self.seen().lost.is_none() {
            return Ok(());
        }
        self.compare().await?;
        self.seen().lost = None;
        Ok(())
    }

    /// Holds all that is known against the store.
    async fn compare(&self) -> Result<(), ReadError> {
        let facts = self.seen().facts.clone();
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
        self.shared.store.describe()
    }

    async fn get(&self, key: &Key) -> Result<Option<Versioned>, ReadError> {
        self.shared.check().await?;
        let known = self.shared.seen().facts.get(key).cloned();
        let found = self.shared.store.get(key).await?;
        self.shared.take(key, known.as_ref(), found.as_ref()).await?;
        Ok(found)
    }

    async fn list(&self, kind: Kind, after: Option<&Key>, limit: usize) -> Result<Page, ReadError> {
        self.shared.check().await?;
        let known = if matches!(kind, Kind::Cluster | Kind::Shard) {
            self.shared.seen().facts.clone()
        } else {
            BTreeMap::new()
        };
        let page = self.shared.store.list(kind, after, limit).await?;
        for (key, found) in &page.entries {
            self.shared.take(key, known.get(key), Some(found)).await?;
        }
        Ok(page)
    }

    async fn commit(&self, transaction: Transaction) -> Result<Revision, CommitError> {
        self.shared.check().await.map_err(ReadError::of_commit)?;
        let kept = transaction.puts.iter().filter(|(key, _)| matches!(key, Key::Cluster | Key::Shard(_)));
        let kept: Vec<(Key, Value)> = kept.cloned().collect();
        let version = self.shared.store.commit(transaction).await?;
        for (key, value) in kept {
            self.shared.remember(&key, &Versioned { version, value });
        }
        Ok(version)
    }

    async fn watch(&self, after: Revision) -> Result<Box<dyn Watch>, ReadError> {
        self.shared.check().await?;
        let watch = self.shared.store.watch(after).await?;
        Ok(Box::new(Watched { shared: Arc::clone(&self.shared), watch, next: None }))
    }

    async fn dispute(&self) {
        self.shared.store.dispute().await;
    }
}

struct Watched {
    shared: Arc<Shared>,
    watch: Box<dyn Watch>,
    /// Kept until it was looked at, should the caller stop waiting.
    next: Option<Event>,
}

#[async_trait]
impl Watch for Watched {
    async fn next(&mut self) -> Result<Event, ReadError> {
        let event = match self.next.take() {
            Some(event) => event,
            None => self.watch.next().await?,
        };
        match self.next.insert(event) {
            Event::Changes(changes) => self.shared.follow(changes).await?,
            // As after a place that the store never reached.
            Event::Lagged { .. } => self.shared.compare().await?,
        }
        self.next.take().ok_or_else(|| self.shared.unavailable("it says nothing"))
    }
}
