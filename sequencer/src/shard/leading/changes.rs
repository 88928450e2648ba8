//! View changes while the leader writes: stalled and late members are dropped, members that lost messages are brought
//! back in sync, and a learner is sealed, copies, follows, catches up during a pause of all writes, and joins.

use std::cmp::Reverse;

use flexlog_protocol::fast_path::PROBE_ROUND;
use flexlog_protocol::peer::{SealReport, ToMember};
use flexlog_protocol::{Assign, Body, Lsn, ReplicaId, SessionId, limit, mark};

use super::{Leading, Stage};
use crate::shard::context::Context;
use crate::shard::lateness::Progress;
use crate::shard::log::runs;
use crate::shard::members::MemberSet;
use crate::shard::views::{LearnerStep, ViewOutcome};
use crate::shard::{Output, StopReason};

/// Writes are paused for a learner that lacks no more entries than this.
const MAX_CATCH_UP_ENTRIES: u64 = 64;
/// A replica that is outside the view and runs within this time of a leader's start may have been dropped by the
/// previous leader, and so is on probation. In microseconds.
const INHERITED_MICROS: u64 = 1_000_000;

impl Leading {
    pub(super) fn measure_lateness(&mut self, cx: &mut Context) {
        if !cx.detector.is_quick {
            return;
        }
        let members = cx.views.members();
        let progress = Progress {
            members,
            unsynced: cx.views.unsynced,
            learner: cx.views.learner().filter(|_| cx.views.learner_follows()),
            is_saturated: cx.fast_path.has_closed_offer(members),
            is_changing: cx.views.is_changing(),
            min_view: cx.views.min_view,
            acked: self.log.all_acked(),
            last: self.log.last(),
        };
        let before = cx.late();
        for slot in cx.lateness.update(cx.now, &progress).iter() {
            cx.send(slot, ToMember::Confirm { round: PROBE_ROUND });
        }
        if !cx.late().is_subset(before) {
            cx.detector.check_at_once(cx.now);
        }
    }

    /// Drops stalled, late and retired members, and aborts or starts a learner.
    pub(super) fn check_progress(&mut self, cx: &mut Context) {
        let members = cx.views.members();
        // Members cannot be blamed for lagging behind entries that have not been flushed yet.
        let lagging = members.iter().filter(|slot| self.log.is_sent() && self.log.acked(*slot) < self.log.last());
        // Nor for an append that they can pull only from dead members. Those would owe nothing, so they are probed.
        let sources = self.tokens.sources() & members;
        for slot in (sources - cx.views.unsynced).iter() {
            cx.send(slot, ToMember::Confirm { round: PROBE_ROUND });
        }
        let doubted = cx.detector.stalled | cx.detector.unheard(cx.now, sources);
        let writes = (self.tokens.lacking(doubted) & members) | lagging.collect();
        let confirmations = self.tails.lacking(members) | cx.detector.absent(members) | sources;
        cx.detector.check(cx.now, writes, confirmations);
        let mut probes = cx.detector.probe_quiet(cx.now, members - cx.views.unsynced);
        // A member that freezes after its acknowledgement owes nothing here, but may still owe its client the answer.
        if cx.detector.acts_early() && (writes | confirmations).is_empty() && self.probed_at < self.log.last() {
            self.probed_at = self.log.last();
            probes = members - cx.views.unsynced;
        }
        for slot in probes.iter() {
            cx.send(slot, ToMember::Confirm { round: PROBE_ROUND });
        }
        cx.detector.stalled = cx.detector.stalled | (cx.late() & cx.lateness.absent());
        let stalled = cx.detector.stalled;
        // A slow member is better than a stalled one.
        let late = if stalled.is_empty() { cx.late() } else { MemberSet::default() };
        let gone = if self.serves() { stalled | late | cx.views.retired() } else { stalled };

        let keeps_records = self.can_spare(members, gone);
        let dead = cx.detector.unresponsive(cx.now);
        // A silent member whose timeout is still running may be dead, and must not stay in place of one that is full.
        let would_keep_silent = !cx.detector.unheard(cx.now, (writes | confirmations) - gone).is_empty();
        if keeps_records && !would_keep_silent && cx.propose(cx.views.without(gone)) {
            mark!("a member is dropped");
        } else {
            // Members may stall because they are full, and the trim that frees them cannot commit beside a dead one.
            if self.can_spare(members, dead) {
                cx.propose(cx.views.without(dead));
            }
            for slot in cx.detector.probe_stalled(cx.now).iter() {
                cx.send(slot, ToMember::Confirm { round: PROBE_ROUND });
            }
        }
        // A member that cannot be dropped blocks this leader permanently if it alone has records that are already in
        // the log, or during recovery, when the commit is unknown and no learner can join. A new leader seals the
        // remaining members and recovers from them: they have every acknowledged record.
        let is_blocked = !cx.views.is_changing() && (!keeps_records || !self.serves());
        if is_blocked && cx.views.has_spare() && cx.detector.is_reclaim_due(cx.now) {
            mark!("a blocked leader gives up");
            self.request_reclaim(cx);
        }

        self.check_probation(cx);
        if cx.views.learner_is_late(cx.now, cx.detector.adaptive_timeout(None), !stalled.is_empty()) {
            mark!("a learner is late");
            if let Some(slot) = cx.views.learner().filter(|_| cx.views.writes_paused()) {
                cx.lateness.extend_probation(cx.now, slot);
            }
            self.abort_learner(cx);
        }
        if cx.detector.acts_early() && (!self.serves() || cx.now < self.started.after(INHERITED_MICROS)) {
            self.inherited.extend(cx.views.candidates());
        }
        if self.serves()
            && let Some(slot) = cx.start_learner(MemberSet::default())
        {
            if self.inherited.remove(&cx.views.id(slot)) {
                cx.lateness.start_probation(cx.now, slot);
            }
            self.log.set_acked(slot, Lsn(0));
            cx.send(slot, ToMember::Seal);
        }
        if !(writes | confirmations | late).is_empty() || cx.views.has_work() {
            cx.detector.arm(cx.now);
        }
    }

    /// Gives a learner on probation an entry to acknowledge if the shard is idle, and ends the turn of a slow one.
    fn check_probation(&mut self, cx: &mut Context) {
        let Some(slot) = cx.views.learner().filter(|_| cx.views.step() == Some(LearnerStep::Following)) else { return };
        if self.log.acked(slot) == self.log.last() {
            cx.views.note_progress(cx.now, slot);
        }
        if cx.views.has_turn_ended(cx.now) && cx.lateness.slow(cx.now).contains(slot) && !is_needed(cx) {
            self.abort_learner(cx);
        } else if cx.lateness.needs_entry(cx.now, slot) && self.log.commit() == self.log.last() {
            mark!("an entry tests a learner");
            // No session has this id, so the entry changes nothing.
            self.log.append(Body::CloseSession(SessionId::default()));
        }
    }

    /// A learner gets records from a member, so the last member with a numbered or complete record is not dropped.
    fn can_spare(&self, members: MemberSet, gone: MemberSet) -> bool {
        (gone.is_empty() || self.is_held_by(members - gone)) && self.log.recovered_held_by(members - gone)
    }

    /// Whether these members together have the records of all appends that are complete and not committed.
    fn is_held_by(&self, members: MemberSet) -> bool {
        let acked = self.log.acked_by_any(members).flat_map(|entry| runs(entry));
        self.tokens.all_held_by(members, &acked.flat_map(Assign::each).map(|(token, _)| token).collect())
    }

    /// Buffered records are lost in a restart. If no member has one that this leader numbers, its log cannot continue.
    /// The next leader does not find that entry, since no member can have accepted it.
    fn check_records_exist(&mut self, cx: &mut Context) {
        if !cx.fast_path.capable.is_empty() && !self.is_held_by(cx.views.in_force()) {
            mark!("no member has a numbered append");
            self.request_reclaim(cx);
        }
    }

    fn request_reclaim(&mut self, cx: &mut Context) {
        if !std::mem::replace(&mut self.reclaim_requested, true) {
            cx.out.push(Output::ClaimAgain);
        }
    }

    /// Applies the outcome of a view change. Completion, commit and confirmation then need the members that remain in
    /// force.
    pub(in crate::shard) fn on_view_outcome(&mut self, cx: &mut Context, outcome: ViewOutcome) {
        if cx.decide(outcome) {
            let new_view = self.log.append(Body::NewView(cx.views.view().clone()));
            if !self.serves() {
                mark!("the view changes during recovery");
                self.stage = Stage::Recovering(new_view);
            }
        } else {
            mark!("a view change is refused");
            // Otherwise the shard would stall each time the learner has caught up.
            self.abort_learner(cx);
        }
        let members = cx.views.in_force();
        // Tokens that have not been requested yet also need the new member's report.
        let waiting = self.numbering.requests.take_waiting().into_iter().chain(self.commands.take_complete());
        waiting.for_each(|token| self.tokens.requeue(token));
        let complete = self.tokens.set_needed(cx.now, members);
        self.enqueue(&complete);
        let committed = self.log.set_needed(members);
        self.on_commit(cx, &committed);
        self.check_records_exist(cx);
        self.tails.try_finish(members).into_iter().for_each(|(to, answer)| cx.send(to, answer));
        self.tails.lacking(members).iter().for_each(|slot| self.resend_confirm(cx, slot));
    }

    // ---- members that lost messages ----

    pub(in crate::shard) fn on_lost(&mut self, cx: &mut Context, replica: ReplicaId) {
        if let Some(slot) = cx.reseal(replica) {
            self.tails.rounds.forget(slot);
        }
    }

    /// Handles a replica outside the view whose process has stopped, which explains why it was late or missing.
    pub(in crate::shard) fn on_stopped(&mut self, cx: &mut Context, replica: ReplicaId) {
        self.inherited.remove(&replica);
        if let Some(slot) = cx.views.slot(replica) {
            cx.lateness.end_unconfirmed_probation(slot);
        }
    }

    /// Handles a member's repeated report, and sends it the entries that it has missed.
    pub(super) fn on_member_report(&mut self, cx: &mut Context, slot: usize, report: &SealReport) {
        cx.note_progress(slot);
        self.tails.rounds.forget(slot);
        let (epoch, last) = report.last;
        if !self.log.covers(epoch, last) {
            return self.expel(cx, slot, last);
        }
        // The member has lost recovered entries, perhaps with the only copy of their records. The next leader recovers
        // without those entries.
        if !self.serves() && last < self.log.acked(slot) {
            self.request_reclaim(cx);
        }
        let was_unsynced = cx.views.unsynced.contains(slot);
        cx.views.unsynced.remove(slot);
        self.log.set_acked(slot, last);
        let committed = self.log.set_needed(cx.views.in_force());
        self.on_commit(cx, &committed);
        // Sent even without entries, since the member may have missed a commit.
        if let Some(entries) = self.log.entries_after(last).filter(|entries| was_unsynced || !entries.is_empty()) {
            self.send_entries(cx, MemberSet::from_iter([slot]), &entries);
        }
        self.numbering.resend_stable();
        let complete = self.tokens.resync(cx.now, slot, &report.staged);
        self.enqueue(&complete);
        self.on_persisted(cx, slot, &report.staged);
        self.check_records_exist(cx);
        self.resend_confirm(cx, slot);
    }

    /// Drops a member that lacks entries which it had acknowledged. If too few would remain, a new leader has it copy
    /// them: this leader may have counted its acknowledgement towards a commit.
    fn expel(&mut self, cx: &mut Context, slot: usize, last: Lsn) {
        mark!("a member is expelled");
        let member = cx.views.id(slot);
        let commit = self.log.commit();
        let lost = StopReason::Lost { member, last, commit };
        cx.report_fault(if last < commit { lost } else { StopReason::Diverged { member, at: last } });
        self.log.set_acked(slot, Lsn(0));
        if !cx.propose(cx.views.without(MemberSet::from_iter([slot]))) {
            self.request_reclaim(cx);
        }
    }

    fn resend_confirm(&self, cx: &mut Context, slot: usize) {
        if let Some(round) = self.tails.to_confirm() {
            cx.send(slot, ToMember::Confirm { round });
        }
    }

    // ---- the learner ----

    pub(super) fn on_learner_report(&mut self, cx: &mut Context, slot: usize, report: &SealReport) {
        cx.note_progress(slot);
        self.tails.rounds.forget(slot);
        if cx.views.learner_follows() && report.commit >= self.log.commit() {
            // The learner has nothing to copy, yet lacks records of later entries that no member has under these
            // numbers, as when another leader has taken over. An immediate retry would fail repeatedly.
            self.abort_learner(cx);
        } else {
            self.start_copy(cx, slot);
        }
    }

    /// Has the learner copy the committed state. Later entries are retained for it.
    fn start_copy(&mut self, cx: &mut Context, slot: usize) {
        // The member with the longest log is least likely to keep the learner waiting. One on probation goes on pulling
        // from its donor, and would be blamed for that member's link, unless it is the leader's too.
        let anchor = cx.fast_path.anchor.filter(|_| cx.lateness.is_on_probation(slot));
        let answering = cx.views.members() - cx.detector.unresponsive(cx.now);
        let mut donors = Vec::from_iter(if answering.is_empty() { cx.views.members() } else { answering }.iter());
        let is_remote = |donor: usize| Some(cx.views.id(donor)) != anchor;
        donors.sort_by_key(|it| (cx.views.unsynced.contains(*it), is_remote(*it), Reverse(self.log.acked(*it))));
        let Some(donor) = cx.views.choose_donor(&donors) else { return };
        // State from the learner's time as a member is obsolete: the copy replaces lost messages, and the learner may
        // have dropped staged records.
        cx.views.unsynced.remove(slot);
        self.tokens.forget_member(slot);
        self.tails.rounds.forget(slot);
        cx.views.set_step(LearnerStep::Copying);
        cx.send(slot, ToMember::Learn { from: cx.views.id(donor), behind: self.log.start_retaining() });
    }

    /// The learner has copied the state as of `upto`, and is sent the later entries. This also applies to a learner
    /// that already follows: a second `Learn` may have crossed its first answer.
    pub(super) fn on_learned(&mut self, cx: &mut Context, slot: usize, upto: Lsn) {
        if cx.views.step() == Some(LearnerStep::Sealing) {
            cx.ignored.out_of_turn += 1;
            return;
        }
        cx.note_progress(slot);
        // If the copy took so long that the entries are gone, the learner copies again, with less to copy.
        let Some(entries) = self.log.entries_after(upto) else { return self.start_copy(cx, slot) };
        self.log.set_acked(slot, upto);
        self.send_entries(cx, MemberSet::from_iter([slot]), &entries);
        self.numbering.resend_stable();
        cx.views.set_step(LearnerStep::Following);
        if cx.lateness.is_on_probation(slot) {
            // The members' round trips show how long its pulls may take.
            for member in (cx.views.members() - cx.views.unsynced).iter() {
                cx.send(member, ToMember::Confirm { round: PROBE_ROUND });
            }
        }
    }

    /// Pauses writes for a learner that has nearly caught up and served any probation, and proposes adding it to the
    /// view once it has every entry.
    pub(super) fn promote_learner(&mut self, cx: &mut Context) {
        let Some(slot) = cx.views.learner().filter(|_| !cx.views.is_changing()) else { return };
        let acked = self.log.acked(slot);
        let last = self.log.last();
        if cx.views.step() == Some(LearnerStep::Following)
            && last.0.saturating_sub(acked.0) <= limit!(MAX_CATCH_UP_ENTRIES)
        {
            self.log.stop_retaining();
            if cx.lateness.may_join(cx.now, slot) || is_needed(cx) {
                mark!("writes pause for a learner");
                cx.views.set_step(LearnerStep::CatchingUp(cx.now.after(cx.detector.adaptive_timeout(None))));
            }
        }
        if cx.views.writes_paused() && self.log.is_sent() && acked == last {
            mark!("a learner is proposed");
            cx.propose(cx.views.with_learner(MemberSet::default()));
        }
    }

    fn abort_learner(&mut self, cx: &mut Context) {
        cx.views.abort_learner(cx.now);
        self.log.stop_retaining();
    }
}

/// Whether even a slow replica is better than none, because a member has stalled or wants to leave.
fn is_needed(cx: &Context) -> bool {
    !cx.detector.stalled.is_empty() || cx.views.has_leaving()
}
