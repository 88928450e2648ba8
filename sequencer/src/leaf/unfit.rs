//! Members whose logs are not as they must be: the shard goes on without them, or they copy what they lack first.
//!
//! A store may come back without the end of its log. The module `recovery` says whom that is told of, and why the others have
//! all that was acknowledged. Such a member leaves the view at once, and is taken in again like any replica outside of it.
//! Where the view would be smaller than `min_view` without it, it stays, and copies from the member with the longest log like a
//! newcomer (`replacing`) before it reports once more. So the log is recovered either way as soon as one member has all of it,
//! and nothing is written before `min_view` members do.

use flexlog_protocol::peer::SealReport;
use flexlog_protocol::{Lsn, ReplicaId, Time};

use super::{Output, Phase, ShardLeader};
use crate::members::{MAX_MEMBERS, MemberSet};
use crate::recovery::StopReason;

impl ShardLeader {
    /// All members have reported, and some of them, by their place in the view, do not fit: their reports do not count.
    pub(super) fn leave_out(
        &mut self,
        now: Time,
        unfit: &[(usize, StopReason)],
        reported: Vec<SealReport>,
        out: &mut Vec<Output>,
    ) {
        self.views.must_change();
        for (nth, (place, report)) in self.views.in_order().into_iter().zip(reported).enumerate() {
            if let Some((_, reason)) = unfit.iter().find(|(other, _)| *other == nth) {
                self.views.does_not_fit(place);
                self.is_unfit(*reason);
            } else if let Phase::Sealing { reports, .. } = &mut self.phase {
                reports[place] = Some(report);
            }
        }
        self.go_on_without(now, out);
    }

    /// Notes what people are to be told.
    pub(super) fn is_unfit(&mut self, reason: StopReason) {
        if self.unfit.len() < MAX_MEMBERS {
            self.unfit.push(reason);
        }
    }

    /// Where nobody else is awaited, members that do not fit are dropped, or the first of them copies.
    pub(super) fn go_on_without(&mut self, now: Time, out: &mut Vec<Output>) {
        let awaited = self.silent();
        if !awaited.without(self.views.unfit()).is_empty() {
            return;
        }
        match self.views.drop(awaited) {
            Some(to) => self.ask(to, out),
            None => self.replace(now, out),
        }
        self.views.watch(now);
    }

    /// The member of the view that is copying, if one is.
    pub(super) fn copied_first(&self) -> Option<usize> {
        self.views.unfit().iter().find(|place| self.views.is_learner(*place))
    }

    /// Nothing is to be had of a member: its store does not open, or takes nothing. The shard does not wait for it, where it can
    /// do without it.
    pub fn do_without(&mut self, now: Time, replica: ReplicaId, out: &mut Vec<Output>) {
        let Some(place) = self.views.place_of(replica) else { return };
        self.views.must_change();
        self.views.watch(now);
        // Once the log is recovered it is dropped for what it owes.
        if let Phase::Sealing { reports, early, .. } = &mut self.phase {
            reports[place] = None;
            early.retain(|(from, _)| *from != place);
            self.views.does_not_fit(place);
            self.recover_if_sealed(now, out);
        }
    }

    /// A member has copied what it lacked: the view is as it was, and it reports like the others.
    pub(super) fn report_again(&mut self, now: Time, place: usize, out: &mut Vec<Output>) {
        // Should it still not fit, that is not tried again at once.
        self.views.give_up(now);
        self.send_again(place, out);
    }

    /// A member that is led reports again, and does not have what it said it had. Without it the shard goes on. With too few
    /// others a new leaf has it copy what it lacks: this one may have counted it for what is committed since.
    pub(super) fn lacks_entries(&mut self, place: usize, last: Lsn, out: &mut Vec<Output>) {
        let (member, commit) = (self.views.id(place), self.log.commit());
        let lost = StopReason::Lost { member, last, commit };
        self.is_unfit(if last < commit { lost } else { StopReason::Diverged { member, at: last } });
        self.log.has(place, Lsn::default());
        match self.views.drop(MemberSet::one(place)) {
            Some(to) => self.ask(to, out),
            None if self.reclaim_requested => {}
            None => {
                self.reclaim_requested = true;
                out.push(Output::ClaimAgain);
            }
        }
    }
}
