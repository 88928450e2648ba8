//! Requests as a server handles them: each auxiliary request is decoded once, where it arrives.
//!
//! [`Request`] is a public, exhaustive enum, so it cannot get new variants. Newer requests travel as a
//! [`Request::Aux`] with a reserved sequence number, which no record has:
//!
//! | number | request | other requirements |
//! |---|---|---|
//! | `MAX` | [`AuxRequest::SpentTags`] | no value |
//! | `MAX - 1` | [`AuxRequest::PayloadFilter`] | id 0 |
//! | `MAX - 2` | [`AuxRequest::StagedQuery`] | id 0 |
//! | `MAX - 3` | [`AuxRequest::Stats`] | |
//! | `MAX - 4` | [`AuxRequest::DeleteColor`] | a fixed value |
//! | `MAX - 5` | [`AuxRequest::Shard`] | color 0 |
//! | `MAX - 6` | [`AuxRequest::Locate`] | |
//! | `MAX - 7` | [`AuxRequest::Operation`] | color 0 |
//! | `MAX - 64`, `MAX - 65` | [`AuxRequest::Access`] | color 0 |
//! | `MAX - 66` | [`AuxRequest::Quota`] | |
//! | `MAX - 67` | [`AuxRequest::Labels`] | color 0 |
//! | `MAX - 68` | [`AuxRequest::CheckExtensions`] | color 0, no value |
//! | others from `MAX - 255` on | [`AuxRequest::Unknown`] | |
//!
//! Code outside this crate matches on [`DecodedRequest`] and never on these numbers. These types grow with the
//! protocol, so they are for the server's crates only.

use std::sync::Arc;

use bytes::Bytes;
use uuid::Uuid;

use crate::access::AccessRequest;
use crate::api::{
    AppendRequest, DeleteColor, PayloadFilter, Placement, Request, RequestId, RetentionChange, SpentTags, StagedQuery,
    StatsQuery,
};
use crate::labels::LabelRequest;
use crate::quota::QuotaRequest;
use crate::transfer::{Locate, Operation, ShardRequest};
use crate::{Color, Note, SeqNum, SessionId, ShardId, Tag};

/// The first reserved number.
const RESERVED: SeqNum = SeqNum::from_raw(u64::MAX - 255);

/// The number of [`AuxRequest::CheckExtensions`].
const CHECK_EXTENSIONS: SeqNum = SeqNum::from_raw(u64::MAX - 68);

/// Defines [`DecodedRequest`] and its conversions from the variants that it shares with [`Request`].
macro_rules! decoded_request {
    ($($variant:ident { $($field:ident: $type:ty),+ })+) => {
        /// A [`Request`] whose auxiliary requests are decoded. All other variants are the same, and are moved.
        #[derive(Clone, PartialEq, Eq, Debug)]
        pub enum DecodedRequest {
            $($variant { $($field: $type),+ },)+
            Append(Arc<AppendRequest>),
            Aux { id: RequestId, color: Color, request: AuxRequest },
        }

        impl From<Request> for DecodedRequest {
            #[inline]
            fn from(request: Request) -> Self {
                match request {
                    $(Request::$variant { $($field),+ } => Self::$variant { $($field),+ },)+
                    Request::Append(request) => Self::Append(request),
                    Request::Aux { id, color, number, set } => {
                        Self::Aux { id, color, request: AuxRequest::decode(id, color, number, set) }
                    }
                }
            }
        }

        impl From<DecodedRequest> for Request {
            #[inline]
            fn from(request: DecodedRequest) -> Self {
                match request {
                    $(DecodedRequest::$variant { $($field),+ } => Self::$variant { $($field),+ },)+
                    DecodedRequest::Append(request) => Self::Append(request),
                    DecodedRequest::Aux { id, color, request } => request.encode(id, color),
                }
            }
        }
    };
}

decoded_request! {
    Lookup { id: RequestId, name: String, create: Option<Placement>, retention: RetentionChange }
    Colors { id: RequestId, after: Option<String> }
    Status { id: RequestId }
    Ping { id: RequestId }
    OpenSession { id: RequestId, shard: ShardId, nonce: Uuid }
    CloseSession { shard: ShardId, session: SessionId }
    Read { id: RequestId, color: Color, number: SeqNum, wait_micros: u64 }
    ReadNext { id: RequestId, color: Color, tag: Option<Tag>, from: SeqNum, wait_micros: u64 }
    ReadPrev { id: RequestId, color: Color, tag: Option<Tag>, upto: SeqNum, wait_micros: u64 }
    Tail { id: RequestId, color: Color }
    Trim { id: RequestId, color: Color, upto: SeqNum }
    Note { id: RequestId, shard: ShardId, note: Note }
    Since { id: RequestId, color: Color, unix_secs: u64 }
    Subscribe { id: RequestId, color: Color, tag: Option<Tag>, from: SeqNum, credit: u64 }
    Credit { id: RequestId, bytes: u64 }
    Unsubscribe { id: RequestId }
}

/// The meaning of a [`Request::Aux`].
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

impl AuxKind {
    fn number(self) -> SeqNum {
        match self {
            Self::PayloadFilter => PayloadFilter::NUMBER,
            Self::StagedQuery => StagedQuery::NUMBER,
            Self::Stats => StatsQuery::NUMBER,
            Self::DeleteColor => DeleteColor::NUMBER,
            Self::Shard => ShardRequest::NUMBER,
            Self::Operation => Operation::NUMBER,
        }
    }
}

impl AuxRequest {
    fn decode(id: RequestId, color: Color, number: SeqNum, set: Option<Bytes>) -> Self {
        if number < RESERVED {
            return Self::Value { number, set };
        }
        let wire = &Request::Aux { id, color, number, set: set.clone() };
        let (kind, decoded) = match number {
            SpentTags::NUMBER if set.is_none() => return Self::SpentTags,
            Locate::NUMBER => return Self::Locate,
            PayloadFilter::NUMBER => (AuxKind::PayloadFilter, PayloadFilter::of(wire).map(Self::PayloadFilter)),
            StagedQuery::NUMBER if id == 0 => (AuxKind::StagedQuery, StagedQuery::of(wire).map(Self::StagedQuery)),
            StatsQuery::NUMBER => (AuxKind::Stats, StatsQuery::of(wire).map(|query| Self::Stats { upto: query.upto })),
            DeleteColor::NUMBER => (AuxKind::DeleteColor, DeleteColor::of(wire).map(|_| Self::DeleteColor)),
            ShardRequest::NUMBER => (AuxKind::Shard, ShardRequest::of(wire).map(Box::new).map(Self::Shard)),
            Operation::NUMBER => (AuxKind::Operation, set.filter(|_| color == Color(0)).map(Self::Operation)),
            QuotaRequest::NUMBER => {
                let request = set.as_deref().and_then(QuotaRequest::decode);
                return request.map_or(Self::Unknown { number, set }, Self::Quota);
            }
            LabelRequest::NUMBER if color == Color(0) => {
                let request = set.as_deref().and_then(LabelRequest::decode).map(Box::new);
                return request.map_or(Self::Unknown { number, set }, Self::Labels);
            }
            CHECK_EXTENSIONS if color == Color(0) && set.is_none() => return Self::CheckExtensions,
            _ => return AccessRequest::of(wire).map_or(Self::Unknown { number, set }, |(_, it)| Self::Access(it)),
        };
        decoded.unwrap_or(Self::Malformed(kind))
    }

    /// Encodes it as a [`Request::Aux`].
    #[must_use]
    pub fn encode(self, id: RequestId, color: Color) -> Request {
        match self {
            Self::Value { number, set } | Self::Unknown { number, set } => Request::Aux { id, color, number, set },
            Self::SpentTags => SpentTags::request(id, color),
            Self::PayloadFilter(filter) => filter.to_request(color),
            Self::StagedQuery(query) => query.to_request(color),
            Self::Stats { upto } => StatsQuery { color, upto }.to_request(id),
            Self::DeleteColor => DeleteColor { color }.to_request(id),
            Self::Shard(request) => request.to_request(id),
            Self::Locate => Locate { color }.to_request(id),
            Self::Operation(json) => Operation(json).to_request(id),
            Self::Access(request) => request.into_request(id),
            Self::Quota(request) => request.to_request(id, color),
            Self::Labels(request) => request.to_request(id),
            Self::CheckExtensions => Request::Aux { id, color, number: CHECK_EXTENSIONS, set: None },
            // Each of these kinds needs a value, so this is malformed again.
            Self::Malformed(kind) => Request::Aux { id, color, number: kind.number(), set: None },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_decoded_request_is_no_larger_and_shares_its_appends() {
        assert!(size_of::<DecodedRequest>() <= size_of::<Request>());
        let (shard, session) = (ShardId(1), SessionId::default());
        let append = Arc::new(AppendRequest { shard, session, low: 1, members: Vec::new(), appends: Vec::new() });
        let decoded = DecodedRequest::from(Request::Append(Arc::clone(&append)));
        assert!(matches!(decoded, DecodedRequest::Append(decoded) if Arc::ptr_eq(&decoded, &append)));
    }
}
