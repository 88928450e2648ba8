//! Messages between the processes of a cluster on the wire.
//!
//! The schema is `proto/flexlog/v1/node.proto`. A stream between two processes is a byte sequence that
//! [`encode_run`] writes run by run, and that [`decode_runs`] reads in pieces split at any run
//! boundary. The link provides framing and numbering; see [`super::LinkFrame`]. The guarantees are those of [`super`]:
//! values round-trip, and all input is checked against its bounds. Input from the same cluster is not trusted either,
//! since it may come from another version or from corrupted memory.
//!
//! What an append needs (`Persisted`, `Entries` with assignments, `Acked`, `Order`, `Grant`) is plain numbers, without
//! an allocation for each item ([`flat`]). Consecutive orders or grants between the same two incarnations are one run,
//! which names these once ([`run`]).

mod flat;
mod run;

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message as _;

use super::convert::{Wire, ensure};
use super::proto::{self, node_message::Kind};
use super::values::{ascend_below, check_token};
use super::{WireError, embedded, for_each_message, scan};
use crate::entry::{Body, Entry};
use crate::fast_path::{Notice, Offer, Reporting};
use crate::ids::{Incarnation, Lsn, SeqNum, SessionId, Token};
use crate::peer::{
    Ends, FromParent, LeaderEnvelope, NodeMessage, PeerMessage, PositionEnvelope, Range, SealReport, ToLeader,
    ToMember, ToParent,
};
use crate::quota::Release;
use crate::record::{Append, Record};
use crate::refill::RefillMessage;
use crate::transfer::Placement;

const NO_KIND: &str = "unknown type of message between nodes";
const COPIED_OUT_OF_ORDER: &str = "copied records are not in ascending order, or differ in count from their numbers";

/// Appends the first message to `out`, together with the following ones of the same run. Returns how many it encoded,
/// which is 0 only if `messages` is empty.
pub fn encode_run(messages: &[NodeMessage], out: &mut BytesMut) -> usize {
    let Some(first) = messages.first() else { return 0 };
    let mut kind = first.to_wire();
    let count = run::fill(&mut kind, messages);
    let message = proto::NodeMessage { kind: Some(kind) };
    let len = message.encoded_len();
    out.reserve(scan::field_bytes_len(len));
    out.put_u8(scan::key_len(1));
    scan::put_varint(out, len as u64);
    message.encode_raw(out);
    count
}

/// Puts the messages of a piece of a stream at the end of `into`.
///
/// # Errors
/// `NotProtobuf`, `Malformed` and `Record`. Messages before the invalid one have been appended.
pub fn decode_runs(bytes: &Bytes, into: &mut Vec<NodeMessage>) -> Result<(), WireError> {
    for_each_message(bytes, usize::MAX, |message| {
        let message = proto::NodeMessage::decode(scan::share(bytes, message))?;
        check_addressee(&message)?;
        run::expand(message, into)
    })
}

/// Only a seal, and the request for one, may go to a position's holder without naming it. Checked once for a whole run.
#[inline]
fn check_addressee(message: &proto::NodeMessage) -> Result<(), WireError> {
    let is_addressed = match &message.kind {
        Some(Kind::Up(proto::ToParent { addressed: None, kind: Some(kind), .. })) => {
            matches!(kind, proto::to_parent::Kind::Here(_))
        }
        Some(Kind::Down(proto::FromParent { addressed: None, kind: Some(kind), .. })) => {
            matches!(kind, proto::from_parent::Kind::Seal(_))
        }
        _ => true,
    };
    ensure(is_addressed, "a message between positions has no destination incarnation")
}

wire! {
    NodeMessage as Kind;
    Self::ToMember { shard, to, message: LeaderEnvelope { leader, message } }
        <=> Proto::ToMember(proto::LeaderToMember { shard, to, leader, kind: message });
    Self::ToLeader { shard, from, message: LeaderEnvelope { leader, message } }
        <=> Proto::ToLeader(proto::MemberToLeader { shard, from, leader, kind: message });
    Self::Peer { shard, from, to, message } <=> Proto::Peer(proto::MemberToMember { shard, from, to, kind: message });
    Self::Up { to, message: PositionEnvelope { from, to: addressed, message } }
        <=> Proto::Up(proto::ToParent { to, from, addressed, kind: message });
    Self::Down { to, message: PositionEnvelope { from, to: addressed, message } }
        <=> Proto::Down(proto::FromParent { to, from, addressed, kind: message });
}

wire! {
    Incarnation as proto::Incarnation, required: "a message names no incarnation";
    Self { position, epoch, uuid }
        <=> Proto { position, epoch, uuid_high, uuid_low }, split uuid into (uuid_high, uuid_low);
}

wire! {
    Token as proto::Token, required: "a message names no token", check: check_token;
    Self { shard, session: SessionId { epoch, lsn: Lsn(lsn) }, seq }
        <=> Proto { shard, session_epoch: epoch, session_lsn: lsn, seq };
}

// Between a shard's leader and its members.

wire! {
    ToMember as proto::leader_to_member::Kind, required: NO_KIND, check: check_to_member;
    Self::Seal <=> Proto::Seal(proto::Nothing {});
    Self::Entries { entries, commit } <=> Proto::Entries(proto::Entries { entries, commit });
    Self::Complete { token, from } <=> Proto::Complete(proto::Complete { token, from });
    Self::Confirm { round } <=> Proto::Confirm(round);
    Self::Tail { ask, tail, after } <=> Proto::Tail(proto::MemberTail { ask, tail, after });
    Self::Conflict { token } <=> Proto::Conflict(token);
    Self::SessionRefused { nonce } <=> Proto::SessionRefused(nonce);
    Self::Stable { upto, commit: Lsn(commit) } <=> Proto::Stable(proto::StableUpto { numbers: upto, commit });
    Self::Learn { from, behind } <=> Proto::Learn(proto::Learn { from, behind });
    Self::Refused(command) <=> Proto::Refused(command);
    Self::Notice(notice) <=> Proto::Notice(proto::Notice { kind: notice });
    Self::CompareTimes <=> Proto::CompareTimes(proto::Nothing {});
    Self::ReleaseOutcome { ask, is_written, last }
        <=> Proto::ReleaseOutcome(proto::ReleaseOutcome { ask, is_written, last });
    Self::AskEnds(colors) <=> Proto::AskEnds(proto::Numbers { numbers: colors });
}

wire! {
    Notice as proto::notice::Kind, required: NO_KIND;
    Self::Report(Reporting::Eager) <=> Proto::Eager(proto::Nothing {});
    Self::Report(Reporting::Quiet { anchor }) <=> Proto::Quiet(anchor);
    Self::Digests(digests) <=> Proto::Digests(proto::Numbers { numbers: digests });
}

#[inline]
fn check_to_member(message: &ToMember) -> Result<(), WireError> {
    if let ToMember::Entries { entries, .. } = message { check_entries(entries) } else { Ok(()) }
}

wire! {
    ToLeader as proto::member_to_leader::Kind, required: NO_KIND;
    Self::Sealed(report) <=> Proto::Sealed(report);
    Self::Persisted(staged) <=> Proto::Persisted(proto::Numbers { numbers: staged });
    Self::Acked(upto) <=> Proto::Acked(upto);
    Self::OpenSession { nonce } <=> Proto::OpenSession(nonce);
    Self::CloseSession { session } <=> Proto::CloseSession(session);
    Self::Trim { color, upto } <=> Proto::Trim(proto::Trim { color, upto });
    Self::Note(note) <=> Proto::Note(note);
    Self::TailAsk { ask, color } <=> Proto::TailAsk(proto::MemberTailAsk { ask, color });
    Self::Confirmed { round } <=> Proto::Confirmed(round);
    Self::Learning <=> Proto::Learning(proto::Nothing {});
    Self::Learned { upto } <=> Proto::Learned(upto);
    Self::Command(command) <=> Proto::Command(command);
    Self::Placed { token, color, placement: Placement { after, first } }
        <=> Proto::Placed(proto::Placed { token, color, after, first });
    Self::Offer(offer) <=> Proto::Offer(offer);
    Self::Release(Release { ask, color, tags, checked_at })
        <=> Proto::Release(proto::Release { ask, color, tags, checked_at });
    Self::Remove { color, ranges } <=> Proto::Remove(proto::Remove { color, bounds: ranges });
    Self::Ends(ends) <=> Proto::Ends(ends);
}

wire! { Ends { commit, asked, colors, phases } }

wire! {
    Offer as proto::Offer;
    Self::Open <=> Proto { open: true };
    Self::Closed <=> Proto { open: false };
}

wire! {
    SealReport as proto::SealReport, check: |report: &SealReport| check_entries(&report.entries);
    Self { last: (last_epoch, last_lsn), commit, view, entries, staged, colors, sessions, phases }
        <=> Proto { last_epoch, last_lsn, commit, view, entries, staged, colors, sessions, phases };
}

wire! { Entry { lsn, epoch, body } }

#[inline]
fn check_entries(entries: &[Arc<Entry>]) -> Result<(), WireError> {
    let is_log = entries.first().is_none_or(|first| first.lsn > Lsn(0))
        && entries.is_sorted_by(|before, entry| before.lsn.next() == entry.lsn);
    ensure(is_log, "the entries of a shard log must have consecutive LSNs of at least 1")
}

wire! {
    Body as proto::entry::Body, required: "unknown log entry type", check: check_body;
    Self::Assign(assigns) <=> Proto::Assign(proto::Numbers { numbers: assigns });
    Self::Hole { color, first, count } <=> Proto::Hole(proto::ColorRange { color, first, count });
    Self::EpochEnd { color, end, next } <=> Proto::EpochEnd(proto::EpochEnd { color, end, next });
    Self::NewView(view) <=> Proto::NewView(view);
    Self::OpenSession { nonce } <=> Proto::OpenSession(nonce);
    Self::CloseSession(session) <=> Proto::CloseSession(session);
    Self::Trim { color, upto } <=> Proto::Trim(proto::Trim { color, upto });
    Self::Note(note) <=> Proto::Note(note);
    Self::Command(command) <=> Proto::Command(command);
}

#[inline]
fn check_body(body: &Body) -> Result<(), WireError> {
    match *body {
        Body::Hole { first, count, .. } => flat::check_range(&Range { first, count }),
        Body::EpochEnd { end, next, .. } => {
            ensure(end.epoch() < next, "the successor of an ended epoch must be a later epoch")
        }
        _ => Ok(()),
    }
}

// Between the members of a shard.

wire! {
    PeerMessage as proto::member_to_member::Kind, required: NO_KIND, check: check_peer_message;
    Self::Pull { token } <=> Proto::Pull(token);
    Self::Pulled(append) <=> Proto::Pulled(append);
    Self::NotHere { token } <=> Proto::NotHere(token);
    Self::CopyFrom { copy, behind, runs } <=> Proto::CopyFrom(proto::CopyFrom { copy, behind, runs });
    Self::CopyState { copy, same, upto, piece, whole }
        <=> Proto::CopyState(proto::CopyState { copy, same, upto, piece, whole });
    Self::CopyRead { copy, color, from, upto } <=> Proto::CopyRead(proto::CopyRead { copy, color, from, upto });
    Self::Copied { copy, color, records, covered, condition }
        <=> Proto::Copied(proto::Copied { copy, color, numbers, records, covered, condition }),
        split records into (numbers, records);
    Self::CannotCopy { copy, why, damaged } <=> Proto::CannotCopy(proto::CannotCopy { copy, why, damaged });
    Self::Refill { copy, message } <=> Proto::Refill(proto::Refill { copy, kind: message });
    Self::NextState { copy } <=> Proto::NextState(copy);
    Self::Predecessor { token } <=> Proto::Predecessor(token);
    Self::HasState { copy, commit } <=> Proto::HasState(proto::HasState { copy, commit });
}

wire! {
    RefillMessage as proto::refill::Kind, required: NO_KIND;
    Self::Offer <=> Proto::Offer(proto::Nothing {});
    Self::Start { upto, ranges } <=> Proto::Start(proto::StartRefill { upto, ranges });
    Self::Chunk(chunk) <=> Proto::Chunk(chunk);
    Self::Next <=> Proto::Next(proto::Nothing {});
    Self::End <=> Proto::End(proto::Nothing {});
}

fn check_peer_message(message: &PeerMessage) -> Result<(), WireError> {
    match message {
        PeerMessage::CopyFrom { runs, .. } => {
            ensure(runs.is_sorted_by(|a, b| a.0 < b.0 && a.1 < b.1), "the epochs of a shard log do not ascend")
        }
        PeerMessage::Copied { records, covered, .. } => ensure(ascend_below(records, *covered), COPIED_OUT_OF_ORDER),
        _ => Ok(()),
    }
}

impl Wire<(Vec<u64>, Vec<proto::Record>)> for Vec<(SeqNum, Record)> {
    fn to_wire(&self) -> (Vec<u64>, Vec<proto::Record>) {
        self.iter().map(|(number, record)| (number.to_raw(), Wire::<proto::Record>::to_wire(record))).unzip()
    }

    fn from_wire((numbers, records): (Vec<u64>, Vec<proto::Record>)) -> Result<Self, WireError> {
        ensure(numbers.len() == records.len(), COPIED_OUT_OF_ORDER)?;
        let numbered = numbers.into_iter().map(SeqNum::from_raw).zip(records);
        numbered.map(|(number, record)| Ok((number, Record::from_wire(record)?))).collect()
    }
}

impl Wire<proto::Pulled> for Append {
    fn to_wire(&self) -> proto::Pulled {
        let Token { shard, session, seq } = self.token();
        let records = self.records().iter().map(Wire::to_wire).collect();
        let condition = self.guard().map(Wire::to_wire);
        let append = proto::OneAppend {
            seq,
            color: self.color().0,
            records,
            condition,
            merged: self.merged(),
            ..Default::default()
        };
        proto::Pulled { shard: shard.0, session: session.to_wire(), append: Some(append) }
    }

    fn from_wire(proto::Pulled { shard, session, append }: proto::Pulled) -> Result<Self, WireError> {
        let append = append.ok_or(WireError::Malformed("a pulled append has no records"))?;
        let token = Token { shard: Wire::from_wire(shard)?, session: Wire::from_wire(session)?, seq: append.seq };
        check_token(&token)?;
        let (color, guard) = (Wire::from_wire(append.color)?, Wire::from_wire(append.condition)?);
        Ok(Self::guarded(token, color, guard, Wire::from_wire(append.records)?)?.with_merged(append.merged))
    }
}

// Between the positions of the tree. An order or a grant becomes an empty run here, for `run` to fill; and `run` takes
// runs apart before these tables see them.

wire! {
    ToParent as proto::to_parent::Kind, required: NO_KIND,
    write: Self::Order { .. } => Proto::Orders(proto::Numbers::default()),
    write: Self::Sealed { by, nth, colors, missing } => Proto::Sealed(embedded::reports::encode(by, *nth, colors, missing)),
    read: Proto::Sealed(sealed) => embedded::reports::decode(sealed)?,
    refuse: Proto::Orders(_) => NO_KIND;
    Self::RequestSeal <=> Proto::Here(proto::Nothing {});
    Self::Tails { round, colors } <=> Proto::Tails(proto::AskTails { round, colors });
    Self::Settle(settled) <=> Proto::Settle(proto::Numbers { numbers: settled });
    Self::Continue(colors) <=> Proto::Continued(proto::Numbers { numbers: colors });
}

wire! {
    FromParent as proto::from_parent::Kind, required: NO_KIND,
    write: Self::Grant { .. } => Proto::Grants(proto::Numbers::default()), refuse: Proto::Grants(_) => NO_KIND;
    Self::Seal { by, nth } <=> Proto::Seal(proto::Seal { by, nth });
    Self::Tails { round, tails } <=> Proto::Tails(proto::ToldTails { round, tails });
    Self::Stable(stable) <=> Proto::Stable(proto::Numbers { numbers: stable });
}

#[cfg(test)]
mod tests;
