//! The clients that wait for a session.

use flexlog_protocol::api::{Answer, Failure};
use flexlog_protocol::peer::ToLeader;
use flexlog_protocol::{SessionId, limits};
use rustc_hash::FxHashMap;
use uuid::Uuid;

use crate::io::{Caller, Io};
use crate::message::ConnId;
use crate::state::State;

#[derive(Debug, Default)]
pub(crate) struct Openings {
    /// The callers by nonce, each with whether it accepts a session that is not committed yet.
    waiting: FxHashMap<Uuid, Vec<(Caller, bool)>>,
    count: usize,
}

impl Openings {
    pub(crate) fn request(&mut self, caller: Caller, nonce: Uuid, is_early: bool, state: &State, io: &mut Io) {
        if let Some(session) = state.sessions.by_nonce(nonce).filter(|session| session.lsn <= state.log.commit()) {
            return io.answer(caller.0, Answer::SessionOpened { id: caller.1, session });
        }
        if self.count >= limits::MAX_SESSIONS {
            return io.fail(caller, Failure::TooManySessions);
        }
        let waiting = self.waiting.entry(nonce).or_default();
        if waiting.is_empty() {
            io.send_leader(ToLeader::OpenSession { nonce });
            // Members defer the sync of an opening, unless it is repeated.
            if !is_early && io.reporting.is_some() {
                io.send_leader(ToLeader::OpenSession { nonce });
            }
        }
        if !waiting.contains(&(caller, is_early)) {
            waiting.push((caller, is_early));
            self.count += 1;
        }
    }

    /// Resends the requests for the sessions that an earlier leader did not open.
    pub(crate) fn resend(&self, io: &mut Io) {
        for nonce in self.waiting.keys() {
            io.send_leader(ToLeader::OpenSession { nonce: *nonce });
        }
    }

    /// Handles an uncommitted entry that opens a session.
    pub(crate) fn on_entry(&mut self, nonce: Uuid, state: &State, io: &mut Io) {
        if self.waiting.get(&nonce).is_some_and(|waiting| waiting.iter().all(|(_, is_early)| *is_early))
            && let Some(session) = state.sessions.by_nonce(nonce)
        {
            self.finish(nonce, &Ok(session), io);
        }
    }

    /// Answers the clients that wait for a session of this nonce.
    pub(crate) fn finish(&mut self, nonce: Uuid, result: &Result<SessionId, Failure>, io: &mut Io) {
        for ((to, id), _) in self.waiting.remove(&nonce).unwrap_or_default() {
            self.count -= 1;
            match result.clone() {
                Ok(session) => io.answer(to, Answer::SessionOpened { id, session }),
                Err(why) => io.fail((to, id), why),
            }
        }
    }

    /// Forgets all clients, and returns them in order.
    pub(crate) fn take_all(&mut self) -> Vec<Caller> {
        let mut callers: Vec<_> = std::mem::take(self).waiting.into_values().flatten().map(|(it, _)| it).collect();
        callers.sort_unstable();
        callers
    }

    pub(crate) fn disconnect(&mut self, conn: ConnId) {
        self.waiting.retain(|_, waiting| {
            self.count -= waiting.extract_if(.., |((other, _), _)| *other == conn).count();
            !waiting.is_empty()
        });
    }
}
