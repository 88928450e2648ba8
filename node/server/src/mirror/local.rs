//! The mirror as a read-only store, so that operations on the metadata can run on it.

use std::sync::Arc;

use async_trait::async_trait;
use flexlog_protocol::{Color, ShardId};
use flexlog_tree_config::{CommitError, Key, Kind, Metadata, Page, ReadError, Revision, Transaction, Versioned, Watch};

use super::Mirror;

pub(super) const WHAT: &str = "this process's copy of the metadata";
/// A thread serves its other tasks between two pages.
const PAGE: usize = 256;

struct Local {
    mirror: Arc<Mirror>,
    shard: Option<ShardId>,
}

impl Mirror {
    /// A store that may be stale. Its listings may omit the live colors that have no setting or are not on `shard`.
    pub(crate) fn store(self: &Arc<Self>, shard: Option<ShardId>) -> Arc<dyn Metadata> {
        Arc::new(Local { mirror: Arc::clone(self), shard })
    }
}

#[async_trait]
impl Metadata for Local {
    fn describe(&self) -> String {
        WHAT.to_owned()
    }

    async fn get(&self, key: &Key) -> Result<Option<Versioned>, ReadError> {
        Ok(self.mirror.copy.state().get(key))
    }

    async fn list(&self, kind: Kind, after: Option<&Key>, limit: usize) -> Result<Page, ReadError> {
        if after.is_some() {
            tokio::task::yield_now().await;
        }
        Ok(self.mirror.copy.state().list_for(self.shard, kind, after, limit.min(PAGE)))
    }

    async fn colors_of(&self, shard: ShardId) -> Result<Vec<Color>, ReadError> {
        Ok(self.mirror.copy.state().colors_of(shard))
    }

    async fn commit(&self, _: Transaction) -> Result<Revision, CommitError> {
        Err(CommitError::Refused { what: self.describe(), why: "it is read-only: report this as a bug".to_owned() })
    }

    async fn watch(&self, after: Revision) -> Result<Box<dyn Watch>, ReadError> {
        self.mirror.copy.watch(after)
    }
}
