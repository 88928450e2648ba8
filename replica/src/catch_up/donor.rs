//! The donor's side of catch-up: serves records by number, and appends by token.

use std::sync::Arc;

use flexlog_protocol::holes::Presence;
use flexlog_protocol::peer::PeerMessage;
use flexlog_protocol::{Append, Assign, Color, Guard, ReplicaId, SeqNum, Token, limit, mark};
use rustc_hash::{FxHashMap, FxHashSet};

use super::COPY_LIMIT;
use super::pin::Pin;
use super::snapshots::Snapshots;
use crate::Output;
use crate::io::{Io, Limit};
use crate::message::{CopyPurpose, FetchId, Records};
use crate::session::{Slot, SlotState};
use crate::state::{State, runs_of};

/// No byte limit, because a pulled append is only useful if it is complete.
const APPEND_LIMIT: Limit = (COPY_LIMIT.0, usize::MAX);

/// A peer's request for the records in `from..upto`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CopyRequest {
    pub(crate) peer: ReplicaId,
    pub(crate) copy: u64,
    pub(crate) color: Color,
    pub(crate) from: SeqNum,
    pub(crate) upto: SeqNum,
}

/// A request for an append that is numbered here. `peer` is this replica if it verifies a retry.
#[derive(Debug)]
pub(crate) struct PullRequest {
    pub(crate) peer: ReplicaId,
    pub(crate) token: Token,
    pub(crate) slot: Slot,
    /// Kept here since the session may forget it before the records are read.
    condition: Option<Guard>,
}

/// The peer request that a fetch serves.
#[derive(Debug)]
pub(crate) enum PeerFetch {
    Copy(CopyRequest),
    Pull(PullRequest),
}

/// Serves snapshots, records and staged appends to other replicas.
#[derive(Debug, Default)]
pub(crate) struct Donor {
    pub(crate) snapshots: Snapshots,
    pub(crate) pin: Pin,
    fetches: FxHashMap<FetchId, PeerFetch>,
    /// Records read so far of appends that need several fetches, by the fetch that reads the rest.
    partial_appends: FxHashMap<FetchId, Records>,
    /// Uncommitted appends that a peer pulled from here. Their clients may not reach that peer, so this replica
    /// notifies them when the numbers are settled.
    pub(crate) pulled: FxHashSet<Token>,
}

impl Donor {
    pub(crate) fn on_copy_read(&mut self, request: CopyRequest, is_member: bool, state: &State, io: &mut Io) {
        let CopyRequest { color, from, upto, .. } = request;
        if !request.can_be_served(is_member, state) {
            mark!("a repair asks for unsettled numbers");
            io.watch(&state.colors, color);
            let why = format!("replica {} does not know what is settled of {color}/{from}", io.id);
            return request.refuse(why, false, io);
        }
        let limit =
            if request.purpose() == CopyPurpose::Pull { APPEND_LIMIT } else { (limit!(COPY_LIMIT.0), COPY_LIMIT.1) };
        self.fetches.insert(io.fetch(color, None, from..upto, limit), PeerFetch::Copy(request));
    }

    /// Resumes a request's read at a later number.
    pub(crate) fn resume(&mut self, request: CopyRequest, from: SeqNum, io: &mut Io) {
        mark!("a donor resumes after damage");
        let fetch = io.fetch(request.color, None, from.min(request.upto)..request.upto, COPY_LIMIT);
        self.fetches.insert(fetch, PeerFetch::Copy(request));
    }

    pub(crate) fn on_pull(&mut self, peer: ReplicaId, token: Token, state: &State, io: &mut Io) {
        let previous = state.sessions.open.get(&token.session).and_then(|session| session.predecessor(token.seq));
        if let Some((seq, _)) = previous.filter(|(_, slot)| !slot.is_settled(state.log.commit())) {
            io.send_peer(peer, PeerMessage::Predecessor { token: Token { seq, ..token } });
        }
        match state.sessions.slot(token) {
            Some(Slot { state: SlotState::Buffered | SlotState::Staged, .. }) => {
                self.pulled.insert(token);
                io.out.push(Output::FetchStaged { token, to: peer });
            }
            Some(Slot { state: SlotState::Assigned(_, lsn), .. }) => {
                if lsn > state.log.commit() {
                    mark!("an uncommitted append is pulled");
                    self.pulled.insert(token);
                }
                self.read_numbered(peer, token, state, io);
            }
            _ => io.send_peer(peer, PeerMessage::NotHere { token }),
        }
    }

    /// Starts to read the records of a numbered append.
    pub(crate) fn read_numbered(&mut self, peer: ReplicaId, token: Token, state: &State, io: &mut Io) {
        let Some(session) = state.sessions.get(token.session) else { return };
        let Some(slot @ Slot { state: SlotState::Assigned(first, _), .. }) = session.get(token.seq) else { return };
        let condition = session.marked(token.seq).and_then(|marked| marked.marks.condition.clone());
        let upto = first.plus(slot.records).unwrap_or(SeqNum::MAX);
        let fetch = io.fetch(slot.color, None, first..upto, (slot.records as usize, usize::MAX));
        self.fetches.insert(fetch, PeerFetch::Pull(PullRequest { peer, token, slot, condition }));
    }

    /// Returns all records of a fetch, or `None` if another read was started for the rest. A read stops at the end of
    /// an SSD file, even within a pulled append.
    pub(crate) fn collect(&mut self, fetch: FetchId, records: Records, io: &mut Io) -> Option<Records> {
        let Some((color, first, upto)) = self.fetches.get(&fetch).and_then(PeerFetch::pulled_numbers) else {
            return Some(records);
        };
        let next = records.last().map(|(number, _)| number.above());
        let mut all = self.partial_appends.remove(&fetch).unwrap_or_default();
        all.extend(records);
        let Some(next) = next.filter(|next| *next < upto && first.plus(all.len() as u32) == Some(*next)) else {
            return Some(all);
        };
        let request = self.fetches.remove(&fetch)?;
        let rest = io.fetch(color, None, next..upto, APPEND_LIMIT);
        self.fetches.insert(rest, request);
        self.partial_appends.insert(rest, all);
        None
    }

    pub(crate) fn finish_fetch(&mut self, fetch: FetchId) -> Option<PeerFetch> {
        self.partial_appends.remove(&fetch);
        self.fetches.remove(&fetch)
    }
}

impl PeerFetch {
    /// The color, first number and exclusive end of the append, if the fetch reads a single append.
    fn pulled_numbers(&self) -> Option<(Color, SeqNum, SeqNum)> {
        match self {
            Self::Copy(request) if request.purpose() == CopyPurpose::Pull => {
                let max_end = request.from.plus(APPEND_LIMIT.0 as u32).unwrap_or(SeqNum::MAX);
                Some((request.color, request.from, request.upto.min(max_end)))
            }
            Self::Pull(PullRequest { slot: slot @ Slot { state: SlotState::Assigned(first, _), .. }, .. }) => {
                Some((slot.color, *first, first.plus(slot.records)?))
            }
            _ => None,
        }
    }
}

impl CopyRequest {
    pub(crate) fn purpose(self) -> CopyPurpose {
        CopyPurpose::of(self.copy)
    }

    /// A repair treats a missing record as nonexistent, so its numbers must be settled here, and neither trimmed nor
    /// about to be.
    fn can_be_served(self, is_member: bool, state: &State) -> bool {
        self.purpose() != CopyPurpose::Repair
            || is_member
                && self.upto <= state.colors.stable(self.color)
                && state.trim_horizon(self.color) < Some(self.from)
    }

    pub(crate) fn refuse(self, why: String, damaged: bool, io: &mut Io) {
        io.send_peer(self.peer, PeerMessage::CannotCopy { copy: self.copy, why, damaged });
    }

    pub(crate) fn answer(self, mut records: Records, is_member: bool, pin: &Pin, state: &State, io: &mut Io) {
        let Self { peer, copy, color, from, upto } = self;
        if !self.can_be_served(is_member, state) {
            return self.refuse(format!("{color}/{from} was trimmed meanwhile"), false, io);
        }
        // The peer cannot tell a lost record from a removed one, since it may lag.
        if self.purpose() == CopyPurpose::Repair
            && records.is_empty()
            && state.presence(color, from) == Presence::Required
        {
            return self.refuse(format!("replica {} lacks {color}/{from}", io.id), true, io);
        }
        // The read may have stopped before the end of the range, so more records may follow.
        let covered = records.last().map_or(upto, |(number, _)| number.above().min(upto));
        let mut condition = None;
        if self.purpose() == CopyPurpose::Pull {
            let numbers_it = |run: &Assign| run.color == color && (run.first..run.end()).contains(&from);
            if let Some(entry) = state.log.uncommitted().find(|entry| runs_of(entry).iter().any(numbers_it)) {
                condition =
                    state.tags.conditions_of(entry.lsn).find(|(at, _)| *at == (color, from)).map(|(_, it)| it.clone());
            } else if pin.covers((color, from)) {
                mark!("a pinned append is pulled");
                condition = pin.condition_at((color, from)).cloned();
            } else {
                mark!("a pulled append's condition is unknown");
                // The peer must evaluate the append's condition, which is no longer known. Only a learner lacks a
                // committed entry, and it copies a snapshot instead.
                records.clear();
            }
        }
        io.send_peer(peer, PeerMessage::Copied { copy, color, records, covered, condition });
    }
}

impl PullRequest {
    /// The append, unless some of its records are gone.
    pub(crate) fn append(&self, records: Records) -> Option<Append> {
        let records = records.into_iter().map(|(_, record)| record).collect();
        let append = Append::guarded(self.token, self.slot.color, self.condition.clone(), records).ok()?;
        (append.count() == self.slot.records).then_some(append)
    }

    /// `records` is `None` if they cannot be read.
    pub(crate) fn answer(self, records: Option<Records>, io: &mut Io) {
        let append = records.and_then(|records| self.append(records)).map(Arc::new);
        io.send_peer(self.peer, append.map_or(PeerMessage::NotHere { token: self.token }, PeerMessage::Pulled));
    }
}
