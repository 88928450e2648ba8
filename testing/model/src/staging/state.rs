//! The state of the staging model. Seqs count from 0. While I13 holds, entry n numbers seq n, so a log is its length.

use crate::words::Set;

pub(super) const REPLICAS: usize = 3;

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct State {
    pub(super) view: Set,
    /// The leader's log.
    pub(super) log: usize,
    /// The client sends no append below this any more.
    pub(super) commit: usize,
    /// For each member, the seqs that the leader counts it as having.
    pub(super) reported: [Set; REPLICAS],
    /// The members whose restart the leader has not handled yet.
    pub(super) unsynced: Set,
    pub(super) replicas: [Replica; REPLICAS],
    pub(super) lanes: [Lane; REPLICAS],
    /// The seqs that were sent over a lost connection. Refusals prove nothing about them.
    pub(super) sent_earlier: Set,
    pub(super) failures: u8,
    /// The leader has numbered an append before an earlier one.
    pub(super) is_reordered: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct Replica {
    pub(super) log: usize,
    /// The seqs that it has without an entry.
    pub(super) staged: Set,
    /// The seqs that it has refused or dropped. It accepts no later one from the client.
    pub(super) refused: Set,
}

/// The client's current connection to a replica.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct Lane {
    pub(super) unsent: usize,
    /// The seqs whose last answer is a refusal.
    pub(super) refused: Set,
}

impl Replica {
    pub(super) fn held(self) -> Set {
        self.staged.or(Set::below(self.log))
    }

    pub(super) fn stage(&mut self, seq: usize) {
        self.staged = self.staged.with(seq).at_least(self.log);
        self.refused = self.refused.without(seq);
    }
}

impl State {
    /// The members that the leader counts as having an append.
    pub(super) fn holders(&self, seq: usize) -> Set {
        self.view.iter().filter(|member| self.reported[*member].has(seq)).fold(Set::default(), Set::with)
    }

    /// Whether a member really has it.
    pub(super) fn is_held(&self, seq: usize) -> bool {
        self.view.iter().any(|member| self.replicas[member].held().has(seq))
    }

    pub(super) fn longest_log(&self) -> usize {
        self.view.iter().map(|member| self.replicas[member].log).max().unwrap_or_default()
    }

    pub(super) fn disconnect(&mut self, member: usize) {
        let lane = std::mem::take(&mut self.lanes[member]);
        self.sent_earlier = self.sent_earlier.or(Set::below(lane.unsent));
    }

    /// Commits what all members have. The leader and the client forget those appends, and the low mark passes them.
    pub(super) fn advance_commit(&mut self) {
        let commit = self.view.iter().map(|member| self.replicas[member].log).min().unwrap_or_default();
        self.commit = commit;
        self.sent_earlier = self.sent_earlier.at_least(commit);
        self.unsynced = self.unsynced.and(self.view);
        for (member, lane) in self.lanes.iter_mut().enumerate() {
            *lane = Lane { unsent: lane.unsent.max(commit), refused: lane.refused.at_least(commit) };
            self.replicas[member].refused = self.replicas[member].refused.at_least(commit);
            let reported = &mut self.reported[member];
            *reported = if self.view.has(member) { reported.at_least(commit) } else { Set::default() };
        }
    }
}
