//! Messages between servers.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use uuid::Uuid;

use super::{Extends, RefillMessage};
use crate::fast_path::{Notice, Offer};
use crate::media::LogEnd;
use crate::peer::{self, FromParent, LeaderEnvelope, Peer, PositionEnvelope, SealReport, Staged, ToParent};
use crate::quota::Release;
use crate::transfer::{Command, Placement};
use crate::wire::Capabilities;
use crate::{
    Append, Color, Entry, Guard, Lsn, Note, Position, Record, ReplicaId, SeqNum, SessionId, ShardId, Token, extend_enum,
};

extend_enum! {
    /// From a member to its leader.
    #[derive(Clone, PartialEq, Eq, Debug)]
    pub enum ToLeader extends peer::ToLeader {
        Sealed(report: Box<SealReport>),
        Persisted(staged: Vec<Staged>),
        Acked(lsn: Lsn),
        OpenSession { nonce: Uuid },
        CloseSession { session: SessionId },
        Trim { color: Color, upto: SeqNum },
        Note(note: Note),
        Command(command: Command),
        Placed { token: Token, color: Color, placement: Placement },
        TailAsk { ask: u64, color: Color },
        Confirmed { round: u64 },
        Learning,
        Learned { upto: Lsn },
    }
    added {
        Offer(Offer),
        Release(Release),
        /// Asks for entries that turn these settled numbers into holes.
        Remove { color: Color, ranges: Vec<Range<SeqNum>> },
    }
    into_released {
        Self::Offer(offer) => Some(offer.into()),
        Self::Release(_) | Self::Remove { .. } => None,
    }
    decode { |message| Offer::of(message).map(Self::Offer) }
}

extend_enum! {
    /// From a leader to a member of its view.
    #[derive(Clone, PartialEq, Eq, Debug)]
    pub enum ToMember extends peer::ToMember {
        Seal,
        Entries { entries: Vec<Arc<Entry>>, commit: Lsn },
        Complete { token: Token, from: ReplicaId },
        Confirm { round: u64 },
        Tail { ask: u64, tail: SeqNum, after: Lsn },
        Conflict { token: Token },
        Learn { from: ReplicaId, behind: Lsn },
        Refused(command: Command),
        SessionRefused { nonce: Uuid },
        Stable { upto: Vec<(Color, SeqNum)>, commit: Lsn },
    }
    added {
        Notice(Notice),
        /// Precedes a seal. All digests that are exchanged with this leader include [`Append::stamp`].
        CompareTimes,
        /// Answers a [`Release`]. `last` is the leader's last entry.
        ReleaseOutcome { ask: u64, is_written: bool, last: Lsn },
    }
    into_released {
        Self::Notice(notice) => Some(notice.into()),
        Self::CompareTimes | Self::ReleaseOutcome { .. } => None,
    }
    decode { |message| Notice::of(message).map(Self::Notice) }
}

extend_enum! {
    /// Between members of one shard.
    #[derive(Clone, PartialEq, Eq, Debug)]
    pub enum PeerMessage extends peer::PeerMessage {
        Pull { token: Token },
        Pulled(append: Arc<Append>),
        NotHere { token: Token },
        CopyFrom { copy: u64, behind: Lsn, runs: Vec<LogEnd> },
        CopyState { copy: u64, same: Lsn, upto: Lsn, piece: Bytes, whole: bool },
        CopyRead { copy: u64, color: Color, from: SeqNum, upto: SeqNum },
        Copied { copy: u64, color: Color, records: Vec<(SeqNum, Record)>, covered: SeqNum, condition: Option<Guard> },
        CannotCopy { copy: u64, why: String, damaged: bool },
    }
    added {
        Refill { copy: u64, message: RefillMessage },
        /// Asks for the next `CopyState`. Before `CopyFrom`, it announces that the learner will ask for each.
        NextState { copy: u64 },
        /// Precedes the answer to a `Pull`: the sender's previous append of that session and color.
        Predecessor { token: Token },
    }
    into_released {
        Self::Refill { .. } | Self::NextState { .. } | Self::Predecessor { .. } => None,
    }
}

extend_enum! {
    /// From one process of a cluster to another.
    #[derive(Clone, PartialEq, Eq, Debug)]
    pub enum NodeMessage extends peer::NodeMessage {
        ToMember { shard: ShardId, to: ReplicaId, message: LeaderEnvelope<ToMember> },
        ToLeader { shard: ShardId, from: ReplicaId, message: LeaderEnvelope<ToLeader> },
        Peer { shard: ShardId, from: ReplicaId, to: ReplicaId, message: PeerMessage },
        Up { to: Position, message: PositionEnvelope<ToParent> },
        Down { to: Position, message: PositionEnvelope<FromParent> },
    }
}

impl NodeMessage {
    /// The message's destination.
    #[must_use]
    pub fn addressee(&self) -> Peer {
        match self {
            Self::ToMember { to, .. } | Self::Peer { to, .. } => Peer::Replica(*to),
            Self::ToLeader { message, .. } => Peer::Position(message.leader.position),
            Self::Up { to, .. } | Self::Down { to, .. } => Peer::Position(*to),
        }
    }

    /// What a link must have agreed on to carry this message as itself. Any other link omits it, unless it has a legacy
    /// encoding.
    #[must_use]
    pub fn needs(&self) -> Capabilities {
        match self {
            Self::ToLeader { message: LeaderEnvelope { message: ToLeader::Offer(_), .. }, .. }
            | Self::ToMember { message: LeaderEnvelope { message: ToMember::Notice(_), .. }, .. } => {
                Capabilities::FAST_PATH_MESSAGES
            }
            Self::ToMember { message: LeaderEnvelope { message: ToMember::CompareTimes, .. }, .. } => {
                Capabilities::COMPARE_TIMES
            }
            Self::Peer { message: PeerMessage::Refill { .. }, .. } => Capabilities::REFILL,
            Self::Peer { message: PeerMessage::NextState { .. }, .. } => Capabilities::PACED_STATE,
            Self::Peer { message: PeerMessage::Predecessor { .. }, .. } => Capabilities::PULL_ORDER,
            Self::ToLeader { message: LeaderEnvelope { message: ToLeader::Release(_), .. }, .. }
            | Self::ToMember { message: LeaderEnvelope { message: ToMember::ReleaseOutcome { .. }, .. }, .. } => {
                Capabilities::TAG_RELEASE
            }
            Self::ToLeader { message: LeaderEnvelope { message: ToLeader::Remove { .. }, .. }, .. } => {
                Capabilities::REMOVAL
            }
            _ => Capabilities::NONE,
        }
    }
}

/// Converts envelopes by their messages. A generic implementation would overlap with the one for equal types.
macro_rules! envelopes {
    ($($message:ident),+) => {$(
        impl Extends<LeaderEnvelope<peer::$message>> for LeaderEnvelope<$message> {
            #[inline]
            fn from_released(released: LeaderEnvelope<peer::$message>) -> Self {
                Self { leader: released.leader, message: released.message.into() }
            }

            #[inline]
            fn into_released(self) -> Option<LeaderEnvelope<peer::$message>> {
                Some(LeaderEnvelope { leader: self.leader, message: self.message.into_released()? })
            }
        }
    )+};
}

envelopes!(ToLeader, ToMember);
