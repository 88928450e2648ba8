//! The leader: numbers tokens in order, closes the session, and is replaced.

use super::Sessions;
use super::state::{Entry, Identity, SEQS, State};
use crate::fault::Fault;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Step {
    /// Numbers a token on the report of one member. The other's report may be late, so it may differ.
    Assign {
        seq: u8,
        digest: Identity,
    },
    Close,
    /// A new leader recovers so many entries. A member with more was left out, and returns with its log truncated.
    Failover {
        length: u8,
    },
}

impl Sessions {
    pub(super) fn leader_steps(&self, state: &State, mut offer: impl FnMut(Step)) {
        if state.log.is_empty() {
            return;
        }
        if state.failovers < self.bounds.failovers {
            for member in &state.members {
                offer(Step::Failover { length: member.accepted });
            }
        }
        let copies = |seq: usize| state.members.map(|member| member.slots[seq].copy);
        let is_open = !state.log.contains(&Entry::Close);
        let first_unnumbered = (0..SEQS).rfind(|seq| state.number(*seq).is_some()).map_or(0, |seq| seq + 1);
        let next = (first_unnumbered..SEQS).find(|seq| copies(*seq) != [None, None]);
        if let Some(seq) = next
            && (is_open || self.has(Fault::NumberedAfterClosing))
            && (copies(seq)[0] == copies(seq)[1] || !self.has(Fault::DroppedWithoutDigests))
        {
            for digest in copies(seq).into_iter().flatten() {
                offer(Step::Assign { seq: seq as u8, digest });
            }
        }
        let has_conflict = (0..SEQS).any(|seq| matches!(copies(seq), [Some(one), Some(other)] if one != other));
        if is_open && (state.is_closing || has_conflict || self.bounds.expires) {
            offer(Step::Close);
        }
    }
}

pub(super) fn step(state: &mut State, step: Step) {
    match step {
        Step::Assign { seq, digest } => state.log.push(Entry::Assign { seq, digest: Some(digest) }),
        Step::Close => state.log.push(Entry::Close),
        Step::Failover { length } => {
            state.failovers += 1;
            state.is_closing = false;
            state.log.truncate(length.into());
            for entry in &mut state.log {
                if let Entry::Assign { digest, .. } = entry {
                    *digest = None;
                }
            }
            for member in &mut state.members {
                member.accepted = member.accepted.min(length);
            }
        }
    }
}
