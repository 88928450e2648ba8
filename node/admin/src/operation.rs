//! The arguments and replies of the [operations](crate::control) on colors and shards.

use flexlog_protocol::{Position, ShardId};
pub use flexlog_tree_config::fields::{Balance, Transfer};
use flexlog_tree_config::record::Voter;
use serde::{Deserialize, Serialize};

/// The requested placement of a color. Omitted parts are kept, or chosen as for a new color.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Target {
    /// The name of its owner.
    pub owner: Option<String>,
    /// The number of shards.
    pub width: Option<u32>,
    /// The shards; empty to let the cluster choose.
    pub shards: Vec<ShardId>,
}

/// The cluster's transfers, balancing settings, active shards and voters.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Survey {
    /// The moves and restores in progress.
    pub transfers: Vec<Transfer>,
    /// The load balancing settings.
    pub balance: Balance,
    /// The shards that take new colors, each with its leaf.
    pub shards: Vec<(ShardId, Position)>,
    /// The processes that replicate the metadata.
    pub voters: Vec<Voter>,
}

/// The outcome of a move.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Outcome {
    /// The move is in progress.
    UnderWay,
    /// The name refers to the new color.
    Moved,
    /// The move was aborted for this reason.
    Failed(String),
}
