//! The [`Metadata`] that a member serves during one term as leader.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use openraft::ServerState;

use super::{Metrics, Outcome, Proposal, Raft, Vote};
use crate::key::{Key, Kind};
use crate::metadata::{CommitError, MAX_PAGE, Metadata, Page, ReadError, Revision, Versioned, Watch};
use crate::stores::journal::Shared;
use crate::transaction::Transaction;

/// The delay before a failed leadership confirmation is retried.
const CONFIRM_AGAIN: Duration = Duration::from_millis(20);

#[derive(Clone)]
pub(super) struct Leader {
    pub(super) raft: Raft,
    /// The vote that elected it.
    pub(super) vote: Vote,
    pub(super) state: Arc<Shared>,
    /// After this long without a majority's response, another leader may exist.
    pub(super) lease: Duration,
}

/// The vote by which a member leads, if it does.
pub(super) fn leadership(metrics: &Metrics) -> Option<Vote> {
    (metrics.running_state.is_ok() && metrics.state == ServerState::Leader).then_some(metrics.vote)
}

impl Leader {
    /// Waits until the leadership has ended or is in doubt. Its clients then look for the next leader.
    pub(super) async fn deposed(&self) {
        let mut metrics = self.raft.metrics();
        loop {
            let is_over = {
                let now = metrics.borrow_and_update();
                let unheard = Duration::from_millis(now.millis_since_quorum_ack.unwrap_or(0));
                leadership(&now) != Some(self.vote) || unheard > self.lease
            };
            // Metrics come with each tick, unless the member is stuck on its disk.
            if is_over || !matches!(tokio::time::timeout(self.lease, metrics.changed()).await, Ok(Ok(()))) {
                return;
            }
        }
    }

    /// Waits until everything committed before this call is applied. Never completes once another member leads.
    pub(super) async fn confirm(&self) {
        while self.raft.ensure_linearizable().await.is_err() {
            tokio::time::sleep(CONFIRM_AGAIN).await;
        }
    }
}

/// Reads wait for a majority as long as it takes: their connection ends when the leader is [`Leader::deposed`].
#[async_trait]
impl Metadata for Leader {
    fn describe(&self) -> String {
        self.state.what()
    }

    async fn get(&self, key: &Key) -> Result<Option<Versioned>, ReadError> {
        self.confirm().await;
        Ok(self.state.readable()?.state.get(key))
    }

    async fn list(&self, kind: Kind, after: Option<&Key>, limit: usize) -> Result<Page, ReadError> {
        self.confirm().await;
        Ok(self.state.readable()?.state.list(kind, after, limit.min(MAX_PAGE)))
    }

    async fn commit(&self, transaction: Transaction) -> Result<Revision, CommitError> {
        transaction.check()?;
        let written = self.raft.client_write(Proposal { leader: self.vote.leader_id, transaction }).await;
        let (what, why) = (self.describe(), "its leader has changed: try again".to_owned());
        match written.map(|response| response.data) {
            Ok(Outcome::Committed(revision)) => Ok(revision),
            Ok(Outcome::Conflict(key)) => Err(CommitError::Conflict { key }),
            Ok(Outcome::Ignored) => Err(CommitError::Unavailable { what, why }),
            // Another member may have the entry, and commit it.
            Err(_) => Err(CommitError::Unknown { what, why }),
        }
    }

    async fn watch(&self, after: Revision) -> Result<Box<dyn Watch>, ReadError> {
        self.confirm().await;
        self.state.watch(after)
    }
}
