//! Orphans: stores that no replica has any more, but whose objects are still in the archive.

use std::fmt;

use flexlog_protocol::{ReplicaId, StoreId};
use flexlog_tree_config::nodes::NodeState;
use serde::{Deserialize, Serialize};

/// The objects of one store.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Orphan {
    pub replica: ReplicaId,
    pub store: StoreId,
    /// The prefix of their addresses.
    pub address: String,
    pub objects: u64,
    pub bytes: u64,
    /// The cluster was recovered without this replica, so its folder may have the only copy of some records.
    pub abandoned: bool,
}

impl fmt::Display for Orphan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let noun = if self.objects == 1 { "object" } else { "objects" };
        write!(f, "{} ({} {noun}, {:.1} MB)", self.address, self.objects, self.bytes as f64 / 1e6)
    }
}

/// The result of a search for orphans.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Orphans {
    pub stores: Vec<Orphan>,
    /// Why they may not be deleted now, and the next step.
    pub obstacle: Option<String>,
}

/// The stores in a node's folder.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NodeStores {
    pub state: NodeState,
    /// Those that have passed their identity check, and run.
    pub running: Vec<ReplicaId>,
    /// All others, including the copies that it keeps after a rollback.
    pub idle: Vec<ReplicaId>,
}
