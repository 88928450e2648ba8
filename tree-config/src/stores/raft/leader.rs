//! The [`Metadata`] that a member serves during one term as leader.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::{Instant, ReadPolicy, ServerState};
use tokio::sync::RwLock;

use super::contact::stall_timeout;
use super::storage::Storage;
use super::{Locator, Metrics, Outcome, Proposal, Raft, Vote, random_id};
use crate::key::{Key, Kind};
use crate::metadata::{CommitError, MAX_PAGE, Metadata, Page, ReadError, Revision, Versioned, Watch};
use crate::transaction::Transaction;

/// The delay before a failed leadership confirmation is retried.
const CONFIRM_AGAIN: Duration = Duration::from_millis(20);

#[derive(Clone)]
pub(super) struct Leader {
    pub(super) raft: Raft,
    /// The vote that elected it.
    pub(super) vote: Vote,
    pub(super) storage: Storage,
    pub(super) locator: Arc<Locator>,
    /// Locked for writing while the leadership is handed over.
    pub(super) proposals: Arc<RwLock<()>>,
}

/// The vote by which a member leads, if it does.
pub(super) fn leadership(metrics: &Metrics) -> Option<Vote> {
    // The metrics show a vote only once it is durable.
    let leads = metrics.running_state.is_ok() && metrics.state == ServerState::Leader && metrics.vote.committed;
    leads.then_some(metrics.vote)
}

/// How long ago a majority last confirmed this leader, if it has.
pub(super) fn since_quorum(metrics: &Metrics) -> Option<Duration> {
    if metrics.membership_config.voter_ids().eq([metrics.id]) {
        return Some(Duration::ZERO);
    }
    metrics.last_quorum_acked.map(|time| Instant::elapsed(&*time))
}

impl Leader {
    /// Whether the leadership has ended, or no majority has responded for so long that another leader may exist.
    pub(super) fn is_deposed(&self) -> bool {
        let limit = stall_timeout(&self.locator, &self.storage);
        let metrics = self.raft.metrics();
        let now = metrics.borrow_watched();
        leadership(&now) != Some(self.vote) || since_quorum(&now) > Some(limit)
    }

    /// Waits until it [is deposed](Leader::is_deposed). Its clients then look for the next leader.
    pub(super) async fn deposed(&self) {
        // Unlike the full metrics, these do not change with each heartbeat.
        let mut changes = self.raft.server_metrics();
        while !self.is_deposed() {
            let silence = since_quorum(&self.raft.metrics().borrow_watched()).unwrap_or_default();
            let left = stall_timeout(&self.locator, &self.storage).saturating_sub(silence).max(CONFIRM_AGAIN);
            let has_stopped = matches!(tokio::time::timeout(left, changes.changed()).await, Ok(Err(_)));
            let now = changes.borrow_watched();
            if has_stopped || now.vote != self.vote || now.state != ServerState::Leader {
                return;
            }
        }
    }

    /// Waits until everything committed before this call is applied. Never completes once another member leads.
    pub(super) async fn confirm(&self) {
        while self.raft.ensure_linearizable(ReadPolicy::ReadIndex).await.is_err() {
            tokio::time::sleep(CONFIRM_AGAIN).await;
        }
    }

    /// Replicates and applies a transaction. `None` if the outcome is unknown.
    async fn propose(&self, transaction: Transaction) -> Option<Outcome> {
        let tenure = Some(self.storage.opening());
        let proposal =
            Proposal { leader: self.vote.leader_id, transaction: transaction.into(), nonce: Some(random_id()), tenure };
        let _proposing = self.proposals.read().await;
        // openraft batches only adjacent proposals. Those that wait here for a sync in progress share the next one.
        let _ = self.raft.with_raft_state(|_| ()).await;
        loop {
            match self.raft.client_write(proposal.clone()).await {
                Ok(response) => return Some(response.data),
                // Nothing was appended. This also happens while heartbeats are merely late.
                Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))) => {}
                Err(_) => return None,
            }
            if tokio::time::timeout(CONFIRM_AGAIN, self.deposed()).await.is_ok() {
                return Some(Outcome::Ignored);
            }
        }
    }
}

/// Reads wait for a majority as long as it takes: their connection ends when the leader is [`Leader::deposed`].
#[async_trait]
impl Metadata for Leader {
    fn describe(&self) -> String {
        self.storage.state().what()
    }

    async fn get(&self, key: &Key) -> Result<Option<Versioned>, ReadError> {
        self.confirm().await;
        Ok(self.storage.state().readable()?.state.get(key))
    }

    async fn list(&self, kind: Kind, after: Option<&Key>, limit: usize) -> Result<Page, ReadError> {
        self.confirm().await;
        Ok(self.storage.state().readable()?.state.list(kind, after, limit.min(MAX_PAGE)))
    }

    async fn commit(&self, transaction: Transaction) -> Result<Revision, CommitError> {
        transaction.check()?;
        let (what, why) = (self.describe(), "its leader has changed: try again".to_owned());
        match self.propose(transaction).await {
            Some(Outcome::Committed(revision)) => Ok(revision),
            Some(Outcome::Conflict(key)) => Err(CommitError::Conflict { key }),
            Some(Outcome::Ignored) => Err(CommitError::Unavailable { what, why }),
            // Another member may have the entry, and commit it.
            None => Err(CommitError::Unknown { what, why }),
        }
    }

    async fn watch(&self, after: Revision) -> Result<Box<dyn Watch>, ReadError> {
        // A watch delivers only committed changes, and its connection answers no pings while this waits.
        let applied = self.storage.state().read().state.revision();
        if after > applied {
            self.confirm().await;
        }
        self.storage.state().watch(after)
    }
}
