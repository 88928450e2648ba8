//! Cluster-wide operations, sent to a node as JSON. Each is idempotent, and needs the role `admin` on all colors.

use flexlog_protocol::{Color, Epoch, Position, ReplicaId, ShardId};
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

/// An administrative request. Its reply is `null` unless stated otherwise.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Operation {
    /// Checks that all processes are updated, and excludes earlier releases from then on. Shard commands require it;
    /// `Move`, `Restore`, `Balance` and `Renew` do it implicitly.
    Prepare,
    /// Starts a move. Replies with the [`Transfer`], or `null` if the color is already at the target.
    Move {
        /// The color.
        name: String,
        /// The new placement.
        target: Target,
    },
    /// Creates the target of a restore, replacing an unfinished one of that name. Replies with the [`Transfer`].
    Restore {
        /// The color's future name, which must be unused.
        name: String,
        /// The placement.
        target: Target,
    },
    /// Configures load balancing.
    Balance(Balance),
    /// Replies with the epoch of a position's last claim.
    Epoch(Position),
    /// Waits until a position serves in a later epoch than `above`. Replies with that epoch.
    Renew {
        /// The position.
        position: Position,
        /// The epoch to exceed.
        above: Epoch,
    },
    /// Replies with a [`Survey`].
    Survey,
    /// Starts another attempt at the transfer into this color. Replies with the [`Transfer`], unless it has ended.
    Claim(Color),
    /// Gives a new color its name.
    Finish {
        /// The new color.
        to: Color,
        /// The attempt that has filled it.
        attempt: u64,
    },
    /// Aborts a transfer. Replies with the [`Transfer`], unless it has ended.
    Fail {
        /// The new color.
        to: Color,
        /// The last attempt to abort; a later one continues.
        attempt: u64,
        /// The reason, for the operator.
        why: String,
    },
    /// Deletes the target of a restore or of an aborted move.
    Abandon(Color),
    /// Waits briefly for a move to end. Replies with its [`Outcome`].
    Await(Transfer),
    /// To the holder of a position: keep a replica out of its shard's view until it restarts, or take it in again.
    Drain {
        /// The replica.
        replica: ReplicaId,
        /// `true` to drain it, `false` to let it rejoin.
        is_drained: bool,
    },
    /// To a standby: claim the position now.
    TakeOver,
}

/// Further operations, sent like an [`Operation`]. That enum is exhaustive and cannot grow.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum ShardOperation {
    /// Deletes the colors of a shard and removes it. Refused if the node can reach one of its replicas.
    GiveUp(ShardId),
    /// Replies with the ids of the shards that were given up.
    GivenUp,
    /// To the holder of a position. Replies with the ids of its drained replicas.
    Drained,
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
