//! Requests that travel as the auxiliary value of a reserved number, which no record has. Those about no single color
//! name color 0.
//!
//! ```text
//! quota    0 tags | 1 peek | 2 announce, or 3 if forced: records u32, bytes u32, little-endian
//! ```

use bytes::{Buf as _, BufMut as _, Bytes};
use prost::Message as _;

use crate::access::AccessRequest;
use crate::api::{MAX_FILTER_TAGS, Request, RequestId};
use crate::labels::LabelRequest;
use crate::limits::{MAX_AUX_BYTES, MAX_AUX_NUMBER};
use crate::quota::QuotaRequest;
use crate::wire::convert::{Wire, ensure};
use crate::wire::{WireError, proto};
use crate::{Color, SeqNum};

const SPENT_TAGS: u64 = u64::MAX;
const PAYLOAD_FILTER: u64 = u64::MAX - 1;
const STATS: u64 = u64::MAX - 3;
const DELETE_COLOR: u64 = u64::MAX - 4;
const SHARD: u64 = u64::MAX - 5;
const LOCATE: u64 = u64::MAX - 6;
const OPERATION: u64 = u64::MAX - 7;
const AUTHENTICATE: u64 = u64::MAX - 64;
const ADMINISTER: u64 = u64::MAX - 65;
const QUOTA: u64 = u64::MAX - 66;
const LABELS: u64 = u64::MAX - 67;
const CHECK_EXTENSIONS: u64 = u64::MAX - 68;

/// The value of a deletion, so that setting any other value deletes nothing.
const DELETION: &[u8] = b"delete this color";

/// `None` for a request that has no such form, such as the auxiliary value of a reserved number.
pub(in crate::wire) fn encode(request: &Request) -> Option<proto::AuxAsk> {
    let (number, set): (u64, Option<Bytes>) = match request {
        Request::Aux { number, set, .. } if *number <= MAX_AUX_NUMBER => (number.to_raw(), set.clone()),
        Request::SpentTags { .. } => (SPENT_TAGS, None),
        Request::PayloadFilter { subscription, tags, .. } => {
            let tags = tags.iter().take(MAX_FILTER_TAGS).map(Wire::to_wire).collect();
            (PAYLOAD_FILTER, Some(proto::PayloadFilter { subscription: *subscription, tags }.encode_to_vec().into()))
        }
        Request::Stats { upto, .. } => (STATS, Some(proto::StatsQuery { upto: upto.to_raw() }.encode_to_vec().into())),
        Request::DeleteColor { .. } => (DELETE_COLOR, Some(Bytes::from_static(DELETION))),
        Request::Shard { request, .. } => {
            (SHARD, Some(Wire::<proto::ShardRequest>::to_wire(request).encode_to_vec().into()))
        }
        Request::Locate { .. } => (LOCATE, None),
        Request::Operation { json, .. } => (OPERATION, Some(json.clone())),
        Request::Access { request: AccessRequest::Authenticate(secret), .. } => (AUTHENTICATE, Some(secret.clone())),
        Request::Access { request: AccessRequest::Administer(json), .. } => (ADMINISTER, Some(json.clone())),
        Request::Quota { request, .. } => (QUOTA, Some(encode_quota(*request).into())),
        Request::Labels { request, .. } => (LABELS, Some(request.encode().into())),
        Request::CheckExtensions { .. } => (CHECK_EXTENSIONS, None),
        _ => return None,
    };
    Some(proto::AuxAsk { color: request.color().unwrap_or(Color(0)).0, number, set })
}

/// Stands for an operation that the peer cannot receive. It answers that it does not know the request.
pub(in crate::wire) fn omitted_operation() -> proto::AuxAsk {
    proto::AuxAsk { color: 0, number: OPERATION, set: None }
}

pub(in crate::wire) fn decode(id: RequestId, aux: proto::AuxAsk) -> Result<Request, WireError> {
    let fits = aux.set.as_ref().is_none_or(|value| value.len() <= MAX_AUX_BYTES);
    ensure(fits, "an auxiliary value must have at most 4096 bytes")?;
    let (color, number) = (Color(aux.color), SeqNum::from_raw(aux.number));
    if number <= MAX_AUX_NUMBER {
        return Ok(Request::Aux { id, color, number, set: aux.set });
    }
    Ok(decode_reserved(id, color, aux.number, aux.set).unwrap_or(Request::Unknown { id }))
}

fn decode_reserved(id: RequestId, color: Color, number: u64, value: Option<Bytes>) -> Option<Request> {
    Some(match (number, color, value) {
        (SPENT_TAGS, _, None) => Request::SpentTags { id, color },
        (PAYLOAD_FILTER, _, Some(value)) if id == 0 => {
            // From a slice, so that the tags do not keep their frame alive.
            let proto::PayloadFilter { subscription, mut tags } = proto::PayloadFilter::decode(&value[..]).ok()?;
            tags.truncate(MAX_FILTER_TAGS);
            Request::PayloadFilter { color, subscription, tags: Wire::from_wire(tags).ok()? }
        }
        (STATS, _, Some(value)) => {
            Request::Stats { id, color, upto: SeqNum::from_raw(proto::StatsQuery::decode(value).ok()?.upto) }
        }
        (DELETE_COLOR, _, Some(value)) if value == DELETION => Request::DeleteColor { id, color },
        (SHARD, Color(0), Some(value)) => {
            Request::Shard { id, request: Wire::from_wire(proto::ShardRequest::decode(&value[..]).ok()?).ok()? }
        }
        (LOCATE, _, _) => Request::Locate { id, color },
        (OPERATION, Color(0), Some(json)) => Request::Operation { id, json },
        (AUTHENTICATE, Color(0), Some(secret)) => Request::Access { id, request: AccessRequest::Authenticate(secret) },
        (ADMINISTER, Color(0), Some(json)) => Request::Access { id, request: AccessRequest::Administer(json) },
        (QUOTA, _, Some(value)) => Request::Quota { id, color, request: decode_quota(&value)? },
        (LABELS, Color(0), Some(value)) => Request::Labels { id, request: Box::new(LabelRequest::decode(&value)?) },
        (CHECK_EXTENSIONS, Color(0), None) => Request::CheckExtensions { id },
        _ => return None,
    })
}

fn encode_quota(request: QuotaRequest) -> Vec<u8> {
    match request {
        QuotaRequest::Tags => vec![0],
        QuotaRequest::Peek => vec![1],
        QuotaRequest::Announce { records, bytes, is_forced } => {
            let mut value = vec![2 + u8::from(is_forced)];
            value.put_u32_le(records);
            value.put_u32_le(bytes);
            value
        }
    }
}

fn decode_quota(mut value: &[u8]) -> Option<QuotaRequest> {
    let request = match value.try_get_u8().ok()? {
        0 => QuotaRequest::Tags,
        1 => QuotaRequest::Peek,
        kind @ (2 | 3) => {
            let records = value.try_get_u32_le().ok()?;
            let bytes = value.try_get_u32_le().ok()?;
            QuotaRequest::Announce { records, bytes, is_forced: kind == 3 }
        }
        _ => return None,
    };
    value.is_empty().then_some(request)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reserved_number_with_another_value_is_an_unknown_request() {
        for number in [SPENT_TAGS, PAYLOAD_FILTER, u64::MAX - 2, STATS, DELETE_COLOR, SHARD, OPERATION, QUOTA, LABELS] {
            let aux = proto::AuxAsk { color: 7, number, set: Some("x".into()) };
            assert_eq!(decode(5, aux), Ok(Request::Unknown { id: 5 }), "{number:x}");
        }
    }

    #[test]
    fn an_auxiliary_value_never_turns_into_another_request() {
        let set = Some(Bytes::from_static(DELETION));
        assert_eq!(encode(&Request::Aux { id: 5, color: Color(7), number: SeqNum::from_raw(DELETE_COLOR), set }), None);
    }
}
