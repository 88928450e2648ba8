//! A shard leader's inputs and outputs with the messages of [`flexlog_protocol::internal`]. They may gain variants.

use flexlog_protocol::internal::{ToLeader, ToMember};
use flexlog_protocol::peer::{FromParent, LeaderEnvelope, ToParent};
use flexlog_protocol::{ReplicaId, View, extend_enum};

use crate::{StopReason, ViewOutcome};

extend_enum! {
    /// An input to a shard leader.
    #[derive(Clone, PartialEq, Eq, Debug)]
    pub enum Input extends crate::Input {
        Member { from: ReplicaId, message: LeaderEnvelope<ToLeader> },
        Parent(message: FromParent),
        Present(replica: ReplicaId),
        Replicas(replicas: Vec<ReplicaId>),
        Lost(replica: ReplicaId),
        View(outcome: ViewOutcome),
        Tick,
    }
}

extend_enum! {
    /// An action that a shard leader requests. Actions must be carried out in order.
    #[derive(Clone, PartialEq, Eq, Debug)]
    pub enum Output extends crate::Output {
        Member { to: ReplicaId, message: LeaderEnvelope<ToMember> },
        Parent(message: ToParent),
        ChangeView { from: View, to: View },
        Serving,
        ClaimAgain,
        Stopped(reason: StopReason),
    }
}
