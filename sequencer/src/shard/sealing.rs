//! The first role: the leader collects a seal report from every member, and repairs a view that cannot deliver them.
//!
//! **Silent members** are dropped. If the view would fall below `min_view`, a reachable replica replaces them: as a
//! learner it copies the whole state of the sealed member with the longest log, and only then is the view with it and
//! without the silent members proposed. Every record that may have settled is on every member, so also on that donor.
//! The new member is sealed again, and the new view is recovered as if it had always been in force. A silent member
//! that reports before the proposal keeps its place.
//!
//! **Unfit members** are those whose store has failed, or has restarted without the end of its log; [`super::recovery`]
//! finds the latter, and explains why the others have every acknowledged record. They leave the view at once, and
//! rejoin like any other replica. If the view would fall below `min_view` they stay, copy as learners, and report
//! again. So the log is recovered as soon as one member has all of it, and nothing is written before `min_view` members
//! do.

use std::collections::BTreeMap;

use flexlog_protocol::peer::{SealReport, ToLeader, ToMember};
use flexlog_protocol::{Lsn, ReplicaId, mark};

use super::context::Context;
use super::members::MemberSet;
use super::recovery::{Recovered, RecoveryError, StopReason, gap, recover};
use super::views::{LearnerStep, ViewOutcome};
use crate::checks::ensure;

/// Messages that members sent after their reports, with the senders' slots. The next role handles them.
pub(super) type EarlyMessages = Vec<(usize, ToLeader)>;

#[derive(Debug, Default)]
pub(super) struct Sealing {
    /// The seal reports, by slot.
    reports: BTreeMap<usize, SealReport>,
    early: EarlyMessages,
    unfit: MemberSet,
    /// The member that the learner copies from.
    donor: Option<usize>,
}

impl Sealing {
    pub(super) fn validate(&self, cx: &Context) -> Result<(), &'static str> {
        ensure(!cx.views.writes_paused(), "writes are not paused before the first one")?;
        ensure((self.reported() & self.unfit).is_empty(), "no report of an unfit member counts")?;
        cx.views.validate()
    }

    /// Records a seal report. Returns whether it counts for recovery.
    pub(super) fn on_report(&mut self, cx: &mut Context, slot: usize, report: SealReport) -> bool {
        if self.is_learning(cx, slot) && !self.on_learner_report(cx, slot, &report) {
            return false;
        }
        if let Some(first) = self.reports.get_mut(&slot) {
            // The member has reconnected, and some of its reports of staged appends may have been lost.
            first.staged = report.staged;
            self.early.retain(|(from, message)| *from != slot || !matches!(message, ToLeader::Persisted(_)));
            return false;
        }
        cx.detector.note_progress(cx.now, slot);
        self.reports.insert(slot, report);
        self.unfit.remove(slot);
        cx.views.unsynced.remove(slot);
        true
    }

    /// Handles any message other than a seal report.
    pub(super) fn on_member(&mut self, cx: &mut Context, slot: usize, message: ToLeader) {
        match message {
            message if !self.is_learning(cx, slot) => self.early.push((slot, message)),
            ToLeader::Learning => cx.note_progress(slot),
            ToLeader::Learned { upto } => self.on_learned(cx, slot, upto),
            ToLeader::Acked(lsn) => self.on_learner_ack(cx, slot, lsn),
            // The learner resends other messages once it is a member.
            _ => {}
        }
    }

    pub(super) fn on_lost(&mut self, cx: &mut Context, replica: ReplicaId) {
        let Some(slot) = cx.reseal(replica) else { return };
        self.forget(slot);
        if self.donor == Some(slot) && !cx.views.is_changing() {
            mark!("recovery loses its donor");
            cx.views.abort_learner(cx.now);
        }
    }

    pub(super) fn on_tick(&mut self, cx: &mut Context) {
        if !cx.detector.take_due_check(cx.now) {
            return;
        }
        let stalled = cx.detector.check(cx.now, self.awaited(cx), MemberSet::default());
        cx.propose(cx.views.without(stalled));
        if cx.views.learner_is_late(cx.now, cx.detector.adaptive_timeout(None), false) {
            mark!("recovery's learner is late");
            // The donor may have failed since it reported. It must report again, or is replaced like any silent member.
            if let (Some(donor), Some(LearnerStep::Copying)) = (self.donor, cx.views.step()) {
                self.seal(cx, donor);
            }
            cx.views.abort_learner(cx.now);
        }
        if !stalled.is_empty() {
            self.start_learner(cx);
        } else if !self.unfit.is_empty() {
            // An unfit member whose copy was aborted is tried again.
            self.resolve_unfit(cx);
        }
        cx.detector.arm(cx.now);
    }

    pub(super) fn on_view_outcome(&mut self, cx: &mut Context, outcome: ViewOutcome) {
        let before = cx.views.members();
        if cx.decide(outcome) {
            self.unfit = self.unfit & cx.views.members();
        }
        // A new member's report from before it copied does not describe its log.
        (cx.views.members() - before).iter().for_each(|slot| self.seal(cx, slot));
        cx.views.abort_learner(cx.now);
    }

    pub(super) fn mark_unfit(&mut self, slot: usize) {
        self.forget(slot);
        self.unfit.insert(slot);
    }

    /// Recovers the log, if all members have reported and none is unfit.
    pub(super) fn try_recover(&mut self, cx: &mut Context) -> Result<Option<(Recovered, EarlyMessages)>, StopReason> {
        // The membership is unknown until the proposal has an outcome.
        if cx.views.is_changing() {
            return Ok(None);
        }
        if self.awaited(cx).is_empty() {
            let slots = cx.views.in_order();
            let reports: Vec<_> = slots.iter().filter_map(|slot| self.reports.remove(slot)).collect();
            let faults = match recover(cx.me.epoch, cx.views.view(), &reports) {
                Ok(recovered) => {
                    // A learner was to replace a member that has reported after all.
                    cx.views.abort_learner(cx.now);
                    return Ok(Some((recovered, std::mem::take(&mut self.early))));
                }
                Err(RecoveryError::Fatal(reason)) => return Err(reason),
                Err(RecoveryError::Unfit(faults)) => faults,
            };
            cx.detector.enable();
            for (index, (slot, report)) in slots.into_iter().zip(reports).enumerate() {
                if let Some((_, fault)) = faults.iter().find(|(unfit, _)| *unfit == index) {
                    mark!("recovery finds an unfit member");
                    self.unfit.insert(slot);
                    cx.report_fault(*fault);
                } else {
                    self.reports.insert(slot, report);
                }
            }
        }
        self.resolve_unfit(cx);
        Ok(None)
    }

    fn reported(&self) -> MemberSet {
        self.reports.keys().copied().collect()
    }

    fn awaited(&self, cx: &Context) -> MemberSet {
        cx.views.members() - self.reported()
    }

    fn forget(&mut self, slot: usize) {
        self.reports.remove(&slot);
        self.early.retain(|(from, _)| *from != slot);
    }

    /// Requests a new report, and discards the replica's earlier messages.
    fn seal(&mut self, cx: &mut Context, slot: usize) {
        self.forget(slot);
        cx.send(slot, ToMember::Seal);
    }

    /// Once only unfit members are awaited, they are dropped, or the first of them copies.
    fn resolve_unfit(&mut self, cx: &mut Context) {
        let awaited = self.awaited(cx);
        if awaited.is_subset(self.unfit) {
            if !cx.propose(cx.views.without(awaited)) {
                self.start_learner(cx);
            }
            cx.detector.arm(cx.now);
        }
    }

    // ---- the learner ----

    /// Whether the replica must copy before it counts as a member.
    fn is_learning(&self, cx: &Context, slot: usize) -> bool {
        cx.views.learner() == Some(slot) && (self.unfit.contains(slot) || !cx.views.in_force().contains(slot))
    }

    /// One of the members with the longest log among those that have reported.
    fn choose_donor(&self, cx: &Context) -> Option<(usize, &SealReport)> {
        let sealed = cx.views.members() & self.reported();
        let last = |slot: usize| self.reports[&slot].last;
        let longest = sealed.iter().map(last).max()?;
        let donor = cx.views.choose_donor(&sealed.iter().filter(|slot| last(*slot) == longest).collect::<Vec<_>>())?;
        Some((donor, &self.reports[&donor]))
    }

    fn start_learner(&mut self, cx: &mut Context) {
        if self.choose_donor(cx).is_some()
            && let Some(slot) = cx.start_learner(self.unfit)
        {
            self.seal(cx, slot);
        }
    }

    /// Starts the learner's copy. Returns true if it is instead a member with nothing to copy: it has caught up
    /// meanwhile, or the others have lost more.
    fn on_learner_report(&mut self, cx: &mut Context, slot: usize, report: &SealReport) -> bool {
        if cx.views.step() != Some(LearnerStep::Sealing) {
            mark!("recovery's learner reports again");
            // The learner was restarted, or lacks records that its donor has dropped. An immediate retry would fail
            // repeatedly.
            cx.views.abort_learner(cx.now);
            return false;
        }
        cx.note_progress(slot);
        let donor = self.choose_donor(cx).map(|(donor, report)| (donor, report.last));
        let has_all = gap(report).is_none() && donor.is_none_or(|(_, longest)| longest <= report.last);
        if has_all && cx.views.in_force().contains(slot) {
            cx.views.abort_learner(cx.now);
            return true;
        }
        let Some((donor, (_, last))) = donor else { return false };
        // A former member may know of a later commit than its donor.
        let commit = self.reports.values().map(|report| report.commit).fold(report.commit, Lsn::max);
        if last < commit {
            // Only a silent member can have the whole log, so no learner can copy until that member returns.
            cx.views.abort_learner(cx.now);
            cx.report_fault(StopReason::Lost { member: cx.views.id(donor), last, commit });
        } else {
            mark!("recovery starts a copy");
            self.donor = Some(donor);
            cx.views.set_step(LearnerStep::Copying);
            cx.send(donor, ToMember::Entries { entries: Vec::new(), commit });
            cx.send(slot, ToMember::Learn { from: cx.views.id(donor), behind: commit });
        }
        false
    }

    /// The learner has copied the state as of `upto`, and is sent the rest of its donor's log.
    fn on_learned(&mut self, cx: &mut Context, slot: usize, upto: Lsn) {
        let (Some(report), Some(LearnerStep::Copying)) = (self.donor_report(), cx.views.step()) else {
            cx.ignored.out_of_turn += 1;
            return;
        };
        let entries: Vec<_> = report.entries.iter().filter(|entry| entry.lsn > upto).cloned().collect();
        if !entries.is_empty() {
            mark!("recovery's learner gets uncommitted entries");
            cx.send(slot, ToMember::Entries { entries, commit: upto.max(report.commit) });
        }
        cx.views.set_step(LearnerStep::Following);
        self.on_learner_ack(cx, slot, upto);
    }

    /// Once the learner has its donor's whole log, it reports again if it is an unfit member, and otherwise replaces
    /// silent members.
    fn on_learner_ack(&mut self, cx: &mut Context, slot: usize, upto: Lsn) {
        cx.note_progress(slot);
        if !cx.views.learner_follows() || self.donor_report().is_none_or(|report| upto < report.last.1) {
            return;
        }
        if self.unfit.contains(slot) {
            mark!("an unfit member has copied");
            // The abort starts a backoff, in case the member is still unfit.
            cx.views.abort_learner(cx.now);
            return self.seal(cx, slot);
        }
        // Keep as many silent members as `min_view` requires.
        let sealed = (cx.views.members() & self.reported()).len();
        let gone: MemberSet = self.awaited(cx).iter().skip(cx.views.min_view.saturating_sub(sealed + 1)).collect();
        if sealed > 0 && !gone.is_empty() && cx.propose(cx.views.with_learner(gone)) {
            mark!("recovery exchanges a member");
            cx.detector.arm(cx.now);
        }
    }

    fn donor_report(&self) -> Option<&SealReport> {
        self.reports.get(&self.donor?)
    }
}
