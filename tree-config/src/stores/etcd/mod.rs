//! A metadata store in an etcd cluster, under a key prefix.
//!
//! Each record is one etcd key (see `keys`), with the same JSON as in the embedded store. An extra key, the *gate*,
//! holds the format version ([`crate::record::FORMAT_VERSION`]). Every read and transaction checks it, so no release
//! misreads another format. The gate also fences commits in doubt, which etcd could otherwise apply long after the
//! caller timed out. Every transaction is conditional on the last seen revision of the gate, and after a lost response
//! this store rewrites the gate before its next read. The lost transaction is then either visible or can never commit.
//! Other clients of the prefix notice the new gate revision and retry their transactions.
//!
//! When etcd is out of space, it serves reads but refuses every transaction that contains a write, even in a branch
//! that is not taken. This store therefore avoids needless writes, and allows reads despite a commit in doubt: that
//! commit cannot be applied while etcd is full, and the gate is rewritten once there is space.
//!
//! A version is etcd's mod_revision. Revisions have gaps, because other prefixes and the gate also consume them.
//!
//! Requires a tokio runtime with the I/O and time drivers. Each request has a timeout, and each call retries until its
//! deadline, at other endpoints if there are several. TLS to etcd is not supported yet.

mod api;
mod keys;
mod rpc;
#[cfg(test)]
mod tests;
mod watch;

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::Instant;

use crate::key::{Key, Kind, Value};
use crate::metadata::{CommitError, MAX_PAGE, Metadata, Page, ReadError, Revision, Versioned, Watch};
use crate::record::{FORMAT_VERSION, FORMATS};
use crate::transaction::{MAX_OPERATIONS, Transaction};
use api::{Compare, KeyValue, RangeRequest, RequestOp, ResponseHeader, ResponseOp, TxnRequest, TxnResponse};
use keys::Keys;
use rpc::{Fault, Rpc};
use watch::Watcher;

/// The maximum number of concurrent watchers.
const MAX_WATCHERS: usize = 1024;
const _: () = assert!(FORMATS.oldest == FORMATS.newest, "a gate of an older format is rewritten in `Shared::begin`");
// The gate adds one condition to the caller's, and etcd allows 128 by default.
const _: () = assert!(MAX_OPERATIONS < 128);

/// Connection settings for etcd.
#[derive(Clone, Debug)]
pub struct Options {
    /// etcd's client endpoints, each as `http://host:port`.
    pub endpoints: Vec<String>,
    /// The prefix of all keys, such as `flexlog/demo`. Clusters with different prefixes can share one etcd.
    pub prefix: String,
    /// The timeout of a single request.
    pub timeout: Duration,
    /// The total time allowed for a call, including retries.
    pub patience: Duration,
}

impl Options {
    /// Creates options with the default timeouts: 2 s per request and 5 s per call.
    #[must_use]
    pub fn new(endpoints: impl IntoIterator<Item = impl Into<String>>, prefix: impl Into<String>) -> Self {
        Self {
            endpoints: endpoints.into_iter().map(Into::into).collect(),
            prefix: prefix.into(),
            timeout: Duration::from_secs(2),
            patience: Duration::from_secs(5),
        }
    }
}

/// The etcd store could not be opened.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum OpenError {
    /// The options are invalid.
    #[error("{what} cannot be opened: {why}")]
    Options {
        /// A description of the store.
        what: String,
        /// Which option, and what to write instead.
        why: String,
    },
    /// The metadata is unreadable or has an unsupported format.
    #[error(transparent)]
    Read(#[from] ReadError),
}

/// A metadata store in an etcd cluster, under a key prefix.
pub struct Etcd {
    shared: Arc<Shared>,
}

struct Shared {
    rpc: Rpc,
    keys: Keys,
    what: String,
    /// The last seen mod_revision of the gate.
    gate: AtomicI64,
    /// The number of commits that have been in doubt. `settled` counts those that are resolved.
    doubts: AtomicU64,
    settled: Mutex<u64>,
    watchers: Arc<Semaphore>,
}

impl Etcd {
    /// Opens the metadata under the prefix, and writes the format version if there is none yet.
    ///
    /// # Errors
    /// Any [`OpenError`].
    pub async fn open(options: Options) -> Result<Self, OpenError> {
        let what = format!("the metadata in etcd at {} under '{}'", options.endpoints.join(", "), options.prefix);
        let wrong = |why: String| OpenError::Options { what: what.clone(), why };
        let keys = Keys::new(&options.prefix).map_err(wrong)?;
        let rpc = Rpc::new(&options).map_err(wrong)?;
        let shared = Arc::new(Shared {
            rpc,
            keys,
            what,
            gate: AtomicI64::new(0),
            doubts: AtomicU64::new(0),
            settled: Mutex::new(0),
            watchers: Arc::new(Semaphore::new(MAX_WATCHERS)),
        });
        shared.begin().await?;
        Ok(Self { shared })
    }
}

/// A guard that counts a commit as in doubt when dropped, unless `is_over` is set. It covers both transport errors and
/// cancellation.
struct Doubt<'a> {
    shared: &'a Shared,
    is_over: bool,
}

impl Drop for Doubt<'_> {
    fn drop(&mut self) {
        if !self.is_over {
            self.shared.doubts.fetch_add(1, Ordering::SeqCst);
        }
    }
}

fn revision(header: Option<ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

fn to_revision(raw: i64) -> Revision {
    // etcd's revisions are never negative.
    Revision(u64::try_from(raw).unwrap_or(0))
}

impl Shared {
    fn unavailable(&self, why: impl ToString) -> ReadError {
        ReadError::Unavailable { what: self.what.clone(), why: why.to_string() }
    }

    fn deadline(&self) -> Instant {
        Instant::now() + self.rpc.patience
    }

    fn format() -> String {
        FORMAT_VERSION.to_string()
    }

    /// Checks the gate, creating it if it is absent.
    async fn begin(&self) -> Result<(), ReadError> {
        let gate = self.keys.gate();
        let found = self.repeat(TxnRequest::always(vec![RequestOp::get(gate.clone())]), self.deadline()).await?;
        if found.responses.iter().all(|answer| answer.kvs().is_empty()) {
            let compare = vec![Compare::mod_revision(gate.clone(), 0)];
            let put = TxnRequest { compare, ..TxnRequest::always(vec![RequestOp::put(gate, Self::format())]) };
            // Safe to retry: the condition fails once the gate exists.
            self.repeat(put, self.deadline()).await?;
        }
        self.newest().await.map(drop)
    }

    /// Sends an idempotent transaction, retrying until the deadline.
    async fn repeat(&self, txn: TxnRequest, deadline: Instant) -> Result<TxnResponse, ReadError> {
        self.rpc.txn(txn, deadline, Fault::may_go_well_later).await.map_err(|fault| self.unavailable(fault))
    }

    /// Validates the gate's format version, and remembers its revision.
    fn check_gate(&self, kvs: &[KeyValue]) -> Result<(), ReadError> {
        let Some(kv) = kvs.first() else {
            return Err(self.unavailable(
                "its format mark is gone: was it deleted, or is this a different etcd? Restore a backup, or create a \
                 new cluster",
            ));
        };
        let found = str::from_utf8(&kv.value).ok().and_then(|text| text.parse().ok());
        let found = found.ok_or_else(|| self.unavailable("its format mark is invalid: restore a backup"))?;
        FORMATS.check(found).map_err(|unknown| self.unavailable(format!("its records have {unknown}")))?;
        // Storing a stale revision is harmless: the next transaction fails its condition and reads the current one.
        self.gate.store(kv.mod_revision, Ordering::SeqCst);
        Ok(())
    }

    /// Resolves all commits in doubt by rewriting the gate. Returns the fault if that must wait until etcd has space.
    async fn settle(&self, deadline: Instant) -> Result<Option<Fault>, ReadError> {
        let late = || self.unavailable("an earlier change is in doubt, and etcd does not answer: check etcd");
        let doubts = self.doubts.load(Ordering::SeqCst);
        let mut settled = tokio::time::timeout_at(deadline, self.settled.lock()).await.map_err(|_| late())?;
        // Another task may have resolved them while this one waited for the lock.
        if *settled >= doubts {
            return Ok(None);
        }
        let doubts = self.doubts.load(Ordering::SeqCst);
        // The write is conditional, so that it never overwrites another release's format version.
        let gate = self.keys.gate();
        let txn = TxnRequest {
            compare: vec![Compare::value(gate.clone(), Self::format())],
            success: vec![RequestOp::put(gate.clone(), Self::format())],
            failure: vec![RequestOp::get(gate)],
        };
        // The write is safe to retry.
        let response = match self.rpc.txn(txn, deadline, Fault::may_go_well_later).await {
            Ok(response) => response,
            Err(full @ Fault::Full(_)) => return Ok(Some(full)),
            Err(fault) => {
                return Err(self.unavailable(format!(
                    "an earlier change is in doubt, and reads fail until its outcome is known: {fault}"
                )));
            }
        };
        if response.succeeded {
            self.gate.store(revision(response.header), Ordering::SeqCst);
        } else if let Some(found) = response.responses.first() {
            self.check_gate(found.kvs())?;
        }
        *settled = doubts;
        Ok(None)
    }

    /// Reads the gate, and a key or a range at the same revision.
    async fn read(&self, range: Option<RequestOp>) -> Result<Page, ReadError> {
        let deadline = self.deadline();
        self.settle(deadline).await?;
        let operations: Vec<_> = [RequestOp::get(self.keys.gate())].into_iter().chain(range).collect();
        let response = self.repeat(TxnRequest::always(operations), deadline).await?;
        let mut entries = Vec::new();
        for (i, answer) in response.responses.iter().enumerate() {
            let Some(found) = &answer.range else {
                return Err(self.unavailable("unexpected response: check that the endpoints are etcd servers"));
            };
            if i == 0 {
                self.check_gate(&found.kvs)?;
                continue;
            }
            for kv in &found.kvs {
                entries.push((self.key(&kv.key)?, self.versioned(kv)?));
            }
        }
        Ok(Page { entries, revision: to_revision(revision(response.header)) })
    }

    async fn newest(&self) -> Result<Revision, ReadError> {
        Ok(self.read(None).await?.revision)
    }

    async fn get(&self, key: &Key) -> Result<Option<Versioned>, ReadError> {
        let mut page = self.read(Some(RequestOp::get(self.keys.of(key)))).await?;
        Ok(page.entries.pop().map(|(_, found)| found))
    }

    /// Whether a transaction that etcd has finished processing may have been applied. It was not if a key that it
    /// writes is still at the version in its condition.
    async fn was_done(&self, transaction: &Transaction) -> bool {
        let written =
            |key: &Key| transaction.puts.iter().any(|(put, _)| put == key) || transaction.deletes.contains(key);
        let Some((key, wanted)) = transaction.conditions.iter().find(|(key, _)| written(key)) else { return true };
        !self.get(key).await.is_ok_and(|found| found.map(|found| found.version) == *wanted)
    }

    fn key(&self, name: &[u8]) -> Result<Key, ReadError> {
        self.keys.parse(name).ok_or_else(|| {
            let name = String::from_utf8_lossy(name);
            self.unavailable(format!(
                "it has a key '{name}' that FlexLog did not write: delete it, or use another prefix"
            ))
        })
    }

    fn versioned(&self, kv: &KeyValue) -> Result<Versioned, ReadError> {
        let key = self.key(&kv.key)?;
        let bad = |why: String| self.unavailable(format!("the value of {key} is invalid ({why}): restore a backup"));
        let value: Value = serde_json::from_slice(&kv.value).map_err(|e| bad(e.to_string()))?;
        if !value.belongs_under(&key) {
            return Err(bad("the record does not match its key".to_owned()));
        }
        value.check().map_err(|e| bad(e.to_string()))?;
        Ok(Versioned { version: to_revision(kv.mod_revision), value })
    }

    /// Encodes a transaction for etcd, adding the condition that the gate is at revision `gate`.
    fn txn(&self, transaction: &Transaction, gate: i64) -> Result<TxnRequest, String> {
        let mut compares = vec![Compare::mod_revision(self.keys.gate(), gate)];
        // These reads run on failure, to identify the failed condition.
        let mut reads = vec![RequestOp::get(self.keys.gate())];
        for (key, wanted) in &transaction.conditions {
            let name = self.keys.of(key);
            // A mod_revision of 0 would match an absent key, so map version 0 and out-of-range versions to one that
            // never matches.
            let wanted = match wanted {
                None => 0,
                Some(Revision(0)) => i64::MAX,
                Some(version) => i64::try_from(version.0).unwrap_or(i64::MAX),
            };
            compares.push(Compare::mod_revision(name.clone(), wanted));
            reads.push(RequestOp::range(RangeRequest { key: name.into(), keys_only: true, ..RangeRequest::default() }));
        }
        let mut operations = Vec::new();
        for (key, value) in &transaction.puts {
            let json = serde_json::to_vec(value).map_err(|e| format!("{key} cannot be serialized: {e}"))?;
            operations.push(RequestOp::put(self.keys.of(key), json));
        }
        operations.extend(transaction.deletes.iter().map(|key| RequestOp::delete(self.keys.of(key))));
        if transaction.puts.is_empty() {
            // Deleting absent keys creates no revision in etcd, so force one with a dummy write.
            operations.push(RequestOp::put(self.keys.place(), ""));
        }
        Ok(TxnRequest { compare: compares, success: operations, failure: reads })
    }
}

#[async_trait]
impl Metadata for Etcd {
    fn describe(&self) -> String {
        self.shared.what.clone()
    }

    async fn get(&self, key: &Key) -> Result<Option<Versioned>, ReadError> {
        self.shared.get(key).await
    }

    async fn list(&self, kind: Kind, after: Option<&Key>, limit: usize) -> Result<Page, ReadError> {
        let (from, to) = self.shared.keys.range(kind, after);
        // etcd treats a limit of 0 as unlimited, and an empty range as a single key.
        let is_empty = limit == 0 || from >= to;
        let limit = limit.min(MAX_PAGE) as i64;
        let range = RangeRequest { key: from.into(), range_end: to.into(), limit, keys_only: false };
        self.shared.read((!is_empty).then(|| RequestOp::range(range))).await
    }

    async fn commit(&self, transaction: Transaction) -> Result<Revision, CommitError> {
        transaction.check()?;
        let shared = &*self.shared;
        let what = || shared.what.clone();
        let refused = |why| CommitError::Refused { what: what(), why };
        let deadline = shared.deadline();
        loop {
            // Resolve commits in doubt first, or one of them could be applied after this one.
            if let Some(full) = shared.settle(deadline).await.map_err(ReadError::of_commit)? {
                return Err(refused(full.to_string()));
            }
            let txn = shared.txn(&transaction, shared.gate.load(Ordering::SeqCst)).map_err(refused)?;
            let mut doubt = Doubt { shared, is_over: false };
            let outcome = shared.rpc.txn(txn, deadline, Fault::was_not_sent).await;
            doubt.is_over = !matches!(outcome, Err(Fault::InDoubt(_)));
            drop(doubt);
            let response = match outcome {
                Ok(response) => response,
                Err(fault) => {
                    let why = fault.to_string();
                    return Err(match fault {
                        Fault::NotSent(_) => CommitError::Unavailable { what: what(), why },
                        Fault::Refused(_) => refused(why),
                        Fault::Full(_) if !shared.was_done(&transaction).await => refused(why),
                        Fault::InDoubt(_) | Fault::Full(_) => CommitError::Unknown { what: what(), why },
                    });
                }
            };
            if response.succeeded {
                return Ok(to_revision(revision(response.header)));
            }
            // The responses are in the order of the conditions, starting with the gate.
            let mut found = response.responses.iter().map(ResponseOp::kvs);
            let before = shared.gate.load(Ordering::SeqCst);
            shared.check_gate(found.next().unwrap_or(&[])).map_err(ReadError::of_commit)?;
            for ((key, wanted), found) in transaction.conditions.iter().zip(found) {
                if found.first().map(|kv| to_revision(kv.mod_revision)) != *wanted {
                    return Err(CommitError::Conflict { key: key.clone() });
                }
            }
            // Only the gate's condition failed. Retry with its new revision.
            if Instant::now() >= deadline {
                let why =
                    format!("its format mark keeps changing (last at revision {before}): check for other writers");
                return Err(refused(why));
            }
        }
    }

    async fn watch(&self, after: Revision) -> Result<Box<dyn Watch>, ReadError> {
        let Ok(place) = Arc::clone(&self.shared.watchers).try_acquire_owned() else {
            return Err(ReadError::TooManyWatchers { what: self.describe(), limit: MAX_WATCHERS });
        };
        let newest = self.shared.newest().await?;
        Ok(Box::new(Watcher::new(Arc::clone(&self.shared), place, after, newest)))
    }
}
