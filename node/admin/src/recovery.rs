//! The messages of `flexlog cluster recover`.

use flexlog_protocol::ClusterId;
use flexlog_tree_config::nodes::Node;
use flexlog_tree_config::nodes::recover::ShardPlan;
use serde::{Deserialize, Serialize};

/// A request to a node, which may still wait for the metadata. Each needs an admin's rights.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RecoveryOperation {
    /// Replies with the node's `name` and what its folder holds, or with `null` if it has not joined with that folder.
    Inventory,
    /// Replies with an [`Assessment`], and changes nothing.
    Assess,
    /// Like `Assess`. If the result is this plan, the node carries it out and restarts.
    Execute(Box<Plan>),
}

/// Whether a node can recover its cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Assessment {
    /// The metadata has a leader.
    Serving {
        /// The id of the latest recovery, or 0.
        recovery: u64,
        /// Whether the metadata has only one voter.
        has_sole_voter: bool,
        /// Whether the shards that survived that recovery serve.
        is_complete: bool,
    },
    /// These voters answer with their copies, and are a majority.
    HasMajority(Vec<String>),
    /// The node at this address has the newest copy.
    Elsewhere(String),
    /// This node has the newest copy.
    Possible(Box<Plan>),
}

/// What a recovery does.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Plan {
    /// The cluster, which keeps its id.
    pub cluster: ClusterId,
    /// The node whose copy of the metadata continues.
    pub node: String,
    /// The id of that copy's latest recovery, or 0.
    pub previous: u64,
    /// The nodes that do not answer, or have lost their folders.
    pub lost: Vec<Node>,
    /// What remains of each shard.
    pub shards: Vec<ShardPlan>,
}
