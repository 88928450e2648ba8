//! Answers on the wire.

use std::ops::Range;

use bytes::{Bytes, BytesMut};
use prost::Message as _;

use super::convert::{Wire, ensure};
use super::embedded::answers::NOTICE_ID;
use super::embedded::text::code_of_reason;
use super::proto::{self, answer::Kind};
use super::values::check_assign;
use super::{
    MAX_MEMBERS, MAX_MESSAGES_PER_FRAME, Message, TARGET_FRAME_BYTES, WireError, delivery, embedded, for_each_message,
    put_all, scan,
};
use crate::api::{Answer, AppendRefusal, Appended, ColorInfo, Failure, FailureCode, Retention, ShardInfo};
use crate::entry::Assign;
use crate::ids::{SeqNum, Token};
use crate::record::{Record, Tag};
use crate::transaction::Stable;

impl Message for Answer {
    /// Large deliveries are split.
    fn encode(answers: &[Self], out: &mut BytesMut) -> Result<(), WireError> {
        put_all(answers, out, |frames, answer| match answer {
            &Self::Delivered { id, ref records, upto, is_committed } => {
                let envelope = delivery::Envelope { id, is_committed };
                if delivery::fits(records) {
                    return delivery::put_block(frames, envelope, records, upto);
                }
                deliveries(&records.to_records(), upto)
                    .try_for_each(|(records, upto)| delivery::put(frames, envelope, records, upto))
            }
            _ => {
                let (id, kind) = answer.to_wire();
                let code = code_of(answer).unwrap_or_default().into();
                let committed =
                    matches!(answer, Self::Record { is_committed: true, .. } | Self::Tail { is_committed: true, .. });
                frames.put(&proto::Answer { id, kind: Some(kind), code, committed })
            }
        })
    }

    fn decode(frame: Bytes, into: &mut Vec<Self>) -> Result<(), WireError> {
        for_each_message(&frame, MAX_MESSAGES_PER_FRAME, |message| decode(&frame, message).map(|it| into.push(it)))
    }
}

/// The code of an answer that reports a failure. For most refused appends, the [`AppendRefusal`] is enough.
fn code_of(answer: &Answer) -> Option<FailureCode> {
    match answer {
        Answer::Failed { code, .. } => Some(*code),
        Answer::SessionShared { .. } => Some(FailureCode::SessionShared),
        Answer::NotStored { .. } => Some(FailureCode::NotStored),
        Answer::Closing { reason } => Some(code_of_reason(reason)),
        Answer::AppendNotice(notice) => notice.refusal().map(FailureCode::from),
        _ => None,
    }
}

#[inline]
fn decode(frame: &Bytes, message: &[u8]) -> Result<Answer, WireError> {
    if let Some(delivered) = delivery::decode(frame, message)? {
        return Ok(delivered);
    }
    let wire = proto::Answer::decode(scan::share(frame, message))?;
    // A code of a later release reads as unspecified.
    let (id, code) = (wire.id, wire.code());
    let kind = wire.kind.ok_or(WireError::Malformed("unknown response type"))?;
    let mut answer = Answer::from_wire((id, kind))?;
    if let Answer::Record { is_committed, .. }
    | Answer::Tail { is_committed, .. }
    | Answer::Delivered { is_committed, .. } = &mut answer
    {
        *is_committed = wire.committed;
    }
    Ok(match (answer, code) {
        (answer, FailureCode::Unspecified) => answer,
        (Answer::Failed { id, why, .. }, code) => Answer::Failed { id, code, why },
        (Answer::AppendRefused { token, member, why }, FailureCode::SessionShared) => {
            Answer::SessionShared { token, member, why }
        }
        (Answer::AppendRefused { token, member, .. }, FailureCode::NotStored) => Answer::NotStored { token, member },
        (answer, _) => answer,
    })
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
    // The module `delivery` encodes deliveries, and `code_of` tells the refusals apart.
    write: Self::Delivered { id, .. } => (*id, Kind::Delivered(proto::Delivered::default())),
    // The envelope carries `is_committed`.
    write: Self::Record { id, number, record, .. }
        => (*id, Kind::Record(proto::NumberedRecord { number: number.to_raw(), record: Wire::to_wire(record) })),
    write: Self::Tail { id, tail, .. } => (*id, Kind::Tail(tail.to_raw())),
    write: &Self::SessionShared { token, member, why } => Self::AppendRefused { token, member, why }.to_wire(),
    write: &Self::NotStored { token, member }
        => Self::AppendRefused { token, member, why: AppendRefusal::SessionExpired }.to_wire(),
    write: Self::Failed { id, why, .. } => (*id, Kind::Failed(proto::Failure { kind: why.to_wire() })),
    write: Self::Aux { id, value } => (*id, Kind::Aux(proto::Aux { value: value.clone() })),
    write: Self::AppendNotice(notice) => aux(NOTICE_ID, embedded::answers::encode_notice(notice)),
    write: Self::Stats { id, report } => aux(*id, embedded::answers::encode_stats(*report)),
    write: Self::SpentTags { id, spent } => aux(*id, spent.to_wire().encode_to_vec()),
    write: Self::Labels { id, reply } => aux(*id, reply.encode()),
    write: Self::Quota { id, count } => aux(*id, count.to_le_bytes().to_vec()),
    read: (id, Kind::Aux(proto::Aux { value })) => embedded::answers::decode(id, value),
    read: (id, Kind::Record(proto::NumberedRecord { number, record }))
        => Self::Record { id, number: SeqNum::from_raw(number), record: Wire::from_wire(record)?, is_committed: false },
    read: (id, Kind::Tail(tail)) => Self::Tail { id, tail: SeqNum::from_raw(tail), is_committed: false },
    read: (id, Kind::Failed(failure)) => Self::failed(id, Wire::from_wire(failure.kind)?),
    read: (id, Kind::DeliveredBlock(block)) => delivery::decode_block(id, block)?,
    read: (id, Kind::Delivered(proto::Delivered { records, upto }))
        => {
            let envelope = delivery::Envelope { id, is_committed: false };
            delivery::checked(envelope, Wire::from_wire(records)?, SeqNum::from_raw(upto))?
        };
    Self::Appended(appended) <=> (id, Kind::Appended(appended)), with id = 0;
    Self::AppendRefused { token: Token { shard, session, seq }, member, why }
        <=> (id, Kind::AppendRefused(proto::AppendRefused { shard, session, seq, member, why })), with id = 0;
    Self::Color { id, info } <=> (id, Kind::Color(info));
    Self::Created { id, info } <=> (id, Kind::Created(info));
    Self::Colors { id, colors } <=> (id, Kind::Colors(proto::ColorPage { colors }));
    Self::Status { id, status } <=> (id, Kind::Status(status));
    Self::Pong { id, holder } <=> (id, Kind::Pong(proto::Pong { holder }));
    Self::SessionOpened { id, session } <=> (id, Kind::SessionOpened(session));
    Self::Hole { id } <=> (id, Kind::Hole(proto::Hole {}));
    Self::Trimmed { id, point } <=> (id, Kind::Trimmed(point));
    Self::NotYet { id, tail } <=> (id, Kind::NotYet(tail));
    Self::NothingBefore { id } <=> (id, Kind::NothingBefore(proto::NothingBefore {}));
    Self::Elsewhere { id } <=> (id, Kind::Elsewhere(proto::Elsewhere {}));
    Self::TrimDone { id, point } <=> (id, Kind::TrimDone(point));
    Self::Noted { id, commit } <=> (id, Kind::Noted(commit));
    Self::Since { id, number } <=> (id, Kind::Since(number));
    Self::Pending { id, number, decision } <=> (id, Kind::Pending(proto::Pending { number, decision }));
    Self::RemovedExtents { id, extents, trimmed_holes, tag_trimmed }
        <=> (id, Kind::RemovedExtents(proto::RemovedExtents { bounds: extents, trimmed_holes, tag_trimmed }));
    Self::ProducerState { id, state } <=> (id, Kind::ProducerState(proto::ProducerState { tag, last })),
        split state into (tag, last);
    Self::Stable { id, stable } <=> (id, Kind::Stable(stable));
    Self::Lost { id, numbers: Range { start, end }, why } <=> (id, Kind::Lost(proto::Lost { first: start, end, why }));
    Self::Closing { reason } <=> (id, Kind::Closing(reason)), with id = 0;
}

fn aux(id: u64, value: Vec<u8>) -> (u64, Kind) {
    (id, Kind::Aux(proto::Aux { value: Some(value.into()) }))
}

#[inline]
fn check_answer(answer: &Answer) -> Result<(), WireError> {
    let Answer::Lost { numbers, .. } = answer else { return Ok(()) };
    ensure(!numbers.is_empty(), "a range of lost records is empty")
}

wire! {
    Stable as proto::Stable;
    Self { end, hold, trim_point, holes } <=> Proto { end, hold: tag, hold_number, trim_point, holes },
        split hold into (tag, hold_number);
}

/// An empty tag stands for none.
impl Wire<(Bytes, u64)> for Option<(Tag, SeqNum)> {
    fn to_wire(&self) -> (Bytes, u64) {
        self.as_ref().map(|(tag, number)| (tag.to_wire(), number.to_raw())).unwrap_or_default()
    }

    fn from_wire((tag, number): (Bytes, u64)) -> Result<Self, WireError> {
        Ok(if tag.is_empty() { None } else { Some((Wire::from_wire(tag)?, SeqNum::from_raw(number))) })
    }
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
