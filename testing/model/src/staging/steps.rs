//! What each step of the staging model does.

use super::state::State;
use super::{Action, Staging};
use crate::fault::Fault;
use crate::words::Set;

impl Staging {
    pub(super) fn step(&self, state: &mut State, action: Action) {
        match action {
            Action::Send { member, seq } => {
                let replica = state.replicas[member];
                let overtakes = !replica.refused.and(Set::below(seq)).is_empty();
                answer(state, member, seq, replica.held().has(seq) || !overtakes);
            }
            Action::Refuse { member, seq } => {
                state.failures += 1;
                answer(state, member, seq, false);
            }
            Action::Report { member, seq } => state.reported[member] = state.reported[member].with(seq),
            Action::Resync { member } => {
                let kept = if self.has(Fault::DroppedCopyCounted) { state.reported[member] } else { Set::default() };
                state.reported[member] = state.replicas[member].staged.or(kept);
                state.unsynced = state.unsynced.without(member);
            }
            Action::Pull { member, seq } => state.replicas[member].stage(seq),
            Action::Assign { seq } if seq == state.log => state.log += 1,
            Action::Assign { .. } => state.is_reordered = true,
            Action::Accept { member } => {
                let replica = &mut state.replicas[member];
                replica.log += 1;
                replica.staged = replica.staged.at_least(replica.log);
            }
            Action::Restart { member, kept } => restart(state, member, kept),
            Action::Lose { member } => {
                restart(state, member, 0);
                state.replicas[member].log -= 1;
                if state.replicas[member].log < state.commit {
                    state.view = state.view.without(member);
                }
            }
            Action::Leave { member } => {
                state.failures += 1;
                state.view = state.view.without(member);
            }
            Action::Rejoin { member, keeps } => self.rejoin(state, member, keeps),
            Action::Failover | Action::Reclaim => {
                state.failures += u8::from(action == Action::Failover);
                state.log = state.longest_log();
                state.reported = state.replicas.map(|replica| replica.staged);
                state.unsynced = Set::default();
            }
        }
    }

    fn rejoin(&self, state: &mut State, member: usize, keeps: bool) {
        state.view = state.view.with(member);
        let replica = &mut state.replicas[member];
        let unnumbered = replica.held().at_least(state.log);
        replica.log = state.log;
        replica.refused = replica.refused.at_least(state.log);
        replica.staged = match self.fault {
            _ if keeps => unnumbered,
            Some(Fault::OnlyTruncatedDropped) => replica.staged.and(unnumbered),
            _ => Set::default(),
        };

        let dropped = unnumbered.minus(replica.staged);
        if !self.has(Fault::DroppedUnmarked) {
            replica.refused = replica.refused.or(dropped);
        }

        // The client must resend those of the dropped appends that this connection has delivered.
        let lane = &mut state.lanes[member];
        let awaited = dropped.and(Set::below(lane.unsent)).minus(lane.refused);
        if self.has(Fault::DroppedAsRefused) {
            lane.refused = lane.refused.or(awaited);
        } else if !awaited.is_empty() && !self.has(Fault::DroppedInSilence) {
            state.disconnect(member);
        }
    }
}

/// A refusal reaches the client at once.
fn answer(state: &mut State, member: usize, seq: usize, is_accepted: bool) {
    let replica = &mut state.replicas[member];
    let lane = &mut state.lanes[member];
    lane.unsent = lane.unsent.max(seq + 1);
    if is_accepted {
        replica.stage(seq);
        lane.refused = lane.refused.without(seq);
    } else {
        replica.refused = replica.refused.with(seq);
        lane.refused = lane.refused.with(seq);
    }
}

fn restart(state: &mut State, member: usize, kept: usize) {
    state.failures += 1;
    state.unsynced = state.unsynced.with(member);
    state.disconnect(member);
    let replica = &mut state.replicas[member];
    replica.staged = replica.staged.and(Set::below(kept));
    replica.refused = Set::default();
}
