//! The wire forms and bounds of basic values: numbers, ids, views, records and guards.

use std::num::NonZeroU64;

use bytes::Bytes;
use uuid::Uuid;

use super::convert::{Wire, ensure};
use super::{MAX_MEMBERS, MAX_SEQ, WireError, append, proto};
use crate::conditions::Guard;
use crate::entry::Assign;
use crate::ids::{
    ClusterId, Color, Epoch, Lsn, Position, ReplicaId, SeqNum, SessionId, ShardId, Token, View, ViewNumber,
};
use crate::record::{Record, Tag, UnixNanos};

/// Implements [`Wire`] from one function for each direction.
macro_rules! scalars {
    ($($type:ty as $proto:ty: $to:expr, $from:expr;)+) => {$(
        impl Wire<$proto> for $type {
            #[inline]
            fn to_wire(&self) -> $proto {
                let to: fn(&Self) -> $proto = $to;
                to(self)
            }

            #[inline]
            fn from_wire(wire: $proto) -> Result<Self, WireError> {
                let from: fn($proto) -> Result<Self, WireError> = $from;
                from(wire)
            }
        }
    )+};
}

scalars! {
    bool as bool: Clone::clone, Ok;
    u32 as u32: Clone::clone, Ok;
    u64 as u64: Clone::clone, Ok;
    String as String: Clone::clone, Ok;
    Bytes as Bytes: Clone::clone, Ok;
    Color as u64: |id| id.0, |raw| Ok(Self(raw));
    Epoch as u32: |id| id.0, |raw| Ok(Self(raw));
    Position as u32: |id| id.0, |raw| Ok(Self(raw));
    ReplicaId as u32: |id| id.0, |raw| Ok(Self(raw));
    ShardId as u32: |id| id.0, |raw| Ok(Self(raw));
    ViewNumber as u32: |id| id.0, |raw| Ok(Self(raw));
    SeqNum as u64: |number| number.to_raw(), |raw| Ok(Self::from_raw(raw));
    Tag as Bytes: |tag| tag.as_bytes().clone(), |bytes| Ok(Self::new(bytes)?);
    // The bound ensures that the lsn has a successor. A table takes an lsn that is only compared or shown as
    // `Lsn(lsn)`, without this bound.
    Lsn as u64:
        |lsn| lsn.0,
        |raw| ensure(raw <= MAX_SEQ, "an LSN must be at most 2^63 - 1").map(|()| Self(raw));
    NonZeroU64 as u64:
        |bound| bound.get(),
        |raw| Self::new(raw).ok_or(WireError::Malformed("a retention limit is 0"));
    Uuid as Bytes:
        |uuid| Bytes::copy_from_slice(uuid.as_bytes()),
        |bytes| Self::from_slice(&bytes).map_err(|_| WireError::Malformed("a UUID must have 16 bytes"));
    Uuid as (u64, u64): Self::as_u64_pair, |(high, low)| Ok(Self::from_u64_pair(high, low));
    ClusterId as Bytes:
        |cluster| if cluster.0.is_nil() { Bytes::new() } else { cluster.0.to_wire() },
        |bytes| if bytes.is_empty() { Ok(Self::default()) } else { Wire::from_wire(bytes).map(Self) };
}

wire! {
    SessionId as proto::Session, required: "a message names no session";
    Self { epoch, lsn: Lsn(lsn) } <=> Proto { epoch, lsn };
}

wire! { View { number, members }, required: "a view is missing", check: check_view }

#[inline]
fn check_view(view: &View) -> Result<(), WireError> {
    ensure(view.members.len() <= MAX_MEMBERS, "a view has more members than it may have")?;
    ensure(view.members.is_sorted_by(|a, b| a < b), "the members of a view are not in ascending order")
}

/// The bound on the token of an append.
#[inline]
pub(super) fn check_token(token: &Token) -> Result<(), WireError> {
    ensure((1..=MAX_SEQ).contains(&token.seq), "a token's seq must be from 1 to 2^63 - 1")
}

#[inline]
pub(super) fn check_assign(assign: &Assign) -> Result<(), WireError> {
    ensure(assign.is_sound(), "an assignment's counts do not fit into an epoch")
}

/// Whether the records ascend by number, and stay below `end`.
pub(super) fn ascend_below(records: &[(SeqNum, Record)], end: SeqNum) -> bool {
    records.is_sorted_by(|a, b| a.0 < b.0) && records.last().is_none_or(|(last, _)| *last < end)
}

impl Wire<proto::Record> for Record {
    fn to_wire(&self) -> proto::Record {
        let tags = self.tags().iter().map(Wire::to_wire).collect();
        proto::Record {
            payload: self.payload().clone(),
            tags,
            crc: self.crc(),
            time: UnixNanos::to_raw(self.attributes().time),
            trace_context: self.trace_context().map(|it| Bytes::copy_from_slice(&it.to_bytes())).unwrap_or_default(),
            full_crc: append::full_crc(self),
            headers: Bytes::copy_from_slice(self.encoded_headers()),
        }
    }

    fn from_wire(wire: proto::Record) -> Result<Self, WireError> {
        let record = Self::from_parts(wire.payload, Wire::from_wire(wire.tags)?, wire.headers)?.verified(wire.crc)?;
        append::with_attributes(record, wire.time, &wire.trace_context, wire.full_crc)
    }
}

required!(Record as proto::Record, "a log number has no record");

impl Wire<proto::Condition> for Guard {
    fn to_wire(&self) -> proto::Condition {
        let (kind, last, tag) = append::condition_parts(self);
        proto::Condition { tag: Bytes::copy_from_slice(&tag), last: last.to_wire(), kind: kind as i32 }
    }

    fn from_wire(wire: proto::Condition) -> Result<Self, WireError> {
        let kind = u64::try_from(wire.kind).unwrap_or(u64::MAX);
        append::condition_of(kind, Wire::from_wire(wire.last)?, wire.tag)
    }
}
