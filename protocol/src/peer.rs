//! Messages between servers: members and their leader, a leader and the owner of a color, members among
//! themselves.
//!
//! Every message between a member and a leader names the leader's incarnation. The receiver ignores a message from an
//! incarnation older than the one that sealed it (I9).

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use uuid::Uuid;

use crate::conditions::Guard;
use crate::entry::{Entry, Note};
use crate::fast_path::{Notice, Offer};
use crate::ids::{Color, Epoch, Incarnation, Lsn, Position, ReplicaId, SeqNum, SessionId, ShardId, Token, View};
use crate::media::LogEnd;
use crate::quota::Release;
use crate::record::{Append, Record};
use crate::refill::RefillMessage;
use crate::transfer::{Command, PhaseChange, Placement};

/// A token that a member has staged: its store has the records. On the fast path they need not be synced yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Staged {
    /// The append.
    pub token: Token,
    /// The color of the append.
    pub color: Color,
    /// The number of records.
    pub records: u32,
    /// The append's [`Append::digest`], which detects a reused token.
    pub digest: u64,
}

/// From a member to its leader.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ToLeader {
    /// The `Fence` for this incarnation is durable here; older ones are refused from now on.
    Sealed(Box<SealReport>),
    /// These appends are staged here.
    Persisted(Vec<Staged>),
    /// The shard log is persisted here up to this lsn, records included.
    Acked(Lsn),
    /// A client wants a session.
    OpenSession {
        /// Chosen at random by the client.
        nonce: Uuid,
    },
    /// A client is done with its session.
    CloseSession {
        /// The session.
        session: SessionId,
    },
    /// A client wants `color` trimmed up to and including `upto`, which is below stable.
    Trim {
        /// The color to trim.
        color: Color,
        /// The upper bound, inclusive.
        upto: SeqNum,
    },
    /// A client requests a [`Note`].
    Note(Note),
    /// A client wants a command carried out.
    Command(Command),
    /// Requests these numbers for a staged append to a color that is being imported.
    Placed {
        /// The append.
        token: Token,
        /// The append's color.
        color: Color,
        /// The placement from its guard.
        placement: Placement,
    },
    /// Requests the tail of `color`.
    TailAsk {
        /// The member's id for this query.
        ask: u64,
        /// The color whose tail is requested.
        color: Color,
    },
    /// The member still follows the leader that sent this round.
    Confirmed {
        /// The round of the [`ToMember::Confirm`] that this answers.
        round: u64,
    },
    /// The learner is still copying.
    Learning,
    /// The learner has persisted the shard log up to this lsn, and can follow from there.
    Learned {
        /// The learner's last lsn.
        upto: Lsn,
    },
    /// Whether the member has space for appends that are numbered before it has them.
    Offer(Offer),
    /// A client wants the slots of tags freed.
    Release(Release),
    /// Asks for entries that turn these settled numbers into holes.
    Remove { color: Color, ranges: Vec<std::ops::Range<SeqNum>> },
    /// The answer to [`ToMember::AskEnds`].
    Ends(Box<Ends>),
}

/// The state of some colors as of a member's commit.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Ends {
    pub commit: Lsn,
    /// The colors that were asked for.
    pub asked: Vec<Color>,
    /// Those of them that have numbers, and those that have had a change of phase.
    pub colors: Vec<ColorEnd>,
    pub phases: Vec<PhaseChange>,
}

/// A sealed member's report. Its commit point may lag, so entries above it may already be settled.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SealReport {
    /// The leader epoch and lsn of the member's last entry.
    pub last: (Epoch, Lsn),
    /// The highest lsn that the member knows to be committed.
    pub commit: Lsn,
    /// The view in force at commit; `None` before the first.
    pub view: Option<View>,
    /// The member's entries above its commit, in order.
    pub entries: Vec<Arc<Entry>>,
    /// The staged appends that none of its entries assigns.
    pub staged: Vec<Staged>,
    /// The colors that have numbers, as of commit. A report with a [summary](ColorEnd::summary) above the first epoch
    /// leaves out idle colors: narrow and open ones that none of its entries names.
    pub colors: Vec<ColorEnd>,
    /// The sessions open at commit.
    pub sessions: Vec<SessionId>,
    /// The colors that have had a change of phase, as of commit, without those that are left out.
    pub phases: Vec<PhaseChange>,
}

/// Numbers of one epoch, from `first` on.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Range {
    /// The first number.
    pub first: SeqNum,
    /// The count of numbers. The whole range fits into the epoch.
    pub count: u32,
}

impl Range {
    /// The range's exclusive end. Saturates where the epoch has no such number; decoders refuse that.
    #[must_use]
    pub fn end(&self) -> SeqNum {
        self.first.plus(self.count).unwrap_or(SeqNum::new(self.first.epoch(), u32::MAX))
    }
}

/// The extent of a color's numbers, as a shard knows it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ColorEnd {
    /// The color.
    pub color: Color,
    /// The exclusive end of the color's last epoch that has a number or an `EpochEnd`.
    pub end: SeqNum,
    /// Whether an `EpochEnd` closed that epoch.
    pub closed: bool,
    /// For a wide color, the stable mark across all shards. For a narrow one, the start of an epoch without numbers
    /// that readers were told of, or the smallest number.
    pub stable: SeqNum,
    /// For a wide color, the ascending, disjoint ranges at or above `stable` that this shard's log assigns to records
    /// or holes. Empty for a narrow color, which has one range up to `end`.
    pub own: Vec<Range>,
}

impl ColorEnd {
    /// The end of a narrow color.
    #[must_use]
    pub fn narrow(color: Color, end: SeqNum, closed: bool) -> Self {
        Self { color, end, closed, stable: SeqNum::MIN, own: Vec::new() }
    }

    /// Stands for the colors of an owner that a report leaves out, and names the latest epoch among them. It also shows
    /// that the cluster's level allows such reports.
    #[must_use]
    pub fn summary(owner: Position, latest: Epoch) -> Self {
        Self { stable: SeqNum::first_of(latest), ..Self::narrow(Color::summary(owner), SeqNum::MIN, false) }
    }

    /// The latest epoch that has numbers, or that readers were told of.
    #[must_use]
    pub fn latest(&self) -> Epoch {
        self.end.max(self.stable).epoch()
    }
}

/// From a leader to a member of its view.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ToMember {
    /// Tells the member to write a `Fence` for this incarnation after everything accepted so far, and then to report.
    Seal,
    /// The next entries of the shard log, and how far it is committed.
    Entries {
        /// In order, without gaps. The member skips those that it already has.
        entries: Vec<Arc<Entry>>,
        /// The committed prefix. Below the first of `entries`, or among those before it.
        commit: Lsn,
    },
    /// Tells the member to pull this append from another member, and to stage it.
    Complete {
        /// The append.
        token: Token,
        /// A member that has the append.
        from: ReplicaId,
    },
    /// Asks the member to confirm that it still follows this leader.
    Confirm {
        /// Increases with each round.
        round: u64,
    },
    /// The answer to [`ToLeader::TailAsk`].
    Tail {
        /// Copied from the request.
        ask: u64,
        /// The next number of the color, exclusive.
        tail: SeqNum,
        /// The answer is valid once the member has seen this lsn committed, which covers the ends of the color's
        /// earlier epochs.
        after: Lsn,
    },
    /// The member's records under this token differ from another member's: the client reused a token.
    Conflict {
        /// The append.
        token: Token,
    },
    /// Tells a learner to copy from a member at least up to `behind`, and then to send [`ToLeader::Learned`].
    Learn {
        /// The member to copy from.
        from: ReplicaId,
        /// The lsn that the copy must reach. Every entry up to it is committed.
        behind: Lsn,
    },
    /// The command that the member asked for does not fit the state of the shard.
    Refused(Command),
    /// The shard's limit of sessions is reached.
    SessionRefused {
        /// Copied from the request.
        nonce: Uuid,
    },
    /// Everything of these wide colors below the numbers given is settled on all shards.
    Stable {
        /// Each color with its stable mark.
        upto: Vec<(Color, SeqNum)>,
        /// This shard's part of those numbers is in the log up to this lsn. A learner may have missed earlier messages.
        commit: Lsn,
    },
    /// A message of the fast path.
    Notice(Notice),
    /// Precedes a seal. All digests that are exchanged with this leader include [`Append::stamp`]. A leader of 0.1.3
    /// omits it in a cluster that is not finalized.
    CompareTimes,
    /// Answers a [`Release`]. `last` is the leader's last entry.
    ReleaseOutcome { ask: u64, is_written: bool, last: Lsn },
    /// Asks for the state of colors that the leader does not have.
    AskEnds(Vec<Color>),
}

/// A message of one leader incarnation, to or from a member.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LeaderEnvelope<M> {
    /// The leader incarnation that sends, or that is meant.
    pub leader: Incarnation,
    /// The message.
    pub message: M,
}

/// Between members of one shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PeerMessage {
    /// Requests a staged append.
    Pull {
        /// The append.
        token: Token,
    },
    /// The append that was requested.
    Pulled(Arc<Append>),
    /// This member does not have the append staged.
    NotHere {
        /// The append.
        token: Token,
    },
    /// A learner requests the common prefix of the two logs, and the member's state.
    CopyFrom {
        /// The learner's id for this copy.
        copy: u64,
        /// The state must cover this lsn.
        behind: Lsn,
        /// The last lsn of each leader epoch in the learner's log, ascending.
        runs: Vec<LogEnd>,
    },
    /// The answer to `CopyFrom`: the learner's log matches the member's up to `same`.
    CopyState {
        /// Copied from the request.
        copy: u64,
        /// The last lsn that has the same epoch in both logs, or 0.
        same: Lsn,
        /// The lsn that the state covers.
        upto: Lsn,
        /// The next piece of the member's state at `upto`, encoded as in its checkpoints.
        piece: Bytes,
        /// Set on the last piece.
        whole: bool,
    },
    /// Requests the records of `color` in `from..upto`.
    CopyRead {
        /// The learner's id for this copy, as in [`PeerMessage::CopyFrom`].
        copy: u64,
        /// The color.
        color: Color,
        /// The lower bound, inclusive.
        from: SeqNum,
        /// The upper bound, exclusive.
        upto: SeqNum,
    },
    /// All records of `color` from the requested start up to `covered`, exclusive.
    Copied {
        /// Copied from the request.
        copy: u64,
        /// The color.
        color: Color,
        /// The records with their numbers, in ascending order.
        records: Vec<(SeqNum, Record)>,
        /// The end of the copied range, exclusive.
        covered: SeqNum,
        /// Set if the request was for exactly one append's numbers: that append's condition. For an append that settled
        /// long ago, only a decision that it still waits for.
        condition: Option<Guard>,
    },
    /// The member cannot send what was asked for.
    CannotCopy {
        /// Copied from the request.
        copy: u64,
        /// The reason.
        why: String,
        /// Set if the requested data is damaged on that member.
        damaged: bool,
    },
    /// A step of a [refill](crate::refill).
    Refill { copy: u64, message: RefillMessage },
    /// Asks for the next `CopyState`. Before `CopyFrom`, it announces that the learner will ask for each.
    NextState { copy: u64 },
    /// Precedes the answer to a `Pull`: the sender's previous append of that session and color.
    Predecessor { token: Token },
    /// Precedes `CopyFrom`: the learner has the state as of `commit`, and needs only what has changed since.
    HasState { copy: u64, commit: Lsn },
}

/// The destination of a message.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Peer {
    /// A replica.
    Replica(ReplicaId),
    /// A position of the tree.
    Position(Position),
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Replica(replica) => write!(f, "replica {replica}"),
            Self::Position(position) => write!(f, "position {position}"),
        }
    }
}

/// A child of a position: another position, or the leader of a shard, which is in the position's own process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Child {
    /// The position below.
    Position(Position),
    /// The shard that the position leads.
    Shard(ShardId),
}

/// From a child to its parent, on the way to a color's owner.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ToParent {
    /// Requests a seal, because this incarnation of the child is new or its messages may have been lost.
    RequestSeal,
    /// The answer to [`FromParent::Seal`]: the state of the child's subtree, including all earlier grants. From then on
    /// the child accepts grants, tails and stable marks only from the sealing parent.
    Sealed {
        /// Copied from the request.
        by: Incarnation,
        /// Copied from the request.
        nth: u32,
        /// The colors with numbers, or followed, that the child does not own itself. Idle narrow ones may be replaced
        /// by a [summary](ColorEnd::summary).
        colors: Vec<ColorEnd>,
        /// The shards below the child that the report leaves out.
        missing: BTreeSet<ShardId>,
    },
    /// Requests `count` numbers for `color`. Requests for one color are answered in order.
    Order {
        /// The child's id for this request.
        batch: u64,
        /// The color.
        color: Color,
        /// The count of numbers.
        count: u32,
    },
    /// Requests the tails of these colors.
    Tails {
        /// The child's id for this query.
        round: u64,
        /// The colors whose tails are requested.
        colors: Vec<Color>,
    },
    /// For each wide color, every number below the given one that the child was granted is settled or permanently lost.
    /// Cumulative.
    Settle(Vec<(Color, SeqNum)>),
    /// These [successors](Color::is_successor) have numbers, although a report may have left them out. If the owner does
    /// not learn that, it only skips some numbers.
    Continue(Vec<Color>),
}

/// From a parent to its child.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FromParent {
    /// Requests a report, which must follow everything that the child has forwarded so far.
    Seal {
        /// The sealing incarnation: the parent, or an ancestor whose seal it forwards.
        by: Incarnation,
        /// The number of this parent's own earlier seals of this child. The parent ignores answers to those, and
        /// everything sent in between. A forwarded seal has the number that it came with.
        nth: u32,
    },
    /// Numbers for a request, all of one epoch.
    Grant {
        /// Copied from the request.
        batch: u64,
        /// The color.
        color: Color,
        /// The first of the numbers.
        first: SeqNum,
        /// The count of numbers.
        count: u32,
        /// The exclusive end of the color's earlier epoch, if it had one.
        ends: Option<SeqNum>,
    },
    /// The tails of the colors asked about, in that order: next number, and the end of the earlier epoch as in a grant.
    Tails {
        /// Copied from the request.
        round: u64,
        /// Color, next number, exclusive end of the earlier epoch.
        tails: Vec<(Color, SeqNum, Option<SeqNum>)>,
    },
    /// Everything of these wide colors below the number given is settled on all their shards, or was lost on the way
    /// and belongs to no record. Cumulative.
    Stable(Vec<(Color, SeqNum)>),
}

/// A message between incarnations of two neighbouring positions. It is ignored if it is addressed to another
/// incarnation than the current one (I9).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PositionEnvelope<M> {
    /// The sender.
    pub from: Incarnation,
    /// The addressee. `None`: the holder of the position; only for [`ToParent::RequestSeal`] and [`FromParent::Seal`].
    pub to: Option<Incarnation>,
    /// The message.
    pub message: M,
}

/// From one process of a cluster to another.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum NodeMessage {
    /// From the leader of a shard to a member.
    ToMember {
        /// The shard.
        shard: ShardId,
        /// The member.
        to: ReplicaId,
        /// The message.
        message: LeaderEnvelope<ToMember>,
    },
    /// From a member to the leader of its shard.
    ToLeader {
        /// The shard.
        shard: ShardId,
        /// The member.
        from: ReplicaId,
        /// The message.
        message: LeaderEnvelope<ToLeader>,
    },
    /// From a member to another of its shard.
    Peer {
        /// The shard.
        shard: ShardId,
        /// The sender.
        from: ReplicaId,
        /// The addressee.
        to: ReplicaId,
        /// The message.
        message: PeerMessage,
    },
    /// From a position to the one above it.
    Up {
        /// The position above.
        to: Position,
        /// The message.
        message: PositionEnvelope<ToParent>,
    },
    /// From a position to one below it.
    Down {
        /// The position below.
        to: Position,
        /// The message.
        message: PositionEnvelope<FromParent>,
    },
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
}
