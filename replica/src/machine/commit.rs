//! Applies committed entries to the state, and notifies the clients that wait for them.

use std::collections::BTreeMap;

use flexlog_protocol::api::{AppendRefusal, Failure};
use flexlog_protocol::holes::{NumberSet, run_of};
use flexlog_protocol::transfer::{Command, Phase, PhaseChange};
use flexlog_protocol::{Assign, Body, Color, Entry, Lsn, Note, SeqNum, SessionId, mark};

use super::Replica;
use crate::Output;
use crate::color::{ColorState, OutOfOrder};
use crate::message::Persist;
use crate::readers::Readers;

/// Work that is deferred to the end of a batch of committed entries.
#[derive(Default)]
struct Batch {
    /// The colors whose readers are to be woken.
    touched: Vec<Color>,
    trims: Vec<Output>,
    removed: BTreeMap<Color, NumberSet>,
}

impl Batch {
    fn touch(&mut self, color: Color, readers: &Readers) {
        if self.touched.last() != Some(&color) && readers.are_waiting_on(color) {
            self.touched.push(color);
        }
    }
}

impl Replica {
    /// Applies the entries up to the leader's commit index.
    pub(super) fn commit_upto(&mut self, commit: Lsn) {
        let start = self.io.out.len();
        self.apply_upto(commit);
        let deletes = |it: &Output| {
            matches!(it, Output::Trim { .. } | Output::TrimTag { .. } | Output::Void { .. } | Output::Remove { .. })
        };
        if self.io.out[start..].iter().any(deletes) {
            // Write the commit first. If this member is the only survivor after a restart, it must know that the
            // deletion is committed, or no learner could copy from it.
            self.io.persist(Persist::Commit(self.commit()));
            self.io.out[start..].rotate_right(1);
        }
    }

    /// Applies the entries up to `commit`, as far as they are persisted here.
    pub(super) fn apply_upto(&mut self, commit: Lsn) {
        self.readers.subscriptions.on_numbered(&self.state);
        self.state.log.numbered_tags.clear();
        let upto = commit.min(self.state.log.persisted());
        let mut batch = Batch::default();
        while let Some(entry) = self.state.log.commit_next(upto) {
            self.donor.pin.on_commit(&entry, &self.state.tags);
            if let Err(error) = self.apply(&entry, &mut batch) {
                self.io.stop(format!("entry {}: {error}", entry.lsn));
                return self.io.out.extend(batch.trims);
            }
        }
        for (color, numbers) in &batch.removed {
            self.readers.tallies.remove(*color, numbers);
        }
        self.send_snapshots();
        batch.touched.sort_unstable();
        batch.touched.dedup();
        batch.touched.into_iter().for_each(|color| self.wake(color));
        self.settle_wide_colors();
        for (color, numbers) in batch.removed {
            self.io.out.push(Output::Remove { color, numbers });
        }
        self.io.out.extend(batch.trims);
    }

    fn apply(&mut self, entry: &Entry, batch: &mut Batch) -> Result<(), OutOfOrder> {
        let Self { state, readers, io, .. } = self;
        if let Body::Hole { color, .. } | Body::EpochEnd { color, .. } = entry.body
            && color.is_wide()
            && state.clock.time.is_some()
        {
            state.colors.entry(color).ages_mut();
        }
        match &entry.body {
            Body::Assign(runs) => {
                let hidden_appends = state.tags.commit(entry.lsn);
                let stamp = state.clock.stamp(entry.epoch);
                for run in runs {
                    if let Some(time) = stamp {
                        state.colors.entry(run.color).ages_mut().stamp(time, run.end());
                    }
                    state.commit_run(run, &hidden_appends, io)?;
                    // A later leader may not know this entry's appends, and would wait for the dropped ones.
                    if io.seal.leader().is_some_and(|leader| leader.epoch == entry.epoch) {
                        state.sessions.drop_abandoned(run.token, run.color, io);
                    }
                    batch.touch(run.color, readers);
                }
                self.acknowledge_pulled(runs);
            }
            &Body::Hole { color, first, count } => {
                if state.colors.entry(color).end().is_none_or(|(end, _)| end <= first) {
                    state.colors.update(color, |color| color.hole(first, count))?;
                } else if let Some(numbers) = state.colors.update(color, |color| color.remove(&run_of(first, count))) {
                    mark!("records are removed");
                    batch.removed.entry(color).or_default().insert(numbers);
                }
                batch.touch(color, readers);
            }
            &Body::EpochEnd { color, end, next } => {
                state.colors.entry(color).end_epoch(end, next)?;
                batch.touch(color, readers);
            }
            &Body::Trim { color, upto } => {
                batch.trims.extend(state.commit_trim(color, upto).then_some(Output::Trim { color, upto }));
                readers.tallies.trim(color, upto);
                batch.touch(color, readers);
            }
            Body::Note(note) => {
                if let Note::TrimTag { color, tag, upto, .. } = note {
                    readers.tallies.trim_tag(*color, state.tags.trim_point(*color, tag), *upto);
                    readers.subscriptions.wake_tag(*color, tag, state);
                }
                let is_known = !state.may_repeat_forgotten_commit(note);
                let (commit, colors) = state.commit_note(note, io);
                state.tags.commit(entry.lsn);
                readers.notes.on_committed(note, is_known.then_some(commit), io);
                colors.into_iter().for_each(|color| batch.touch(color, readers));
            }
            Body::NewView(view) => self.enter_view(view),
            Body::OpenSession { nonce } => {
                let session = state.sessions.by_nonce(*nonce);
                if session.is_none_or(|id| id.lsn <= entry.lsn) {
                    // If a later entry closes it, the client retries and gets a new session.
                    let closed = || {
                        Failure::NotReady(
                            "the session was closed as idle before its opening was acknowledged: try again".into(),
                        )
                    };
                    self.appenders.openings.finish(*nonce, &session.ok_or_else(closed), io);
                }
            }
            Body::CloseSession(id) => self.close_session(*id),
            Body::Command(Command::Clock(reading)) => state.clock.on_reading(io.now, entry.epoch, *reading),
            Body::Command(command @ (Command::ReadClock(_) | Command::SetAges { .. })) => {
                if let Command::SetAges { color, ages } = command {
                    state.commit_ages(entry.epoch, *color, ages);
                }
                self.exports.on_outcome(command, Some(state), io);
            }
            Body::Command(command) => {
                if let Command::SetTags { color, .. } = command {
                    batch.touch(*color, readers);
                }
                self.apply_command(entry.lsn, command);
            }
        }
        Ok(())
    }

    fn apply_command(&mut self, lsn: Lsn, command: &Command) {
        let change = command.phase_change();
        let before = change.map(|change| self.state.phases.committed(change.color));
        self.state.commit_command(lsn, command, &mut self.io);
        self.exports.on_outcome(command, Some(&self.state), &mut self.io);
        match change {
            Some(change) if change.is_forget() => self.forget_color(change.color),
            Some(PhaseChange { color, phase: Phase::Dropped, .. }) => {
                self.reads().fail_all(color, &Failure::deleted(color));
                self.drop_appends_to(color);
            }
            // The leader has ignored trims and removals of the color.
            Some(PhaseChange { phase: Phase::Open, .. }) if before != Some(Phase::Importing) => {
                self.reads().resend();
                self.removals.resend();
            }
            _ => {}
        }
    }

    /// A count that rises whenever the replica may have forgotten a color. It starts at 0 in each process.
    #[must_use]
    pub fn forgettings(&self) -> u64 {
        self.appenders.forgotten.events
    }

    /// Discards all state of a color, including its staged appends: the next leader would number them.
    fn forget_color(&mut self, color: Color) {
        mark!("a color is forgotten");
        self.state.commit_trim(color, SeqNum::MAX);
        self.journal.forget_color(color, &mut self.state);
        self.follower.forget(color);
        self.donor.pin.forget(color);
        self.readers.tallies.trim(color, SeqNum::MAX);
        self.io.out.push(Output::Trim { color, upto: SeqNum::MAX });
        self.appenders.forgotten.insert(color);
        self.puller.on_color_forgotten();
        self.drop_appends_to(color);
    }

    /// Drops and refuses the staged appends of a dropped color.
    fn drop_appends_to(&mut self, color: Color) {
        let dropped = self.state.sessions.drop_staged(|other| other == color, &mut self.io);
        for &(token, slot) in &dropped {
            mark!("a dropped color has staged appends");
            self.puller.cancel_if_outdated(token);
            self.donor.pulled.remove(&token);
            self.appenders.refuse(token, slot, AppendRefusal::NoSuchColor, &mut self.io);
        }
    }

    /// Acknowledges the newly settled appends in [`Donor::pulled`](crate::catch_up::donor::Donor::pulled).
    fn acknowledge_pulled(&mut self, runs: &[Assign]) {
        let Some(view) = self.state.log.view().filter(|_| !self.donor.pulled.is_empty()) else { return };
        for run in runs {
            for (token, first) in run.each().filter(|(token, _)| self.donor.pulled.remove(token)) {
                mark!("a pulled append is acknowledged at its commit");
                let run = Assign::one(token, run.color, first, run.records);
                self.appenders.acknowledge_settled(run, view, &self.state.sessions, &mut self.io);
            }
        }
    }

    fn close_session(&mut self, id: SessionId) {
        let Some(dropped) = self.state.sessions.close(self.io.shard, id) else { return };
        self.state.decisions.close(id);
        self.puller.cancel(id);
        self.donor.pulled.retain(|token| token.session != id);
        self.appenders.on_session_closed(id, &dropped, &mut self.io);
        self.io.drop_staged(dropped.into_iter().map(|(token, _)| token).collect());
    }

    /// Applies the leader's stable marks, once the commit announced with them is reached here.
    pub(super) fn settle_wide_colors(&mut self) {
        for (color, upto) in self.follower.take_stable(self.state.log.commit()) {
            self.io.watched.remove(&color);
            if let ColorState::Wide(state) = self.state.colors.entry(color)
                && state.settle(upto)
            {
                self.wake(color);
            }
        }
    }

    /// Rechecks all readers that wait on `color`.
    pub(super) fn wake(&mut self, color: Color) {
        for id in self.readers.queries.by_color.get(color) {
            self.adopt_tail(id);
            self.reads().recheck(id);
        }
        self.reads().feed_color(color);
    }

    /// Advances a narrow color to its owner's epoch, as shown by the tail that a query received, once that tail is
    /// valid here.
    pub(super) fn adopt_tail(&mut self, id: u64) {
        if let Some((color, tail)) = self.readers.queries.tail(id, self.state.log.commit())
            && !color.is_wide()
            && let ColorState::Narrow(state) = self.state.colors.entry(color)
        {
            state.advance_to(tail.epoch());
        }
    }
}
