//! Messages between clients and nodes.
//!
//! A client numbers its requests per connection (`id`); every answer but those to appends names the request. Appends
//! are named by their tokens, so a retry over another connection is the same append.

mod colors;
mod status;

use std::num::NonZeroU64;
use std::sync::Arc;

use bytes::Bytes;
use uuid::Uuid;

use crate::decoded::DecodedRequest;
use crate::entry::{Assign, Note};
use crate::ids::{ClusterId, Color, ReplicaId, SeqNum, SessionId, ShardId, Token, View};
use crate::record::{Append, Record, Tag};

pub use colors::{DeleteColor, StatsQuery, StatsReport, Tally, cursors_of};
pub use status::{
    LinkStatus, PositionInfo, PositionStatus, ReplicaInfo, ReplicaStatus, ShardPlace, ShardStatus, Status, TreeInfo,
};

/// A connection's name for a request.
pub type RequestId = u64;

/// From a client to a node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Request {
    /// Where does this color live? Answered by [`Answer::Color`] or [`Answer::Failed`].
    Lookup {
        /// Names the request.
        id: RequestId,
        /// The color's name.
        name: String,
        /// Create it like this if there is none.
        create: Option<Placement>,
        /// How its [`Retention`] is to be from now on; the answer has it as it is then.
        retention: RetentionChange,
    },
    /// Which colors are there? Answered by [`Answer::Colors`], in pages.
    Colors {
        /// Names the request.
        id: RequestId,
        /// Only names above this one, in byte order.
        after: Option<String>,
    },
    /// How is the node? Answered by [`Answer::Status`].
    Status {
        /// Names the request.
        id: RequestId,
    },
    /// Does this node hold its position of the tree? Answered at once, by the thread that does the node's work, with
    /// [`Answer::Pong`].
    Ping {
        /// Names the request.
        id: RequestId,
    },
    /// Begin a session. Answered by [`Answer::SessionOpened`].
    OpenSession {
        /// Names the request.
        id: RequestId,
        /// The shard that it is for.
        shard: ShardId,
        /// Drawn by the client; the same nonce names the same session, so this may be repeated.
        nonce: Uuid,
    },
    /// The client is done with a session. Not answered: it is closed if nothing of it is under way, else once it is idle.
    CloseSession {
        /// The shard that it is at.
        shard: ShardId,
        /// The session.
        session: SessionId,
    },
    /// Append these records. Answered by [`Answer::Appended`] and [`Answer::AppendRefused`].
    Append(Arc<AppendRequest>),
    /// One number of a color. Answered by [`Answer::Record`], `Hole`, `Trimmed`, `NotYet` or `Elsewhere`.
    Read {
        /// Names the request.
        id: RequestId,
        /// The log.
        color: Color,
        /// The number.
        number: SeqNum,
        /// How long to wait for a number that was given but is not settled yet.
        wait_micros: u64,
    },
    /// The first record at or after `from`. Answered by `Record`, `Trimmed` or `NotYet`.
    ReadNext {
        /// Names the request.
        id: RequestId,
        /// The log.
        color: Color,
        /// Only records of this sub-stream.
        tag: Option<Tag>,
        /// Inclusive.
        from: SeqNum,
        /// How long to wait for a number that was given but is not settled yet.
        wait_micros: u64,
    },
    /// The last record at or before `upto`. Answered by `Record`, `Trimmed` or `NothingBefore`.
    ReadPrev {
        /// Names the request.
        id: RequestId,
        /// The log.
        color: Color,
        /// Only records of this sub-stream.
        tag: Option<Tag>,
        /// Inclusive.
        upto: SeqNum,
        /// How long to wait for a number that was given but is not settled yet.
        wait_micros: u64,
    },
    /// The next number of a color. Answered by [`Answer::Tail`].
    Tail {
        /// Names the request.
        id: RequestId,
        /// The log.
        color: Color,
    },
    /// Forget a color's records up to and including `upto`. Answered by [`Answer::TrimDone`].
    Trim {
        /// Names the request.
        id: RequestId,
        /// The log.
        color: Color,
        /// Inclusive, below the color's tail.
        upto: SeqNum,
    },
    /// Have a shard note something. Answered by [`Answer::Noted`].
    Note {
        /// Names the request.
        id: RequestId,
        /// The shard; of a color on one shard, that one.
        shard: ShardId,
        /// What.
        note: Note,
    },
    /// Keep a small value beside a record, or look at it. It is kept by the node that was told, in memory, for as long as there is
    /// room: nothing follows from its being there or not. Answered by [`Answer::Aux`] with what is there from then on.
    Aux {
        /// Names the request.
        id: RequestId,
        /// The log.
        color: Color,
        /// The record's number.
        number: SeqNum,
        /// At most [`crate::limits::MAX_AUX_BYTES`]; `None` changes nothing.
        set: Option<Bytes>,
    },
    /// From which number on everything is that was appended after a time. Answered by [`Answer::Since`].
    Since {
        /// Names the request.
        id: RequestId,
        /// The log.
        color: Color,
        /// Seconds since 1970, by the clock of the node that is asked.
        unix_secs: u64,
    },
    /// All records of a color from `from` on, as they become stable. Answered by a run of [`Answer::Delivered`] and
    /// [`Answer::Trimmed`] until [`Request::Unsubscribe`].
    Subscribe {
        /// Names the subscription.
        id: RequestId,
        /// The log.
        color: Color,
        /// Only records of this sub-stream.
        tag: Option<Tag>,
        /// Inclusive.
        from: SeqNum,
        /// Bytes that may be sent before more is allowed; see [`delivered_cost`].
        credit: u64,
    },
    /// Allows a subscription to send more.
    Credit {
        /// The subscription.
        id: RequestId,
        /// Bytes on top of what is left.
        bytes: u64,
    },
    /// Ends a subscription. Not answered.
    Unsubscribe {
        /// The subscription.
        id: RequestId,
    },
}

impl Request {
    /// Binds a connection to one of several shards of a node: requests about wide colors, which name no shard, are for this one.
    /// As the first request it also has the shard's own thread serve the connection. Not answered.
    ///
    /// It travels as the end of a session that no client has, which changes nothing at a node that does not know this.
    #[must_use]
    pub fn bind(shard: ShardId) -> Self {
        Self::CloseSession { shard, session: SessionId::default() }
    }
}

/// Implements the accessors that [`Request`] and [`DecodedRequest`] share.
macro_rules! accessors {
    ($request:ty) => {
        impl $request {
            /// The shard of a [`Request::bind`].
            #[must_use]
            pub fn bound_shard(&self) -> Option<ShardId> {
                match self {
                    Self::CloseSession { shard, session } if *session == SessionId::default() => Some(*shard),
                    _ => None,
                }
            }

            /// The name of a request that is answered by this name.
            #[must_use]
            pub fn awaited(&self) -> Option<RequestId> {
                match self {
                    Self::Lookup { id, .. }
                    | Self::Colors { id, .. }
                    | Self::Status { id }
                    | Self::Ping { id }
                    | Self::OpenSession { id, .. }
                    | Self::Read { id, .. }
                    | Self::ReadNext { id, .. }
                    | Self::ReadPrev { id, .. }
                    | Self::Tail { id, .. }
                    | Self::Trim { id, .. }
                    | Self::Note { id, .. }
                    | Self::Aux { id, .. }
                    | Self::Since { id, .. }
                    | Self::Subscribe { id, .. } => Some(*id),
                    Self::CloseSession { .. } | Self::Append(_) | Self::Credit { .. } | Self::Unsubscribe { .. } => {
                        None
                    }
                }
            }

            /// The color that a request other than an append is about, by its id.
            #[must_use]
            pub fn color(&self) -> Option<Color> {
                match self {
                    Self::Read { color, .. }
                    | Self::ReadNext { color, .. }
                    | Self::ReadPrev { color, .. }
                    | Self::Tail { color, .. }
                    | Self::Trim { color, .. }
                    | Self::Note { note: Note::Resolve { color, .. } | Note::TrimTag { color, .. }, .. }
                    | Self::Aux { color, .. }
                    | Self::Since { color, .. }
                    | Self::Subscribe { color, .. } => Some(*color),
                    Self::Lookup { .. }
                    | Self::Colors { .. }
                    | Self::Status { .. }
                    | Self::Ping { .. }
                    | Self::OpenSession { .. }
                    | Self::CloseSession { .. }
                    | Self::Append(_)
                    | Self::Note { note: Note::Decide { .. } | Note::Forget { .. }, .. }
                    | Self::Credit { .. }
                    | Self::Unsubscribe { .. } => None,
                }
            }
        }
    };
}

accessors!(Request);
accessors!(DecodedRequest);

/// Some of the tags of a color whose records are all trimmed; none where there are no more.
///
/// A node gives it as the value beside [`SeqNum::MAX`], which no record has ([`Request::Aux`]); one that does not know this yet
/// has nothing there.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SpentTags {
    /// The color's trim point.
    pub point: SeqNum,
    /// The tags.
    pub tags: Vec<Tag>,
}

/// Has a subscription leave out the payloads of records that have one of these tags.
///
/// It travels as a [`Request::Aux`] about a number that no record has. A node that does not know this sends the payloads.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PayloadFilter {
    /// The subscription, which was asked for before.
    pub subscription: RequestId,
    /// The first [`PayloadFilter::MAX_TAGS`] of them count.
    pub tags: Vec<Tag>,
}

/// Asks the members on a node for a [`StagedReport`] of some appends, now or once they are staged.
///
/// It travels as a [`Request::Aux`] about a number that no record has. A member owes no report, and a node that does not know this
/// sends none: the client learns the numbers in any case.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StagedQuery {
    /// The shard.
    pub shard: ShardId,
    /// The session.
    pub session: SessionId,
    /// The appends, [`StagedQuery::MAX_SEQS`] at most.
    pub seqs: Vec<u64>,
}

/// Appends that some members have persisted, and that have no numbers there yet. It travels as an [`Answer::Aux`] to no request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StagedReport {
    /// The shard.
    pub shard: ShardId,
    /// The session.
    pub session: SessionId,
    /// The appends.
    pub seqs: Vec<u64>,
    /// The members that say so; each speaks for itself.
    pub members: Vec<ReplicaId>,
    /// The newest view that they know. It is committed.
    pub view: View,
}

/// Where a color goes that is created. One that is there stays as it is.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Placement {
    /// The name of the position that counts for it. Without one the node chooses.
    pub owner: Option<String>,
    /// How many shards it is on; 0 is 1.
    pub width: u32,
}

/// Appends of one session, for some members of its shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AppendRequest {
    /// The shard.
    pub shard: ShardId,
    /// The session.
    pub session: SessionId,
    /// The smallest seq that the client still wants an answer for.
    pub low: u64,
    /// The members that are meant, all on the node that this goes to: the bytes go there once.
    pub members: Vec<ReplicaId>,
    /// In ascending order of their seqs, all of this session.
    pub appends: Vec<Arc<Append>>,
}

/// What a delivered record costs of a subscription's credit, in bytes: its payload and 32 for what surrounds it.
#[must_use]
pub fn delivered_cost(record: &Record) -> u64 {
    record.payload().len() as u64 + 32
}

/// From a node to a client.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Answer {
    /// These appends are in the shard log at these numbers, as far as these members are concerned.
    Appended(Appended),
    /// This member does not take the append.
    AppendRefused {
        /// The append.
        token: Token,
        /// The member that refuses.
        member: ReplicaId,
        /// Why.
        why: AppendRefusal,
    },
    /// Where a color lives.
    Color {
        /// As asked.
        id: RequestId,
        /// The color.
        info: ColorInfo,
    },
    /// Some colors in order of their names. An empty page is the last.
    Colors {
        /// As asked.
        id: RequestId,
        /// The page.
        colors: Vec<ColorInfo>,
    },
    /// How the node is.
    Status {
        /// As asked.
        id: RequestId,
        /// The report.
        status: Box<Status>,
    },
    /// The node is there.
    Pong {
        /// As asked.
        id: RequestId,
        /// Whether it holds its position of the tree. False of a standby, and of a node that has no position.
        holder: bool,
    },
    /// The session with the nonce asked for.
    SessionOpened {
        /// As asked.
        id: RequestId,
        /// Its name.
        session: SessionId,
    },
    /// A record.
    Record {
        /// As asked.
        id: RequestId,
        /// Its number.
        number: SeqNum,
        /// The record.
        record: Record,
    },
    /// The number names no record, and never will.
    Hole {
        /// As asked.
        id: RequestId,
    },
    /// To a read: the number is at or below the trim point. To a subscription: what was asked for from its place up to
    /// and including `point` is gone; it goes on behind.
    Trimmed {
        /// As asked.
        id: RequestId,
        /// The trim point, inclusive.
        point: SeqNum,
    },
    /// The number is not given yet, or was not settled in the time the request allowed.
    NotYet {
        /// As asked.
        id: RequestId,
        /// The next number of the color.
        tail: SeqNum,
    },
    /// There is no record at or before the number asked for.
    NothingBefore {
        /// As asked.
        id: RequestId,
    },
    /// Not on this shard; the color has others.
    Elsewhere {
        /// As asked.
        id: RequestId,
    },
    /// The next number of a color.
    Tail {
        /// As asked.
        id: RequestId,
        /// Exclusive: no record has this number or one above it.
        tail: SeqNum,
    },
    /// The color is trimmed up to at least the number asked for.
    TrimDone {
        /// As asked.
        id: RequestId,
        /// The trim point, inclusive.
        point: SeqNum,
    },
    /// It is noted.
    Noted {
        /// As asked.
        id: RequestId,
        /// Of a decision: what stands.
        commit: bool,
    },
    /// What is kept beside a record.
    Aux {
        /// As asked.
        id: RequestId,
        /// Nothing, as far as this node remembers.
        value: Option<Bytes>,
    },
    /// Everything that was appended after the time has this number or a higher one.
    Since {
        /// As asked.
        id: RequestId,
        /// Some of what it names, and of what follows, may have been appended a little before.
        number: SeqNum,
    },
    /// To a read: what it asks for begins with the record of this number, which waits for a decision, and has for a second.
    /// To a subscription: what is next is that, and it goes on once it is decided.
    Pending {
        /// As asked.
        id: RequestId,
        /// The number.
        number: SeqNum,
        /// The decision: its session's shard is where it is noted.
        decision: Token,
    },
    /// The next records of a subscription.
    Delivered {
        /// The subscription.
        id: RequestId,
        /// In order.
        records: Vec<(SeqNum, Record)>,
        /// Exclusive: every record below this number was delivered, or was never there.
        upto: SeqNum,
    },
    /// The request cannot be done. It ends a subscription too.
    Failed {
        /// As asked.
        id: RequestId,
        /// Why.
        why: Failure,
    },
    /// The node closes the connection, and this is why.
    Closing {
        /// Human-readable.
        reason: String,
    },
}

/// Numbers of appends.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Appended {
    /// The members that say so; each speaks for itself.
    pub members: Vec<ReplicaId>,
    /// The view in force at the entries that assigned these numbers.
    pub view: View,
    /// Whether the numbers are settled: then one member's answer is enough.
    pub settled: bool,
    /// The numbers. The color of a run that answers a retry is as in the retry.
    pub runs: Vec<Assign>,
    /// Those of the appends whose condition did not hold, in ascending order: their numbers name nothing. With each what it
    /// met: the tag's last number, or the color's next.
    pub voids: Vec<(Token, Option<SeqNum>)>,
}

/// Why a member does not take an append.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum AppendRefusal {
    /// The member's area is full. It holds nothing of the append.
    #[error("the replica's storage is full: trim colors, or give it a larger area")]
    Full,
    /// The member has as much staged as it may. It holds nothing of the append; try again.
    #[error("the replica has too much in flight: try again")]
    Busy,
    /// The session is unknown or closed.
    #[error("the session has expired: open a new one")]
    SessionExpired,
    /// The seq is below the client's own low mark.
    #[error("the append is older than what its session still cares about")]
    TooOld,
    /// The seq is [`crate::limits::TOKEN_WINDOW`] or more above the client's low mark.
    #[error("the session has too many appends open")]
    WindowFull,
    /// Other records came under this token before.
    #[error("the token was used for other records")]
    Conflict,
    /// A condition on a tag, or on a decision, in a color that is on several shards.
    #[error("a condition on a tag or a decision needs a color that is on one shard: create it with width 1")]
    Unsupported,
    /// The member's storage failed; it takes nothing any more.
    #[error("the replica's storage failed: see its log")]
    StorageFailed,
    /// The member follows no leader yet.
    #[error("the shard is starting: try again")]
    NotReady,
    /// There is no such color.
    #[error("the color does not exist")]
    NoSuchColor,
    /// The append has a new tag, and the shard's [`crate::limits::MAX_TAG_TAILS`] tag slots, or the principal's share
    /// of them, are used up.
    #[error(
        "the shard's limit of {} tags, or this principal's share of it, is reached: trim colors and forget their tags \
         (`flexlog forget COLOR`), or put colors on other shards",
        crate::limits::MAX_TAG_TAILS
    )]
    TagsFull,
    /// The shard keeps [`crate::limits::MAX_HOLES`] places where appends did not count, and this append may be the next.
    #[error(
        "the shard remembers {} places where conditions did not hold, its limit: trim the colors that have conditional appends",
        crate::limits::MAX_HOLES
    )]
    HolesFull,
}

impl AppendRefusal {
    /// Whether the same append may go well a little later.
    #[must_use]
    pub fn is_retryable(self) -> bool {
        matches!(self, Self::Full | Self::Busy | Self::NotReady | Self::WindowFull)
    }
}

/// Why a request other than an append cannot be done.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Failure {
    /// There is no color of this name or id.
    #[error("there is no color {0}")]
    NoSuchColor(String),
    /// The name cannot be a color's.
    #[error("'{name}' cannot name a color: {why}")]
    BadName {
        /// As asked.
        name: String,
        /// What is wrong with it.
        why: String,
    },
    /// A color cannot be created where it was asked for.
    #[error("the color cannot be created there: {0}")]
    Placement(String),
    /// The cluster has as many colors as it can.
    #[error("the cluster has {0} colors, its limit")]
    TooManyColors(u64),
    /// The shard has as many sessions as it can.
    #[error("the shard has as many sessions as it can: close clients, or wait until idle ones expire")]
    TooManySessions,
    /// The trim point would be at or above the tail.
    #[error("cannot trim up to {upto}: the color's next number is {tail}, and only numbers below it can be trimmed")]
    TrimBeyondTail {
        /// As asked.
        upto: SeqNum,
        /// The next number of the color.
        tail: SeqNum,
    },
    /// The connection has as many of these as it may.
    #[error("the connection has too many {0}")]
    TooMany(String),
    /// There is no such shard here.
    #[error("there is no shard {0} here")]
    NoSuchShard(ShardId),
    /// Something that this version does not do.
    #[error("this version does not support {0}")]
    Unsupported(String),
    /// A record cannot be read.
    #[error("{0}")]
    Unreadable(String),
    /// A replica's storage failed, and nothing that must be written to it can be done before it is started again.
    #[error("a replica's storage failed: {0}")]
    StorageFailed(String),
    /// The metadata store did not do what was asked.
    #[error("{0}")]
    Metadata(String),
    /// The node cannot do this now; try again.
    #[error("the node is not ready: {0}")]
    NotReady(String),
}

impl Failure {
    /// The start of the text of [`Failure::no_replica`]. It is part of the protocol.
    const NO_REPLICA: &str = "this process has no replica";

    /// The failure of a request for a replica at a process that has none.
    #[must_use]
    pub fn no_replica() -> Self {
        Self::NotReady(format!("{}: ask one of the color's", Self::NO_REPLICA))
    }

    /// Whether this is a [`Failure::no_replica`].
    #[must_use]
    pub fn is_no_replica(&self) -> bool {
        matches!(self, Self::NotReady(text) if text.starts_with(Self::NO_REPLICA))
    }
}

/// A color, as clients need to know it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ColorInfo {
    /// Its id.
    pub color: Color,
    /// Its name.
    pub name: String,
    /// The shards that it may be appended to: as many as its width.
    pub shards: Vec<ShardInfo>,
    /// The name of the position that counts for it.
    pub owner: String,
    /// How long its records are kept.
    pub retention: Retention,
}

/// How long a color's records are kept: until they are trimmed, or until one of these bounds is passed.
///
/// The bounds say what may be forgotten, not when: a record that is inside of both is never trimmed for them, one that
/// is outside of one is, soon.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(deny_unknown_fields))]
pub struct Retention {
    /// Records older than this many seconds may be forgotten.
    pub max_age_secs: Option<NonZeroU64>,
    /// The newest records with this many bytes of payload together are kept, and older ones may be forgotten.
    pub max_bytes: Option<NonZeroU64>,
}

impl Retention {
    /// Whether records are kept until they are trimmed.
    #[must_use]
    pub fn is_unlimited(&self) -> bool {
        self.max_age_secs.is_none() && self.max_bytes.is_none()
    }
}

/// What becomes of one bound of a [`Retention`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum BoundChange {
    /// It stays as it is.
    #[default]
    Keep,
    /// There is none.
    Remove,
    /// It is this.
    Set(NonZeroU64),
}

impl BoundChange {
    /// What a bound is after the change.
    #[must_use]
    pub fn apply(self, before: Option<NonZeroU64>) -> Option<NonZeroU64> {
        match self {
            Self::Keep => before,
            Self::Remove => None,
            Self::Set(bound) => Some(bound),
        }
    }
}

/// How a [`Retention`] is to be changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RetentionChange {
    /// Its age, in seconds.
    pub max_age_secs: BoundChange,
    /// Its bytes.
    pub max_bytes: BoundChange,
}

impl RetentionChange {
    /// What a retention is after the change.
    #[must_use]
    pub fn apply(&self, before: Retention) -> Retention {
        Retention {
            max_age_secs: self.max_age_secs.apply(before.max_age_secs),
            max_bytes: self.max_bytes.apply(before.max_bytes),
        }
    }

    /// Whether it leaves every retention as it is.
    #[must_use]
    pub fn is_nothing(&self) -> bool {
        *self == Self::default()
    }
}

/// A shard, as clients need to know it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ShardInfo {
    /// Its id.
    pub shard: ShardId,
    /// Its current view.
    pub view: View,
    /// Where each member is, in the order of the view: `host:port`. Empty is the node that answers.
    pub addresses: Vec<String>,
}

/// The first message of the handshake, from either side.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Hello {
    /// The newest version of the protocol that the side speaks, [`crate::wire::VERSION`]. From the other side of a connection: the
    /// version that both speak on it.
    pub version: u32,
    /// The cluster; zero from a client that does not know it yet.
    pub cluster: ClusterId,
    /// The sender's role.
    pub role: Role,
}

/// What the side of a connection is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// A client of the log.
    Client,
    /// A node that serves it, or one that dials another to work with it.
    Node,
    /// A node that dials another one for the metadata that the other keeps.
    Metadata,
}

/// The node's answer to a [`Hello`]: go on, or why not.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Welcome {
    /// The node's own hello.
    Accepted(Hello),
    /// Human-readable.
    Refused(String),
}
