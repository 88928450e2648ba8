//! Opens and closes sessions. No step visits all of them.

use flexlog_protocol::limits::{SESSION_IDLE_MICROS, SESSION_SPARE_MICROS};
use flexlog_protocol::{SessionId, Time, limit, mark};
use uuid::Uuid;

use super::{Session, Tokens};
use crate::shard::members::MemberSet;

/// With more sessions than this, idle ones are closed after [`SESSION_SPARE_MICROS`].
const MANY_SESSIONS: usize = 1024;
/// The most sessions that one sweep visits, and the least time between two sweeps, in microseconds.
const MAX_SWEPT: usize = 256;
const SWEEP_MICROS: u64 = 50_000;

impl Session {
    /// Whether a token will get a number, or has an uncommitted one.
    fn awaits_commit(&self, needed: MemberSet) -> bool {
        self.pending.values().any(|pending| pending.complete || pending.may_complete(needed))
    }
}

impl Tokens {
    /// Adds a session. A recovered one has no nonce.
    pub(in crate::shard) fn open(&mut self, now: Time, id: SessionId, nonce: Option<Uuid>) {
        self.sessions.insert(id, Session { nonce, last_used: now, indexed_at: now, ..Session::default() });
        self.nonces.extend(nonce);
        self.by_use.insert((now, id));
    }

    pub(in crate::shard) fn knows(&self, nonce: Uuid) -> bool {
        self.nonces.contains(&nonce)
    }

    pub(in crate::shard) fn sessions(&self) -> usize {
        self.sessions.len()
    }

    pub(in crate::shard) fn is_open(&self, session: SessionId) -> bool {
        self.sessions.contains_key(&session)
    }

    /// Records a use of the session other than an append.
    pub(in crate::shard) fn touch(&mut self, now: Time, id: SessionId) {
        if let Some(session) = self.sessions.get_mut(&id) {
            session.last_used = now;
        }
    }

    /// Stops taking new tokens of a session. [`Tokens::take_closed`] returns it once the others have committed.
    /// Nobody waits for that, unless the request is repeated.
    pub(in crate::shard) fn close(&mut self, id: SessionId, defer_until: Option<Time>) {
        if self.is_open(id) {
            let until = if self.closing.is_empty() { defer_until } else { self.defer_closing };
            let is_new = self.closing.insert(id);
            self.defer_closing = until.filter(|_| is_new);
        }
    }

    pub(in crate::shard) fn closing(&self) -> usize {
        self.closing.len()
    }

    pub(in crate::shard) fn defers_closing(&self) -> bool {
        self.defer_closing.is_some()
    }

    /// Removes up to `limit` closing sessions that wait for nothing, and returns them.
    pub(in crate::shard) fn take_closed(&mut self, limit: usize) -> Vec<SessionId> {
        self.defer_closing = None;
        let is_done = |id: &SessionId| self.sessions.get(id).is_some_and(|it| !it.awaits_commit(self.needed));
        let closed: Vec<_> = self.closing.iter().copied().filter(is_done).take(limit).collect();
        closed.iter().for_each(|id| self.remove(*id));
        closed
    }

    fn idle_micros(&self) -> u64 {
        if self.sessions.len() > limit!(MANY_SESSIONS) { SESSION_SPARE_MICROS } else { SESSION_IDLE_MICROS }
    }

    pub(super) fn next_expiry(&self) -> Option<Time> {
        self.by_use.first().map(|(used, _)| used.after(self.idle_micros()).max(self.next_sweep))
    }

    /// Removes up to `limit` idle sessions, and returns them.
    pub(in crate::shard) fn close_idle(&mut self, now: Time, limit: usize) -> Vec<SessionId> {
        self.defer_closing.take_if(|until| *until <= now);
        let mut idle = Vec::new();
        if self.next_expiry().is_none_or(|at| now < at) {
            return idle;
        }
        for _ in 0..limit.min(limit!(MAX_SWEPT)) {
            let micros = self.idle_micros();
            let Some(&(used, id)) = self.by_use.first().filter(|(used, _)| used.after(micros) <= now) else { break };
            self.by_use.remove(&(used, id));
            let Some(session) = self.sessions.get_mut(&id) else { continue };
            if session.awaits_commit(self.needed) {
                session.last_used = now;
            }
            if session.last_used.after(micros) <= now {
                mark!("an idle session is closed");
                self.remove(id);
                idle.push(id);
            } else {
                session.indexed_at = session.last_used;
                self.by_use.insert((session.indexed_at, id));
            }
        }
        if !idle.is_empty() || self.next_expiry().is_some_and(|at| at <= now) {
            self.next_sweep = now.after(SWEEP_MICROS);
        }
        idle
    }

    fn remove(&mut self, id: SessionId) {
        let Some(session) = self.sessions.remove(&id) else { return };
        self.by_use.remove(&(session.indexed_at, id));
        self.active.remove(&id);
        self.closing.remove(&id);
        match session.nonce {
            Some(nonce) => _ = self.nonces.remove(&nonce),
            None => self.nonces.clear(), // Any nonce may have named this session.
        }
    }
}
