//! The embedded metadata, replicated with Raft ([`openraft`]) over some of the cluster's processes, its *voters*.
//!
//! Every process has a [`Host`]. The metadata starts as an [`Embedded`](crate::Embedded) store in the root's host. Once
//! the cluster record names voters ([`crate::operations::set_voters`]), the root turns its journal into the snapshot of
//! a one-member Raft group. The leader then adds and removes members until they match the record. So creating a
//! cluster, turning replication on and changing the voters share one code path.
//!
//! Only the leader serves, using the protocol of [`crate::stores::served`]; a [`Locator`] finds it. Three rules provide
//! the guarantees of [`Metadata`](crate::Metadata):
//!
//! - A read waits until a majority has confirmed the leader.
//! - A connection and its transactions belong to one leader's term, and are ignored in any other. So a commit in doubt
//!   is decided before the next leader answers a read.
//! - A member gets a random id when its journal is created. A process that lost its disk is a new member, and does not
//!   vote until it has a copy. One with an earlier copy of its journal is refused.

mod connectivity;
mod contact;
mod host;
mod host_handle;
mod journal;
mod leader;
mod locator;
mod marks;
mod member;
mod membership;
mod network;
mod pace;
mod stamps;
mod storage;
mod succession;
#[cfg(test)]
mod tests;
mod wire;

use std::fmt;

use openraft::type_config::alias;
use serde::{Deserialize, Serialize};

pub use self::host::{FoundError, Host};
pub use self::journal::export;
pub use self::locator::{Connect, Identity, Locator};
pub use self::network::{Role, VoterStatus};
use crate::key::Key;
use crate::metadata::Revision;
use crate::record::Voter;
use crate::stores::journal::State;
use crate::stores::journal::packed::PackedTransaction;

/// The random id of a member or a group.
type Id = u64;
type Raft = openraft::Raft<Types, storage::Storage>;
type Entry = alias::EntryOf<Types>;
type LeaderId = openraft::impls::leader_id_adv::LeaderId<u64, Id>;
type LogId = alias::LogIdOf<Types>;
type Vote = alias::VoteOf<Types>;
type Snapshot = alias::SnapshotOf<Types, State>;
type SnapshotMeta = alias::SnapshotMetaOf<Types>;
type Membership = alias::StoredMembershipOf<Types>;
type Metrics = openraft::RaftMetrics<Types>;

openraft::declare_raft_types!(
    Types: D = Proposal, R = Outcome, NodeId = Id, Node = Voter, LeaderId = LeaderId
);

/// A transaction, and the leader that accepted it.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Proposal {
    leader: LeaderId,
    transaction: PackedTransaction,
    /// See [`stamps`]. Earlier releases drop it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    nonce: Option<u64>,
    /// See [`stamps::Tenure`]. Earlier releases drop it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    tenure: Option<u64>,
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a transaction of {}", self.leader)
    }
}

/// The result of applying an entry.
#[derive(Clone, Debug, Serialize, Deserialize)]
enum Outcome {
    Committed(Revision),
    Conflict(Key),
    /// The entry is not a transaction, or was proposed under an earlier leader.
    Ignored,
}

fn random_id() -> Id {
    let (high, low) = uuid::Uuid::new_v4().as_u64_pair();
    high ^ low
}

/// Runs blocking or long work on another thread.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await.map_err(tokio::task::JoinError::try_into_panic) {
        Ok(done) => done,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The runtime is shutting down, and will drop the caller.
        Err(Err(_)) => std::future::pending().await,
    }
}
