//! Requests from a client to a node.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use uuid::Uuid;

use super::Extends;
use crate::access::AccessRequest;
use crate::api::{self, AppendRequest, PayloadFilter, Placement, RequestId, RetentionChange, StagedQuery};
use crate::labels::LabelRequest;
use crate::quota::QuotaRequest;
use crate::transfer::ShardRequest;
use crate::wire::{Capabilities, legacy};
use crate::{Color, Note, SeqNum, SessionId, ShardId, Tag, UnixNanos, extend_enum};

extend_enum! {
    /// From a client to a node.
    #[derive(Clone, PartialEq, Eq, Debug)]
    pub enum Request extends api::Request {
        Lookup { id: RequestId, name: String, create: Option<Placement>, retention: RetentionChange },
        Colors { id: RequestId, after: Option<String> },
        Status { id: RequestId },
        Ping { id: RequestId },
        CloseSession { shard: ShardId, session: SessionId },
        Append(request: Arc<AppendRequest>),
        Read { id: RequestId, color: Color, number: SeqNum, wait_micros: u64 },
        ReadNext { id: RequestId, color: Color, tag: Option<Tag>, from: SeqNum, wait_micros: u64 },
        ReadPrev { id: RequestId, color: Color, tag: Option<Tag>, upto: SeqNum, wait_micros: u64 },
        Tail { id: RequestId, color: Color },
        Trim { id: RequestId, color: Color, upto: SeqNum },
        Note { id: RequestId, shard: ShardId, note: Note },
        Since { id: RequestId, color: Color, unix_secs: u64 },
        Subscribe { id: RequestId, color: Color, tag: Option<Tag>, from: SeqNum, credit: u64 },
        Credit { id: RequestId, bytes: u64 },
        Unsubscribe { id: RequestId },
    }
    added {
        /// With `early`, the answer does not wait for the commit. The client must understand `Answer::NotStored`.
        OpenSession { id: RequestId, shard: ShardId, nonce: Uuid, early: bool },
        /// See [`api::Request::bind`].
        Bind { shard: ShardId },
        /// `color` is 0 in a request about no single color.
        Aux { id: RequestId, color: Color, request: AuxRequest },
        /// Finds the shard's first record at or after `time`, or for `None` the first with the highest time. Records
        /// from `upto` on need not be considered. Answered by `Record`, by `NothingBefore` if none matches, or by
        /// `NotYet` if the request must be repeated with that tail as `upto`.
        SeekTime { id: RequestId, color: Color, time: Option<UnixNanos>, upto: SeqNum },
        /// Frees the slots of those tags that have no number above `upto`. Their records stay. Answered by `Noted`.
        ReleaseTags { id: RequestId, color: Color, tags: Vec<Tag>, upto: SeqNum },
        /// Answered by `Noted`, with whether the tag has a slot as of the member's last entry.
        TagSlot { id: RequestId, color: Color, tag: Tag },
        /// Turns this shard's records in `ranges` into holes. Answered by `Noted`.
        Remove { id: RequestId, color: Color, ranges: Vec<Range<SeqNum>> },
        /// Answered by `RemovedExtents`, once the member knows the tail.
        RemovedExtents { id: RequestId, color: Color },
        /// Answered by `ProducerState`, once the member knows the tail. `tag` is the producer's own.
        ProducerState { id: RequestId, color: Color, tag: Tag },
        /// Answered by `Stable`, with the holes from `from` on, and with only the hold `tag` if that is given. For up to
        /// `wait_micros` it waits while a hold is at or below `from`, and is then answered by `NotYet`.
        Stable { id: RequestId, color: Color, from: SeqNum, tag: Option<Tag>, wait_micros: u64 },
    }
    into_released {
        Self::Remove { .. } | Self::RemovedExtents { .. } | Self::ProducerState { .. } | Self::Stable { .. } => None,
        Self::OpenSession { id, shard, nonce, .. } => Some(Released::OpenSession { id, shard, nonce }),
        Self::Bind { shard } => Some(Released::bind(shard)),
        Self::Aux { id, color, request } => Some(request.encode(id, color)),
        Self::SeekTime { .. } | Self::ReleaseTags { .. } | Self::TagSlot { .. } => None,
    }
    decode { |request| request.bound_shard().map(|shard| Self::Bind { shard }) }
    from_released {
        Released::OpenSession { id, shard, nonce } => Self::OpenSession { id, shard, nonce, early: false },
        Released::Aux { id, color, number, set } => legacy::requests::aux(id, color, number, set),
    }
}

impl Request {
    /// The capabilities without which it must not be sent.
    #[must_use]
    #[inline]
    pub fn needs(&self) -> Capabilities {
        match self {
            Self::SeekTime { .. } => Capabilities::SEEK_TIME,
            Self::ReleaseTags { .. } | Self::TagSlot { .. } => Capabilities::TAG_RELEASE,
            Self::Remove { .. } | Self::RemovedExtents { .. } => Capabilities::REMOVAL,
            Self::ProducerState { .. } => Capabilities::PRODUCER_STATES,
            Self::Stable { .. } => Capabilities::TRANSACTIONS,
            _ => Capabilities::NONE,
        }
    }

    /// The shard of a [`Request::Bind`].
    #[must_use]
    pub fn bound_shard(&self) -> Option<ShardId> {
        if let Self::Bind { shard } = self { Some(*shard) } else { None }
    }
}

/// Only for released programs, all of whose requests have a released form. Use [`Extends::into_released`].
impl From<Request> for api::Request {
    fn from(request: Request) -> Self {
        request.into_released().unwrap_or_else(|| unreachable!("the request is newer than `api::Request`"))
    }
}

/// The kind of a [`Request::Aux`]. This list is closed: a new request is a variant of [`Request`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AuxRequest {
    /// Reads or sets the auxiliary value of a record.
    Value { number: SeqNum, set: Option<Bytes> },
    /// Lists tags whose records are all trimmed.
    SpentTags,
    /// Omits payloads from a subscription.
    PayloadFilter(PayloadFilter),
    /// Asks which appends are staged.
    StagedQuery(StagedQuery),
    /// Counts the color's records below `upto`.
    Stats { upto: SeqNum },
    /// Deletes the color.
    DeleteColor,
    /// A step of a backup, restore or move, at one shard.
    Shard(Box<ShardRequest>),
    /// Asks where the color is now.
    Locate,
    /// An operation on the whole cluster, in JSON.
    Operation(Bytes),
    /// Authenticates the connection, or administers rights.
    Access(AccessRequest),
    /// Asks about the color's tag slots or rate limits.
    Quota(QuotaRequest),
    /// Reads or changes labels.
    Labels(Box<LabelRequest>),
    /// Fails unless all processes support [extended](crate::Record::is_extended) records.
    CheckExtensions,
    /// A reserved number without a meaning in this release. It is answered like a [`AuxRequest::Value`]: newer
    /// clients recognise an older server by that.
    Unknown { number: SeqNum, set: Option<Bytes> },
    /// The number of a known request, with contents that cannot be decoded. It needs that request's right, and has
    /// no effect.
    Malformed(AuxKind),
}

/// The auxiliary requests that can be malformed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AuxKind {
    PayloadFilter,
    StagedQuery,
    Stats,
    DeleteColor,
    Shard,
    Operation,
}

impl AuxRequest {
    /// The request of this kind about `color`.
    #[must_use]
    pub fn about(self, id: RequestId, color: Color) -> Request {
        Request::Aux { id, color, request: self }
    }

    /// The request of this kind, which is about no single color.
    #[must_use]
    pub fn with_id(self, id: RequestId) -> Request {
        self.about(id, Color(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_decoded_request_is_no_larger_and_shares_its_appends() {
        assert!(size_of::<Request>() <= size_of::<api::Request>());
        let (shard, session) = (ShardId(1), SessionId::default());
        let append = Arc::new(AppendRequest { shard, session, low: 1, members: Vec::new(), appends: Vec::new() });
        let decoded = Request::from(api::Request::Append(Arc::clone(&append)));
        assert!(matches!(decoded, Request::Append(decoded) if Arc::ptr_eq(&decoded, &append)));
    }
}
