//! Appending clients: opens their sessions, stages their appends and acknowledges them with their numbers.

use std::sync::Arc;

use flexlog_protocol::api::{AppendRefusal, AppendRequest, Appended, Failure};
use flexlog_protocol::entry::push_assign;
use flexlog_protocol::internal::{Answer, ToLeader};
use flexlog_protocol::media::Room;
use flexlog_protocol::transfer::{Phase, Placement};
use flexlog_protocol::{Append, Assign, Guard, Lsn, SessionId, Token, View, limits};
use rustc_hash::FxHashMap;
use uuid::Uuid;

use crate::forgotten::Forgotten;
use crate::io::{Caller, Io};
use crate::message::{ConnId, Persist};
use crate::phases::Phases;
use crate::session::{Lookup, Marked, Refusals, Session, Slot, SlotState};
use crate::session_table::{SessionTable, Usage, is_overtaken};
use crate::state::{State, runs_of};
use crate::tags::{Outcome, Tags};
use crate::writes::Write;

/// The connections of appending clients: opens their sessions, stages their appends and acknowledges them.
#[derive(Debug, Default)]
pub(crate) struct Appenders {
    /// The connection that receives each session's answers.
    connections: FxHashMap<SessionId, ConnId>,
    /// Clients that wait for a session.
    opening: FxHashMap<Uuid, Vec<Caller>>,
    /// Appends that were refused while their session was not known here.
    early_refusals: FxHashMap<SessionId, Refusals>,
    pub(crate) forgotten: Forgotten,
    /// The free space in the members' stores.
    pub(crate) free_space: Room,
    pub(crate) max_staged_bytes: u64,
}

/// The retried appends of a request, which already have numbers.
#[derive(Default)]
pub(crate) struct Retries {
    settled: Vec<Assign>,
    /// Uncommitted runs, each with the lsn of its entry, which is persisted here.
    unsettled: Vec<(Lsn, Assign)>,
}

impl Retries {
    pub(crate) fn answer(self, to: ConnId, state: &State, io: &mut Io) {
        if let Some(view) = state.log.view().filter(|_| !self.settled.is_empty()) {
            send_appended(to, view.clone(), true, self.settled, &state.sessions, io);
        }
        for (lsn, run) in self.unsettled {
            if let Some(view) = state.log.view_at(lsn) {
                send_appended(to, view.clone(), false, vec![run], &state.sessions, io);
            }
        }
    }
}

/// The numbers assigned by entries that became durable together, batched into one answer per client and view.
#[derive(Default)]
pub(crate) struct Acknowledgements(Vec<(ConnId, View, Vec<Assign>)>);

impl Acknowledgements {
    /// Adds the entry at `lsn`, which is persisted here with its records.
    pub(crate) fn add(&mut self, lsn: Lsn, appenders: &Appenders, state: &State) {
        let runs = state.log.uncommitted_at(lsn).map(|entry| runs_of(entry)).unwrap_or_default();
        let Some(view) = runs.first().and_then(|_| state.log.view_at(lsn)) else { return };
        for run in runs {
            let Some(to) = appenders.connections.get(&run.token.session) else { continue };
            match self.0.iter_mut().rfind(|(conn, of, _)| conn == to && of == view) {
                Some((.., runs)) => push_assign(runs, *run),
                None => self.0.push((*to, view.clone(), vec![*run])),
            }
        }
    }

    pub(crate) fn send(self, sessions: &SessionTable, io: &mut Io) {
        for (to, view, runs) in self.0 {
            send_appended(to, view, false, runs, sessions, io);
        }
    }
}

/// Tells a client the numbers of its appends, and which of them are void.
fn send_appended(to: ConnId, view: View, settled: bool, runs: Vec<Assign>, sessions: &SessionTable, io: &mut Io) {
    let mut voids = Vec::new();
    for run in &runs {
        let Some(session) = sessions.open.get(&run.token.session).filter(|it| it.has_marks()) else { continue };
        for (token, _) in run.each() {
            if let Some(Marked { outcome: Some(Outcome::Void(actual)), .. }) = session.marked(token.seq) {
                voids.push((token, *actual));
            }
        }
    }
    voids.sort_unstable();
    voids.dedup();
    io.answer(to, Answer::Appended(Appended { members: vec![io.id], view, settled, runs, voids }));
}

impl Appenders {
    pub(crate) fn new() -> Self {
        Self { max_staged_bytes: limits::MAX_STAGED_BYTES, ..Self::default() }
    }

    pub(crate) fn open_session(&mut self, caller: Caller, nonce: Uuid, state: &State, io: &mut Io) {
        if let Some(session) = state.sessions.by_nonce(nonce).filter(|session| session.lsn <= state.log.commit()) {
            return io.answer(caller.0, Answer::SessionOpened { id: caller.1, session });
        }
        if self.opening.values().map(Vec::len).sum::<usize>() >= limits::MAX_SESSIONS {
            return io.fail(caller, Failure::TooManySessions);
        }
        let waiting = self.opening.entry(nonce).or_default();
        if waiting.is_empty() {
            io.send_leader(ToLeader::OpenSession { nonce });
        }
        if !waiting.contains(&caller) {
            waiting.push(caller);
        }
    }

    /// Resends the requests for the sessions that an earlier leader did not open.
    pub(crate) fn resend(&self, io: &mut Io) {
        for nonce in self.opening.keys() {
            io.send_leader(ToLeader::OpenSession { nonce: *nonce });
        }
    }

    /// Answers the clients that wait for a session of this nonce.
    pub(crate) fn finish_opening(&mut self, nonce: Uuid, result: &Result<SessionId, Failure>, io: &mut Io) {
        for (to, id) in self.opening.remove(&nonce).unwrap_or_default() {
            match result.clone() {
                Ok(session) => io.answer(to, Answer::SessionOpened { id, session }),
                Err(why) => io.fail((to, id), why),
            }
        }
    }

    /// Forgets all clients that wait for a session, and returns them in order.
    pub(crate) fn take_opening(&mut self) -> Vec<Caller> {
        let mut callers: Vec<_> = self.opening.drain().flat_map(|(_, waiting)| waiting).collect();
        callers.sort_unstable();
        callers
    }

    /// Handles a closed session. Its `dropped` appends raced with the closing entry, and would wait until their
    /// deadline unless they are refused.
    pub(crate) fn on_session_closed(&mut self, id: SessionId, dropped: &[Token], io: &mut Io) {
        dropped.iter().for_each(|token| self.refuse(*token, AppendRefusal::SessionExpired, io));
        self.connections.remove(&id);
    }

    pub(crate) fn disconnect(&mut self, conn: ConnId) {
        self.connections.retain(|_, other| *other != conn);
        self.opening.retain(|_, waiting| {
            waiting.retain(|(other, _)| *other != conn);
            !waiting.is_empty()
        });
    }

    /// Stages the new appends of a request, and refuses those that cannot be staged. Returns `None` if its session is
    /// not open here.
    pub(crate) fn append(
        &mut self,
        from: ConnId,
        request: &AppendRequest,
        state: &mut State,
        io: &mut Io,
    ) -> Option<Retries> {
        let State { log, sessions: SessionTable { open, usage, .. }, colors, tags, phases, .. } = state;
        let is_conditional = request.appends.iter().any(|append| append.guard().is_some());
        let holes_fit = !is_conditional || colors.has_space_for_holes();
        let session = open.get_mut(&request.session).filter(|_| request.shard == io.shard)?;
        if let Some(refusals) = self.early_refusals.remove(&request.session) {
            session.adopt_refusals(refusals);
        }
        // A request on the client's old connection may arrive after one on its new connection.
        let newest = self.connections.entry(request.session).or_insert(from);
        *newest = from.max(*newest);
        session.forget_below(request.low);
        let mut retries = Retries::default();
        let mut admitted = Vec::new();
        let is_stopped = io.is_stopped();
        // Computed at most once, and only if an append arrives out of order.
        let mut numbered = None;
        for append in &request.appends {
            let token = append.token();
            let lookup = session.lookup(token.seq);
            let is_numbered = matches!(lookup, Lookup::Known(slot) if slot.is_numbered());
            let is_late = !is_numbered
                && session.has_later(token.seq)
                && is_overtaken(numbered.get_or_insert_with(|| session.numbered()), append.color(), token.seq);
            let is_dropped =
                phases.committed(append.color()) == Phase::Dropped || self.forgotten.contains(append.color());
            let mut refuse = |why| io.refuse(from, token, why);
            match lookup {
                // The append has no number, and will never get one.
                Lookup::Free | Lookup::Known(_) if !is_numbered && is_dropped => refuse(AppendRefusal::NoSuchColor),
                _ if is_late => refuse(AppendRefusal::TooOld),
                Lookup::TooOld => refuse(AppendRefusal::TooOld),
                Lookup::WindowFull => refuse(AppendRefusal::WindowFull),
                // The digest of an append that was numbered before a restart is unknown (0).
                Lookup::Known(slot) if slot.digest != 0 && slot.digest != append.digest() => {
                    refuse(AppendRefusal::Conflict);
                }
                Lookup::Known(Slot { state: SlotState::Assigned(first, lsn), color, records, .. }) => {
                    let run = Assign::one(token, color, first, records);
                    if lsn <= log.commit() {
                        push_assign(&mut retries.settled, run);
                    } else if lsn <= log.persisted() {
                        retries.unsettled.push((lsn, run));
                    }
                }
                // A write that was in flight when the store failed will never become durable.
                Lookup::Free | Lookup::Known(Slot { state: SlotState::Staging | SlotState::Buffered, .. })
                    if is_stopped =>
                {
                    refuse(AppendRefusal::StorageFailed);
                }
                Lookup::Known(_) => {}
                Lookup::Free => match self.admit(append, session, usage, tags, phases, holes_fit) {
                    Ok(()) => admitted.push(append),
                    Err(why) => refuse(why),
                },
            }
        }
        for append in admitted {
            io.watch(colors, append.color());
            io.persist(Persist::Stage(Arc::clone(append)));
        }
        Some(retries)
    }

    /// Adds a new append to its session, if the limits allow it.
    fn admit(
        &self,
        append: &Append,
        session: &mut Session,
        usage: &mut Usage,
        tags: &Tags,
        phases: &Phases,
        holes_fit: bool,
    ) -> Result<(), AppendRefusal> {
        let color = append.color();
        let seq = append.token().seq;
        if let Some(why) = session.refused_before(color, seq) {
            return Err(session.refuse(color, seq, why));
        }
        match phases.newest(color) {
            Phase::Open if color.is_wide() && append.guard().is_some_and(Guard::needs_one_shard) => {
                return Err(AppendRefusal::Unsupported);
            }
            Phase::Open => {}
            Phase::Importing if append.guard().and_then(Placement::of).is_some() => {}
            // An import may have finished without this replica knowing, if it lags or has lost the end of its log.
            Phase::Importing | Phase::Closing | Phase::Closed | Phase::Dropped => {
                return Err(session.refuse(color, seq, AppendRefusal::Busy));
            }
        }
        let marks = append.marks();
        let slot = Slot::staging(append);
        if !tags.has_slots_for(color, &marks) {
            return Err(AppendRefusal::TagsFull);
        }
        if marks.condition.is_some() && !holes_fit {
            return Err(AppendRefusal::HolesFull);
        }
        let bytes = usage.bytes + u64::from(slot.bytes);
        let is_busy = usage.tokens >= limits::MAX_STAGED_TOKENS || bytes > self.max_staged_bytes;
        if let Some(why) = self.space_refusal().or(is_busy.then_some(AppendRefusal::Busy)) {
            return Err(session.refuse(color, seq, why));
        }
        session.stage(seq, slot, marks);
        usage.add(slot);
        Ok(())
    }

    fn space_refusal(&self) -> Option<AppendRefusal> {
        match self.free_space {
            Room::Enough => None,
            Room::Soon => Some(AppendRefusal::Busy),
            Room::None => Some(AppendRefusal::Full),
        }
    }

    /// Refuses a request whose session may become known here, and remembers that: later appends must not overtake
    /// these.
    pub(crate) fn refuse_early(&mut self, from: ConnId, request: &AppendRequest, io: &mut Io) {
        // There are more entries than the session limit, so most belong to clients that have disconnected.
        if self.early_refusals.len() >= limits::MAX_SESSIONS && !self.early_refusals.contains_key(&request.session) {
            self.early_refusals.clear();
        }
        let refusals = self.early_refusals.entry(request.session).or_default();
        for append in &request.appends {
            io.refuse(from, append.token(), AppendRefusal::NotReady);
            refusals.add(request.low, append.color(), append.token().seq, AppendRefusal::NotReady);
        }
    }

    /// Refuses an append that had been admitted, if its client is connected.
    pub(crate) fn refuse(&self, token: Token, why: AppendRefusal, io: &mut Io) {
        if let Some(to) = self.connections.get(&token.session) {
            io.refuse(*to, token, why);
        }
    }

    pub(crate) fn on_stage_refused(&self, token: Token, sessions: &mut SessionTable, io: &mut Io) {
        // The write is treated as completed, but must not be reported.
        io.writes.ignore_last(Write::Stage(token));
        // The session's later appends are refused for the same reason.
        let why = self.space_refusal().unwrap_or(AppendRefusal::Full);
        sessions.unstage(token, why);
        self.refuse(token, why, io);
    }

    /// Tells a client that the numbers of one append are committed.
    pub(crate) fn acknowledge_settled(&self, run: Assign, view: &View, sessions: &SessionTable, io: &mut Io) {
        if let Some(to) = self.connections.get(&run.token.session) {
            send_appended(*to, view.clone(), true, vec![run], sessions, io);
        }
    }

    /// Resends all settled numbers that clients may still wait for, once a new view has committed. Appends of older
    /// views are settled now, and a member of such a view may have left without answering.
    pub(crate) fn acknowledge_all_settled(&self, view: &View, state: &State, io: &mut Io) {
        for (id, to) in &self.connections {
            let Some(session) = state.sessions.open.get(id) else { continue };
            let mut runs = Vec::new();
            for (seq, first, _, slot) in session.settled(state.log.commit()) {
                let token = Token { shard: io.shard, session: *id, seq };
                push_assign(&mut runs, Assign::one(token, slot.color, first, slot.records));
            }
            if !runs.is_empty() {
                send_appended(*to, view.clone(), true, runs, &state.sessions, io);
            }
        }
    }
}
