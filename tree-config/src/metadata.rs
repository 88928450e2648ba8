//! The interface that every metadata backend implements.
//!
//! A store offers compare-and-set transactions and watches. Transactions are totally ordered, and each has exactly one
//! [`Revision`]. Backends MUST provide every guarantee documented here. The `conformance` suite tests those that are
//! externally observable.

use std::fmt;

use async_trait::async_trait;
use flexlog_protocol::{Color, ShardId};
use serde::{Deserialize, Serialize};

use crate::key::{Key, Kind, Value};
use crate::transaction::{Transaction, TransactionError};

/// The index of a transaction in a store's history. Revision 0 precedes the first transaction.
///
/// The *version* of a key is the revision that last wrote it, so a key that is deleted and recreated never reuses a
/// version.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
pub struct Revision(pub u64);

impl Revision {
    /// The following revision.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A value and its version.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Versioned {
    /// The revision that last wrote the value.
    pub version: Revision,
    /// The stored value.
    pub value: Value,
}

/// One page of a listing.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Page {
    /// The entries, in ascending key order.
    pub entries: Vec<(Key, Versioned)>,
    /// The revision at which the whole page was read.
    pub revision: Revision,
}

/// A put or delete of one key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Change {
    /// The key.
    pub key: Key,
    /// The new value, or `None` if the key was deleted.
    pub value: Option<Value>,
}

/// The changes made by one transaction.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Changes {
    /// The transaction's revision, which is the new version of every key that it put.
    pub revision: Revision,
    /// The changes in transaction order, puts first. Deletes of absent keys are omitted.
    pub changes: Vec<Change>,
}

/// An event delivered to a watcher.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Event {
    /// The next transaction in revision order.
    Changes(std::sync::Arc<Changes>),
    /// The watcher fell behind the retained history, or asked for a revision that the store has not reached. It has
    /// missed the changes up to `revision` and MUST reread the keys that it needs. The watch continues after
    /// `revision`.
    Lagged {
        /// The newest revision.
        revision: Revision,
    },
}

/// A read or a watch failed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "kebab-case")]
pub enum ReadError {
    /// The store has failed or was closed. Reopen it.
    #[error("{what} cannot be read: {why}")]
    Unavailable {
        /// A description of the store.
        what: String,
        /// The cause and a next step.
        why: String,
    },
    /// The limit on watchers has been reached.
    #[error("{what} has {limit} watchers, its limit: close one")]
    TooManyWatchers {
        /// A description of the store.
        what: String,
        /// The maximum number of watchers.
        limit: usize,
    },
}

impl ReadError {
    /// Converts this into the error of a transaction that was never sent because a preceding read failed.
    pub(crate) fn of_commit(self) -> CommitError {
        match self {
            Self::Unavailable { what, why } => CommitError::Unavailable { what, why },
            Self::TooManyWatchers { ref what, .. } => {
                CommitError::Unavailable { what: what.clone(), why: self.to_string() }
            }
        }
    }
}

/// A transaction failed, or its outcome is unknown.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "kebab-case")]
pub enum CommitError {
    /// A condition did not hold. Nothing was changed; read the current state before retrying.
    #[error("{key} was changed by another transaction")]
    Conflict {
        /// The key of the first failed condition, in transaction order.
        key: Key,
    },
    /// The transaction is invalid. Nothing was changed. This variant is never serialized, because each process
    /// validates locally.
    #[serde(skip)]
    #[error(transparent)]
    Invalid(#[from] TransactionError),
    /// The store rejected the transaction but is still running. Nothing was changed; a retry may succeed.
    #[error("{what} could not accept the change: {why}")]
    Refused {
        /// A description of the store.
        what: String,
        /// The cause and a next step.
        why: String,
    },
    /// The store no longer accepts transactions. Nothing was changed.
    #[error("{what} takes no changes: {why}")]
    Unavailable {
        /// A description of the store.
        what: String,
        /// The cause and a next step.
        why: String,
    },
    /// The transaction may or may not have committed. The caller MUST allow for both outcomes until it reads the result
    /// back.
    #[error("{what}: it is not known whether the change was made: {why}")]
    Unknown {
        /// A description of the store.
        what: String,
        /// The cause and a next step.
        why: String,
    },
}

/// A store of the cluster's metadata.
///
/// All methods are linearizable: one that starts after another has returned sees what that one saw or did.
#[async_trait]
pub trait Metadata: Send + Sync {
    /// Describes the store for messages, such as `the metadata in ./flexlog-data/metadata`.
    fn describe(&self) -> String;

    /// Returns the value of `key`, or `None` if the key is absent.
    ///
    /// The result MUST be durable: a crash never undoes a value that was returned.
    ///
    /// # Errors
    /// Any [`ReadError`]. While a transaction is in doubt, the store MUST fail reads rather than return the state
    /// without it.
    async fn get(&self, key: &Key) -> Result<Option<Versioned>, ReadError>;

    /// Lists the keys of `kind` that sort after `after`, in ascending order. Returns at most `limit` entries, and never
    /// more than [`MAX_PAGE`].
    ///
    /// A backend may return a shorter page to bound its size, so only an empty page marks the end. Each page is read at
    /// one revision, which may differ between pages. To follow a listing without a gap, call [`Metadata::watch`] with
    /// the revision of the *first* page, and detect duplicates by their versions. An `after` of another kind is
    /// compared in the normal key order.
    ///
    /// # Errors
    /// As [`Metadata::get`].
    async fn list(&self, kind: Kind, after: Option<&Key>, limit: usize) -> Result<Page, ReadError>;

    /// The ids of the colors on a shard, deleted ones included, ascending.
    ///
    /// # Errors
    /// As [`Metadata::get`].
    async fn colors_of(&self, shard: ShardId) -> Result<Vec<Color>, ReadError> {
        let (mut colors, mut after) = (Vec::new(), None);
        loop {
            let page = self.list(Kind::Color, after.as_ref(), MAX_PAGE).await?;
            let Some((last, _)) = page.entries.last() else { return Ok(colors) };
            after = Some(last.clone());
            colors.extend(page.entries.iter().filter_map(|(_, found)| match &found.value {
                Value::Color(record) if record.shards.contains(&shard) => Some(record.color),
                _ => None,
            }));
        }
    }

    /// Applies all changes of a transaction if all its conditions hold. Returns its revision, which is the new version
    /// of every key that it put.
    ///
    /// When this returns `Ok` the changes MUST be durable and visible to every later read. No other transaction comes
    /// between its conditions and its changes. Dropping the future leaves the outcome unknown.
    ///
    /// # Errors
    /// Any [`CommitError`]. On every one but [`CommitError::Unknown`] the store MUST be as if the transaction had never
    /// been sent, now and after a crash.
    async fn commit(&self, transaction: Transaction) -> Result<Revision, CommitError>;

    /// Watches all transactions after the revision `after`, in order. Any gap is reported.
    ///
    /// # Errors
    /// Any [`ReadError`].
    async fn watch(&self, after: Revision) -> Result<Box<dyn Watch>, ReadError>;

    /// Reports to the store's server, if it has one, that the store has lost data. The server may then stop serving.
    async fn dispute(&self) {}
}

/// The retry delay after `tries` earlier failures. It starts at 20 ms and doubles up to 500 ms.
#[cfg(any(feature = "etcd", feature = "served"))]
pub(crate) fn backoff(tries: u32) -> std::time::Duration {
    flexlog_protocol::backoff::Backoff::from_micros(20_000, 500_000).delay(tries)
}

/// The maximum number of entries in a [`Page`].
pub const MAX_PAGE: usize = 4096;

/// A stream of a store's changes, in revision order.
///
/// The retained history is bounded. A watcher that falls too far behind receives [`Event::Lagged`].
#[async_trait]
pub trait Watch: Send {
    /// Waits for the next event. Cancel safe: dropping the future loses no event.
    ///
    /// # Errors
    /// Any [`ReadError`], which ends the watch.
    async fn next(&mut self) -> Result<Event, ReadError>;
}
