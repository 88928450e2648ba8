//! Messages between clients and nodes.
//!
//! A client numbers its requests per connection (`id`), and answers repeat that id. Appends are identified by their
//! tokens instead, so a retry over another connection is the same append.

mod answer;
mod colors;
mod request;
mod status;

use std::num::NonZeroU64;
use std::sync::Arc;

use crate::access::AccessRefusal;
use crate::entry::Assign;
use crate::ids::{ClusterId, Color, ReplicaId, SeqNum, SessionId, ShardId, Token, View};
use crate::labels::Labels;
use crate::record::{Append, Record, Tag};
use crate::wire::text::NO_REPLICA;

pub use crate::wire::proto::FailureCode;
pub use answer::Answer;
pub use colors::{StatsReport, Tally, cursors_of, functions_state_of};
pub use request::{MAX_FILTER_TAGS, Request};
pub use status::{
    JobStatus, LinkStatus, PositionInfo, PositionStatus, ReplicaInfo, ReplicaStatus, ShardPlace, ShardStatus, Status,
    TreeInfo,
};

/// Identifies a request within its connection.
pub type RequestId = u64;

/// A batch of a color's tags whose records are all trimmed. It is empty if there are none left.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SpentTags {
    /// The color's trim point.
    pub point: SeqNum,
    /// The tags.
    pub tags: Vec<Tag>,
}

/// A color to create, with all its settings.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NewColor {
    /// Its name.
    pub name: String,
    /// Its owner and width.
    pub placement: Placement,
    /// How long its records are kept.
    pub retention: Retention,
    /// Its labels.
    pub labels: Labels,
    /// A random number, by which the metadata recognizes a retry.
    pub creator: u64,
}

/// The placement of a new color. It has no effect on an existing one.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Placement {
    /// The name of the position that owns the color. If `None`, the node chooses.
    pub owner: Option<String>,
    /// The number of shards. 0 means 1.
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
    /// The target members, all on the receiving node, so that the bytes are sent once.
    pub members: Vec<ReplicaId>,
    /// The appends, all of this session, in ascending order of their seqs.
    pub appends: Vec<Arc<Append>>,
}

/// The subscription credit that a delivered record consumes: its payload's length plus 32 bytes of overhead. Headers
/// add their encoded size, and each tag beyond the eighth adds 129 bytes.
#[must_use]
#[inline]
pub fn delivered_cost(record: &Record) -> u64 {
    record.read_len() as u64 + DELIVERY_OVERHEAD
}

pub(crate) const DELIVERY_OVERHEAD: u64 = 32;

/// The numbers assigned to appends.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Appended {
    /// The answering members. Each counts as a separate answer.
    pub members: Vec<ReplicaId>,
    /// The view in force at the entries that assigned these numbers.
    pub view: View,
    /// Set if the numbers are settled. One member's answer is then enough.
    pub settled: bool,
    /// The numbers. The color of a run that answers a retry is as in the retry.
    pub runs: Vec<Assign>,
    /// The void appends, in ascending order. Their conditions failed, and their numbers are holes. Each has the value
    /// that its condition found: the tag's last number, or the color's tail.
    pub voids: Vec<(Token, Option<SeqNum>)>,
}

/// The reason why a member refuses an append.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum AppendRefusal {
    /// The member's storage area is full. The member has stored nothing of the append.
    #[error("the replica's storage is full: trim colors, or give it more space")]
    Full,
    /// The member's limit of staged appends is reached. The member has stored nothing of the append; try again.
    #[error("the replica has too many appends in flight: try again")]
    Busy,
    /// The session is unknown or closed.
    #[error("the session has expired: open a new one")]
    SessionExpired,
    /// The seq is below the client's own low mark.
    #[error("the append is below its session's low mark: its result is no longer kept")]
    TooOld,
    /// The seq is [`crate::limits::TOKEN_WINDOW`] or more above the client's low mark.
    #[error("the session has too many appends open")]
    WindowFull,
    /// The token was already used for different records.
    #[error("the token was used for other records")]
    Conflict,
    /// The append has a condition on a tag or a decision, but its color is on several shards.
    #[error("a condition on a tag or a decision needs a color that is on one shard: create it with width 1")]
    Unsupported,
    /// The member's storage failed, and accepts no more writes.
    #[error("the replica's storage failed: see its log")]
    StorageFailed,
    /// The member follows no leader yet.
    #[error("the shard is starting: try again")]
    NotReady,
    /// There is no such color.
    #[error("the color does not exist")]
    NoSuchColor,
    /// The append has a new tag, and the shard's tag slots, or the principal's share of them, are used up.
    #[error(
        "the shard's limit of tags, or this principal's share of it, is reached: trim colors and forget their tags \
         (`flexlog forget COLOR`), put colors on other shards, or raise `--tag-memory` (beyond {} tags, that needs SSD \
         files)",
        crate::limits::MAX_TAG_TAILS
    )]
    TagsFull,
    /// The shard tracks [`crate::limits::MAX_HOLES`] ranges of void appends, and this append could add another.
    #[error(
        "the shard remembers {} failed conditions, its limit: trim the colors that have conditional appends",
        crate::limits::MAX_HOLES
    )]
    HolesFull,
}

impl AppendRefusal {
    /// Returns whether a later retry of the same append may succeed.
    #[must_use]
    pub fn is_retryable(self) -> bool {
        matches!(self, Self::Full | Self::Busy | Self::NotReady | Self::WindowFull)
    }
}

/// The failure of a request other than an append.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Failure {
    /// There is no color of this name or id.
    #[error("there is no color {0}")]
    NoSuchColor(String),
    /// The color name is invalid.
    #[error("'{name}' cannot name a color: {why}")]
    BadName {
        /// The requested name.
        name: String,
        /// The rule that it violates.
        why: String,
    },
    /// A color cannot be created where it was asked for.
    #[error("the color cannot be created there: {0}")]
    Placement(String),
    /// The cluster's limit of colors is reached.
    #[error("the cluster has {0} colors, its limit")]
    TooManyColors(u64),
    /// The shard's limit of sessions is reached.
    #[error("the shard's session limit is reached: close clients, or wait until idle ones expire")]
    TooManySessions,
    /// The trim point would be at or above the tail.
    #[error("cannot trim up to {upto}: the color's next number is {tail}, and only numbers below it can be trimmed")]
    TrimBeyondTail {
        /// The requested trim point.
        upto: SeqNum,
        /// The next number of the color.
        tail: SeqNum,
    },
    /// The connection's limit of the named resource is reached.
    #[error("the connection has too many {0}")]
    TooMany(String),
    /// There is no such shard here.
    #[error("there is no shard {0} here")]
    NoSuchShard(ShardId),
    /// This version does not support the request, or a setting in it is invalid.
    #[error("{}", describe_unsupported(.0))]
    Unsupported(String),
    /// A record cannot be read.
    #[error("{0}")]
    Unreadable(String),
    /// A replica's storage failed. Requests that write to it fail until it is restarted.
    #[error("a replica's storage failed: {0}")]
    StorageFailed(String),
    /// The metadata operation failed.
    #[error("{0}")]
    Metadata(String),
    /// The node cannot do this now; try again.
    #[error("the node is not ready: {0}")]
    NotReady(String),
}

/// No version supports an invalid setting, so its message must not suggest an upgrade.
fn describe_unsupported(what: &str) -> String {
    if what.starts_with("invalid ") { what.to_owned() } else { format!("this version does not support {what}") }
}

impl Failure {
    /// The failure of a request for a replica at a process that has none.
    #[must_use]
    pub fn no_replica() -> Self {
        Self::NotReady(format!("{NO_REPLICA}: ask one of the color's"))
    }

    /// Whether this is a [`Failure::no_replica`].
    #[must_use]
    pub fn is_no_replica(&self) -> bool {
        self.code() == FailureCode::NoReplica
    }

    /// The kind of refusal, if access control refused the request.
    #[must_use]
    pub fn access_refusal(&self) -> Option<AccessRefusal> {
        self.code().access_refusal()
    }
}

impl FailureCode {
    /// The kind of refusal, if this is a code of access control.
    #[must_use]
    pub fn access_refusal(self) -> Option<AccessRefusal> {
        match self {
            Self::Unauthenticated => Some(AccessRefusal::Unauthenticated),
            Self::Denied => Some(AccessRefusal::Denied),
            Self::OverLimit => Some(AccessRefusal::OverLimit),
            _ => None,
        }
    }
}

impl From<AccessRefusal> for FailureCode {
    fn from(refusal: AccessRefusal) -> Self {
        match refusal {
            AccessRefusal::Unauthenticated => Self::Unauthenticated,
            AccessRefusal::Denied => Self::Denied,
            AccessRefusal::OverLimit => Self::OverLimit,
        }
    }
}

/// A color's metadata, as clients see it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ColorInfo {
    /// The color's id.
    pub color: Color,
    /// The color's name.
    pub name: String,
    /// The shards that accept the color's appends. Their count is the color's width.
    pub shards: Vec<ShardInfo>,
    /// The name of the position that owns the color.
    pub owner: String,
    /// The color's retention bounds.
    pub retention: Retention,
}

/// A color's retention: records are kept until they are trimmed or exceed one of these bounds.
///
/// Retention never trims a record that is within both bounds. A record that exceeds either is trimmed soon, but at no
/// guaranteed time.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(deny_unknown_fields))]
pub struct Retention {
    /// Records older than this many seconds may be trimmed.
    pub max_age_secs: Option<NonZeroU64>,
    /// The newest records with this many payload bytes in total are kept. Older ones may be trimmed.
    pub max_bytes: Option<NonZeroU64>,
}

impl Retention {
    /// Whether records are kept until they are trimmed.
    #[must_use]
    pub fn is_unlimited(&self) -> bool {
        self.max_age_secs.is_none() && self.max_bytes.is_none()
    }
}

/// A change to one bound of a [`Retention`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum BoundChange {
    /// Leaves the bound unchanged.
    #[default]
    Keep,
    /// Removes the bound.
    Remove,
    /// Sets the bound.
    Set(NonZeroU64),
}

impl BoundChange {
    /// Returns the bound after the change.
    #[must_use]
    pub fn apply(self, before: Option<NonZeroU64>) -> Option<NonZeroU64> {
        match self {
            Self::Keep => before,
            Self::Remove => None,
            Self::Set(bound) => Some(bound),
        }
    }
}

/// A change to a [`Retention`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RetentionChange {
    /// The change to the age bound, in seconds.
    pub max_age_secs: BoundChange,
    /// The change to the size bound, in bytes.
    pub max_bytes: BoundChange,
}

impl RetentionChange {
    /// Returns the retention after the change.
    #[must_use]
    pub fn apply(&self, before: Retention) -> Retention {
        Retention {
            max_age_secs: self.max_age_secs.apply(before.max_age_secs),
            max_bytes: self.max_bytes.apply(before.max_bytes),
        }
    }

    /// Returns whether it changes neither bound.
    #[must_use]
    pub fn is_nothing(&self) -> bool {
        *self == Self::default()
    }
}

/// A shard's metadata, as clients see it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ShardInfo {
    /// The shard's id.
    pub shard: ShardId,
    /// The shard's current view.
    pub view: View,
    /// Each member's `host:port`, in the order of the view. An empty address means the answering node.
    pub addresses: Vec<String>,
}

/// The first message of the handshake, from either side.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Hello {
    /// In an outgoing hello, the sender's newest protocol version ([`crate::wire::VERSION`]). In a decoded one, the
    /// version negotiated for the connection.
    pub version: u32,
    /// The cluster; zero from a client that does not know it yet.
    pub cluster: ClusterId,
    /// The sender's role.
    pub role: Role,
}

/// The connection kind that one side declares in the handshake.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// A client of the log.
    Client,
    /// A node that accepts a connection, or dials another node for a link.
    Node,
    /// A node that dials another to access its metadata.
    Metadata,
}

/// The node's answer to a [`Hello`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Welcome {
    /// The node's own hello.
    Accepted(Hello),
    /// The human-readable reason for the refusal.
    Refused(String),
}
