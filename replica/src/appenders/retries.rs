//! Appends whose token is in use here. One is a retry only if its identity is known to match; otherwise clones share
//! the session.

use std::collections::BTreeMap;

use flexlog_planted::planted_bug;
use flexlog_protocol::api::{Answer, AppendRefusal, AppendRequest};
use flexlog_protocol::entry::push_assign;
use flexlog_protocol::{Append, Assign, Lsn, SessionId, Token, limit, limits, mark};

use super::Appenders;
use super::acknowledgements::{send_appended, view_to_acknowledge};
use crate::catch_up::donor::PullRequest;
use crate::io::Io;
use crate::log::ShardLog;
use crate::message::{ConnId, Records};
use crate::session::{Identity, Marked, Session, Slot, SlotState};
use crate::state::State;
use crate::tags::Outcome;

/// The outcomes of one connection's retries in one session.
pub(crate) struct Retries {
    from: ConnId,
    is_closed: bool,
    settled: Vec<Assign>,
    /// Uncommitted runs, each with the lsn of its entry, which is persisted here.
    unsettled: Vec<(Lsn, Assign)>,
    /// The appends whose records the caller must read, for [`Appenders::on_read_back`].
    pub(crate) to_read: Vec<Token>,
}

impl Retries {
    pub(super) fn new(from: ConnId, is_closed: bool) -> Self {
        Self { from, is_closed, settled: Vec::new(), unsettled: Vec::new(), to_read: Vec::new() }
    }

    /// Compares an append with the one that the session has under its token.
    fn judge(&mut self, token: Token, identity: Identity, session: &mut Session, log: &ShardLog, io: &mut Io) {
        match session.get_mut(token.seq).filter(|slot| slot.identity.matches(identity)) {
            Some(slot) => self.accept(token, slot, log, io),
            None if self.is_closed => io.answer(self.from, Answer::NotStored { token, member: io.id }),
            None => {
                mark!("a retry differs from its append");
                session.is_closing = true;
                io.answer(self.from, Answer::SessionShared { token, member: io.id, why: AppendRefusal::Conflict });
            }
        }
    }

    fn accept(&mut self, token: Token, slot: &mut Slot, log: &ShardLog, io: &mut Io) {
        // A request on the client's old connection may arrive after one on its new connection.
        slot.sender = slot.sender.max(Some(self.from));
        match slot.state {
            SlotState::Assigned(first, lsn) => {
                let run = Assign::one(token, slot.color, first, slot.records);
                if lsn <= log.commit() {
                    push_assign(&mut self.settled, run);
                } else if lsn <= log.persisted() {
                    mark!("a retry precedes the commit");
                    self.unsettled.push((lsn, run));
                }
            }
            // A write that was in flight when the store failed will never become durable.
            SlotState::Staging | SlotState::Buffered if io.is_stopped() => {
                io.refuse(self.from, token, AppendRefusal::StorageFailed)
            }
            SlotState::Staging | SlotState::Buffered | SlotState::Staged => {}
        }
    }

    pub(crate) fn answer(self, state: &State, io: &mut Io) {
        if let Some(view) = state.log.view().filter(|_| !self.settled.is_empty()) {
            send_appended(self.from, view.clone(), true, self.settled, &state.sessions, io);
        }
        for (lsn, run) in self.unsettled {
            if let Some(view) = view_to_acknowledge(lsn, state, io) {
                send_appended(self.from, view.clone(), false, vec![run], &state.sessions, io);
            }
        }
    }
}

/// Possible retries of appends whose identities a restart has lost. They wait until the records are read.
#[derive(Debug, Default)]
pub(super) struct Unverified(BTreeMap<(SessionId, u64, ConnId), Identity>);

impl Unverified {
    pub(super) fn has(&self, session: SessionId) -> bool {
        self.0.range((session, 0, ConnId(0))..).next().is_some_and(|((other, ..), _)| *other == session)
    }

    fn first(&self, Token { session, seq, .. }: Token) -> Option<(ConnId, Identity)> {
        let mut claims = self.0.range((session, seq, ConnId(0))..=(session, seq, ConnId(u64::MAX)));
        claims.next().map(|((.., from), claim)| (*from, *claim))
    }
}

impl Appenders {
    /// Handles an append whose token the session knows.
    pub(super) fn on_known(
        &mut self,
        append: &Append,
        session: &mut Session,
        retries: &mut Retries,
        log: &ShardLog,
        io: &mut Io,
    ) {
        let token = append.token();
        let identity = Identity::of(append);
        let may_match = |slot: Slot| (slot.color, slot.records) == (append.color(), append.count());
        if session.get(token.seq).is_none_or(|slot| slot.identity.is_known() || !may_match(slot)) {
            return retries.judge(token, identity, session, log, io);
        }
        if self.unverified.0.len() >= limit!(limits::MAX_STAGED_TOKENS) {
            return io.refuse(retries.from, token, AppendRefusal::NotReady);
        }
        if self.unverified.first(token).is_none() {
            mark!("a retry is read back");
            retries.to_read.push(token);
        }
        planted_bug!(CloneGetsVoidOutcome => crate::planted::note_claim(append, session));
        self.unverified.0.insert((token.session, token.seq, retries.from), identity);
    }

    /// Judges the appends that wait for this read. `records` is `None` if they cannot be read now.
    pub(crate) fn on_read_back(
        &mut self,
        read: &PullRequest,
        records: Option<Records>,
        state: &mut State,
        io: &mut Io,
    ) {
        let token = read.token;
        let is_closed = !state.sessions.open.contains_key(&token.session);
        let is_readable = records.is_some();
        let stored = records.and_then(|records| read.append(records)).map(|append| Identity::of(&append));
        while let Some((from, claim)) = self.unverified.first(token) {
            self.unverified.0.remove(&(token.session, token.seq, from));
            let mut retries = Retries::new(from, is_closed);
            let Some(session) = state.sessions.get_mut(token.session) else {
                io.refuse(from, token, AppendRefusal::NotReady);
                continue;
            };
            let is_void = matches!(session.marked(token.seq), Some(Marked { outcome: Some(Outcome::Void(_)), .. }));
            planted_bug!(CloneGetsVoidOutcome => let stored = stored.or(crate::planted::presumed_retry(token, claim)));
            // A learner may have truncated the entry meanwhile.
            match (session.get_mut(token.seq).filter(|slot| slot.state == read.slot.state), stored) {
                (Some(slot), Some(identity)) => {
                    slot.identity = identity;
                    retries.judge(token, claim, session, &state.log, io);
                }
                // The records are gone, so nothing tells a retry from a clone's append. A void append has stored
                // neither, but its outcome may be false of the clone's: the condition must be evaluated again.
                (Some(_), None) if is_readable && is_closed && is_void => {
                    mark!("a void append is retried in a closed session");
                    io.answer(from, Answer::NotStored { token, member: io.id })
                }
                (Some(_), None) if is_readable && is_closed => io.refuse(from, token, AppendRefusal::SessionExpired),
                (Some(_), None) if is_readable => {
                    mark!("a retry's records are gone");
                    io.answer(from, Answer::SessionShared { token, member: io.id, why: AppendRefusal::TooOld })
                }
                _ => io.refuse(from, token, AppendRefusal::NotReady),
            }
            retries.answer(state, io);
        }
    }

    /// Gives the appends of a closed session their final outcomes. Returns `None` if it is not remembered.
    pub(super) fn on_closed(
        &mut self,
        from: ConnId,
        request: &AppendRequest,
        state: &mut State,
        io: &mut Io,
    ) -> Option<Retries> {
        let mut retries = Retries::new(from, true);
        let mut never_opened = Session::default();
        let is_excluded = state.log.excludes(request.session.epoch, request.session.lsn);
        let session = state.sessions.get_mut(request.session).or(is_excluded.then_some(&mut never_opened))?;
        for append in &request.appends {
            if append.token().seq < session.unknown_below {
                mark!("a closed session has forgotten an append");
                io.refuse(from, append.token(), AppendRefusal::SessionExpired);
            } else {
                self.on_known(append, session, &mut retries, &state.log, io);
            }
        }
        Some(retries)
    }
}
