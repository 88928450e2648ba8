//! The steps of a learner that change the replica: starting a copy, truncating the log, and installing the snapshot.

use flexlog_planted::planted_bug;
use flexlog_protocol::journal::JournalReady;
use flexlog_protocol::peer::{PeerMessage, ToLeader};
use flexlog_protocol::refill::RefillMessage;
use flexlog_protocol::{Incarnation, Lsn, ReplicaId, mark};

use super::Replica;
use super::role::Role;
use crate::Output;
use crate::catch_up::learner::{Learner, Snapshot};
use crate::checkpoint::{Decoded, Journal, Tables};
use crate::io::Io;

impl Replica {
    /// Handles the leader's instruction to catch up from `donor`.
    pub(super) fn on_learn(&mut self, donor: ReplicaId, min_commit: Lsn) {
        if self.io.is_stopped() || donor == self.io.id {
            return;
        }
        self.puller.reset();
        self.rewrite_at = None;
        self.donor.pin.release();
        self.leave_view();
        self.appenders.drop_all(&mut self.state, &mut self.io);
        self.donor.pulled.clear();
        // The leader does not start watching colors for a learner.
        self.io.watched.clear();
        self.state.tags.merge_all();
        let log = &self.state.log;
        let commit = self.commit();
        // A log of earlier leaders may be long enough and yet differ, if the other replicas were rolled back.
        let is_compared =
            |leader: Incarnation| leader.epoch <= log.commit_epoch() || self.follower.copied_under == Some(leader);
        let is_prefix = commit == Lsn(0) || self.io.seal.leader().is_some_and(is_compared);
        let is_intact = !self.state.tags.is_damaged();
        if !self.is_learning() && is_intact && is_prefix && commit >= min_commit && log.last().1 == commit {
            mark!("a learner lacks nothing");
            // Nothing is missing. If `Learn` arrives twice, the leader may admit the replica on its first answer, and a
            // needless copy would drop the entries sent meanwhile. Their records are pulled from this donor, since an
            // earlier one may have lost them.
            self.puller.last_donor = Some(donor);
            self.io.send_leader(ToLeader::Learned { upto: commit });
        } else {
            mark!("a copy begins");
            let base = (is_intact && self.journal.has_colors()).then(|| Tables::of(&self.state));
            self.role = Role::Learner(Learner::start(donor, min_commit, log, base, &mut self.io));
        }
    }

    /// Handles the donor's snapshot as of `upto`. The two logs are identical up to `common_end`.
    pub(super) fn on_snapshot(&mut self, donor: ReplicaId, common_end: Lsn, upto: Lsn, decoded: Decoded) {
        let Decoded { state, changes, .. } = decoded;
        let Some(common_end) = self.match_log(donor, &state.log, common_end.min(upto)) else { return };
        let snapshot = Snapshot { state, changes, journal: Journal::default() };
        self.state.truncate(common_end, &mut self.io);
        // The remaining entries are also in the donor's log, where they are committed.
        self.commit_upto(common_end);
        if self.state.begin_copy(&snapshot.state) && self.may_write_checkpoint() {
            self.write_checkpoint();
        }
        if let Role::Learner(learner) = &mut self.role
            && let Some(snapshot) = learner.copy_records(snapshot, &self.state, &mut self.io)
        {
            self.on_records_copied(snapshot);
        }
    }

    /// Whether the replica is a learner that waits for this refill.
    #[must_use]
    pub fn awaits_refill(&self, donor: ReplicaId, copy: u64) -> bool {
        self.role.learner().is_some_and(|learner| learner.expects(donor, copy) && learner.is_refilling())
    }

    pub(super) fn on_refill(&mut self, from: ReplicaId, copy: u64, message: RefillMessage) {
        match message {
            RefillMessage::Offer => {
                if let Role::Learner(learner) = &mut self.role {
                    learner.may_refill |= learner.expects(from, copy);
                }
            }
            // After a restart the store may lack records of the snapshot, and must not call any range complete.
            RefillMessage::Start { upto, .. } if self.commit() < upto => {
                let why = format!("replica {} does not know that entry {upto} is committed", self.io.id);
                self.io.send_peer(from, PeerMessage::CannotCopy { copy, why, damaged: false });
            }
            RefillMessage::Chunk(_) | RefillMessage::End if !self.awaits_refill(from, copy) => {}
            message => self.io.out.push(Output::Refill { from, copy, message }),
        }
    }

    /// Runs a step of the learner, if the replica is one.
    pub(super) fn step_learner(&mut self, step: impl FnOnce(&mut Learner, &mut Io) -> Option<Snapshot>) {
        if let Role::Learner(learner) = &mut self.role
            && let Some(snapshot) = step(learner, &mut self.io)
        {
            self.on_records_copied(snapshot);
        }
    }

    /// Called when the store has no space for copied records. The donor's trims and removals then cannot wait for the
    /// end of the copy, and the replica stays outside the view until it joins, even after a restart.
    pub(super) fn on_copy_refused(&mut self) {
        let Role::Learner(learner) = &mut self.role else { return };
        let (trims, removals) = learner.take_discards(&self.state);
        planted_bug!(FullLearnerIgnoresTrims => let trims = Vec::new());
        if !(trims.is_empty() && removals.is_empty()) && self.may_write_checkpoint() {
            mark!("a learner trims ahead");
            // Reads would skip the records that this log has not trimmed.
            self.state.log.forget_view();
            self.io.out.extend(trims);
            self.write_checkpoint();
            // The store applies these once all earlier writes are durable.
            self.io.out.extend(removals);
        }
        self.step_learner(Learner::on_refused);
    }

    fn on_records_copied(&mut self, mut snapshot: Snapshot) {
        if let Some(changes) = snapshot.changes.take() {
            self.journal.continue_for(&mut self.state, &mut snapshot.state, changes, &mut self.io);
            snapshot.journal = std::mem::take(&mut self.journal);
            return self.install(snapshot);
        }
        snapshot.journal = self.journal.successor();
        match &mut self.role {
            Role::Learner(learner) if snapshot.journal.wants_rewrite(&snapshot.state) => {
                mark!("a learner saves a tag journal");
                learner.start_saving(snapshot)
            }
            _ => self.install(snapshot),
        }
    }

    pub(super) fn save_snapshot_tags(&mut self, store: JournalReady) {
        if let Role::Learner(learner) = &mut self.role
            && let Some(snapshot) = learner.save(store, &mut self.io)
        {
            self.install(snapshot);
        }
    }

    /// Makes the snapshot this replica's state. All records that it covers are durable here.
    fn install(&mut self, Snapshot { mut state, mut journal, .. }: Snapshot) {
        mark!("a snapshot is installed");
        let upto = state.log.commit();
        for id in self.state.sessions.open.keys().filter(|id| !state.sessions.open.contains_key(id)) {
            self.appenders.on_session_closed(*id, &[], &mut self.io);
        }
        self.appenders.forgotten.events += 1;
        if self.journal.may_have_colors() {
            journal.allow_colors();
        }
        self.journal = journal;
        state.copied = self.state.copied_after(upto).collect();
        let checkpoint = self.journal.checkpoint(&mut state, &mut self.io);
        self.state.install(state, &mut self.io);
        self.io.persist(checkpoint);
        // Only that checkpoint says that these records may be missing.
        self.io.out.extend(self.state.packed_holes());
        self.io.watched.clear();
        self.follower.await_commit(upto);
    }

    /// Ends the copy if the durable checkpoint is the copied one, so that the leader sends the following entries.
    pub(super) fn on_checkpoint_durable(&mut self, upto: Lsn) {
        if self.ends_copy_at(upto) {
            mark!("a copy is durable");
            self.puller.last_donor = self.role.learner().map(Learner::donor);
            self.role = Role::Outside;
            self.follower.is_synced = false;
            self.follower.copied_under = self.io.seal.leader();
            self.io.send_leader(ToLeader::Learned { upto });
            self.send_snapshots();
        }
    }
}
