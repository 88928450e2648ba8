//! The open appends of a session that is closed, or that a clone uses too.
//!
//! Each gets its number or is found to be not stored. The latter move to the next session together, which keeps their
//! order.

use flexlog_protocol::ReplicaId;
use flexlog_protocol::api::AppendRefusal;

use super::{AppendState, Queued, SessionState, Window};
use crate::core::AppendFailure;
use crate::core::ledger::Ledger;

impl<A> Window<A> {
    pub(in crate::core) fn is_ending(&self) -> bool {
        self.state == SessionState::Ending
    }

    /// Whether refusals alone cannot prove the outcome of some append.
    pub(in crate::core) fn needs_outcomes(&self) -> bool {
        self.slots.iter().flatten().any(|open| open.is_resent() || !open.votes.is_empty())
    }

    pub(in crate::core) fn on_shared(&mut self, seq: u64) {
        // A late copy of a finished append is refused in the same way.
        if self.open_mut(seq).is_some() {
            self.state = SessionState::Ending;
        }
    }

    pub(in crate::core) fn on_not_stored(&mut self, seq: u64) {
        self.state = SessionState::Ending;
        if let Some(open) = self.open_mut(seq) {
            open.state = AppendState::NotStored;
        }
    }

    /// Handles a member that cannot tell the outcome of an append. Another one may.
    pub(in crate::core) fn on_unknown_to(
        &mut self,
        seq: u64,
        member: ReplicaId,
        members: &[ReplicaId],
        ledger: &mut Ledger<A>,
    ) {
        self.state = SessionState::Ending;
        let Some(open) = self.open_mut(seq).filter(|open| open.state != AppendState::NotStored) else { return };
        open.refuse(member, AppendRefusal::SessionExpired);
        if !members.iter().all(|member| open.refused.iter().any(|(who, why)| who == member && !why.is_retryable())) {
            return;
        }
        if open.is_resent() || !open.votes.is_empty() {
            self.finish((seq - self.base) as usize, Err(AppendFailure::SessionExpired), ledger);
            self.raise_low_mark();
        } else {
            open.state = AppendState::NotStored;
        }
    }

    /// Once no open append can get a number here, returns those that may be sent again, in order.
    pub(in crate::core) fn take_if_ended(&mut self, ledger: &mut Ledger<A>) -> Option<Vec<Queued<A>>> {
        // Answers arrive in order, so the last append usually decides.
        if !self.is_ending() || !self.slots.iter().rev().flatten().all(|open| open.state == AppendState::NotStored) {
            return None;
        }
        let mut released = Vec::new();
        for (slot, seq) in (self.base..self.next_seq()).enumerate() {
            let Some(open) = &self.slots[slot] else { continue };
            let color = open.append.color();
            let is_overtaken = self.overtaking.get(&color).max(self.in_doubt.get(&color)) > Some(&seq);
            match open.stopped.clone() {
                None if !is_overtaken => released.extend(self.release(slot)),
                why => self.finish(slot, Err(why.unwrap_or(AppendFailure::Refused(AppendRefusal::Conflict))), ledger),
            }
        }
        Some(released)
    }
}
