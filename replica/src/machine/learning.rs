//! The steps of a learner that change the replica: starting a copy, truncating the log, and installing the snapshot.

use std::collections::BTreeSet;

use bytes::Bytes;
use flexlog_protocol::api::AppendRefusal;
use flexlog_protocol::peer::ToLeader;
use flexlog_protocol::{Color, Lsn, ReplicaId};

use super::Replica;
use super::role::Role;
use crate::catch_up::learner::{Learner, Snapshot};
use crate::checkpoint;
use crate::io::Io;
use crate::message::Persist;

impl Replica {
    /// The leader has this replica catch up with `donor`.
    pub(super) fn on_learn(&mut self, donor: ReplicaId, behind: Lsn) {
        if self.io.is_stopped() || donor == self.io.id {
            return;
        }
        self.puller.drop_blocked();
        self.leave();
        // The leader begins to watch no color for a learner.
        self.io.watched.clear();
        let (log, commit) = (&self.state.log, self.commit());
        if !self.is_learning() && commit >= behind && log.last().1 == commit {
            // It lacks nothing. When it is told to learn twice, the leader may take it in on its first answer, and it would drop
            // the entries that it is sent while it copies for nothing. Their records it pulls from this donor: an earlier one may have
            // lost them.
            self.puller.last_donor = Some(donor);
            self.io.send_leader(ToLeader::Learned { upto: commit });
        } else {
            self.role = Role::Learner(Learner::start(donor, behind, log, &mut self.io));
        }
    }

    /// The donor's state as of `upto` has arrived; both logs are the same up to `same`.
    pub(super) fn on_snapshot(&mut self, donor: ReplicaId, same: Lsn, upto: Lsn, bytes: Bytes) {
        let (same, commit) = (same.min(upto).min(self.state.log.persisted()), self.commit());
        if same < commit {
            return self.io.stop(format!(
                "its shard log is committed up to {commit}, but only up to {same} it is that of replica {donor}: its store is \
                 not of this history; replace the replica"
            ));
        }
        let snapshot = match checkpoint::decode(upto, &bytes) {
            Ok(state) => Snapshot { bytes, state },
            Err(error) => return self.io.stop(format!("the state of replica {donor}: {error}")),
        };
        if !self.state.truncate(same, &mut self.io) {
            // Later appends would be numbered before those that are gone (I13).
            self.drop_staged(|_| true);
        }
        // What stays is the donor's history too, which has it committed.
        self.commit_upto(same);
        if let Role::Learner(learner) = &mut self.role
            && let Some(snapshot) = learner.copy_records(snapshot, &self.state.colors, &mut self.io)
        {
            self.install(snapshot);
        }
    }

    /// Has the learner, if this is one, take a step.
    pub(super) fn learn(&mut self, step: impl FnOnce(&mut Learner, &mut Io) -> Option<Snapshot>) {
        if let Role::Learner(learner) = &mut self.role
            && let Some(snapshot) = step(learner, &mut self.io)
        {
            self.install(snapshot);
        }
    }

    /// The store has no room for copied records. Staged appends hold their segments until they have numbers, and a learner's
    /// get none before the copy ends: so it gives them up.
    pub(super) fn on_copy_refused(&mut self) {
        if self.is_learning() {
            self.drop_staged(|_| true);
        }
        self.learn(Learner::on_refused);
    }

    /// The leader counts none of a learner's staged appends.
    fn drop_staged(&mut self, is_dropped: impl Fn(Color) -> bool) {
        for token in self.state.sessions.drop_staged(is_dropped, &mut self.io) {
            self.appenders.refuse(token, AppendRefusal::NotReady, &mut self.io);
        }
    }

    /// All records that the snapshot covers are durable here: it becomes this replica's state.
    fn install(&mut self, Snapshot { bytes, state }: Snapshot) {
        let upto = state.log.commit();
        // Their clients wait for this replica's word on what it has staged.
        let closed = self.state.sessions.open.keys().filter(|id| !state.sessions.open.contains_key(id));
        closed.copied().collect::<BTreeSet<_>>().into_iter().for_each(|id| self.close_session(id));
        if upto > self.commit() {
            // The shard may have forgotten these colors meanwhile. If they are new instead, their clients send again.
            self.drop_staged(|color| state.colors.get(color).is_none());
        }
        self.state.install(state, &mut self.io);
        self.io.persist(Persist::Checkpoint { upto, state: bytes });
        self.io.watched.clear();
        self.follower.await_commit(upto);
        self.puller.cancel(None);
        // Those that are numbered by now it acknowledges as a member of the next view.
        self.donor.pulled.retain(|token| self.state.sessions.slot(*token).is_some_and(|slot| !slot.is_numbered()));
    }

    /// A checkpoint is durable: if it is the copied one, the leader may send what follows.
    pub(super) fn on_checkpoint_durable(&mut self, upto: Lsn) {
        if self.role.copied_upto() == Some(upto) {
            self.puller.last_donor = self.role.learner().map(Learner::donor);
            self.role = Role::Outside;
            self.follower.is_synced = false;
            self.io.send_leader(ToLeader::Learned { upto });
            self.send_snapshots();
        }
    }
}
