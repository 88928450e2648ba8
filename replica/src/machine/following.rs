//! Follows the shard leader: handles the seal, sends the report, processes the leader's messages and acknowledges
//! writes.

use std::sync::Arc;

use flexlog_protocol::api::Failure;
use flexlog_protocol::peer::{LeaderEnvelope, SealReport, ToLeader, ToMember};
use flexlog_protocol::{Body, Color, Entry, Epoch, Incarnation, Lsn, Position, ReplicaId, Token, mark};

use super::Replica;
use crate::Output;
use crate::appenders::Acknowledgements;
use crate::catch_up::learner::Learner;
use crate::io::{NO_QUERY, Seal};
use crate::message::Persist;
use crate::session::SlotState;
use crate::state::runs_of;
use crate::writes::Write;

impl Replica {
    pub(super) fn on_leader(&mut self, leader: Incarnation, message: ToMember) {
        match message {
            ToMember::Seal => self.on_seal(leader),
            ToMember::CompareTimes => {
                if self.io.leader_with_times.is_none_or(|known| known.epoch < leader.epoch) {
                    self.io.leader_with_times = Some(leader);
                }
            }
            // Messages from an old incarnation are ignored (I9), and a new one must seal first.
            _ if self.io.seal != Seal::Following(leader) => {}
            // These were sent before `Learn`. The leader will send the entries that follow the copy.
            ToMember::Entries { .. } | ToMember::Complete { .. } if self.is_learning() => {}
            // The donor's state has entries of a newer leader, so this leader cannot commit anything.
            ToMember::Entries { .. } if leader.epoch < self.state.log.last().0 => {}
            ToMember::Entries { entries, commit } => {
                if leader.epoch > self.state.log.last().0 {
                    self.state.log.note_leader(leader);
                }
                self.on_entries(&entries, commit);
            }
            ToMember::Complete { token, from } => self.on_complete(token, from),
            ToMember::Confirm { round } => _ = self.io.send_leader(ToLeader::Confirmed { round }),
            ToMember::Tail { ask: id, tail, after } => {
                let Some(color) = self.readers.queries.set_tail(id, tail, after) else { return };
                let stable = self.stable(color);
                self.adopt_tail(id);
                if self.stable(color) > stable {
                    self.wake(color);
                } else {
                    self.reads().recheck(id);
                }
                // The client's own deadline applies from now on, and may have passed.
                if self.readers.queries.expired(self.io.now).is_some() {
                    self.tick();
                }
            }
            ToMember::Conflict { token } => self.state.sessions.request_close(token.session, &mut self.io),
            ToMember::Notice(notice) => self.on_notice(notice),
            ToMember::Stable { upto, commit } => {
                self.follower.on_commit(commit);
                self.follower.on_stable(upto);
                self.settle_wide_colors();
            }
            ToMember::Refused(command) => self.exports.on_outcome(&command, None, &mut self.io),
            ToMember::ReleaseOutcome { ask, is_written, last } => self.releases.on_outcome(ask, is_written, last),
            ToMember::AskEnds(colors) => self.send_ends(colors),
            ToMember::Learn { from, behind } => self.on_learn(from, behind),
            ToMember::SessionRefused { nonce } => {
                self.appenders.openings.finish(nonce, &Err(Failure::TooManySessions), &mut self.io);
            }
        }
    }

    fn on_entries(&mut self, entries: &[Arc<Entry>], commit: Lsn) {
        if !self.follower.is_synced && entries.first().is_some_and(|first| first.lsn > self.state.log.last().1.next()) {
            mark!("entries race with a restart");
            // These entries raced with the report of a restarted process, which the leader will also answer.
            return;
        }
        self.follower.is_synced |= !entries.is_empty();
        self.follower.is_accepted = true;
        if self.io.is_stopped() && !entries.is_empty() {
            return;
        }
        self.puller.on_entries(entries, commit, &mut self.state, &mut self.io);
        for entry in entries {
            if let Body::OpenSession { nonce } = entry.body {
                self.appenders.openings.on_entry(nonce, &self.state, &mut self.io);
            }
        }
        self.follower.on_commit(commit);
        self.commit_upto(commit);
    }

    /// Whether any subscription or query waits here.
    #[must_use]
    pub fn has_readers(&self) -> bool {
        self.readers.colors().next().is_some()
    }

    /// Requests a tail if a reader waits for an entry to commit: a tail query reaches the leader and every member.
    pub(super) fn ask_for_commit(&mut self) {
        self.readers.subscriptions.on_numbered(&self.state);
        let mut colors = self.state.log.uncommitted().flat_map(|entry| runs_of(entry)).map(|run| run.color);
        let mut awaited = colors.find(|color| self.readers.need_commit_of(*color));
        if awaited.is_none() && self.puller.is_blocked() {
            mark!("readers wait for a blocked entry");
            // The entry has overtaken its records, so its tags are unknown.
            awaited = self.readers.colors().next();
        }
        if let Some(color) = awaited {
            self.io.send_leader(ToLeader::TailAsk { ask: NO_QUERY, color });
        }
    }

    /// Pulls or reports an append that `peer` has, and for which the leader has no report from this member.
    fn on_complete(&mut self, token: Token, peer: ReplicaId) {
        match self.state.sessions.slot(token) {
            Some(slot) if slot.is_numbered() => {}
            Some(slot) if slot.is_staged() => {
                self.report_buffered();
                self.state.report_staged(vec![slot.report(token, self.io.compares_times)], &mut self.io);
            }
            // The store may still refuse it.
            Some(_) => self.puller.expect(token),
            // The leader asks again if it does not come.
            None if self.puller.is_arriving(token, &self.state.sessions, self.io.now) => {
                mark!("a pull waits for the client");
                self.puller.expect(token);
            }
            None => {
                self.puller.end_grace(&self.state, &mut self.io);
                self.puller.expect(token);
                self.puller.in_flight.pull(peer, token, &mut self.io);
            }
        }
    }

    /// Called when `peer` lacks records that an entry waits for. If they are trimmed, a replica that is catching up
    /// reports again, and the leader starts a new copy.
    ///
    /// Otherwise the next member is asked after a delay. If no member has the records, immediate retries would keep all
    /// of them busy until the leader intervenes.
    pub(super) fn on_pull_unavailable(&mut self, peer: ReplicaId) {
        if self.puller.are_trimmed(peer, &self.state, &mut self.io) && !self.role.is_member() {
            mark!("a learner lacks trimmed records");
            self.puller.reset();
            if let Seal::Following(leader) = self.io.seal {
                self.send_seal_report(leader);
            }
        }
    }

    fn on_seal(&mut self, leader: Incarnation) {
        let is_outdated = |newest: Incarnation| {
            newest.epoch > leader.epoch || (newest.epoch == leader.epoch && newest.uuid != leader.uuid)
        };
        match self.io.seal {
            _ if self.io.is_stopped() => {}
            Seal::Sealing(newest) | Seal::Following(newest) if is_outdated(newest) => {
                mark!("an outdated leader seals");
                if self.follower.rejected.is_none_or(|older| older.epoch <= leader.epoch) {
                    self.follower.rejected = Some(leader);
                }
                self.reject_seal(leader, newest);
            }
            Seal::Following(same) if same == leader && !self.has_unreported_entries(leader) => {
                self.send_seal_report(leader)
            }
            Seal::Sealing(same) if same == leader && self.io.writes.contains(Write::Fence(leader)) => {}
            _ => {
                self.io.seal = Seal::Sealing(leader);
                self.follower.rejected = None;
                self.role.end_copy_if(|_| true);
                self.io.compares_times = self.io.leader_with_times.is_some_and(|it| it.epoch >= leader.epoch);
                self.io.reporting = None;
                self.puller.reset();
                self.io.persist(Persist::Fence(leader));
            }
        }
    }

    /// Whether entries of earlier leaders are blocked or not yet durable. A report would omit them, and a leader that
    /// has lost their donor may then write other entries in their place.
    fn has_unreported_entries(&self, leader: Incarnation) -> bool {
        let log = &self.state.log;
        let is_behind = self.puller.is_blocked() || log.durable_end() < log.last();
        is_behind && log.last().0 < leader.epoch && !self.is_learning()
    }

    /// Tells a leader that this member follows a newer one, with an empty report in the newer epoch. If both have the
    /// same epoch, only a later epoch can replace either, so the report has the next one.
    fn reject_seal(&mut self, leader: Incarnation, newest: Incarnation) {
        let (epoch, lsn) = self.state.log.last();
        let increment = u32::from(newest.epoch == leader.epoch);
        let report = SealReport {
            last: (epoch.max(Epoch(newest.epoch.0.saturating_add(increment))), lsn),
            commit: self.commit(),
            view: None,
            entries: Vec::new(),
            staged: Vec::new(),
            colors: Vec::new(),
            sessions: Vec::new(),
            phases: Vec::new(),
        };
        self.io.out.push(Output::ToLeader(LeaderEnvelope { leader, message: ToLeader::Sealed(Box::new(report)) }));
    }

    /// Repeats the answer to a seal: the new process at `position` may have sealed this member already, and the answer
    /// may be lost.
    pub(super) fn on_leader_replaced(&mut self, position: Position) {
        if let Some(leader) = self.io.seal.leader().filter(|it| it.position == position && !self.io.is_stopped()) {
            self.send_seal_report(leader);
        }
        let rejected = self.follower.rejected.filter(|leader| leader.position == position);
        if let Some((leader, newest)) = rejected.zip(self.io.seal.newest()) {
            mark!("a rejected leader reconnects");
            self.reject_seal(leader, newest);
        }
    }

    /// Sends the seal report to a leader whose fence is durable.
    fn send_seal_report(&mut self, leader: Incarnation) {
        let is_learning = self.is_learning();
        let Self { state, follower, io, .. } = self;
        if std::mem::replace(&mut io.seal, Seal::Following(leader)) != Seal::Following(leader) {
            state.sessions.drop_overtaken(follower.reported_to.replace(leader) != Some(leader), io);
        }
        follower.is_synced = false;
        // Numbers settled under an earlier leader are in the log, but this leader may still have to announce their
        // commit.
        follower.await_commit(state.log.last().1);
        // A repeated report must not include entries that are not durable yet: they are acknowledged once they are
        // durable. A learner reports an empty log.
        let last = if is_learning { (Epoch(0), Lsn(0)) } else { state.log.durable_end() };
        let staged = state.sessions.staged(io);
        let (colors, phases) = self.reported_colors(&staged);
        let Self { state, io, .. } = self;
        let report = SealReport {
            last,
            commit: state.log.commit(),
            view: state.log.view().cloned(),
            entries: state.log.uncommitted().take_while(|entry| entry.lsn <= last.1).cloned().collect(),
            staged,
            colors,
            sessions: state.sessions.committed(state.log.commit()).into_iter().map(|(id, _)| id).collect(),
            phases,
        };
        let placements: Vec<ToLeader> =
            report.staged.iter().filter_map(|staged| state.placement_report(*staged)).collect();
        let mut in_use: Vec<Color> = report.staged.iter().map(|staged| staged.color).collect();
        in_use.extend(self.readers.colors());
        in_use.sort_unstable();
        if let Some(offer) = io.budget.as_ref().map(|budget| budget.offer) {
            io.send_leader(ToLeader::Offer(offer));
        }
        io.send_leader(ToLeader::Sealed(Box::new(report)));
        placements.into_iter().for_each(|message| _ = io.send_leader(message));
        // Resend all requests that an earlier leader left unanswered.
        io.watched.clear();
        in_use.into_iter().for_each(|color| io.watch(&state.colors, color));
        self.appenders.openings.resend(io);
        self.exports.resend(io);
        self.releases.restart();
        self.removals.resend();
        self.reads().resend();
    }

    pub(super) fn on_durable(&mut self, upto: u64) {
        let mut staged = Vec::new();
        let mut acked = None;
        let mut answers = Acknowledgements::default();
        let mut has_copied = false;
        let mut checkpoint = None;
        while let Some((write, is_reported)) = self.io.writes.pop_durable(upto) {
            match write {
                Write::Stage(token) => {
                    self.puller.on_staged(token);
                    let Some(before) = self.state.sessions.on_staged(token) else { continue };
                    if before.state == SlotState::Staging || before.state == SlotState::Buffered && !is_reported {
                        staged.push(before.report(token, self.io.compares_times));
                    }
                }
                Write::Entry(lsn) => {
                    self.state.log.mark_persisted(lsn);
                    acked = Some(lsn);
                    answers.add(lsn, &self.appenders, &self.state, &self.io);
                }
                Write::Fence(leader) => {
                    // The report covers everything up to here.
                    staged.clear();
                    acked = None;
                    if self.io.seal.newest() == Some(leader) {
                        self.send_seal_report(leader);
                    }
                }
                Write::Copy => has_copied = true,
                Write::Checkpoint(upto) => checkpoint = Some(upto),
                Write::Other => {}
            }
        }
        self.state.report_staged(staged, &mut self.io);
        if let Some(lsn) = acked {
            self.io.send_leader(ToLeader::Acked(lsn));
        }
        answers.send(&self.state.sessions, &mut self.io);
        // A learner gets commits before their entries are durable, and needs the space that their trims free.
        if acked.is_some() && self.puller.commit() > self.commit() {
            self.commit_upto(self.puller.commit());
        }
        if has_copied {
            // Refused writes complete too. Reporting them would keep the leader from trying another donor or learner.
            if self.role.learner().is_none_or(Learner::has_unrefused_writes) {
                self.io.send_leader(ToLeader::Learning);
            }
            self.step_learner(Learner::on_durable);
        }
        if let Some(upto) = checkpoint {
            self.on_checkpoint_durable(upto);
        }
        self.puller.unblock(&mut self.state, &mut self.io);
    }
}
