//! Appending clients: opens their sessions, stages their appends and acknowledges them with their numbers.

mod acknowledgements;
mod connections;
mod openings;
mod retries;
mod share;

use std::collections::BTreeSet;
use std::sync::Arc;

use flexlog_protocol::api::{Answer, AppendRefusal, AppendRequest};
use flexlog_protocol::media::Room;
use flexlog_protocol::transaction::is_ending;
use flexlog_protocol::transfer::{Phase, Placement};
use flexlog_protocol::{Append, Guard, SessionId, Token, ViewNumber, limit, limits, mark};
use rustc_hash::FxHashMap;

use crate::forgotten::Forgotten;
use crate::io::Io;
use crate::message::{ConnId, Persist};
use crate::phases::Phases;
use crate::session::{Lookup, Refusals, Session, Slot};
use crate::session_table::{SessionTable, is_overtaken};
use crate::state::State;
use crate::tags::Tags;
use crate::writes::Write;
pub(crate) use acknowledgements::Acknowledgements;
use connections::Connections;
use openings::Openings;
use retries::{Retries, Unverified};
use share::Staged;

/// About the space that a store needs for a staged append, beside its records.
const TOKEN_OVERHEAD_BYTES: u64 = 256;
/// The smallest area has space for this many.
const MIN_STAGED_TOKENS: usize = 32;
/// What a full shard takes of appends that end transactions. Any client can imitate those, so they must leave most of
/// the space that stores hold back.
const MAX_ENDING_BYTES: u64 = 1 << 20;

/// The connections of appending clients: opens their sessions, stages their appends and acknowledges them.
#[derive(Debug, Default)]
pub(crate) struct Appenders {
    connections: Connections,
    pub(crate) openings: Openings,
    unverified: Unverified,
    /// Appends that were refused or dropped outside the view, or while their session was not known here.
    early_refusals: FxHashMap<SessionId, Refusals>,
    pub(crate) forgotten: Forgotten,
    /// See [`Replica::awaits_metadata`](crate::Replica::awaits_metadata).
    pub(crate) awaited_view: Option<ViewNumber>,
    /// The free space in the members' stores.
    pub(crate) free_space: Room,
    /// The size of the appends that were admitted since the stores became full.
    ending_bytes: u64,
    pub(crate) max_staged_bytes: u64,
}

impl Appenders {
    pub(crate) fn new() -> Self {
        Self { max_staged_bytes: limits::MAX_STAGED_BYTES, ..Self::default() }
    }

    /// The connection that waits for this append, if it is still open.
    fn sender_of(&self, token: Token, slot: Slot) -> Option<ConnId> {
        self.connections.of(token.session).find(|conn| slot.sender == Some(*conn))
    }

    /// Handles a closed session. Its `dropped` appends raced with the closing entry, and would wait until their
    /// deadline unless they are refused.
    pub(crate) fn on_session_closed(&mut self, id: SessionId, dropped: &[(Token, Slot)], io: &mut Io) {
        for &(token, slot) in dropped {
            mark!("a closed session has staged appends");
            if let Some(to) = self.sender_of(token, slot) {
                io.answer(to, Answer::NotStored { token, member: io.id });
            }
        }
        self.connections.remove_session(id);
        self.early_refusals.remove(&id);
    }

    /// Handles an append that was dropped because an entry numbers a clone's under its token.
    pub(crate) fn on_replaced(&self, token: Token, slot: Slot, sessions: &mut SessionTable, io: &mut Io) {
        mark!("a clone's append is replaced");
        sessions.request_close(token.session, io);
        if let Some(to) = self.sender_of(token, slot) {
            io.answer(to, Answer::SessionShared { token, member: io.id, why: AppendRefusal::Conflict });
        }
    }

    pub(crate) fn disconnect(&mut self, conn: ConnId) {
        self.connections.disconnect(conn);
        self.openings.disconnect(conn);
    }

    /// Stages the new appends of a request, and refuses those that cannot be staged. Returns `None` if its session is
    /// not known here.
    pub(crate) fn append(
        &mut self,
        from: ConnId,
        request: &AppendRequest,
        state: &mut State,
        io: &mut Io,
    ) -> Option<Retries> {
        if request.shard != io.shard {
            return None;
        }
        if self.free_space == Room::Enough {
            self.ending_bytes = 0;
        }
        let State { log, sessions: SessionTable { open, usage, .. }, colors, tags, phases, .. } = state;
        let is_conditional = request.appends.iter().any(|append| append.guard().is_some());
        let holes_fit = !is_conditional || colors.has_space_for_holes();
        let Some(session) = open.get_mut(&request.session) else { return self.on_closed(from, request, state, io) };
        // A closing session takes no new append, and its clones will ask for the outcomes of those that it has.
        if !session.is_closing {
            session.forget_below(request.low, Some(from));
        }
        if let Some(refusals) = self.early_refusals.remove(&request.session) {
            mark!("appends preceded their session");
            session.adopt_refusals(refusals);
        }
        self.connections.insert(request.session, from);
        let mut retries = Retries::new(from, false);
        let mut admitted = Vec::new();
        // Computed at most once, and only if an append arrives out of order.
        let mut numbered = None;
        let mut staged = Staged { by_all: usage, by_session: None };
        for append in &request.appends {
            let token = append.token();
            let lookup = session.lookup(token.seq);
            let is_numbered = matches!(lookup, Lookup::Known(slot) if slot.is_numbered());
            let is_late = !is_numbered
                && session.has_later(token.seq)
                && is_overtaken(numbered.get_or_insert_with(|| session.numbered()), append.color(), token.seq);
            let is_dropped =
                phases.committed(append.color()) == Phase::Dropped || self.forgotten.contains(append.color());
            // A clone's append must not be numbered before its earlier ones, which will move to another session.
            let may_be_clone =
                session.is_closing || Some(request.low) <= session.last_too_old || self.unverified.has(token.session);
            match lookup {
                // The append has no number, and will never get one.
                Lookup::Free | Lookup::Known(_) if !is_numbered && is_dropped => {
                    io.refuse(from, token, AppendRefusal::NoSuchColor)
                }
                Lookup::TooOld => {
                    mark!("an append is below the window");
                    session.last_too_old = session.last_too_old.max(Some(token.seq));
                    io.answer(from, Answer::SessionShared { token, member: io.id, why: AppendRefusal::TooOld });
                }
                _ if is_late => {
                    mark!("an append was overtaken");
                    io.answer(from, Answer::SessionShared { token, member: io.id, why: AppendRefusal::TooOld })
                }
                // The window of a closing session stands still, which is not the client's fault.
                Lookup::WindowFull if session.is_closing => io.refuse(from, token, AppendRefusal::NotReady),
                Lookup::WindowFull => io.refuse(from, token, AppendRefusal::WindowFull),
                Lookup::Known(_) => self.on_known(append, session, &mut retries, log, io),
                Lookup::Free if io.is_stopped() => io.refuse(from, token, AppendRefusal::StorageFailed),
                Lookup::Free if may_be_clone => {
                    mark!("an append may be a clone's");
                    io.refuse(from, token, session.refuse(append.color(), token.seq, AppendRefusal::NotReady))
                }
                Lookup::Free => match self.admit((from, append), session, &mut staged, tags, phases, holes_fit) {
                    Ok(()) => admitted.push(append),
                    Err(why) => io.refuse(from, token, why),
                },
            }
        }
        // The leader that was asked before may be gone.
        if session.is_closing {
            state.sessions.request_close(request.session, io);
        }
        for append in admitted {
            io.watch(colors, append.color());
            io.persist(Persist::Stage(Arc::clone(append)));
        }
        Some(retries)
    }

    /// Adds a new append to its session, if the limits allow it.
    fn admit(
        &mut self,
        (from, append): (ConnId, &Append),
        session: &mut Session,
        staged: &mut Staged<'_>,
        tags: &Tags,
        phases: &Phases,
        holes_fit: bool,
    ) -> Result<(), AppendRefusal> {
        let color = append.color();
        let seq = append.token().seq;
        if let Some(why) = session.refused_before(color, seq) {
            mark!("an append follows a refused one");
            return Err(session.refuse(color, seq, why));
        }
        if self.awaited_view.is_some() {
            mark!("a new member awaits the metadata");
            return Err(session.refuse(color, seq, AppendRefusal::NotReady));
        }
        match phases.newest(color) {
            Phase::Open if color.is_wide() && append.guard().is_some_and(Guard::needs_one_shard) => {
                return Err(AppendRefusal::Unsupported);
            }
            Phase::Open => {}
            Phase::Importing if append.guard().and_then(Placement::of).is_some() => {}
            // An import may have finished without this replica knowing, if it lags or has lost the end of its log.
            Phase::Importing | Phase::Closing | Phase::Closed | Phase::Dropped => {
                mark!("an append meets a moving color");
                return Err(session.refuse(color, seq, AppendRefusal::Busy));
            }
        }
        let marks = append.marks();
        let slot = Slot { sender: Some(from), ..Slot::staging(append) };
        match tags.has_slots_for(color, &marks) {
            Ok(true) => tags.prefetch(color, &marks),
            Ok(false) => return Err(AppendRefusal::TagsFull),
            Err(_) => return Err(session.refuse(color, seq, AppendRefusal::Busy)),
        }
        if marks.condition.is_some() && !holes_fit {
            return Err(AppendRefusal::HolesFull);
        }
        let is_busy = !staged.has_space(session, slot, self.max_staged_tokens(), self.max_staged_bytes);
        if is_busy || self.free_space != Room::Enough && !self.take_ending_space(append) {
            return Err(session.refuse(color, seq, self.space_refusal().unwrap_or(AppendRefusal::Busy)));
        }
        session.stage(seq, slot, marks);
        staged.add(slot);
        Ok(())
    }

    /// Returns whether the stores are full, and take this append nevertheless.
    #[cold]
    fn take_ending_space(&mut self, append: &Append) -> bool {
        let total = self.ending_bytes + append.stored_len() as u64 + TOKEN_OVERHEAD_BYTES;
        let fits = self.free_space == Room::None && total <= MAX_ENDING_BYTES && is_ending(append);
        if fits {
            self.ending_bytes = total;
        }
        fits
    }

    /// A small area holds fewer appends: even an empty one takes space in the log and in checkpoints.
    pub(crate) fn max_staged_tokens(&self) -> usize {
        let affordable = (self.max_staged_bytes / TOKEN_OVERHEAD_BYTES) as usize;
        affordable.max(MIN_STAGED_TOKENS).min(limit!(limits::MAX_STAGED_TOKENS))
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

    /// Drops the staged appends of a replica that begins to join, and has their clients reconnect and resend. A refusal
    /// would be wrong: a member may have pulled the append, and its client could conclude that it is not stored.
    pub(crate) fn drop_all(&mut self, state: &mut State, io: &mut Io) {
        let commit = state.log.commit();
        let mut senders = BTreeSet::new();
        for (id, session) in &mut state.sessions.open {
            // No later append may overtake these, although the copy replaces the session and may truncate entries.
            let mut refusals = std::mem::take(&mut session.refused);
            for (seq, slot) in session.slots().filter(|(_, slot)| !slot.is_settled(commit)) {
                mark!("a learner drops an append");
                refusals.add(session.base(), slot.color, seq, AppendRefusal::NotReady);
                senders.extend(self.sender_of(Token { shard: io.shard, session: *id, seq }, slot));
            }
            if !refusals.is_empty() {
                self.early_refusals.entry(*id).or_default().merge(refusals);
            }
        }
        state.sessions.drop_staged(|_| true, io);
        for conn in senders {
            io.answer(conn, Answer::Closing { reason: format!("replica {} rejoins its shard: connect again", io.id) });
        }
    }

    /// Refuses an append that had been admitted, if its client is connected.
    pub(crate) fn refuse(&self, token: Token, slot: Slot, why: AppendRefusal, io: &mut Io) {
        if let Some(to) = self.sender_of(token, slot) {
            io.refuse(to, token, why);
        }
    }

    pub(crate) fn on_stage_refused(&self, token: Token, sessions: &mut SessionTable, io: &mut Io) {
        // The write is treated as completed, but must not be reported.
        io.writes.ignore_last(Write::Stage(token));
        // The session's later appends are refused for the same reason.
        let why = self.space_refusal().unwrap_or(AppendRefusal::Full);
        if let Some(slot) = sessions.unstage(token, why) {
            mark!("the store refuses an append");
            self.refuse(token, slot, why, io);
        }
    }
}
