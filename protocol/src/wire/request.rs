//! Requests on the wire.

use std::num::NonZeroU64;
use std::ops::Range;

use bytes::{Bytes, BytesMut};
use prost::Message as _;

use super::convert::{Wire, ensure};
use super::proto::{self, request::Kind};
use super::scan::{Fields, Value};
use super::{
    Capabilities, Frames, MAX_MESSAGES_PER_FRAME, Message, TARGET_FRAME_BYTES, WireError, append, embedded,
    for_each_message, put_all, scan,
};
use crate::api::{AppendRequest, BoundChange, Failure, NewColor, Placement, Request, RetentionChange};
use crate::limits::{MAX_AUX_BYTES, MAX_LABELS, MAX_OPERATION_BYTES, MAX_RECORD_BYTES};
use crate::quota::MAX_RELEASED_TAGS;
use crate::{Epoch, Labels, Lsn, SeqNum, SessionId, ShardId, UnixNanos};

impl Message for Request {
    /// Large appends are split.
    fn encode(requests: &[Self], out: &mut BytesMut) -> Result<(), WireError> {
        Self::encode_for(requests, Capabilities::REQUIRED, out)
    }

    fn encode_for(requests: &[Self], agreed: Capabilities, out: &mut BytesMut) -> Result<(), WireError> {
        put_all(requests, out, |frames, request| {
            let (id, kind) = match request {
                Self::Append(append) => return put_appends(frames, append, agreed),
                Self::Operation { id, json } if json.len() > MAX_AUX_BYTES => {
                    if agreed.has(Capabilities::LARGE_OPERATIONS) {
                        (*id, Some(Kind::Operation(json.clone())))
                    } else {
                        (*id, Some(Kind::Aux(embedded::requests::omitted_operation())))
                    }
                }
                Self::CreateColor { id, color } if !agreed.has(Capabilities::CREATE_COLOR) => {
                    let name = color.name.clone();
                    Self::Lookup { id: *id, name, create: None, retention: RetentionChange::default() }.to_wire()
                }
                _ => request.to_wire(),
            };
            frames.put(&proto::Request { id, kind })
        })
    }

    fn decode(frame: Bytes, into: &mut Vec<Self>) -> Result<(), WireError> {
        for_each_message(&frame, MAX_MESSAGES_PER_FRAME, |message| {
            if let Some(append) = append_in(message)? {
                into.push(Self::Append(append::decode(&frame, append)?.into()));
            } else {
                let proto::Request { id, kind } = proto::Request::decode(scan::share(&frame, message))?;
                into.push(Self::from_wire((id, kind))?);
            }
            Ok(())
        })
    }
}

impl Request {
    /// Checks the parts whose size a caller chooses. A node would close the connection, and the client resend the
    /// request until its deadline.
    ///
    /// # Errors
    /// `Unsupported`, with the size and the limit.
    pub fn check_size(&self) -> Result<(), Failure> {
        let embedded_len = || embedded::requests::encode(self).and_then(|aux| aux.set).map_or(0, |value| value.len());
        let (what, bytes, limit) = match self {
            Self::Operation { json, .. } => ("an operation", json.len(), MAX_OPERATION_BYTES),
            Self::Aux { set: Some(value), .. } => ("auxiliary values", value.len(), MAX_AUX_BYTES),
            Self::Access { .. } => ("a command about rights", embedded_len(), MAX_AUX_BYTES),
            Self::Labels { .. } => ("a request about labels", embedded_len(), MAX_AUX_BYTES),
            // The node explains what is wrong with a shorter name.
            Self::Lookup { name, create, .. } => {
                let owner = create.as_ref().and_then(|placement| placement.owner.as_ref());
                ("a name", name.len().max(owner.map_or(0, String::len)), MAX_RECORD_BYTES)
            }
            Self::CreateColor { color, .. } => (
                "a name",
                color.name.len().max(color.placement.owner.as_ref().map_or(0, String::len)),
                MAX_RECORD_BYTES,
            ),
            Self::Colors { after: Some(name), .. } => ("a name", name.len(), MAX_RECORD_BYTES),
            _ => return Ok(()),
        };
        if bytes > limit {
            return Err(Failure::Unsupported(format!(
                "{what} of {bytes} bytes: the limit is {limit}, so shorten the names or values in the request"
            )));
        }
        Ok(())
    }
}

fn put_appends(frames: &mut Frames<'_>, request: &AppendRequest, agreed: Capabilities) -> Result<(), WireError> {
    for part in append::parts(request, TARGET_FRAME_BYTES, agreed) {
        let len = part.len();
        frames.message(scan::field_bytes_len(len), |out| {
            scan::put_field_head(out, 2, len);
            part.put(out);
        })?;
    }
    Ok(())
}

/// Returns the bytes of a request's `Append`, if it is one.
fn append_in(request: &[u8]) -> Result<Option<&[u8]>, WireError> {
    let mut fields = Fields::new(request);
    let mut found = None;
    while let Some((field, value)) = fields.next()? {
        match (field, value) {
            (1, _) => {}
            (2, Value::Bytes(append)) if found.is_none() => found = Some(append),
            (2, _) => return Err(WireError::Malformed("a request has two append fields")),
            _ if found.is_some() => return Err(WireError::Malformed("a request has two types")),
            _ => return Ok(None),
        }
    }
    Ok(found)
}

wire! {
    Request as (u64, Option<Kind>), check: check_request,
    // The module `append` encodes and decodes appends. One reaches this table only if it followed another kind's field.
    write: Self::Append(_) => (0, Some(Kind::Append(proto::Append::default()))),
    write: Self::Bind { shard } => close_session(*shard, BINDING),
    write: Self::CloseSession { shard, session } => close_session(*shard, *session),
    write: request @ (Self::Aux { .. } | Self::PayloadFilter { .. } | Self::Stats { .. } | Self::SpentTags { .. }
        | Self::Quota { .. } | Self::Locate { .. } | Self::DeleteColor { .. } | Self::Labels { .. }
        | Self::Access { .. } | Self::Shard { .. } | Self::Operation { .. } | Self::CheckExtensions { .. })
        => (request.awaited().unwrap_or(0), embedded::requests::encode(request).map(Kind::Aux)),
    read: (_, Some(Kind::CloseSession(close))) => match Wire::from_wire(close.session)? {
        BINDING => Self::Bind { shard: ShardId(close.shard) },
        session => Self::CloseSession { shard: ShardId(close.shard), session },
    },
    read: (id, Some(Kind::Aux(aux))) => embedded::requests::decode(id, aux)?,
    read: (id, Some(Kind::Operation(json))) => Self::Operation { id, json },
    refuse: (_, Some(Kind::Append(_))) => "a request has two types";
    Self::Lookup { id, name, create, retention }
        <=> (id, Some(Kind::Lookup(proto::Lookup { name, create, retention })));
    Self::CreateColor { id, color } <=> (id, Some(Kind::CreateColor(color)));
    Self::Colors { id, after } <=> (id, Some(Kind::Colors(proto::Colors { after })));
    Self::Status { id } <=> (id, Some(Kind::Status(proto::StatusAsk {})));
    Self::Ping { id } <=> (id, Some(Kind::Ping(proto::Ping {})));
    Self::OpenSession { id, shard, nonce, early }
        <=> (id, Some(Kind::OpenSession(proto::OpenSession { shard, nonce, early })));
    Self::Read { id, color, number, wait_micros }
        <=> (id, Some(Kind::Read(proto::Read { color, number, wait_micros })));
    Self::ReadNext { id, color, tag, from, wait_micros }
        <=> (id, Some(Kind::ReadNext(proto::ReadNext { color, tag, from, wait_micros })));
    Self::ReadPrev { id, color, tag, upto, wait_micros }
        <=> (id, Some(Kind::ReadPrev(proto::ReadPrev { color, tag, upto, wait_micros })));
    Self::Tail { id, color } <=> (id, Some(Kind::Tail(proto::TailAsk { color })));
    Self::Trim { id, color, upto } <=> (id, Some(Kind::Trim(proto::Trim { color, upto })));
    Self::Note { id, shard, note } <=> (id, Some(Kind::Note(proto::NoteAsk { shard, note })));
    Self::Since { id, color, unix_secs } <=> (id, Some(Kind::Since(proto::Since { color, unix_secs })));
    Self::Subscribe { id, color, tag, from, credit }
        <=> (id, Some(Kind::Subscribe(proto::Subscribe { color, tag, from, credit })));
    Self::Credit { id, bytes } <=> (id, Some(Kind::Credit(proto::Credit { bytes })));
    Self::Unsubscribe { id } <=> (id, Some(Kind::Unsubscribe(proto::Unsubscribe {})));
    Self::SeekTime { id, color, time, upto }
        <=> (id, Some(Kind::SeekTime(proto::SeekTime { color, unix_nanos: time, upto })));
    Self::ReleaseTags { id, color, tags, upto }
        <=> (id, Some(Kind::ReleaseTags(proto::ReleaseTags { color, tags, upto })));
    Self::TagSlot { id, color, tag } <=> (id, Some(Kind::TagSlot(proto::TagSlot { color, tag })));
    Self::Remove { id, color, ranges } <=> (id, Some(Kind::Remove(proto::Remove { color, bounds: ranges })));
    Self::RemovedExtents { id, color } <=> (id, Some(Kind::RemovedExtents(color)));
    Self::ProducerState { id, color, tag } <=> (id, Some(Kind::ProducerState(proto::TagSlot { color, tag })));
    Self::Stable { id, color, from, tag, wait_micros }
        <=> (id, Some(Kind::Stable(proto::StableAsk { color, from, tag, wait_micros })));
    Self::Unknown { id } <=> (id, None);
}

/// A binding travels as the closing of this session, which no client has.
const BINDING: SessionId = SessionId { epoch: Epoch(0), lsn: Lsn(0) };

fn close_session(shard: ShardId, session: SessionId) -> (u64, Option<Kind>) {
    (0, Some(Kind::CloseSession(proto::CloseSession { shard: shard.0, session: session.to_wire() })))
}

fn check_request(request: &Request) -> Result<(), WireError> {
    match request {
        Request::ReleaseTags { tags, .. } => {
            ensure(tags.len() <= MAX_RELEASED_TAGS, "a release must have at most 1024 tags")
        }
        Request::Operation { json, .. } => {
            ensure(json.len() <= MAX_OPERATION_BYTES, "an operation must have at most 64 KiB")
        }
        _ => Ok(()),
    }
}

impl Wire<u64> for Option<UnixNanos> {
    fn to_wire(&self) -> u64 {
        UnixNanos::to_raw(*self)
    }

    fn from_wire(nanos: u64) -> Result<Self, WireError> {
        Ok(UnixNanos::from_raw(nanos))
    }
}

impl Wire<Vec<u64>> for Vec<Range<SeqNum>> {
    fn to_wire(&self) -> Vec<u64> {
        self.iter().flat_map(|range| [range.start.to_raw(), range.end.to_raw()]).collect()
    }

    fn from_wire(bounds: Vec<u64>) -> Result<Self, WireError> {
        let (pairs, rest) = bounds.as_chunks::<2>();
        ensure(rest.is_empty(), "a range of numbers has no end")?;
        Ok(pairs.iter().map(|&[start, end]| SeqNum::from_raw(start)..SeqNum::from_raw(end)).collect())
    }
}

wire! { Placement { owner, width } }
defaulted!(Placement as proto::Placement, |placement: &Placement| *placement != Placement::default());

wire! { NewColor { name, placement, retention, labels, creator } }

impl Wire<Vec<proto::Label>> for Labels {
    fn to_wire(&self) -> Vec<proto::Label> {
        self.iter().map(|(name, value)| proto::Label { name: name.clone(), value: value.clone() }).collect()
    }

    fn from_wire(labels: Vec<proto::Label>) -> Result<Self, WireError> {
        ensure(labels.len() <= MAX_LABELS, "a color must have at most 32 labels")?;
        Ok(labels.into_iter().map(|label| (label.name, label.value)).collect())
    }
}

wire! { RetentionChange { max_age_secs, max_bytes } }
defaulted!(RetentionChange as proto::RetentionChange, |change: &RetentionChange| !change.is_nothing());

impl Wire<Option<u64>> for BoundChange {
    fn to_wire(&self) -> Option<u64> {
        match self {
            Self::Keep => None,
            Self::Remove => Some(0),
            Self::Set(bound) => Some(bound.get()),
        }
    }

    fn from_wire(wire: Option<u64>) -> Result<Self, WireError> {
        Ok(wire.map_or(Self::Keep, |bound| NonZeroU64::new(bound).map_or(Self::Remove, Self::Set)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::AccessRequest;
    use crate::labels::LabelRequest;
    use crate::limits::MAX_FRAME_BYTES;
    use crate::wire::split_frame;

    fn received(request: &Request, agreed: Capabilities) -> Result<Request, WireError> {
        let (mut out, mut requests) = (BytesMut::new(), Vec::new());
        Request::encode_for(std::slice::from_ref(request), agreed, &mut out)?;
        Request::decode(split_frame(&mut out, MAX_FRAME_BYTES)?.unwrap(), &mut requests)?;
        Ok(requests.remove(0))
    }

    fn operation(bytes: usize) -> Request {
        Request::Operation { id: 1, json: vec![b' '; bytes].into() }
    }

    #[test]
    fn a_large_operation_is_unknown_to_a_peer_without_the_capability() {
        let (small, large) = (operation(MAX_AUX_BYTES), operation(MAX_AUX_BYTES + 1));
        assert_eq!(received(&small, Capabilities::REQUIRED), Ok(small));
        assert_eq!(received(&large, Capabilities::REQUIRED), Ok(Request::Unknown { id: 1 }));
        assert_eq!(received(&large, Capabilities::ALL), Ok(large));
    }

    #[test]
    fn a_sender_refuses_exactly_what_a_node_would() {
        let aux = |bytes| Request::Aux {
            id: 1,
            color: crate::Color(1),
            number: SeqNum::MIN,
            set: Some(vec![0; bytes].into()),
        };
        let command = |bytes| Request::Access { id: 1, request: AccessRequest::Administer(vec![0; bytes].into()) };
        let labels = |bytes| Request::Labels {
            id: 1,
            request: Box::new(LabelRequest::List { after: Some("a".repeat(bytes - 3)) }),
        };
        let kinds: [(fn(_) -> _, _); 4] =
            [(operation, MAX_OPERATION_BYTES), (aux, MAX_AUX_BYTES), (command, MAX_AUX_BYTES), (labels, MAX_AUX_BYTES)];
        for (request, limit) in kinds {
            let (largest, oversized) = (request(limit), request(limit + 1));
            assert_eq!(largest.check_size(), Ok(()));
            assert_eq!(received(&largest, Capabilities::ALL), Ok(largest));
            assert!(oversized.check_size().unwrap_err().to_string().contains(&format!("the limit is {limit}")));
            assert!(received(&oversized, Capabilities::ALL).is_err());
        }
        assert!(Request::Colors { id: 1, after: Some("a".repeat(MAX_FRAME_BYTES)) }.check_size().is_err());
    }
}
