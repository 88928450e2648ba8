//! The control protocol: every operation that a command, a gateway or a peer can ask of a server.
//!
//! An operation travels as JSON, `"name"` or `{"name": arguments}`, and so does its reply. A server decodes it once.
//! A new one is a variant of [`Control`], for which the compiler then demands a right, an audit name and a handler.
//! Its largest instance must fit into [`MAX_OPERATION_BYTES`](flexlog_protocol::limits::MAX_OPERATION_BYTES).

mod decode;
#[cfg(test)]
pub(crate) mod largest;
#[cfg(test)]
mod tests;

use bytes::Bytes;
use flexlog_protocol::api::Failure;
use flexlog_protocol::topic::{Definition, TopicRecord};
use flexlog_protocol::{Color, Epoch, Position, ReplicaId, ShardId, StoreId};
use flexlog_tree_config::nodes::Settings;
use flexlog_tree_config::operations::{FilledColor, Reservation};
use flexlog_tree_config::placement::Basis;
use serde::{Deserialize, Serialize};

pub use self::decode::decode;
use crate::node::SettingsChange;
use crate::operation::{Balance, Target, Transfer};
use crate::recovery::RecoveryOperation;

/// An operation. Each is safe to repeat, and its reply is `null` unless stated otherwise.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Control {
    // Moves, restores and drains.
    /// Makes a node of 0.1.3 accept commands to shards. Others always do.
    Prepare,
    /// Starts a move. Replies with the [`Transfer`], or `null` if the color is already at the target.
    Move { name: String, target: Target },
    /// Sent by commands of 0.1.3: like `BeginRestores` for one color. Replies with the [`Transfer`].
    Restore {
        name: String,
        target: Target,
        /// A random number. A repeat with the same one gets the same transfer.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        run: Option<u64>,
    },
    /// Configures load balancing.
    Balance(Balance),
    /// Replies with the epoch of a position's last claim.
    Epoch(Position),
    /// Waits until a position serves in a later epoch than `above`. Replies with that epoch.
    Renew { position: Position, above: Epoch },
    /// Replies with a [`Survey`](crate::operation::Survey).
    Survey,
    /// Starts another attempt at the transfer into this color. Replies with the [`Transfer`], unless it has ended.
    Claim(Color),
    /// Gives a new color its name.
    Finish { to: Color, attempt: u64 },
    /// Aborts a transfer. Replies with the [`Transfer`], unless it has ended.
    Fail { to: Color, attempt: u64, why: String },
    /// Deletes the target of a restore or of an aborted move.
    Abandon(Color),
    /// Waits briefly for a move to end. Replies with its [`Outcome`](crate::operation::Outcome).
    Await(Transfer),
    /// To the holder of a position: keep a replica out of its shard's view until it restarts, or take it in again. If
    /// the basis is outdated, it does nothing and replies with a reason.
    DrainFrom { basis: Basis, replica: ReplicaId, is_drained: bool },
    /// To a standby: claim the position now. It treats the basis like `DrainFrom`.
    TakeOverFrom(Basis),

    // Shards.
    /// Deletes the colors of a shard and removes it. Refused if the node can reach one of its replicas.
    GiveUp(ShardId),
    /// Replies with the ids of the shards that were given up.
    GivenUp,
    /// To the holder of a position. Replies with the ids of its drained replicas.
    Drained,
    /// From a standby that cannot reach the holder of a position in this epoch. Replies whether the server can.
    ProbeHolder(Position, Epoch),

    // Restores.
    /// Reserves names. From then on, all new colors continue above the epoch.
    Reserve(Reservation, Epoch),
    /// Replies with all reservations.
    Reservations,
    /// Removes a reservation.
    Release(Reservation),
    /// Creates the unnamed colors of a restore in one transaction. Replies with an
    /// [`UnnamedColor`](flexlog_tree_config::operations::UnnamedColor) for each.
    BeginRestores { run: u64, colors: Vec<ColorToRestore> },
    /// Gives a batch of restored colors their names, labels and retentions, in one transaction.
    FinishRestores(Vec<FilledColor>),

    // Nodes. One without a cluster answers only the first three.
    /// Replies with the node's [`NodeState`](flexlog_tree_config::nodes::NodeState).
    Describe,
    /// Creates a cluster of the node's peers, unless it or one of them has one. Replies with [`Founded`](crate::node::Founded).
    Init(Settings),
    /// Tells an empty node the address of a member of the cluster that lists it, in case its peers are gone.
    Introduce(String),
    /// Replies with a [`NodeList`](crate::node::NodeList). Like the status, it needs only some role.
    List,
    /// Starts removing the node of this name.
    Remove(String),
    /// Cancels the removal of the node of this name.
    Keep(String),
    /// Changes the cluster's settings. Replies with the new [`Settings`].
    Configure(SettingsChange),
    /// A step of `flexlog cluster recover`.
    Recovery(RecoveryOperation),
    /// Replies whether a replica of the node has committed this entry, or with `null` if it cannot tell yet.
    Includes { replica: ReplicaId, epoch: Epoch, lsn: u64, leader: u64 },

    // Upgrades.
    /// Replies with the [`Levels`](crate::upgrade::Levels), as far as the process knows.
    Levels,
    /// Replies whether the cluster has level 4. It is the previous release's form of `Levels`.
    HasLevel4,
    /// Finalizes the cluster, unless a process runs an older program. Replies with the processes that did not answer.
    Finalize,

    // The state of one server.
    /// Replies with the texts of the problems that fail `status --check`, and that no field of the status shows.
    Alarms,
    /// Replies with the number of tag slots, if the server has a replica.
    TagLimit,
    /// Replies with the next pending parts of atomic appends at a member of the shard, and with none after the last.
    /// Each is the bytes of its decision's token, and its color.
    PendingParts { shard: ShardId, after: Option<([u8; 24], Color)> },

    // The archive.
    /// Replies with a node's [`NodeStores`](crate::orphans::NodeStores).
    Stores,
    /// For the root's holder. Lists the archive, and replies with its [`Orphans`](crate::orphans::Orphans).
    Orphans,
    /// For the root's holder. Deletes some objects of a store if it is an orphan, and replies whether none are left.
    DeleteOrphan(ReplicaId, StoreId),

    // Kafka's topics.
    /// Replies with an optional [`TopicRecord`], like a lookup.
    GetTopic(String),
    /// Like `GetTopic`, but while the metadata is late the node's copy answers at once.
    PeekTopic(String),
    /// Replies with a [`TopicPage`](flexlog_protocol::topic::TopicPage).
    ListTopics { after: Option<String> },
    /// Replies with a [`Description`](flexlog_protocol::topic::Description).
    DescribeTopic(TopicRecord),
    /// Replies with the [`TopicRecord`] of this name, which may be another creator's.
    CreateTopic { name: String, definition: Definition },
    /// A compare-and-set. Replies whether the topic has the new definition.
    ChangeTopic { expected: TopicRecord, definition: Definition },
    /// Deletes the topic with this first color.
    DeleteTopic(Color),
}

/// A color in [`Control::BeginRestores`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ColorToRestore {
    /// Its future name, which must be unused.
    pub name: String,
    /// Its placement. It gets another owner if this one has no place for it.
    pub target: Target,
}

/// Who may send an operation while rights are on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Right {
    /// A principal with some role, as for the status.
    AnyRole,
    /// An admin of all colors.
    Admin,
}

impl Control {
    /// Parses a request.
    ///
    /// # Errors
    /// Those of [`decode()`].
    pub fn decode(json: &[u8]) -> Result<Self, Failure> {
        decode("operation", json)
    }

    /// The request's bytes.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        // Serializing strings, numbers and maps with string keys cannot fail.
        serde_json::to_vec(self).unwrap_or_default().into()
    }

    /// The right that it needs, and its action in the audit log.
    #[must_use]
    pub fn access(&self) -> (Right, &'static str) {
        match self {
            Self::List | Self::Levels | Self::HasLevel4 | Self::Alarms | Self::TagLimit => (Right::AnyRole, "status"),
            // These cannot be undone, so they are not aggregated with others.
            Self::Finalize => (Right::Admin, "finalize"),
            Self::Recovery(RecoveryOperation::Execute(_)) => (Right::Admin, "recover"),
            Self::GetTopic(_) | Self::PeekTopic(_) | Self::ListTopics { .. } | Self::DescribeTopic(_) => {
                (Right::Admin, "look")
            }
            Self::Prepare
            | Self::Move { .. }
            | Self::Restore { .. }
            | Self::Balance(_)
            | Self::Epoch(_)
            | Self::Renew { .. }
            | Self::Survey
            | Self::Claim(_)
            | Self::Finish { .. }
            | Self::Fail { .. }
            | Self::Abandon(_)
            | Self::Await(_)
            | Self::DrainFrom { .. }
            | Self::TakeOverFrom(_)
            | Self::GiveUp(_)
            | Self::GivenUp
            | Self::Drained
            | Self::ProbeHolder(..)
            | Self::Reserve(..)
            | Self::Reservations
            | Self::Release(_)
            | Self::BeginRestores { .. }
            | Self::FinishRestores(_)
            | Self::Describe
            | Self::Init(_)
            | Self::Introduce(_)
            | Self::Remove(_)
            | Self::Keep(_)
            | Self::Configure(_)
            | Self::Recovery(_)
            | Self::Includes { .. }
            | Self::Stores
            | Self::Orphans
            | Self::DeleteOrphan(..)
            | Self::PendingParts { .. }
            | Self::CreateTopic { .. }
            | Self::ChangeTopic { .. }
            | Self::DeleteTopic(_) => (Right::Admin, "manage"),
        }
    }

    /// Its detail in the audit log, if it is a change that an operator asks for.
    #[must_use]
    pub fn audit_detail(&self) -> Option<String> {
        const MAX_CHARS: usize = 300;
        let detail = match self {
            Self::Recovery(RecoveryOperation::Execute(plan)) => {
                let lost = Vec::from_iter(plan.lost.iter().map(|node| node.name.as_str()));
                format!("from node {}, without [{}]", plan.node, lost.join(", "))
            }
            Self::Move { name, .. } => format!("move {name}"),
            Self::Restore { name, .. } => format!("restore {name}"),
            Self::BeginRestores { colors, .. } => {
                format!("restore {}", Vec::from_iter(colors.iter().map(|color| color.name.as_str())).join(", "))
            }
            Self::GiveUp(shard) => format!("give up shard {shard}"),
            Self::Remove(node) => format!("remove node {node}"),
            Self::Keep(node) => format!("keep node {node}"),
            Self::DeleteOrphan(replica, _) => format!("prune the archive of replica {replica}"),
            Self::Configure(_) => "cluster settings".to_owned(),
            _ => return None,
        };
        Some(detail.chars().take(MAX_CHARS).collect())
    }

    /// Whether nodes poll one another with it. Such connections do not count as clients.
    #[must_use]
    pub fn is_poll(&self) -> bool {
        matches!(self, Self::Describe | Self::Includes { .. })
    }
}
