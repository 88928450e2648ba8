//! The metadata handle of a host's own process. It uses the local store while that is the only copy, and the Raft
//! leader once the metadata is replicated. Open watches continue across that switch.

use std::sync::Arc;

use async_trait::async_trait;

use super::Host;
use crate::key::{Key, Kind};
use crate::metadata::{CommitError, Event, Metadata, Page, ReadError, Revision, Versioned, Watch};
use crate::transaction::Transaction;

/// The handle that [`Host::metadata`] returns.
#[derive(Clone)]
pub(super) struct HostHandle {
    pub(super) host: Arc<Host>,
    pub(super) remote: Arc<dyn Metadata>,
}

impl HostHandle {
    fn store(&self) -> Arc<dyn Metadata> {
        self.host.single().map_or_else(|| Arc::clone(&self.remote), |store| store as _)
    }
}

#[async_trait]
impl Metadata for HostHandle {
    fn describe(&self) -> String {
        self.store().describe()
    }

    async fn get(&self, key: &Key) -> Result<Option<Versioned>, ReadError> {
        self.store().get(key).await
    }

    async fn list(&self, kind: Kind, after: Option<&Key>, limit: usize) -> Result<Page, ReadError> {
        self.store().list(kind, after, limit).await
    }

    async fn commit(&self, transaction: Transaction) -> Result<Revision, CommitError> {
        self.store().commit(transaction).await
    }

    async fn watch(&self, after: Revision) -> Result<Box<dyn Watch>, ReadError> {
        let (is_own, watch) = (self.host.is_single(), self.store().watch(after).await?);
        Ok(if is_own { Box::new(Moving { store: self.clone(), watch, seen: after, has_moved: false }) } else { watch })
    }

    async fn dispute(&self) {
        self.store().dispute().await;
    }
}

/// A watch that started on the local store, and switches to the leader once the metadata is replicated.
struct Moving {
    store: HostHandle,
    watch: Box<dyn Watch>,
    /// The last revision delivered.
    seen: Revision,
    has_moved: bool,
}

#[async_trait]
impl Watch for Moving {
    async fn next(&mut self) -> Result<Event, ReadError> {
        loop {
            match self.watch.next().await {
                Ok(event) => {
                    self.seen = match &event {
                        Event::Changes(changes) => changes.revision,
                        Event::Lagged { revision } => *revision,
                    };
                    return Ok(event);
                }
                Err(error) if self.has_moved || self.store.host.is_single() => return Err(error),
                Err(_) => (self.watch, self.has_moved) = (self.store.remote.watch(self.seen).await?, true),
            }
        }
    }
}
