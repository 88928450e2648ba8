//! Answers on the wire.

use bytes::{Bytes, BytesMut};
use prost::Message as _;

use super::convert::{Wire, ensure};
use super::legacy::text::code_of_reason;
use super::proto::{self, answer::Kind};
use super::values::{ascend_below, check_assign};
use super::{
    Capabilities, Frames, MAX_MEMBERS, MAX_MESSAGES_PER_FRAME, Message, TARGET_FRAME_BYTES, WireError, delivery,
    for_each_message, put_all, scan,
};
use crate::api::{Answer, AppendRefusal, Appended, ColorInfo, Failure, Retention, ShardInfo};
use crate::entry::Assign;
use crate::ids::{SeqNum, Token};
use crate::internal::{self, Extends, FailureCode, with_released};
use crate::record::Record;
use crate::transaction::Stable;

const UNKNOWN: &str = "unknown response type";

impl Message for internal::Answer {
    fn encode(answers: &[Self], out: &mut BytesMut) -> Result<(), WireError> {
        Self::encode_for(answers, Capabilities::NONE, out)
    }

    fn encode_for(answers: &[Self], agreed: Capabilities, out: &mut BytesMut) -> Result<(), WireError> {
        put_all(answers, out, |frames, answer| {
            let (id, kind) = match answer {
                // The frequent answers are not cloned.
                Self::Delivered { id, records, upto }
                    if agreed.has(Capabilities::BLOCKS) && delivery::fits(records) =>
                {
                    return delivery::put_block(frames, *id, records, *upto);
                }
                Self::Delivered { id, records, upto } => {
                    return put_delivery(frames, *id, &records.to_records(), *upto);
                }
                Self::Appended(appended) => (0, Kind::Appended(appended.to_wire())),
                // Only a client with the capability asks for it.
                Self::RemovedExtents { id, extents, trimmed_holes, tag_trimmed } => {
                    let [bounds, trimmed_holes, tag_trimmed] =
                        [extents, trimmed_holes, tag_trimmed].map(|it| it.to_wire());
                    (*id, Kind::RemovedExtents(proto::RemovedExtents { bounds, trimmed_holes, tag_trimmed }))
                }
                Self::ProducerState { id, state } => {
                    let state = state
                        .as_ref()
                        .map(|(tag, last)| proto::ProducerState { tag: tag.to_wire(), last: last.to_raw() });
                    (*id, Kind::ProducerState(state.unwrap_or_default()))
                }
                Self::Stable { id, stable } => {
                    let hold = stable.hold.as_ref().map(|(tag, number)| (tag.to_wire(), number.to_raw()));
                    let (hold, hold_number) = hold.unwrap_or_default();
                    let (end, trim_point) = (stable.end.to_raw(), stable.trim_point.map(SeqNum::to_raw));
                    let holes = stable.holes.to_wire();
                    (*id, Kind::Stable(proto::Stable { end, hold, hold_number, trim_point, holes }))
                }
                Self::Lost { id, numbers, why } if agreed.has(Capabilities::LOST_RECORDS) => {
                    let lost =
                        proto::Lost { first: numbers.start.to_raw(), end: numbers.end.to_raw(), why: why.clone() };
                    (*id, Kind::Lost(lost))
                }
                other => match other.clone().into_released() {
                    Some(released) => Answer::to_wire(&released),
                    None => return Ok(()),
                },
            };
            let code = if agreed.has(Capabilities::FAILURE_CODES) { code_of(answer) } else { None };
            frames.put(&proto::Answer { id, kind: Some(kind), code: code.unwrap_or_default().into() })
        })
    }

    fn decode(frame: Bytes, into: &mut Vec<Self>) -> Result<(), WireError> {
        for_each_message(&frame, MAX_MESSAGES_PER_FRAME, |message| decode(&frame, message).map(|it| into.push(it)))
    }
}

impl Message for Answer {
    /// Large deliveries are split.
    fn encode(answers: &[Self], out: &mut BytesMut) -> Result<(), WireError> {
        Self::encode_for(answers, Capabilities::NONE, out)
    }

    fn encode_for(answers: &[Self], agreed: Capabilities, out: &mut BytesMut) -> Result<(), WireError> {
        let answers: Vec<_> = answers.iter().cloned().map(internal::Answer::from).collect();
        internal::Answer::encode_for(&answers, agreed, out)
    }

    fn decode(frame: Bytes, into: &mut Vec<Self>) -> Result<(), WireError> {
        with_released(into, |into| internal::Answer::decode(frame, into))
    }
}

/// The code of an answer that reports a failure. For most refused appends, the [`AppendRefusal`] is enough.
fn code_of(answer: &internal::Answer) -> Option<FailureCode> {
    match answer {
        internal::Answer::Failed { code, .. } => Some(*code),
        internal::Answer::SessionShared { .. } => Some(FailureCode::SessionShared),
        internal::Answer::NotStored { .. } => Some(FailureCode::NotStored),
        internal::Answer::Closing { reason } => Some(code_of_reason(reason)),
        internal::Answer::AppendNotice(notice) => notice.refusal().map(FailureCode::from),
        _ => None,
    }
}

#[inline]
fn decode(frame: &Bytes, message: &[u8]) -> Result<internal::Answer, WireError> {
    if let Some(delivered) = delivery::decode(frame, message)? {
        return check_answer(&delivered).map(|()| delivered.into());
    }
    let wire = proto::Answer::decode(scan::share(frame, message))?;
    // A code of a later release reads as unspecified.
    let (id, code) = (wire.id, wire.code());
    Ok(match wire.kind.ok_or(WireError::Malformed(UNKNOWN))? {
        Kind::DeliveredBlock(block) => delivery::decode_block(id, block)?,
        Kind::Failed(why) if code != FailureCode::Unspecified => {
            internal::Answer::Failed { id, code, why: Wire::from_wire(why.kind)? }
        }
        Kind::RemovedExtents(proto::RemovedExtents { bounds, trimmed_holes, tag_trimmed }) => {
            internal::Answer::RemovedExtents {
                id,
                extents: Wire::from_wire(bounds)?,
                trimmed_holes: Wire::from_wire(trimmed_holes)?,
                tag_trimmed: Wire::from_wire(tag_trimmed)?,
            }
        }
        Kind::ProducerState(proto::ProducerState { tag, last }) => {
            let state = if tag.is_empty() { None } else { Some((Wire::from_wire(tag)?, SeqNum::from_raw(last))) };
            internal::Answer::ProducerState { id, state }
        }
        Kind::Stable(proto::Stable { end, hold, hold_number, trim_point, holes }) => {
            let stable = Stable {
                end: SeqNum::from_raw(end),
                hold: if hold.is_empty() {
                    None
                } else {
                    Some((Wire::from_wire(hold)?, SeqNum::from_raw(hold_number)))
                },
                trim_point: trim_point.map(SeqNum::from_raw),
                holes: Wire::from_wire(holes)?,
            };
            internal::Answer::Stable { id, stable: Box::new(stable) }
        }
        Kind::Lost(proto::Lost { first, end, .. }) if first >= end => {
            return Err(WireError::Malformed("a range of lost records is empty"));
        }
        Kind::Lost(proto::Lost { first, end, why }) => {
            internal::Answer::Lost { id, numbers: SeqNum::from_raw(first)..SeqNum::from_raw(end), why }
        }
        released => match (Answer::from_wire((id, released))?, code) {
            (Answer::AppendRefused { token, member, why }, FailureCode::SessionShared) => {
                internal::Answer::SessionShared { token, member, why }
            }
            (Answer::AppendRefused { token, member, .. }, FailureCode::NotStored) => {
                internal::Answer::NotStored { token, member }
            }
            (answer, _) => answer.into(),
        },
    })
}

fn put_delivery(frames: &mut Frames<'_>, id: u64, records: &[(SeqNum, Record)], upto: SeqNum) -> Result<(), WireError> {
    deliveries(records, upto).try_for_each(|(records, upto)| delivery::put(frames, id, records, upto))
}

/// Cuts a delivery into pieces of about [`TARGET_FRAME_BYTES`]; each ends where the next one begins.
fn deliveries(records: &[(SeqNum, Record)], upto: SeqNum) -> impl Iterator<Item = (&[(SeqNum, Record)], SeqNum)> {
    let mut rest = Some(records);
    std::iter::from_fn(move || {
        let records = rest.take()?;
        let (mut count, mut bytes) = (0, 0);
        for (_, record) in records {
            bytes += record.stored_len() + 48;
            if count > 0 && bytes > TARGET_FRAME_BYTES {
                break;
            }
            count += 1;
        }
        let (piece, remainder) = records.split_at(count);
        let end = remainder.first().map(|(number, _)| *number);
        rest = end.map(|_| remainder);
        Some((piece, end.unwrap_or(upto)))
    })
}

wire! {
    Answer as (u64, Kind), check: check_answer,
    refuse: (_, Kind::DeliveredBlock(_) | Kind::RemovedExtents(_)
        | Kind::ProducerState(_) | Kind::Stable(_) | Kind::Lost(_)) => UNKNOWN;
    Self::Appended(appended) <=> (id, Kind::Appended(appended)), with id = 0;
    Self::AppendRefused { token: Token { shard, session, seq }, member, why }
        <=> (id, Kind::AppendRefused(proto::AppendRefused { shard, session, seq, member, why })), with id = 0;
    Self::Color { id, info } <=> (id, Kind::Color(info));
    Self::Colors { id, colors } <=> (id, Kind::Colors(proto::ColorPage { colors }));
    Self::Status { id, status } <=> (id, Kind::Status(status));
    Self::Pong { id, holder } <=> (id, Kind::Pong(proto::Pong { holder }));
    Self::SessionOpened { id, session } <=> (id, Kind::SessionOpened(session));
    Self::Record { id, number, record } <=> (id, Kind::Record(proto::NumberedRecord { number, record }));
    Self::Hole { id } <=> (id, Kind::Hole(proto::Hole {}));
    Self::Trimmed { id, point } <=> (id, Kind::Trimmed(point));
    Self::NotYet { id, tail } <=> (id, Kind::NotYet(tail));
    Self::NothingBefore { id } <=> (id, Kind::NothingBefore(proto::NothingBefore {}));
    Self::Elsewhere { id } <=> (id, Kind::Elsewhere(proto::Elsewhere {}));
    Self::Tail { id, tail } <=> (id, Kind::Tail(tail));
    Self::TrimDone { id, point } <=> (id, Kind::TrimDone(point));
    Self::Noted { id, commit } <=> (id, Kind::Noted(commit));
    Self::Aux { id, value } <=> (id, Kind::Aux(proto::Aux { value }));
    Self::Since { id, number } <=> (id, Kind::Since(number));
    Self::Pending { id, number, decision } <=> (id, Kind::Pending(proto::Pending { number, decision }));
    Self::Delivered { id, records, upto } <=> (id, Kind::Delivered(proto::Delivered { records, upto }));
    Self::Failed { id, why } <=> (id, Kind::Failed(proto::Failure { kind: why }));
    Self::Closing { reason } <=> (id, Kind::Closing(reason)), with id = 0;
}

#[inline]
fn check_answer(answer: &Answer) -> Result<(), WireError> {
    let Answer::Delivered { records, upto, .. } = answer else { return Ok(()) };
    ensure(ascend_below(records, *upto), delivery::NOT_ASCENDING)
}

wire! {
    (SeqNum, Record) as proto::NumberedRecord;
    (number, record) <=> Proto { number, record };
}

wire! { Appended { members, view, settled, runs, voids }, check: check_appended }

#[inline]
fn check_appended(Appended { members, voids, .. }: &Appended) -> Result<(), WireError> {
    ensure(members.len() <= MAX_MEMBERS, "a message names more replicas than a view may have")?;
    ensure(voids.is_sorted_by(|a, b| a.0 < b.0), "the void appends of an answer are not in ascending order")
}

wire! {
    Assign as proto::Run, check: check_assign;
    Self { token: Token { shard, session, seq }, tokens, records, color, first }
        <=> Proto { shard, session, seq, tokens, records, color, first };
}

wire! {
    (Token, Option<SeqNum>) as proto::Void;
    (Token { shard, session, seq }, last) <=> Proto { shard, session, seq, last };
}

wire! {
    AppendRefusal as proto::Refusal,
    refuse: Proto::Unspecified => "unknown reason for a refused append";
    Self::Full <=> Proto::Full;
    Self::Busy <=> Proto::Busy;
    Self::SessionExpired <=> Proto::SessionExpired;
    Self::TooOld <=> Proto::TooOld;
    Self::WindowFull <=> Proto::WindowFull;
    Self::Conflict <=> Proto::Conflict;
    Self::Unsupported <=> Proto::Unsupported;
    Self::StorageFailed <=> Proto::StorageFailed;
    Self::NotReady <=> Proto::NotReady;
    Self::NoSuchColor <=> Proto::NoSuchColor;
    Self::TagsFull <=> Proto::TagsFull;
    Self::HolesFull <=> Proto::HolesFull;
}

impl Wire<i32> for AppendRefusal {
    fn to_wire(&self) -> i32 {
        Wire::<proto::Refusal>::to_wire(self).into()
    }

    fn from_wire(wire: i32) -> Result<Self, WireError> {
        Wire::from_wire(proto::Refusal::try_from(wire).unwrap_or(proto::Refusal::Unspecified))
    }
}

wire! { ColorInfo { color, name, shards, owner, retention } }

wire! { Retention { max_age_secs, max_bytes } }
defaulted!(Retention as proto::Retention, |retention: &Retention| !retention.is_unlimited());

wire! { ShardInfo { shard, view, addresses }, check: check_shard }

fn check_shard(shard: &ShardInfo) -> Result<(), WireError> {
    ensure(shard.addresses.len() == shard.view.members.len(), "a shard must have one address for each member")
}

wire! {
    Failure as proto::failure::Kind, required: "unknown reason for a failed request";
    Self::NoSuchColor(name) <=> Proto::NoSuchColor(name);
    Self::BadName { name, why } <=> Proto::BadName(proto::BadName { name, why });
    Self::TooManyColors(limit) <=> Proto::TooManyColors(limit);
    Self::TooManySessions <=> Proto::TooManySessions(set), with set = true;
    Self::TrimBeyondTail { upto, tail } <=> Proto::TrimBeyondTail(proto::TrimBeyondTail { upto, tail });
    Self::TooMany(what) <=> Proto::TooMany(what);
    Self::Placement(why) <=> Proto::Placement(why);
    Self::NoSuchShard(shard) <=> Proto::NoSuchShard(shard);
    Self::Unsupported(what) <=> Proto::Unsupported(what);
    Self::Unreadable(what) <=> Proto::Unreadable(what);
    Self::StorageFailed(what) <=> Proto::StorageFailed(what);
    Self::Metadata(what) <=> Proto::Metadata(what);
    Self::NotReady(what) <=> Proto::NotReady(what);
}
