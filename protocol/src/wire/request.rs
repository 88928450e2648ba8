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
use crate::api::{AppendRequest, BoundChange, Placement, Request, RetentionChange};
use crate::quota::MAX_RELEASED_TAGS;
use crate::{Epoch, Lsn, SeqNum, SessionId, ShardId, UnixNanos};

impl Message for Request {
    /// Large appends are split.
    fn encode(requests: &[Self], out: &mut BytesMut) -> Result<(), WireError> {
        Self::encode_for(requests, Capabilities::REQUIRED, out)
    }

    fn encode_for(requests: &[Self], agreed: Capabilities, out: &mut BytesMut) -> Result<(), WireError> {
        put_all(requests, out, |frames, request| {
            if let Self::Append(append) = request {
                return put_appends(frames, append, agreed);
            }
            let (id, kind) = request.to_wire();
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
    refuse: (_, Some(Kind::Append(_))) => "a request has two types";
    Self::Lookup { id, name, create, retention }
        <=> (id, Some(Kind::Lookup(proto::Lookup { name, create, retention })));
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
    let Request::ReleaseTags { tags, .. } = request else { return Ok(()) };
    ensure(tags.len() <= MAX_RELEASED_TAGS, "a release must have at most 1024 tags")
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
