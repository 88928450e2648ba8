//! A replica's role in its shard, and the changes between roles.
//!
//! ```text
//!         a view without it commits, LeftOut, Learn             Learn, and it is not up to date
//! Member ------------------------------------------> Outside ---------------------------------> Learner
//!        <------------------------------------------         <---------------------------------
//!                  a view with it commits                     the copy is durable or aborted
//! ```
//!
//! The [`Seal`](crate::io::Seal) of its leader, and whether it is stopped, are independent of the role.

use flexlog_protocol::{Lsn, View, ViewNumber};

use super::Replica;
use crate::catch_up::learner::Learner;

/// Whether a replica is a member of the view, a learner that catches up, or outside the view.
#[derive(Debug)]
pub(super) enum Role {
    /// In the latest known view, or no view is known yet.
    Member,
    /// Follows the log, but serves no clients.
    Outside,
    /// Outside the view, and accepts no entries while it copies from a donor.
    Learner(Learner),
}

impl Role {
    pub(super) fn is_member(&self) -> bool {
        matches!(self, Self::Member)
    }

    pub(super) fn learner(&self) -> Option<&Learner> {
        if let Self::Learner(learner) = self { Some(learner) } else { None }
    }

    /// The lsn of a finished copy's checkpoint; see [`Learner::checkpoint`].
    pub(super) fn copied_upto(&self) -> Option<Lsn> {
        self.learner()?.checkpoint()
    }

    pub(super) fn end_copy_if(&mut self, ends: impl FnOnce(&Learner) -> bool) {
        if self.learner().is_some_and(ends) {
            *self = Self::Outside;
        }
    }
}

impl Replica {
    /// Applies a committed view.
    pub(super) fn enter_view(&mut self, view: &View) {
        match (&self.role, view.members.contains(&self.io.id)) {
            (Role::Outside, true) => {
                self.role = Role::Member;
                self.appenders.awaited_view = self.known_view.filter(|known| *known < view.number).map(|_| view.number);
                // No committed entry numbers these appends, so the leader must learn of them now.
                self.state.report_staged(self.state.sessions.staged(&self.io), &mut self.io);
            }
            (Role::Member, false) => self.leave_view(),
            // The views that a learner commits are outdated.
            (Role::Learner(_), _) | (Role::Member, true) | (Role::Outside, false) => {}
        }
        self.appenders.acknowledge_all_settled(view, &self.state, &mut self.io);
    }

    pub(super) fn on_view_known(&mut self, number: ViewNumber) {
        self.known_view = Some(number);
        self.appenders.awaited_view.take_if(|awaited| *awaited <= number);
    }

    /// Whether the replica has joined in a view that its server has not yet seen in the metadata. Until then the server
    /// may miss deletions that did not wait for it, so the replica takes new appends only from its peers.
    #[must_use]
    pub fn awaits_metadata(&self) -> bool {
        self.appenders.awaited_view.is_some()
    }

    /// Stops serving clients: the local state may have diverged, and they can use another member.
    pub(super) fn leave_view(&mut self) {
        if self.role.is_member() {
            self.role = Role::Outside;
        }
        self.repair().abort_all();
        // A session that is being opened commits without this replica, which is never notified.
        let callers = [
            self.readers.take_all(),
            self.appenders.openings.take_all(),
            self.exports.take_all(),
            self.releases.take_all(),
            self.removals.take_all(),
        ];
        for caller in callers.concat() {
            self.io.fail(caller, self.io.catching_up());
        }
    }

    /// Serves snapshots, even outside the view: a replica that has caught up is a member before it knows so, and may
    /// have the only complete copy.
    pub(super) fn send_snapshots(&mut self) {
        if !self.is_learning() {
            self.donor.snapshots.start(&mut self.state, &mut self.donor.pin, &self.journal, &mut self.io);
        }
    }
}
