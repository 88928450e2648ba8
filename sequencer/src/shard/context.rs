//! The state that a shard leader has in every role: its identity, the time, the views and the current step's outputs.

use flexlog_protocol::ages::ClockReading;
use flexlog_protocol::peer::{LeaderEnvelope, ToMember};
use flexlog_protocol::{Incarnation, ReplicaId, ShardId, Time, View};

use super::commit_times::CommitTimes;
use super::detector::Detector;
use super::fast_path::FastPath;
use super::lateness::LateMembers;
use super::members::MemberSet;
use super::views::{ViewOutcome, Views};
use super::{MAX_MEMBERS, Output, StopReason};
use crate::checks::Ignored;

#[derive(Debug)]
pub(super) struct Context {
    pub(super) me: Incarnation,
    pub(super) shard: ShardId,
    /// The time of the last input.
    pub(super) now: Time,
    pub(super) clock: Option<ClockReading>,
    pub(super) views: Views,
    pub(super) detector: Detector,
    pub(super) lateness: Box<LateMembers>,
    pub(super) commit_times: CommitTimes,
    pub(super) fast_path: FastPath,
    /// Seals from above that are answered once the leader serves.
    pub(super) pending_seals: Vec<(Incarnation, u32)>,
    /// Faults in members' logs that the caller has not taken yet.
    pub(super) faults: Vec<StopReason>,
    pub(super) ignored: Ignored,
    /// The outputs of the current step. Empty between steps.
    pub(super) out: Vec<Output>,
}

impl Context {
    pub(super) fn new(me: Incarnation, shard: ShardId, view: View) -> Self {
        Self {
            me,
            shard,
            now: Time::default(),
            clock: None,
            views: Views::new(view),
            detector: Detector::new(),
            lateness: Box::default(),
            commit_times: CommitTimes::default(),
            fast_path: FastPath::default(),
            pending_seals: Vec::new(),
            faults: Vec::new(),
            ignored: Ignored::default(),
            out: Vec::new(),
        }
    }

    pub(super) fn send(&mut self, slot: usize, message: ToMember) {
        if matches!(message, ToMember::Seal) {
            self.fast_path.on_seal(slot);
            self.send(slot, ToMember::CompareTimes);
        }
        if matches!(message, ToMember::Confirm { .. }) {
            self.lateness.note_request(self.now, slot);
        }
        self.send_untimed(slot, message);
    }

    /// Sends a message whose answer no client waits for.
    pub(super) fn send_untimed(&mut self, slot: usize, message: ToMember) {
        self.out.push(Output::Member { to: self.views.id(slot), message: LeaderEnvelope { leader: self.me, message } });
    }

    /// The late members, unless the operator wants to wait for them. They are measured all the same, for the status.
    pub(super) fn late(&self) -> MemberSet {
        if self.detector.acts_early() { self.lateness.late() } else { MemberSet::default() }
    }

    /// Sends to the replicas that get every entry.
    pub(super) fn broadcast(&mut self, message: &ToMember) {
        self.views.recipients().iter().for_each(|slot| self.send(slot, message.clone()));
    }

    /// Chooses a learner; see [`Views::start_learner`]. Slots are never reused, so once they run out the leader
    /// requests a new incarnation, which starts with only the members' slots in use.
    pub(super) fn start_learner(&mut self, unfit: MemberSet) -> Option<usize> {
        let was_out_of_slots = self.views.is_out_of_slots;
        let slot = self.views.start_learner(self.now, unfit);
        if self.views.is_out_of_slots && !was_out_of_slots {
            self.out.push(Output::ClaimAgain);
        }
        slot
    }

    /// Proposes `next` to the metadata, if it is `Some`. Returns whether a view was proposed.
    pub(super) fn propose(&mut self, next: Option<View>) -> bool {
        let Some(to) = next else { return false };
        self.views.propose(to.clone());
        self.out.push(Output::ChangeView { from: self.views.view().clone(), to });
        true
    }

    /// Applies the outcome of the proposal. Returns whether the view has changed.
    pub(super) fn decide(&mut self, outcome: ViewOutcome) -> bool {
        let before = self.views.members();
        let changed = self.views.decide(self.now, outcome == ViewOutcome::Applied);
        if changed {
            let members = self.views.members();
            for slot in ((before - members) & (self.late() | self.detector.lagging())).iter() {
                self.lateness.start_probation(self.now, slot);
            }
            for slot in (members - before).iter() {
                self.lateness.on_joined(self.now, slot);
            }
            self.detector.restart(members);
        }
        self.detector.arm(self.now);
        changed
    }

    /// Records that a member or the learner has made progress.
    pub(super) fn note_progress(&mut self, slot: usize) {
        self.detector.note_progress(self.now, slot);
        self.views.note_progress(self.now, slot);
    }

    /// Handles a replica that has lost messages. A member is sealed again and its slot returned; a learner starts over.
    pub(super) fn reseal(&mut self, replica: ReplicaId) -> Option<usize> {
        self.views.mark_unreachable(self.now, replica);
        if let Some(slot) = self.views.slot(replica) {
            self.lateness.on_lost(slot);
        }
        let slot = self.views.slot_of(replica)?;
        self.views.unsynced.insert(slot);
        self.send(slot, ToMember::Seal);
        self.detector.arm(self.now);
        Some(slot)
    }

    /// Keeps a fault in a member's log for the operator.
    pub(super) fn report_fault(&mut self, fault: StopReason) {
        if self.faults.len() < MAX_MEMBERS {
            self.faults.push(fault);
        }
    }
}
