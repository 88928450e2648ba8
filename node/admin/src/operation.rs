//! What a node is asked to do about the cluster as a whole, as JSON. Each may be repeated, and needs the role `admin` on everything.

use flexlog_protocol::{Color, Epoch, Position, ReplicaId, ShardId};
pub use flexlog_tree_config::fields::{Balance, Transfer};
use flexlog_tree_config::record::Voter;
use serde::{Deserialize, Serialize};

/// Where a color is to be. What is left out stays as it is, or is chosen as for a new color.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Target {
    /// The name of its owner.
    pub owner: Option<String>,
    /// How many shards it is on.
    pub width: Option<u32>,
    /// Which ones.
    pub shards: Vec<ShardId>,
}

/// See the module. Each says what the reply is, unless that is nothing.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Operation {
    /// Checks that all processes are updated, and bars earlier programs from then on. Commands to shards need that, and all below
    /// up to `Survey` do it first.
    Prepare,
    /// Begins to move a color. The [`Transfer`]; none if it is there already.
    Move {
        /// The color.
        name: String,
        /// Where to.
        target: Target,
    },
    /// Makes a color for a restore to fill, in place of an unfinished one of that name. The [`Transfer`].
    Restore {
        /// The name that it is to get, which no color has.
        name: String,
        /// Where.
        target: Target,
    },
    /// Sets what the cluster spreads by load.
    Balance(Balance),
    /// The epoch of a position's last claim.
    Epoch(Position),
    /// Waits until a position serves in an epoch above this one. That epoch.
    Renew {
        /// The position.
        position: Position,
        /// An epoch.
        above: Epoch,
    },
    /// A [`Survey`].
    Survey,
    /// Begins another attempt at the transfer into this color. The [`Transfer`], unless it has ended.
    Claim(Color),
    /// Gives a new color its name.
    Finish {
        /// The new color.
        to: Color,
        /// The attempt that has filled it.
        attempt: u64,
    },
    /// Gives a transfer up. The [`Transfer`], unless it has ended.
    Fail {
        /// The new color.
        to: Color,
        /// A later attempt than this goes on.
        attempt: u64,
        /// Human-readable.
        why: String,
    },
    /// Ends the restore into this color, or a move that was given up.
    Abandon(Color),
    /// Waits some time for a move to end. Its [`Outcome`].
    Await(Transfer),
    /// To the holder of a position: keep a replica out of its shard's view until it restarts, or take it in again.
    Drain {
        /// The replica.
        replica: ReplicaId,
        /// Which of the two.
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

/// What the metadata says of the cluster, beside its tree.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Survey {
    /// The moves and restores that are under way.
    pub transfers: Vec<Transfer>,
    /// What is to be spread by load.
    pub balance: Balance,
    /// The shards that take new colors, each with its leaf.
    pub shards: Vec<(ShardId, Position)>,
    /// The processes that replicate the metadata.
    pub voters: Vec<Voter>,
}

/// What became of a move.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Outcome {
    /// Nothing yet.
    UnderWay,
    /// The name leads to the new color.
    Moved,
    /// The color stays where it was, and this is why.
    Failed(String),
}
