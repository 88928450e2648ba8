//! Membership: the current view, the proposed view, and at most one learner.
//!
//! Completion, commit and confirmation need every member *in force*: those of the view, and also of the proposed view
//! until the outcome is known. Views are proposed one at a time, never below `min_view`, and only with replicas that
//! follow this leader; the metadata's answer is final. The clock decides only when to give up on a learner (I11).

use std::collections::BTreeMap;

use flexlog_protocol::backoff::Backoff;
use flexlog_protocol::limits::{ADD_PAUSE_MICROS, LEARNER_TIMEOUT_MICROS, MAX_ADD_PAUSE_MICROS};
use flexlog_protocol::{ReplicaId, Time, View, ViewNumber};

use super::members::{MAX_MEMBERS, MemberSet};
use crate::checks::ensure;

/// How long a replica on probation stays the learner, in microseconds: its donor frees no space meanwhile. The turn is
/// shorter if another replica waits.
const TURN_MICROS: u64 = 300_000_000;
const SHARED_TURN_MICROS: u64 = 3_000_000;

/// The outcome of a proposed view change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ViewOutcome {
    /// Metadata has the new view.
    Applied,
    /// Metadata has the old view, and this incarnation holds the position.
    Refused,
    /// Another incarnation holds the position.
    Deposed,
    /// The metadata is unreachable, and the change was not sent. Only for a change that adds a replica, which can wait.
    Away,
}

/// A learner's progress towards joining the view.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum LearnerStep {
    /// The learner's seal report is awaited.
    Sealing,
    /// The learner copies the state that it lacks from a donor.
    Copying,
    /// The learner is sent every new entry.
    Following,
    /// Writes are paused until the learner has every entry, or until this deadline.
    CatchingUp(Time),
}

#[derive(Clone, Copy, Debug)]
struct Learner {
    slot: usize,
    step: LearnerStep,
    started: Time,
    progress: Time,
}

/// The earliest time of a replica's next try as a learner, and the count of its failures.
#[derive(Clone, Copy, Debug)]
struct Retries {
    until: Time,
    failures: u32,
}

#[derive(Debug)]
pub(super) struct Views {
    /// The view of the last change known to be applied.
    view: View,
    proposed: Option<View>,
    pub(super) min_view: usize,
    /// Replica ids by slot.
    ids: Vec<ReplicaId>,
    /// A candidate could not become the learner, because earlier replicas have used up all slots.
    pub(super) is_out_of_slots: bool,
    /// The slots of the members of `view`, and of `proposed`.
    members: MemberSet,
    proposed_members: MemberSet,
    learner: Option<Learner>,
    /// Members that have lost messages: they are sent no entry until they have reported again.
    pub(super) unsynced: MemberSet,
    /// The replicas of the shard; empty while unknown.
    registered: Vec<ReplicaId>,
    /// Reachable replicas outside of the view.
    candidates: Vec<ReplicaId>,
    backoffs: BTreeMap<ReplicaId, Retries>,
    aborted_copies: usize,
}

impl Views {
    pub(super) fn new(view: View) -> Self {
        Self {
            ids: view.members.clone(),
            is_out_of_slots: false,
            members: (0..view.members.len().min(MAX_MEMBERS)).collect(),
            proposed_members: MemberSet::default(),
            min_view: view.members.len(),
            view,
            proposed: None,
            learner: None,
            unsynced: MemberSet::default(),
            registered: Vec::new(),
            candidates: Vec::new(),
            backoffs: BTreeMap::new(),
            aborted_copies: 0,
        }
    }

    pub(super) fn view(&self) -> &View {
        &self.view
    }

    pub(super) fn id(&self, slot: usize) -> ReplicaId {
        self.ids[slot]
    }

    pub(super) fn slot(&self, id: ReplicaId) -> Option<usize> {
        self.ids.iter().take(MAX_MEMBERS).position(|known| *known == id)
    }

    /// The slot of a member in force, or of the learner; the leader listens to no other replica.
    pub(super) fn slot_of(&self, id: ReplicaId) -> Option<usize> {
        self.slot(id).filter(|slot| self.in_force().contains(*slot) || self.learner() == Some(*slot))
    }

    fn set_of(&self, ids: &[ReplicaId]) -> MemberSet {
        ids.iter().filter_map(|id| self.slot(*id)).collect()
    }

    pub(super) fn members(&self) -> MemberSet {
        self.members
    }

    /// The members' slots, in the order of the view.
    pub(super) fn in_order(&self) -> Vec<usize> {
        self.view.members.iter().filter_map(|id| self.slot(*id)).collect()
    }

    pub(super) fn in_force(&self) -> MemberSet {
        self.members | self.proposed_members
    }

    /// The replicas that are sent every entry.
    pub(super) fn recipients(&self) -> MemberSet {
        (self.in_force() | self.learner().filter(|_| self.learner_follows()).into_iter().collect()) - self.unsynced
    }

    pub(super) fn validate(&self) -> Result<(), &'static str> {
        let Some(next) = &self.proposed else { return Ok(()) };
        ensure(next.number.0 == self.view.number.0.saturating_add(1), "a proposed view follows the current one")?;
        ensure(next.members.len() >= self.min_view.min(self.view.members.len()), "no view shrinks below min_view")?;
        let joining = self.in_force() - self.members();
        ensure(joining.iter().all(|slot| self.learner() == Some(slot)), "only the learner joins the view")
    }

    // ---- view changes ----

    pub(super) fn is_changing(&self) -> bool {
        self.proposed.is_some()
    }

    fn successor(&self, gone: MemberSet) -> View {
        let stays = |id: &ReplicaId| self.slot(*id).is_some_and(|slot| !gone.contains(slot));
        let members = self.view.members.iter().copied().filter(stays).collect();
        View { number: ViewNumber(self.view.number.0.saturating_add(1)), members }
    }

    /// The next view without these members, if it may be proposed now.
    pub(super) fn without(&self, gone: MemberSet) -> Option<View> {
        let stay = self.members() - gone;
        (!self.is_changing() && stay.len() >= self.min_view && stay != self.members()).then(|| self.successor(gone))
    }

    /// The next view with the learner and without these members, if it may be proposed now.
    pub(super) fn with_learner(&self, gone: MemberSet) -> Option<View> {
        let learner = self.learner().filter(|_| !self.is_changing())?;
        let mut next = self.successor(gone);
        next.members.push(self.ids[learner]);
        next.members.sort_unstable();
        Some(next)
    }

    pub(super) fn propose(&mut self, next: View) {
        self.proposed_members = self.set_of(&next.members);
        self.proposed = Some(next);
    }

    /// Applies the outcome of the proposal. Returns whether the view has changed.
    pub(super) fn decide(&mut self, now: Time, applied: bool) -> bool {
        let Some(next) = self.proposed.take() else { return false };
        let members = std::mem::take(&mut self.proposed_members);
        if !applied {
            if self.writes_paused() {
                self.set_step(LearnerStep::Following);
            }
            return false;
        }
        for id in std::mem::replace(&mut self.view, next).members {
            if !self.view.members.contains(&id) {
                // A dropped member may only be slow, so it stays a candidate.
                self.candidates.push(id);
                self.back_off(now, id);
            }
        }
        self.members = members;
        self.learner.take_if(|learner| members.contains(learner.slot));
        let is_registered = |id: &ReplicaId| self.registered.is_empty() || self.registered.contains(id);
        self.candidates.retain(|id| !self.view.members.contains(id) && is_registered(id));
        true
    }

    pub(super) fn register(&mut self, replicas: Vec<ReplicaId>) {
        self.candidates.retain(|id| replicas.contains(id));
        self.registered = replicas;
    }

    /// Members that are no longer registered, once all registered replicas have joined.
    pub(super) fn retired(&self) -> MemberSet {
        let joined = !self.registered.is_empty() && self.registered.iter().all(|id| self.view.members.contains(id));
        if joined { self.members() - self.set_of(&self.registered) } else { MemberSet::default() }
    }

    pub(super) fn candidates(&self) -> &[ReplicaId] {
        &self.candidates
    }

    /// Whether a replica is a member, or a candidate.
    pub(super) fn is_wanted(&self, slot: usize) -> bool {
        self.members.contains(slot) || self.candidates.contains(&self.ids[slot])
    }

    /// Whether a member waits for the registered replicas to join, so that it can leave.
    pub(super) fn has_leaving(&self) -> bool {
        !self.registered.is_empty() && !self.members().is_subset(self.set_of(&self.registered))
    }

    /// Whether a view change is in progress or still to come.
    pub(super) fn has_work(&self) -> bool {
        self.learner.is_some() || self.is_changing() || !self.candidates.is_empty() || !self.retired().is_empty()
    }

    /// Whether the shard has enough replicas to lose a member.
    pub(super) fn has_spare(&self) -> bool {
        self.members().len() + self.candidates.len() > self.min_view
    }

    // ---- learners ----

    /// Makes a replica outside the view a candidate. Returns whether it is outside the view.
    pub(super) fn mark_reachable(&mut self, now: Time, id: ReplicaId) -> bool {
        // The replica has reconnected, so the cause of its last failure may be gone.
        if let Some(backoff) = self.backoffs.get_mut(&id) {
            backoff.until = backoff.until.min(now.after(ADD_PAUSE_MICROS));
        }
        let is_outside = !self.view.members.contains(&id);
        if is_outside && !self.candidates.contains(&id) {
            self.candidates.push(id);
        }
        is_outside
    }

    /// Removes the replica from the candidates, and aborts it as a learner unless it is in the proposed view.
    pub(super) fn mark_unreachable(&mut self, now: Time, id: ReplicaId) {
        self.candidates.retain(|other| *other != id);
        let is_proposed = self.proposed.as_ref().is_some_and(|next| next.members.contains(&id));
        if !is_proposed && self.learner().is_some_and(|slot| self.ids[slot] == id) {
            self.abort_learner(now);
        }
    }

    /// Chooses a learner, which is to be sealed. `unfit` members come before the candidates: they have less to copy.
    pub(super) fn start_learner(&mut self, now: Time, unfit: MemberSet) -> Option<usize> {
        let is_full = self.view.members.len() >= MAX_MEMBERS && unfit.is_empty();
        if self.learner.is_some() || self.is_changing() || is_full {
            return None;
        }
        let is_due = |id: &ReplicaId| self.is_due(now, *id);
        let id = unfit.iter().map(|slot| self.ids[slot]).chain(self.candidates.iter().copied()).find(is_due)?;
        if self.slot(id).is_none() {
            if self.ids.len() >= MAX_MEMBERS {
                self.is_out_of_slots = true;
                return None;
            }
            self.ids.push(id);
        }
        self.learner = Some(Learner { slot: self.slot(id)?, step: LearnerStep::Sealing, started: now, progress: now });
        self.learner()
    }

    fn is_due(&self, now: Time, id: ReplicaId) -> bool {
        self.backoffs.get(&id).is_none_or(|backoff| backoff.until <= now)
    }

    /// Whether a learner that is known to be slow must make way.
    pub(super) fn has_turn_ended(&self, now: Time) -> bool {
        self.learner.is_some_and(|learner| {
            let is_waiting = |id: &ReplicaId| *id != self.ids[learner.slot] && self.is_due(now, *id);
            let turn = if self.candidates.iter().any(is_waiting) { SHARED_TURN_MICROS } else { TURN_MICROS };
            learner.step == LearnerStep::Following && learner.started.after(turn) <= now
        })
    }

    /// Aborts the learner, if any. It is tried again after an exponential backoff.
    pub(super) fn abort_learner(&mut self, now: Time) {
        if let Some(learner) = self.learner.take() {
            self.aborted_copies += usize::from(learner.step != LearnerStep::Sealing);
            self.back_off(now, self.ids[learner.slot]);
        }
    }

    fn back_off(&mut self, now: Time, id: ReplicaId) {
        // Old failures do not lengthen the backoff.
        self.backoffs.retain(|_, backoff| now < backoff.until.after(MAX_ADD_PAUSE_MICROS));
        let backoff = self.backoffs.entry(id).or_insert(Retries { until: now, failures: 0 });
        backoff.until =
            now.after(Backoff::from_micros(ADD_PAUSE_MICROS, MAX_ADD_PAUSE_MICROS).micros(backoff.failures));
        backoff.failures += 1;
    }

    /// Chooses a donor among `slots`. The choice rotates with every aborted copy, since a dead donor never answers.
    pub(super) fn choose_donor(&self, slots: &[usize]) -> Option<usize> {
        slots.get(self.aborted_copies % slots.len().max(1)).copied()
    }

    /// The learner's slot.
    pub(super) fn learner(&self) -> Option<usize> {
        self.learner.map(|learner| learner.slot)
    }

    pub(super) fn step(&self) -> Option<LearnerStep> {
        self.learner.map(|learner| learner.step)
    }

    pub(super) fn set_step(&mut self, step: LearnerStep) {
        self.learner = self.learner.map(|learner| Learner { step, ..learner });
    }

    /// Whether the learner is sent every entry.
    pub(super) fn learner_follows(&self) -> bool {
        matches!(self.step(), Some(LearnerStep::Following | LearnerStep::CatchingUp(_)))
    }

    /// Whether no entry may be written now.
    pub(super) fn writes_paused(&self) -> bool {
        matches!(self.step(), Some(LearnerStep::CatchingUp(_)))
    }

    pub(super) fn note_progress(&mut self, now: Time, slot: usize) {
        if let Some(learner) = self.learner.as_mut().filter(|learner| learner.slot == slot) {
            learner.progress = now;
        }
    }

    /// Whether the learner was silent for too long, or did not catch up in time. `timeout` is the members' timeout, in
    /// microseconds. If the shard `is_stalled`, pausing its writes costs nothing, and only progress counts.
    pub(super) fn learner_is_late(&self, now: Time, timeout: u64, is_stalled: bool) -> bool {
        let deadline = |learner: Learner| match learner.step {
            LearnerStep::CatchingUp(until) if !is_stalled => until,
            // The checkpoint that ends a copy takes several syncs.
            _ => learner.progress.after(LEARNER_TIMEOUT_MICROS.max(timeout.saturating_mul(2))),
        };
        !self.is_changing() && self.learner.is_some_and(|learner| deadline(learner) <= now)
    }
}
