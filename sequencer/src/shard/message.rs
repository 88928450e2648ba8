//! The inputs and outputs of a shard leader.

use flexlog_protocol::peer::{FromParent, LeaderEnvelope, ToLeader, ToMember, ToParent};
use flexlog_protocol::{ReplicaId, View};

#[cfg(doc)]
use crate::ShardLeader;
use crate::{StopReason, ViewOutcome};

/// An input to a [`ShardLeader`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Input {
    /// A message from a replica, for any incarnation of the leader.
    Member {
        /// The sender.
        from: ReplicaId,
        /// The message.
        message: LeaderEnvelope<ToLeader>,
    },
    /// A message from this incarnation's position.
    Parent(FromParent),
    /// A replica of the shard that is not a member is reachable.
    Present(ReplicaId),
    /// The registered replicas of the shard. Any other member leaves the view once all of these are in it.
    Replicas(Vec<ReplicaId>),
    /// A replica was restarted, or a message to it was lost.
    Lost(ReplicaId),
    /// The outcome of the last [`Output::ChangeView`].
    View(ViewOutcome),
    /// The time of [`ShardLeader::next_deadline`] has been reached.
    Tick,
}

/// An action that a [`ShardLeader`] requests. Actions must be carried out in order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Output {
    /// Send this to a member.
    Member {
        /// The member.
        to: ReplicaId,
        /// The message.
        message: LeaderEnvelope<ToMember>,
    },
    /// Send this to the parent.
    Parent(ToParent),
    /// Change the shard's view in the metadata, if the view is `from` and this incarnation still holds the position.
    /// Read the view back until the outcome is known, and report that as [`Input::View`].
    ChangeView {
        /// The current view.
        from: View,
        /// The proposed view.
        to: View,
    },
    /// The shard's log is recovered and on all members; the leader serves from here on.
    Serving,
    /// Claim the position again, if this incarnation still holds it: a member seems to be lost and only a new leader
    /// can drop it, this leader has no slot left for a new replica, or this epoch is not above all epochs in the log.
    /// Sent once for each cause. In the first two cases the leader continues meanwhile.
    ClaimAgain,
    /// The leader cannot lead its shard and does nothing from here on.
    Stopped(StopReason),
}
