//! The embedded metadata, replicated over some of the cluster's processes, its *voters*, with Raft ([`openraft`]).
//!
//! Every process has a [`Host`]. The metadata begins in the root's, as an [`Embedded`](crate::Embedded) store. Once the cluster's
//! record names voters ([`crate::operations::set_voters`]), the root turns its journal into the snapshot of a Raft group of one, and
//! the leader adds and removes members until they are those of the record. So a new cluster, one that moves over while it runs, and
//! one that changes its voters all take the same way.
//!
//! Only the leader serves, by the protocol of [`crate::stores::served`]; a [`Locator`] finds it. Three rules keep the promises of
//! [`Metadata`](crate::Metadata):
//!
//! - A read waits until a majority has confirmed the leader.
//! - A connection belongs to one leadership, and so does each transaction that came by it: in another, it is ignored. So a commit
//!   in doubt is decided before the next leader answers a read.
//! - A member's id is drawn with its journal. A process that lost its disk is a new member, and does not vote until it has a copy.

mod election;
mod host;
mod host_handle;
mod journal;
mod leader;
mod locator;
mod marks;
mod member;
mod membership;
mod network;
mod storage;
#[cfg(test)]
mod tests;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use serde::{Deserialize, Serialize};

pub use self::host::{FoundError, Host};
pub use self::journal::export;
pub use self::locator::{Connect, Identity, Locator};
pub use self::network::{Role, VoterStatus};
use crate::key::Key;
use crate::metadata::Revision;
use crate::record::Voter;
use crate::transaction::Transaction;

/// Of a member, and of a group: drawn at random.
type Id = u64;
type Raft = openraft::Raft<Types>;
type Entry = openraft::Entry<Types>;
type LogId = openraft::LogId<Id>;
type Vote = openraft::Vote<Id>;
type SnapshotMeta = openraft::SnapshotMeta<Id, Voter>;
type Membership = openraft::StoredMembership<Id, Voter>;
type Metrics = openraft::RaftMetrics<Id, Voter>;
/// A snapshot is the text of an embedded store's journal.
type SnapshotText = Arc<str>;

openraft::declare_raft_types!(
    Types: D = Proposal, R = Outcome, NodeId = Id, Node = Voter, SnapshotData = SnapshotText
);

/// A transaction, and the leadership that took it.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Proposal {
    leader: openraft::CommittedLeaderId<Id>,
    transaction: Transaction,
}

/// What became of an entry.
#[derive(Clone, Debug, Serialize, Deserialize)]
enum Outcome {
    Committed(Revision),
    Conflict(Key),
    /// It is no transaction, or one of an earlier leadership.
    Ignored,
}

fn draw_id() -> Id {
    let (high, low) = uuid::Uuid::new_v4().as_u64_pair();
    high ^ low
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Nothing panics between two changes that belong together.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Does work that waits for a disk, or takes long, on another thread.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await.map_err(tokio::task::JoinError::try_into_panic) {
        Ok(done) => done,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The runtime ends, and the caller with it.
        Err(Err(_)) => std::future::pending().await,
    }
}
