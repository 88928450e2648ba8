//! The server's view of the metadata that its own process stores. Only the feature `raft` has an implementation.

use async_trait::async_trait;
use flexlog_tree_config::record::Voter;
use flexlog_tree_config::served::{Dispute, ServeError, ServingConnection};
use flexlog_tree_config::stores::journal::State;
use tokio::sync::watch;

/// This process's copy of the embedded metadata, in a cluster of several processes.
#[async_trait(?Send)]
pub(crate) trait MetadataHost {
    /// Records the current voters.
    fn learn_voters(&self, voters: Vec<Voter>);

    /// Whether this is the only copy.
    fn is_single(&self) -> bool;

    /// Whether this process has any copy.
    fn has_copy(&self) -> bool;

    /// The committed records of this copy, while it is in contact with the leader.
    fn state(&self) -> Option<State>;

    /// Warnings for the status.
    fn warnings(&self) -> Vec<String>;

    /// Reports processes that dispute this copy. `None` unless it is the only one.
    fn disputes(&self) -> Option<watch::Receiver<Option<Dispute>>>;

    /// Waits until this process votes, if it is a voter.
    async fn wait_until_voting(&self);

    /// Serves another process's connection to the metadata.
    async fn serve(&self, connection: ServingConnection) -> Result<(), ServeError>;
}

#[cfg(feature = "raft")]
#[async_trait(?Send)]
impl MetadataHost for flexlog_tree_config::raft::Host {
    fn learn_voters(&self, voters: Vec<Voter>) {
        self.locator().learn(voters);
    }

    fn is_single(&self) -> bool {
        Self::is_single(self)
    }

    fn has_copy(&self) -> bool {
        self.status().role != flexlog_tree_config::raft::Role::Empty
    }

    fn state(&self) -> Option<State> {
        Self::state(self)
    }

    fn warnings(&self) -> Vec<String> {
        self.status().warnings
    }

    fn disputes(&self) -> Option<watch::Receiver<Option<Dispute>>> {
        Self::disputes(self)
    }

    async fn wait_until_voting(&self) {
        self.votes().await;
    }

    async fn serve(&self, connection: ServingConnection) -> Result<(), ServeError> {
        Self::serve(self, connection).await
    }
}
