//! The fast path at a member: appends are reported and numbered while they are only in the store's buffer, and one sync
//! then covers an append and its entry. The record precedes the entry in the log, so a durable entry has its record.

use flexlog_protocol::fast_path::{Notice, Reporting};
use flexlog_protocol::media::Room;
use flexlog_protocol::peer::ToLeader;
use flexlog_protocol::{Assign, SessionId, Time, Token};

use super::Replica;
use crate::Output;
use crate::budget::Budget;
use crate::session::SlotState;

impl Replica {
    /// Enables the fast path with leaders that support it. The caller must then call [`Replica::flush`], should sync
    /// only for [`Replica::urgent_writes`], and must stage [numbered appends](Replica::is_numbered) in the reserve.
    ///
    /// `segment_bytes` is the segment size of the store. An eighth of it may be numbered before it is stored here.
    #[must_use]
    pub fn with_fast_path(mut self, segment_bytes: u64) -> Self {
        self.io.budget = Some(Budget::new(segment_bytes / 8));
        self
    }

    /// Reports that the store has accepted or refused every write so far, and that all refusals were handled. `room` is
    /// its space for appends.
    pub fn flush(&mut self, now: Time, room: Room, out: &mut Vec<Output>) {
        if self.io.budget.is_some() {
            self.step(now, out, |this| {
                this.update_offer(room);
                this.on_buffered();
            });
        }
    }

    /// Reports that appends wait in this process until the store can take them. They would be pulled if they were
    /// numbered meanwhile.
    pub fn on_backlog(&mut self, now: Time) {
        if let Some(budget) = &mut self.io.budget {
            budget.close(now);
        }
    }

    /// Reports that appends of this session wait in this process, and so need no pull.
    pub fn on_appends_held(&mut self, now: Time, session: SessionId) {
        if self.state.sessions.open.contains_key(&session) {
            self.puller.note_arrival(now, session);
        }
    }

    /// The number of writes since the start that need a sync now. Later ones wait for [`Replica::next_deadline`] at
    /// most.
    #[must_use]
    pub fn urgent_writes(&self) -> u64 {
        self.io.writes.urgent()
    }

    /// Whether this member's log cannot continue without an append, because an entry numbers it.
    #[must_use]
    pub fn is_numbered(&self, token: Token) -> bool {
        // A replica that has copied during recovery is a member before the entry that says so can commit.
        let is_in_view = || self.puller.newest_view(&self.state).is_some_and(|view| view.members.contains(&self.io.id));
        self.puller.awaits(token) && (self.role.is_member() || is_in_view())
    }

    /// The appends that clients have submitted for a numbered run, merged ones included.
    #[must_use]
    pub fn appends_in(&self, run: &Assign) -> u64 {
        let merged = || run.each().filter_map(|(token, _)| Some(u64::from(self.state.sessions.slot(token)?.merged)));
        u64::from(run.tokens) + if run.records > 1 { merged().sum() } else { 0 }
    }

    pub(super) fn on_notice(&mut self, notice: Notice) {
        match notice {
            _ if self.io.budget.is_none() => {}
            Notice::Report(reporting) => {
                self.io.reporting = Some(reporting);
                if let Reporting::Quiet { anchor } = reporting {
                    self.puller.anchor = Some(anchor);
                }
            }
            Notice::Digests(_) if self.is_learning() => {}
            Notice::Digests(digests) => self.puller.verifier.on_digests(digests, self.state.log.last().1),
        }
    }

    fn update_offer(&mut self, room: Room) {
        let Self { role, state, io, .. } = self;
        let can_accept = room == Room::Enough && role.is_member() && !io.is_stopped();
        let update = |it: &mut Budget| it.update(io.now, state.log.commit(), state.sessions.usage.bytes, can_accept);
        if let Some(offer) = io.budget.as_mut().and_then(update) {
            io.send_leader(ToLeader::Offer(offer));
        }
    }

    fn on_buffered(&mut self) {
        let Some(reporting) = self.io.reporting.filter(|_| !self.io.is_stopped()) else { return };
        for token in self.io.writes.mark_buffered() {
            self.puller.on_staged(token);
            self.state.sessions.on_buffered(token);
        }
        self.puller.unblock(&mut self.state, &mut self.io);
        if reporting == Reporting::Eager {
            self.report_buffered();
        }
    }

    /// Reports all buffered appends that have no number and were not reported yet, in the order of their arrival (I13).
    pub(super) fn report_buffered(&mut self) {
        let sessions = &self.state.sessions;
        let compares_times = self.io.compares_times;
        let report = |token| {
            Some(sessions.slot(token).filter(|it| it.state == SlotState::Buffered)?.report(token, compares_times))
        };
        let staged = self.io.writes.mark_reported().filter_map(report).collect();
        self.state.report_staged(staged, &mut self.io);
    }
}
