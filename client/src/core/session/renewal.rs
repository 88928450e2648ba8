//! Replaces a session that has been idle, that a clone uses too, or that is closed.

use flexlog_protocol::api::AppendRefusal;
use flexlog_protocol::limits::{SESSION_IDLE_MICROS, SESSION_SPARE_MICROS};
use flexlog_protocol::{ReplicaId, Time, Token};

use super::{ShardSession, State};

/// The idle time after which a session is replaced, in microseconds. It is well below the time in which one can expire.
const RENEWAL_MICROS: u64 = SESSION_SPARE_MICROS / 2;

impl<A> ShardSession<A> {
    /// Call this before each submission. An append that went into a dead connection, under a session that the shard has
    /// forgotten, would have an unknown outcome.
    pub(in crate::core) fn renew_if_idle(&mut self, wall_time: Time) {
        let idle = std::mem::replace(&mut self.last_used, wall_time).0.abs_diff(wall_time.0);
        if idle >= RENEWAL_MICROS
            && self.open() == 0
            && self.state.window().is_some_and(|window| idle >= SESSION_IDLE_MICROS || !window.has_doubts())
            && let State::Open(window) = std::mem::replace(&mut self.state, State::Closed)
        {
            self.previous = Some(window);
        }
    }

    /// Handles a member's report that a clone has used this token. The append is resent until the session is closed.
    pub(in crate::core) fn on_shared(&mut self, now: Time, token: Token, member: ReplicaId) {
        if let Some(window) = self.state.window_mut().filter(|window| window.session == token.session) {
            window.on_shared(token.seq);
        }
        self.refused(now, token, member, AppendRefusal::NotReady);
    }

    pub(in crate::core) fn on_not_stored(&mut self, now: Time, token: Token, member: ReplicaId) {
        match self.state.window_mut().filter(|window| window.session == token.session) {
            Some(window) => window.on_not_stored(token.seq),
            None => self.refused(now, token, member, AppendRefusal::SessionExpired),
        }
    }

    /// Queues the appends of an ending session again, once each is known to be not stored.
    pub(super) fn leave_if_ended(&mut self) {
        let Some(released) = self.state.window_mut().and_then(|it| it.take_if_ended(&mut self.ledger)) else { return };
        self.state = State::Closed;
        self.retry_at = None;
        released.into_iter().rev().for_each(|queued| self.requeue(queued));
        // A writer has a session to itself.
        if let Some(color) = self.queued.front().map(|queued| queued.job.color) {
            self.restart_chain(color);
        }
        self.apply_stops();
    }
}
