//! Keeps a replica from discarding committed entries that its shard has lost, and lets them be read out (I24).

use flexlog_protocol::{Color, Lsn, Record, ReplicaId, SeqNum};

use super::Replica;
use crate::history::{History, Recorder};
use crate::log::ShardLog;

impl Replica {
    /// Restores the leaders of the recovered log, which the store does not record.
    #[must_use]
    pub fn with_history(mut self, history: &History) -> Self {
        for term in history.terms.iter().filter(|term| term.leader != 0) {
            self.state.log.leaders.insert(term.epoch, term.leader);
        }
        if let Some(leader) = self.io.seal.newest() {
            self.state.log.note_leader(leader);
        }
        self
    }

    /// What it knows to be committed.
    #[must_use]
    pub fn history(&self) -> History {
        self.state.log.history(self.io.shard)
    }

    /// Notes the commit. Call it after each step, before a client sees the step's outputs.
    pub fn record_history(&self, recorder: &mut Recorder) {
        let log = &self.state.log;
        recorder.record((log.commit_epoch(), log.commit()), || log.history(self.io.shard));
    }

    /// Whether it has stopped because its shard lacks entries that it knows to be committed.
    #[must_use]
    pub fn has_diverged(&self) -> bool {
        self.follower.has_diverged
    }

    /// Those of a color's stored records that are neither void nor trimmed by their tags.
    #[must_use]
    pub fn visible(&self, color: Color, records: Vec<(SeqNum, Record)>) -> Vec<(SeqNum, Record)> {
        self.state.visible(color, None, records)
    }

    /// The end of the prefix that this log shares with a donor's, given that their epochs match up to `same`. If that
    /// is below the commit, the copy ends instead, with the store unchanged.
    pub(super) fn match_log(&mut self, donor: ReplicaId, theirs: &ShardLog, same: Lsn) -> Option<Lsn> {
        let log = &self.state.log;
        let common_end = same.min(log.persisted()).min(log.end_of_same_leaders(theirs));
        let commit = log.commit();
        if common_end >= commit {
            return Some(common_end);
        }
        if common_end == theirs.commit() {
            // The donor only lags. The leader will see no progress, and try again.
            self.role.end_copy_if(|_| true);
            return None;
        }
        self.follower.has_diverged = true;
        self.io.stop(format!(
            "its shard log is committed up to {commit}, but matches that of replica {donor} only up to {common_end}: \
             its store has a different history; save its records with `flexlog inspect --records`, and replace the \
             replica"
        ));
        None
    }
}
