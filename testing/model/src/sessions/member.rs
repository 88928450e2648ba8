//! A member: tells retries from the appends of clones, checks its copies against the entries, and restarts.

use super::Sessions;
use super::state::{CLIENTS, Entry, Identity, Memory, Phase, SEQS, Slot, State};
use crate::fault::Fault;
use crate::words::Set;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Step {
    /// Accepts the leader's next entry, if it can get the right records.
    Accept,
    /// Learns that the closing has committed.
    Close,
    Evict,
    /// Recovers an identity from the stored records.
    ReadBack {
        seq: usize,
    },
    Restart(Recovery),
    /// Drops its unnumbered appends and closes its connections, as a learner does. It counts as a restart.
    DropStaged,
}

/// What a restart finds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Recovery {
    /// A current checkpoint, with the identities and the low mark.
    Checkpoint,
    /// Only the log and the records.
    Log,
    /// Likewise, but the unnumbered records are dropped.
    NumberedOnly,
}

/// A member's reaction to an append.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Answer {
    /// The connection gets the number, once there is one.
    Accepted,
    /// `NotReady`, `Busy` or `SessionShared`.
    Refused,
    NotStored,
    Expired,
}

impl Sessions {
    pub(super) fn member_steps(&self, state: &State, index: usize, mut offer: impl FnMut(Step)) {
        let member = &state.members[index];
        if usize::from(member.accepted) < state.log.len() {
            offer(Step::Accept);
        }
        let fence = if self.has(Fault::ClosedBeforeCommit) { member.accepted } else { state.commit() };
        match member.phase {
            Phase::Open | Phase::Closing if state.is_closed_within(fence) => offer(Step::Close),
            Phase::Closed if self.bounds.expires => offer(Step::Evict),
            _ => {}
        }
        for seq in (0..SEQS).filter(|seq| member.slots[*seq].memory == Memory::NumberOnly) {
            offer(Step::ReadBack { seq });
        }
        if state.restarts < self.bounds.restarts {
            offer(Step::DropStaged);
            for recovery in [Recovery::Checkpoint, Recovery::Log, Recovery::NumberedOnly] {
                offer(Step::Restart(recovery));
            }
        }
    }

    pub(super) fn step_member(&self, state: &mut State, index: usize, step: Step) {
        match step {
            Step::Accept => self.accept(state, index),
            Step::Close => state.members[index].phase = Phase::Closed,
            Step::Evict => state.members[index].phase = Phase::Evicted,
            Step::ReadBack { seq } => state.members[index].slots[seq].memory = Memory::Complete,
            Step::Restart(recovery) => restart(state, index, recovery),
            Step::DropStaged => drop_staged(state, index),
        }
    }

    fn accept(&self, state: &mut State, index: usize) {
        if let Entry::Assign { seq, digest } = state.log[usize::from(state.members[index].accepted)] {
            let seq = usize::from(seq);
            let Some(copy) = self.checked_copy(state, index, seq, digest) else { return };
            let slot = &mut state.members[index].slots[seq];
            if slot.copy != Some(copy) && !self.has(Fault::SenderOfReplacedCopy) {
                slot.senders = Set::default();
            }
            // The sender that gave this token up may not be the one whose append is numbered now.
            if slot.is_forgotten() && !self.has(Fault::ForgottenBeforeNumbered) {
                slot.memory = Memory::Forgotten;
            }
            slot.copy = Some(copy);
        }
        state.members[index].accepted += 1;
    }

    /// The records with which a member may accept an entry: its own, or its peer's.
    fn checked_copy(&self, state: &State, index: usize, seq: usize, digest: Option<Identity>) -> Option<Identity> {
        let peer = 1 - index;
        let own = state.members[index].slots[seq].copy;
        let pulled = state.members[peer].slots[seq].copy;
        match digest {
            Some(_) if self.has(Fault::DigestIgnored) || self.has(Fault::DroppedWithoutDigests) => own.or(pulled),
            None if self.has(Fault::UncheckedCopyKept) => own.or(pulled),
            Some(_) if own == digest || pulled == digest => digest,
            None if state.is_numbered_at(peer, seq) => pulled,
            _ => None,
        }
    }

    pub(super) fn on_append(&self, state: &mut State, index: usize, client: usize, seq: usize) -> Answer {
        if state.members[index].accepted == 0 {
            let is_lost = state.log.is_empty() || self.has(Fault::LateOpeningTakenForLost);
            return if is_lost { Answer::NotStored } else { Answer::Refused };
        }
        let identity = self.identity(client, seq);
        let answer = match state.members[index].phase {
            Phase::Open | Phase::Closing => self.admit(state, index, seq, identity),
            Phase::Closed => self.final_outcome(state, index, seq, identity),
            Phase::Evicted if self.has(Fault::EvictedTakenForNotStored) => Answer::NotStored,
            Phase::Evicted => Answer::Expired,
        };
        if answer == Answer::Accepted {
            let slot = &mut state.members[index].slots[seq];
            slot.senders = slot.senders.with(client);
        }
        answer
    }

    fn admit(&self, state: &mut State, index: usize, seq: usize, identity: Identity) -> Answer {
        let member = &mut state.members[index];
        let is_reading_back = member.slots.iter().any(|slot| slot.memory == Memory::NumberOnly);
        let slot = &mut member.slots[seq];
        match (slot.memory, slot.copy) {
            (Memory::NumberOnly, _) if self.has(Fault::LostIdentityMatches) => Answer::Accepted,
            (Memory::NumberOnly, _) => Answer::Refused,
            (Memory::Complete, Some(copy)) if copy == identity || self.has(Fault::IdentityIgnored) => Answer::Accepted,
            (Memory::Complete, None) if is_reading_back => Answer::Refused,
            (Memory::Complete, None) if member.phase == Phase::Open => {
                slot.copy = Some(identity);
                Answer::Accepted
            }
            _ => {
                member.phase = Phase::Closing;
                state.is_closing = true;
                if self.has(Fault::SharedTakenForNotStored) { Answer::NotStored } else { Answer::Refused }
            }
        }
    }

    fn final_outcome(&self, state: &State, index: usize, seq: usize, identity: Identity) -> Answer {
        let slot = state.members[index].slots[seq];
        match slot.memory {
            Memory::Complete if state.is_numbered_at(index, seq) && slot.copy == Some(identity) => Answer::Accepted,
            Memory::Complete | Memory::ForgottenBySender => Answer::NotStored,
            Memory::NumberOnly if self.has(Fault::LostIdentityDiffers) => Answer::NotStored,
            Memory::NumberOnly | Memory::Forgotten => Answer::Expired,
        }
    }

    /// Handles a client's low mark for one token below it.
    pub(super) fn forget(&self, slot: &mut Slot, client: usize) {
        if !slot.is_forgotten() {
            let is_sender = slot.senders.has(client) || self.has(Fault::AnyLowMarkTrusted);
            slot.memory = if is_sender { Memory::ForgottenBySender } else { Memory::Forgotten };
            slot.senders = Set::default();
        }
    }
}

fn drop_staged(state: &mut State, index: usize) {
    interrupt(state, index);
    for seq in 0..SEQS {
        if !state.is_numbered_at(index, seq) {
            let slot = &mut state.members[index].slots[seq];
            slot.copy = None;
            if slot.memory == Memory::NumberOnly {
                slot.memory = Memory::Complete;
            }
        }
    }
}

/// Uses up a restart, and ends the member's connections.
fn interrupt(state: &mut State, index: usize) {
    state.restarts += 1;
    for client in 0..CLIENTS {
        state.disconnect(client, index);
    }
}

fn restart(state: &mut State, index: usize, recovery: Recovery) {
    interrupt(state, index);
    for seq in 0..SEQS {
        let is_numbered = state.is_numbered_at(index, seq);
        let slot = &mut state.members[index].slots[seq];
        match recovery {
            Recovery::Checkpoint if slot.is_forgotten() => slot.memory = Memory::Forgotten,
            Recovery::Checkpoint => {}
            _ if is_numbered => slot.memory = Memory::NumberOnly,
            Recovery::Log => slot.memory = Memory::Complete,
            Recovery::NumberedOnly => *slot = Slot::default(),
        }
    }
    let member = &mut state.members[index];
    member.phase = match member.phase {
        Phase::Open | Phase::Closing => Phase::Open,
        Phase::Closed | Phase::Evicted => Phase::Evicted,
    };
}
