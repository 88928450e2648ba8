//! Requests from a client to a node.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use uuid::Uuid;

#[cfg(doc)]
use super::{Answer, Retention, delivered_cost};
use super::{AppendRequest, NewColor, Placement, RequestId, RetentionChange};
use crate::access::AccessRequest;
use crate::labels::LabelRequest;
use crate::quota::QuotaRequest;
use crate::transfer::ShardRequest;
use crate::{Color, Note, SeqNum, SessionId, ShardId, Tag, UnixNanos};

/// The most tags in a [`Request::PayloadFilter`].
pub const MAX_FILTER_TAGS: usize = 32;

/// From a client to a node. Any release may add variants, so a transport must pass on those that it does not know.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Request {
    /// Looks up a color by name. Answered by [`Answer::Color`] or [`Answer::Failed`].
    Lookup {
        /// The request's id.
        id: RequestId,
        /// The color's name.
        name: String,
        /// If set, a missing color is created with this placement.
        create: Option<Placement>,
        /// A change to the color's [`Retention`]. The answer has the retention after the change.
        retention: RetentionChange,
    },
    /// Creates a color, unless its name is taken. Answered by [`Answer::Created`], or by [`Answer::Color`] with the
    /// unchanged color of another creator. A node of 0.1.3 gets a lookup instead, and so may answer `NoSuchColor`.
    CreateColor {
        /// The request's id.
        id: RequestId,
        /// The color.
        color: Box<NewColor>,
    },
    /// Lists the colors. Answered by [`Answer::Colors`], in pages.
    Colors {
        /// The request's id.
        id: RequestId,
        /// Only names above this one, in byte order.
        after: Option<String>,
    },
    /// Requests the node's status. Answered by [`Answer::Status`].
    Status {
        /// The request's id.
        id: RequestId,
    },
    /// A heartbeat that asks whether the node holds its position of the tree. The engine's thread answers it
    /// immediately with [`Answer::Pong`].
    Ping {
        /// The request's id.
        id: RequestId,
    },
    /// Opens a session. Answered by [`Answer::SessionOpened`].
    OpenSession {
        /// The request's id.
        id: RequestId,
        /// The session's shard.
        shard: ShardId,
        /// Chosen at random by the client. The same nonce yields the same session, so the request is idempotent.
        nonce: Uuid,
        /// If set, the answer does not wait for the commit, and an append may end with [`Answer::NotStored`].
        early: bool,
    },
    /// Binds the connection to one of a node's shards, which then serves its requests about wide colors, since those
    /// name no shard. If it is the first request, the shard's own thread also serves the connection. Not answered.
    Bind {
        /// The shard.
        shard: ShardId,
    },
    /// Closes a session: immediately if it has no appends in flight, otherwise once it is idle. Not answered.
    CloseSession {
        /// The session's shard.
        shard: ShardId,
        /// The session.
        session: SessionId,
    },
    /// Appends records. Answered by [`Answer::Appended`] and [`Answer::AppendRefused`].
    Append(Arc<AppendRequest>),
    /// Reads the record at one number. Answered by [`Answer::Record`], `Hole`, `Trimmed`, `NotYet` or `Elsewhere`.
    Read {
        /// The request's id.
        id: RequestId,
        /// The color.
        color: Color,
        /// The number.
        number: SeqNum,
        /// How long to wait for a number that is assigned but not yet settled, in microseconds.
        wait_micros: u64,
    },
    /// Reads the first record at or after `from`. Answered by `Record`, `Trimmed` or `NotYet`.
    ReadNext {
        /// The request's id.
        id: RequestId,
        /// The color.
        color: Color,
        /// Only records of this sub-stream.
        tag: Option<Tag>,
        /// The lower bound, inclusive.
        from: SeqNum,
        /// How long to wait for a number that is assigned but not yet settled, in microseconds.
        wait_micros: u64,
    },
    /// Reads the last record at or before `upto`. Answered by `Record`, `Trimmed` or `NothingBefore`.
    ReadPrev {
        /// The request's id.
        id: RequestId,
        /// The color.
        color: Color,
        /// Only records of this sub-stream.
        tag: Option<Tag>,
        /// The upper bound, inclusive.
        upto: SeqNum,
        /// How long to wait for a number that is assigned but not yet settled, in microseconds.
        wait_micros: u64,
    },
    /// Requests a color's tail, which is its next number. Answered by [`Answer::Tail`].
    Tail {
        /// The request's id.
        id: RequestId,
        /// The color.
        color: Color,
    },
    /// Trims a color's records up to and including `upto`. Answered by [`Answer::TrimDone`].
    Trim {
        /// The request's id.
        id: RequestId,
        /// The color.
        color: Color,
        /// The trim point, inclusive. It must be below the color's tail.
        upto: SeqNum,
    },
    /// Writes a [`Note`] to a shard's log. Answered by [`Answer::Noted`].
    Note {
        /// The request's id.
        id: RequestId,
        /// The shard. For a narrow color, the color's shard.
        shard: ShardId,
        /// The note to write.
        note: Note,
    },
    /// Reads or sets a record's auxiliary data. Only the receiving node caches it, in memory, and may evict it at any
    /// time. Answered by [`Answer::Aux`] with the resulting value.
    Aux {
        /// The request's id.
        id: RequestId,
        /// The color.
        color: Color,
        /// The record's number, at most [`crate::limits::MAX_AUX_NUMBER`].
        number: SeqNum,
        /// The value to set, of at most [`crate::limits::MAX_AUX_BYTES`] bytes; `None` changes nothing.
        set: Option<Bytes>,
    },
    /// Like a [`Request::Tail`] and a whole [`Request::SeekTime`]. Only clients of 0.1.3 send it. Answered by [`Answer::Since`].
    Since {
        /// The request's id.
        id: RequestId,
        /// The color.
        color: Color,
        /// Seconds since 1970.
        unix_secs: u64,
    },
    /// All records of a color from `from` on, as they become stable. Answered by a run of [`Answer::Delivered`] and
    /// [`Answer::Trimmed`] until [`Request::Unsubscribe`].
    Subscribe {
        /// The subscription's id.
        id: RequestId,
        /// The color.
        color: Color,
        /// Only records of this sub-stream.
        tag: Option<Tag>,
        /// The lower bound, inclusive.
        from: SeqNum,
        /// The initial credit in bytes; see [`delivered_cost`].
        credit: u64,
    },
    /// Allows a subscription to send more.
    Credit {
        /// The subscription.
        id: RequestId,
        /// Bytes added to the remaining credit.
        bytes: u64,
    },
    /// Ends a subscription. Not answered.
    Unsubscribe {
        /// The subscription.
        id: RequestId,
    },
    /// Makes a subscription omit the payloads of records that have one of these tags. Not answered.
    PayloadFilter {
        /// The color.
        color: Color,
        /// An existing subscription.
        subscription: RequestId,
        /// Only the first [`MAX_FILTER_TAGS`] are used.
        tags: Vec<Tag>,
    },
    /// Finds the shard's first record at or after a time. Answered by `Record`, by `NothingBefore` if none matches, or
    /// by `NotYet` if the request must be repeated with that tail as `upto`.
    SeekTime {
        /// The request's id.
        id: RequestId,
        /// The color.
        color: Color,
        /// `None` finds the first record with the highest time.
        time: Option<UnixNanos>,
        /// Records from here on need not be considered.
        upto: SeqNum,
    },
    /// Counts the color's records on one shard. Answered by [`Answer::Stats`].
    Stats {
        /// The request's id.
        id: RequestId,
        /// The color.
        color: Color,
        /// Records from here on need not be counted, nor those from the tail on.
        upto: SeqNum,
    },
    /// Lists tags whose records are all trimmed. Answered by [`Answer::SpentTags`].
    SpentTags {
        /// The request's id.
        id: RequestId,
        /// The color.
        color: Color,
    },
    /// Frees the slots of tags. Their records stay. Answered by `Noted`.
    ReleaseTags {
        /// The request's id.
        id: RequestId,
        /// The color.
        color: Color,
        /// The tags.
        tags: Vec<Tag>,
        /// A tag that has a number above this one keeps its slot.
        upto: SeqNum,
    },
    /// Answered by `Noted`, with whether the tag has a slot as of the member's last entry.
    TagSlot {
        /// The request's id.
        id: RequestId,
        /// The color.
        color: Color,
        /// The tag.
        tag: Tag,
    },
    /// Turns this shard's records into holes. Answered by `Noted`.
    Remove {
        /// The request's id.
        id: RequestId,
        /// The color.
        color: Color,
        /// Their numbers, ascending.
        ranges: Vec<Range<SeqNum>>,
    },
    /// Answered by [`Answer::RemovedExtents`], once the member knows the tail.
    RemovedExtents {
        /// The request's id.
        id: RequestId,
        /// The color.
        color: Color,
    },
    /// Answered by [`Answer::ProducerState`], once the member knows the tail.
    ProducerState {
        /// The request's id.
        id: RequestId,
        /// The color.
        color: Color,
        /// The producer's own tag.
        tag: Tag,
    },
    /// Asks up to where Kafka's transactions have ended. Answered by [`Answer::Stable`].
    Stable {
        /// The request's id.
        id: RequestId,
        /// The color.
        color: Color,
        /// The answer has the holes from here on.
        from: SeqNum,
        /// If given, only this hold counts.
        tag: Option<Tag>,
        /// How long to wait while a hold is at or below `from`. The answer is then `NotYet`.
        wait_micros: u64,
    },
    /// Asks about the color's tag slots or rate limits. Answered by [`Answer::Quota`].
    Quota {
        /// The request's id.
        id: RequestId,
        /// The color.
        color: Color,
        /// The question.
        request: QuotaRequest,
    },
    /// Asks any node where a color is now. Answered by `Color`, with the color or the one that it was moved to.
    Locate {
        /// The request's id.
        id: RequestId,
        /// The id that the client knows.
        color: Color,
    },
    /// Deletes a color, and the color of its cursors. Answered by `Noted`, also if it was deleted before.
    DeleteColor {
        /// The request's id.
        id: RequestId,
        /// The color's id, so that a retry does not hit a newer color of the same name.
        color: Color,
    },
    /// Reads or changes labels. Answered by [`Answer::Labels`].
    Labels {
        /// The request's id.
        id: RequestId,
        /// The operation.
        request: Box<LabelRequest>,
    },
    /// Authenticates the connection, or administers rights. Answered by `Aux`.
    Access {
        /// The request's id.
        id: RequestId,
        /// The operation.
        request: AccessRequest,
    },
    /// A step of a backup, restore or move, at one shard.
    Shard {
        /// The request's id.
        id: RequestId,
        /// The shard and the step.
        request: Box<ShardRequest>,
    },
    /// An operation on the whole cluster. Answered by `Aux`, with JSON.
    Operation {
        /// The request's id.
        id: RequestId,
        /// The operation, of at most [`crate::limits::MAX_AUX_BYTES`] bytes.
        json: Bytes,
    },
    /// A client of 0.1.3 sends this before its first record with headers. Answered by `Noted`.
    CheckExtensions {
        /// The request's id.
        id: RequestId,
    },
    /// A request that this release cannot decode. It has no effect, and is answered by `Failed`.
    Unknown {
        /// The request's id.
        id: RequestId,
    },
}

impl Request {
    /// The request's id, if the request expects an answer with that id.
    #[must_use]
    pub fn awaited(&self) -> Option<RequestId> {
        match self {
            Self::Lookup { id, .. }
            | Self::CreateColor { id, .. }
            | Self::Colors { id, .. }
            | Self::Status { id, .. }
            | Self::Ping { id, .. }
            | Self::OpenSession { id, .. }
            | Self::Read { id, .. }
            | Self::ReadNext { id, .. }
            | Self::ReadPrev { id, .. }
            | Self::Tail { id, .. }
            | Self::Trim { id, .. }
            | Self::Note { id, .. }
            | Self::Aux { id, .. }
            | Self::Since { id, .. }
            | Self::Subscribe { id, .. }
            | Self::SeekTime { id, .. }
            | Self::Stats { id, .. }
            | Self::SpentTags { id, .. }
            | Self::ReleaseTags { id, .. }
            | Self::TagSlot { id, .. }
            | Self::Remove { id, .. }
            | Self::RemovedExtents { id, .. }
            | Self::ProducerState { id, .. }
            | Self::Stable { id, .. }
            | Self::Quota { id, .. }
            | Self::Locate { id, .. }
            | Self::DeleteColor { id, .. }
            | Self::Labels { id, .. }
            | Self::Access { id, .. }
            | Self::Shard { id, .. }
            | Self::Operation { id, .. }
            | Self::CheckExtensions { id, .. }
            | Self::Unknown { id, .. } => Some(*id),
            Self::Bind { .. }
            | Self::CloseSession { .. }
            | Self::Append(_)
            | Self::Credit { .. }
            | Self::Unsubscribe { .. }
            | Self::PayloadFilter { .. } => None,
        }
    }

    /// The color that the request names by id, if any. Always `None` for appends.
    #[must_use]
    pub fn color(&self) -> Option<Color> {
        match self {
            Self::Read { color, .. }
            | Self::ReadNext { color, .. }
            | Self::ReadPrev { color, .. }
            | Self::Tail { color, .. }
            | Self::Trim { color, .. }
            | Self::Aux { color, .. }
            | Self::Since { color, .. }
            | Self::Subscribe { color, .. }
            | Self::PayloadFilter { color, .. }
            | Self::SeekTime { color, .. }
            | Self::Stats { color, .. }
            | Self::SpentTags { color, .. }
            | Self::ReleaseTags { color, .. }
            | Self::TagSlot { color, .. }
            | Self::Remove { color, .. }
            | Self::RemovedExtents { color, .. }
            | Self::ProducerState { color, .. }
            | Self::Stable { color, .. }
            | Self::Quota { color, .. }
            | Self::Locate { color, .. }
            | Self::DeleteColor { color, .. }
            | Self::Note { note: Note::Resolve { color, .. } | Note::TrimTag { color, .. }, .. } => Some(*color),
            Self::Lookup { .. }
            | Self::CreateColor { .. }
            | Self::Colors { .. }
            | Self::Status { .. }
            | Self::Ping { .. }
            | Self::OpenSession { .. }
            | Self::Bind { .. }
            | Self::CloseSession { .. }
            | Self::Credit { .. }
            | Self::Unsubscribe { .. }
            | Self::Labels { .. }
            | Self::Access { .. }
            | Self::Shard { .. }
            | Self::Operation { .. }
            | Self::CheckExtensions { .. }
            | Self::Unknown { .. }
            | Self::Append(_)
            | Self::Note { note: Note::Decide { .. } | Note::Forget { .. }, .. } => None,
        }
    }

    /// The shard of a [`Request::Bind`].
    #[must_use]
    pub fn bound_shard(&self) -> Option<ShardId> {
        if let Self::Bind { shard } = self { Some(*shard) } else { None }
    }
}
