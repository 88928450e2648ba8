//! Requests that travel as others. Most are a [`Request::Aux`] with a reserved sequence number, which no record has:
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

use bytes::Bytes;

use crate::access::AccessRequest;
use crate::api::{DeleteColor, PayloadFilter, Request, RequestId, SpentTags, StagedQuery, StatsQuery};
use crate::internal::{self, AuxKind, AuxRequest};
use crate::labels::LabelRequest;
use crate::quota::QuotaRequest;
use crate::transfer::{Locate, Operation, ShardRequest};
use crate::{Color, SeqNum, SessionId, ShardId};

/// The first reserved number.
const RESERVED: SeqNum = SeqNum::from_raw(u64::MAX - 255);

/// The number of [`AuxRequest::CheckExtensions`].
const CHECK_EXTENSIONS: SeqNum = SeqNum::from_raw(u64::MAX - 68);

/// The meaning of a [`Request::Aux`].
pub(crate) fn aux(id: RequestId, color: Color, number: SeqNum, set: Option<Bytes>) -> internal::Request {
    AuxRequest::decode(id, color, number, set).about(id, color)
}

impl Request {
    /// Binds a connection to one of a node's shards, which then serves its requests about wide colors, since those name
    /// no shard. If it is the first request, the shard's own thread also serves the connection. Not answered.
    ///
    /// It is encoded as closing a session that no client has, which is harmless on an older node.
    #[must_use]
    pub fn bind(shard: ShardId) -> Self {
        Self::CloseSession { shard, session: SessionId::default() }
    }

    /// The shard of a [`Request::bind`].
    #[must_use]
    pub fn bound_shard(&self) -> Option<ShardId> {
        match self {
            Self::CloseSession { shard, session } if *session == SessionId::default() => Some(*shard),
            _ => None,
        }
    }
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
