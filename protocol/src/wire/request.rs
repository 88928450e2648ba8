//! Requests on the wire.

use std::num::NonZeroU64;
use std::ops::Range;

use bytes::{Bytes, BytesMut};
use prost::Message as _;

use super::convert::{Wire, ensure};
use super::proto::{self, request::Kind};
use super::scan::{Fields, Value};
use super::{
    Capabilities, Frames, MAX_MESSAGES_PER_FRAME, Message, TARGET_FRAME_BYTES, WireError, append, for_each_message,
    put_all, scan,
};
use crate::api::{AppendRequest, BoundChange, Placement, Request, RetentionChange};
use crate::internal::{self, Extends};
use crate::limits::MAX_AUX_BYTES;
use crate::quota::MAX_RELEASED_TAGS;
use crate::{Color, SeqNum, UnixNanos};

const UNKNOWN: &str = "unknown request type";

impl Message for internal::Request {
    /// Large appends are split.
    fn encode(requests: &[Self], out: &mut BytesMut) -> Result<(), WireError> {
        Self::encode_for(requests, Capabilities::NONE, out)
    }

    fn encode_for(requests: &[Self], agreed: Capabilities, out: &mut BytesMut) -> Result<(), WireError> {
        put_all(requests, out, |frames, request| {
            let (id, kind) = match *request {
                Self::Append(ref append) => return put_appends(frames, append, agreed),
                Self::SeekTime { id, color, time, upto } => {
                    let unix_nanos = UnixNanos::to_raw(time);
                    (id, Kind::SeekTime(proto::SeekTime { color: color.0, unix_nanos, upto: upto.to_raw() }))
                }
                Self::ReleaseTags { id, color, ref tags, upto } => {
                    let release = proto::ReleaseTags { color: color.0, tags: tags.to_wire(), upto: upto.to_raw() };
                    (id, Kind::ReleaseTags(release))
                }
                Self::Remove { id, color, ref ranges } => {
                    (id, Kind::Remove(proto::Remove { color: color.0, bounds: ranges.to_wire() }))
                }
                Self::RemovedExtents { id, color } => (id, Kind::RemovedExtents(color.0)),
                Self::ProducerState { id, color, ref tag } => {
                    (id, Kind::ProducerState(proto::TagSlot { color: color.0, tag: tag.to_wire() }))
                }
                Self::Stable { id, color, from, ref tag, wait_micros } => {
                    let ask = proto::StableAsk { color: color.0, from: from.to_raw(), tag: tag.to_wire(), wait_micros };
                    (id, Kind::Stable(ask))
                }
                Self::TagSlot { id, color, ref tag } => {
                    (id, Kind::TagSlot(proto::TagSlot { color: color.0, tag: tag.to_wire() }))
                }
                Self::OpenSession { id, shard, nonce, early } => {
                    let open = proto::OpenSession { shard: shard.to_wire(), nonce: nonce.to_wire(), early };
                    (id, Kind::OpenSession(open))
                }
                _ => return put(frames, &request.clone().into_released().ok_or(WireError::Malformed(UNKNOWN))?),
            };
            frames.put(&proto::Request { id, kind: Some(kind) })
        })
    }

    fn decode(frame: Bytes, into: &mut Vec<Self>) -> Result<(), WireError> {
        decode_all(&frame, into, |wire| match wire {
            (id, Kind::SeekTime(proto::SeekTime { color, unix_nanos, upto })) => {
                let time = UnixNanos::from_raw(unix_nanos);
                Ok(Self::SeekTime { id, color: Color(color), time, upto: SeqNum::from_raw(upto) })
            }
            (id, Kind::OpenSession(proto::OpenSession { shard, nonce, early })) => {
                Ok(Self::OpenSession { id, shard: Wire::from_wire(shard)?, nonce: Wire::from_wire(nonce)?, early })
            }
            (id, Kind::ReleaseTags(proto::ReleaseTags { color, tags, upto })) => {
                ensure(tags.len() <= MAX_RELEASED_TAGS, "a release must have at most 1024 tags")?;
                let tags = Wire::from_wire(tags)?;
                Ok(Self::ReleaseTags { id, color: Color(color), tags, upto: SeqNum::from_raw(upto) })
            }
            (id, Kind::TagSlot(proto::TagSlot { color, tag })) => {
                Ok(Self::TagSlot { id, color: Color(color), tag: Wire::from_wire(tag)? })
            }
            (id, Kind::Remove(proto::Remove { color, bounds })) => {
                Ok(Self::Remove { id, color: Color(color), ranges: Wire::from_wire(bounds)? })
            }
            (id, Kind::ProducerState(proto::TagSlot { color, tag })) => {
                Ok(Self::ProducerState { id, color: Color(color), tag: Wire::from_wire(tag)? })
            }
            (id, Kind::Stable(proto::StableAsk { color, from, tag, wait_micros })) => {
                let (from, tag) = (SeqNum::from_raw(from), Wire::from_wire(tag)?);
                Ok(Self::Stable { id, color: Color(color), from, tag, wait_micros })
            }
            (id, Kind::RemovedExtents(color)) => Ok(Self::RemovedExtents { id, color: Color(color) }),
            released => Request::from_wire(released).map(Self::from),
        })
    }
}

/// Unlike the internal type, this one keeps the bytes of a malformed auxiliary request.
impl Message for Request {
    /// Large appends are split.
    fn encode(requests: &[Self], out: &mut BytesMut) -> Result<(), WireError> {
        put_all(requests, out, put)
    }

    fn decode(frame: Bytes, into: &mut Vec<Self>) -> Result<(), WireError> {
        decode_all(&frame, into, Self::from_wire)
    }
}

fn put(frames: &mut Frames<'_>, request: &Request) -> Result<(), WireError> {
    let Request::Append(append) = request else {
        let (id, kind) = request.to_wire();
        return frames.put(&proto::Request { id, kind: Some(kind) });
    };
    put_appends(frames, append, Capabilities::NONE)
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

/// Decodes a frame. `convert` gets all requests but appends.
fn decode_all<R: From<Request>>(
    frame: &Bytes,
    into: &mut Vec<R>,
    convert: impl Fn((u64, Kind)) -> Result<R, WireError>,
) -> Result<(), WireError> {
    for_each_message(frame, MAX_MESSAGES_PER_FRAME, |message| {
        if let Some(append) = append_in(message)? {
            into.push(Request::Append(append::decode(frame, append)?.into()).into());
        } else {
            let proto::Request { id, kind } = proto::Request::decode(scan::share(frame, message))?;
            into.push(convert((id, kind.ok_or(WireError::Malformed(UNKNOWN))?))?);
        }
        Ok(())
    })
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
    Request as (u64, Kind), check: check_request,
    // The module `append` encodes and decodes appends. One reaches this table only if it followed another kind's field.
    write: Self::Append(_) => (0, Kind::Append(proto::Append::default())),
    refuse: (_, kind @ (Kind::Append(_) | Kind::SeekTime(_) | Kind::ReleaseTags(_) | Kind::TagSlot(_)
        | Kind::Remove(_) | Kind::RemovedExtents(_) | Kind::ProducerState(_) | Kind::Stable(_)))
        => if matches!(kind, Kind::Append(_)) { "a request has two types" } else { UNKNOWN };
    Self::Lookup { id, name, create, retention } <=> (id, Kind::Lookup(proto::Lookup { name, create, retention }));
    Self::Colors { id, after } <=> (id, Kind::Colors(proto::Colors { after }));
    Self::Status { id } <=> (id, Kind::Status(proto::StatusAsk {}));
    Self::Ping { id } <=> (id, Kind::Ping(proto::Ping {}));
    Self::OpenSession { id, shard, nonce }
        <=> (id, Kind::OpenSession(proto::OpenSession { shard, nonce, early })), with early = false;
    Self::CloseSession { shard, session }
        <=> (id, Kind::CloseSession(proto::CloseSession { shard, session })), with id = 0;
    Self::Read { id, color, number, wait_micros } <=> (id, Kind::Read(proto::Read { color, number, wait_micros }));
    Self::ReadNext { id, color, tag, from, wait_micros }
        <=> (id, Kind::ReadNext(proto::ReadNext { color, tag, from, wait_micros }));
    Self::ReadPrev { id, color, tag, upto, wait_micros }
        <=> (id, Kind::ReadPrev(proto::ReadPrev { color, tag, upto, wait_micros }));
    Self::Tail { id, color } <=> (id, Kind::Tail(proto::TailAsk { color }));
    Self::Trim { id, color, upto } <=> (id, Kind::Trim(proto::Trim { color, upto }));
    Self::Note { id, shard, note } <=> (id, Kind::Note(proto::NoteAsk { shard, note }));
    Self::Aux { id, color, number, set } <=> (id, Kind::Aux(proto::AuxAsk { color, number, set }));
    Self::Since { id, color, unix_secs } <=> (id, Kind::Since(proto::Since { color, unix_secs }));
    Self::Subscribe { id, color, tag, from, credit }
        <=> (id, Kind::Subscribe(proto::Subscribe { color, tag, from, credit }));
    Self::Credit { id, bytes } <=> (id, Kind::Credit(proto::Credit { bytes }));
    Self::Unsubscribe { id } <=> (id, Kind::Unsubscribe(proto::Unsubscribe {}));
}

fn check_request(request: &Request) -> Result<(), WireError> {
    let Request::Aux { set: Some(value), .. } = request else { return Ok(()) };
    ensure(value.len() <= MAX_AUX_BYTES, "an auxiliary value must have at most 4096 bytes")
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
