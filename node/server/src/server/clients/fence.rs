//! Keeps a late copy of a client's request from undoing newer changes of the metadata.
//!
//! A client resends a request when its connection stalls, and the first copy may still arrive at any time. So a request
//! may only overwrite records that are known to be older than it: those from before its connection's handshake, and
//! those that earlier requests of the connection wrote. Otherwise the server asks the client to resend it on that
//! connection. A client that still waits does so, which proves that the request is newer; nobody resends a late copy.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use async_trait::async_trait;
use flexlog_protocol::api::{Answer, Failure, FailureCode, RequestId};
use flexlog_tree_config::operations::OperationError;
use flexlog_tree_config::{CommitError, Key, Kind, Metadata, Page, ReadError, Revision, Transaction, Versioned, Watch};
use parking_lot::Mutex;

use crate::server::colors::catalog::Catalog;
use crate::server::mode::Mode;

/// The most written records, and unconfirmed requests, that a connection remembers. Forgetting one costs a round trip.
const MAX_WRITTEN: usize = 32;
const MAX_UNCONFIRMED: usize = 256;
const CHANGED: &str = "another request has changed the same metadata meanwhile: try again";

/// A revision that the metadata has reached. It needs no other process.
pub(crate) async fn known_revision(catalog: &Catalog, mode: &Mode) -> Revision {
    if mode.is_single_process() {
        return crate::server::revision(catalog.metadata()).await.unwrap_or_default();
    }
    *catalog.applied().borrow()
}

/// The versions that precede a request.
#[derive(Clone, Default)]
struct Preceding {
    all_upto: Revision,
    /// Later versions of single records.
    written: BTreeMap<Key, Revision>,
}

/// The metadata as one request may change it: a transaction that depends on a newer record is refused.
#[derive(Clone)]
pub(crate) struct Fence {
    store: Arc<dyn Metadata>,
    state: Arc<Mutex<State>>,
}

struct State {
    preceding: Preceding,
    /// The highest version that was too new.
    refused: Option<Revision>,
}

impl Fence {
    fn new(store: Arc<dyn Metadata>, preceding: Preceding) -> Self {
        Self { store, state: Arc::new(Mutex::new(State { preceding, refused: None })) }
    }

    /// One that admits all versions up to `revision`.
    pub(crate) fn at(catalog: &Catalog, revision: Revision) -> Self {
        Self::new(catalog.shared_metadata(), Preceding { all_upto: revision, ..Preceding::default() })
    }

    /// The latest version of a record that the request may overwrite.
    pub(crate) fn limit(&self, key: &Key) -> Revision {
        let preceding = &self.state.lock().preceding;
        preceding.written.get(key).copied().unwrap_or_default().max(preceding.all_upto)
    }

    pub(crate) fn set_limit(&self, key: Key, version: Revision) {
        self.state.lock().preceding.written.insert(key, version);
    }

    pub(crate) fn has_refused(&self) -> bool {
        self.state.lock().refused.is_some()
    }

    /// Fails if a record in this copy is newer than the request.
    pub(crate) async fn check(&self, copy: &dyn Metadata, key: &Key) -> Result<(), OperationError> {
        let Some(found) = copy.get(key).await? else { return Ok(()) };
        Ok(self.check_version(key, found.version)?)
    }

    fn check_version(&self, key: &Key, version: Revision) -> Result<(), CommitError> {
        if version <= self.limit(key) {
            return Ok(());
        }
        let mut state = self.state.lock();
        state.refused = state.refused.max(Some(version));
        Err(CommitError::Refused { what: self.store.describe(), why: CHANGED.to_owned() })
    }
}

#[async_trait]
impl Metadata for Fence {
    fn describe(&self) -> String {
        self.store.describe()
    }

    async fn get(&self, key: &Key) -> Result<Option<Versioned>, ReadError> {
        self.store.get(key).await
    }

    async fn list(&self, kind: Kind, after: Option<&Key>, limit: usize) -> Result<Page, ReadError> {
        self.store.list(kind, after, limit).await
    }

    async fn commit(&self, transaction: Transaction) -> Result<Revision, CommitError> {
        // Every new color rewrites the cluster's record, so a change of a color is judged by that color alone.
        let has_color = transaction.puts.iter().any(|(key, _)| matches!(key, Key::Color(_)));
        let is_fenced = |key: &Key| !has_color || *key != Key::Cluster;
        for (key, version) in transaction.conditions.iter().filter(|(key, _)| is_fenced(key)) {
            self.check_version(key, version.unwrap_or_default())?;
        }
        let written: Vec<Key> = transaction.puts.iter().map(|(key, _)| key.clone()).filter(is_fenced).collect();
        let revision = self.store.commit(transaction).await?;
        for key in written {
            self.set_limit(key, revision);
        }
        Ok(revision)
    }

    async fn watch(&self, after: Revision) -> Result<Box<dyn Watch>, ReadError> {
        self.store.watch(after).await
    }
}

/// Gives each request of one connection its [`Fence`].
pub(crate) struct ConnectionFences {
    /// Such a connection delivers each request at once.
    is_in_process: bool,
    preceding: RefCell<Preceding>,
    /// The requests that the client was asked to resend, each with a revision of that time, oldest first.
    unconfirmed: RefCell<VecDeque<(RequestId, Revision)>>,
}

impl ConnectionFences {
    /// `opened_at` is a revision from before the handshake; `None` for a client in this process.
    pub(crate) fn new(opened_at: Option<Revision>) -> Self {
        let preceding = Preceding { all_upto: opened_at.unwrap_or_default(), ..Preceding::default() };
        Self { is_in_process: opened_at.is_none(), preceding: preceding.into(), unconfirmed: RefCell::default() }
    }

    /// Executes a request that has just arrived, and returns its answer.
    pub(crate) async fn answer(
        &self,
        catalog: &Catalog,
        mode: &Mode,
        id: RequestId,
        execute: impl AsyncFnOnce(&Fence) -> Result<Answer, Failure>,
    ) -> Answer {
        let sent_after = if self.is_in_process { known_revision(catalog, mode).await } else { Revision(0) };
        let fence = Fence::new(catalog.shared_metadata(), self.on_request(id, sent_after));
        let outcome = execute(&fence).await;
        let refused = self.on_executed(&fence);
        match (outcome, refused) {
            (Ok(answer), _) => answer,
            (Err(why), None) => Answer::failed(id, why),
            (Err(_), Some(version)) => {
                let revision = known_revision(catalog, mode).await.max(version);
                let mut unconfirmed = self.unconfirmed.borrow_mut();
                if unconfirmed.len() == MAX_UNCONFIRMED {
                    unconfirmed.pop_front();
                }
                unconfirmed.push_back((id, revision));
                Answer::Failed { id, code: FailureCode::Unconfirmed, why: Failure::NotReady(CHANGED.to_owned()) }
            }
        }
    }

    fn on_request(&self, id: RequestId, sent_after: Revision) -> Preceding {
        let mut unconfirmed = self.unconfirmed.borrow_mut();
        let index = unconfirmed.iter().position(|(other, _)| *other == id);
        let asked_at = index.and_then(|index| unconfirmed.remove(index)).map(|(_, revision)| revision);
        let mut preceding = self.preceding.borrow_mut();
        preceding.all_upto = preceding.all_upto.max(sent_after).max(asked_at.unwrap_or_default());
        preceding.clone()
    }

    /// Remembers the latest writes. Returns the version that was too new, if any.
    fn on_executed(&self, fence: &Fence) -> Option<Revision> {
        let mut state = fence.state.lock();
        let mut preceding = self.preceding.borrow_mut();
        let mut written = Vec::from_iter(std::mem::take(&mut state.preceding.written));
        written.retain(|(key, version)| preceding.written.get(key) < Some(version));
        if !written.is_empty() {
            written.extend(std::mem::take(&mut preceding.written));
            written.sort_by_key(|(_, version)| *version);
            preceding.written.extend(written.split_off(written.len().saturating_sub(MAX_WRITTEN)));
        }
        state.refused
    }
}
