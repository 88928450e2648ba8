//! The second role: the leader writes the shard's log.
//!
//! This file routes messages to the parts, each of which owns its state: [`Tokens`] counts the members' reports,
//! [`Numbering`] turns complete tokens into entries, [`ShardLog`] commits them, and [`Tails`] answers tail queries.
//! [`changes`] has the view changes, which affect all four, [`commands`] the commands of backups and moves, and
//! [`loading`] fetches the state of idle colors.

mod changes;
mod commands;
mod loading;
mod releases;
mod removals;

use std::borrow::Cow;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use flexlog_planted::planted_bug;
use flexlog_protocol::ages::ClockReading;
use flexlog_protocol::fast_path::Notice;
use flexlog_protocol::limits::MAX_SESSIONS;
use flexlog_protocol::peer::{FromParent, Range, Staged, ToLeader, ToMember, ToParent};
use flexlog_protocol::transfer::Phase;
use flexlog_protocol::{Body, Entry, Incarnation, Lsn, Note, ReplicaId, SessionId, Time, Token, mark};
use uuid::Uuid;

use self::commands::Commands;
use self::loading::Loading;
use self::releases::Releases;
use self::removals::Removals;
use super::context::Context;
use super::log::{Acked, ShardLog, runs};
use super::members::MemberSet;
use super::numbering::Numbering;
use super::recovery::Recovered;
use super::sealing::EarlyMessages;
use super::tails::Tails;
use super::tokens::Tokens;
use super::{LeaderPhase, Output, Status};
use crate::checks::ensure;
use crate::rounds::Query;

/// The most notes that wait for their entry. More are dropped: their senders wait for the entry, and retry.
const MAX_NOTES: usize = 4096;
/// How long the closing of a session waits for other entries, in microseconds.
const CLOSING_DELAY_MICROS: u64 = 1_000_000;

#[derive(Debug)]
pub(super) struct Leading {
    stage: Stage,
    log: ShardLog,
    tokens: Tokens,
    numbering: Numbering,
    tails: Tails,
    /// Notes that have no entry yet.
    notes: BTreeSet<Note>,
    /// Requests for sessions that wait for space in the log, each with its member's slot.
    openings: VecDeque<(usize, Uuid)>,
    commands: Commands,
    loading: Loading,
    releases: Releases,
    removals: Removals,
    /// Whether [`Output::ClaimAgain`] was sent.
    reclaim_requested: bool,
    started: Time,
    /// The end of the log when the members were last probed at the start of a pause in the writes.
    probed_at: Lsn,
    /// The replicas that it has found outside the view, until their first turn as learners.
    inherited: BTreeSet<ReplicaId>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    /// The longest log is completed on all members, until the `NewView` entry at this LSN commits. Nothing is numbered.
    Recovering(Lsn),
    /// The leader serves its members, but sends nothing to the parent, which ignores messages until its seal is
    /// answered.
    Recovered,
    /// The leader has answered a seal, and requests numbers and tails.
    Attached,
}

impl Leading {
    /// Sends each member its missing entries of the recovered log, and appends `NewView`.
    pub(super) fn new(cx: &mut Context, recovered: Recovered, early: EarlyMessages) -> Self {
        let Recovered { last, acked, unreplicated, numbered, colors, has_all_colors, sessions, staged, phases } =
            recovered;
        let slots = cx.views.in_order();
        let members = cx.views.members();

        let mut tokens = Tokens::new(cx.shard, members);
        sessions.into_iter().for_each(|id| tokens.open(cx.now, id, None));
        numbered.iter().for_each(|run| tokens.advance_past(run));
        unreplicated.iter().flat_map(|entry| runs(entry)).for_each(|run| tokens.mark_numbered(run));

        let mut by_slot = Acked::default();
        slots.iter().zip(acked).for_each(|(slot, acked)| by_slot[*slot] = acked);
        let mut log = ShardLog::new(cx.me.epoch, last, by_slot, members, unreplicated);
        for slot in &slots {
            if let Some(entries) = log.entries_after(by_slot[*slot]).filter(|entries| !entries.is_empty()) {
                cx.send(*slot, ToMember::Entries { entries, commit: log.commit() });
            }
        }
        log.clock = cx.clock;
        let new_view = log.append(Body::NewView(cx.views.view().clone()));
        let numbering = Numbering::new(colors, last);
        let tails = Tails::default();
        let notes = BTreeSet::new();
        let commands = Commands::new(phases);
        let mut leading = Self {
            stage: Stage::Recovering(new_view),
            log,
            tokens,
            numbering,
            tails,
            notes,
            openings: VecDeque::new(),
            commands,
            loading: Loading::new(has_all_colors, new_view),
            releases: Releases::default(),
            removals: Removals::new(),
            reclaim_requested: false,
            started: cx.now,
            probed_at: Lsn(0),
            inherited: BTreeSet::new(),
        };

        // Each member's staged appends form one report: an append's predecessors must be known before it is released.
        for (slot, mut staged) in slots.into_iter().zip(staged) {
            for (_, message) in early.iter().filter(|(from, _)| *from == slot) {
                if let ToLeader::Persisted(later) = message {
                    staged.extend(later);
                }
            }
            staged.sort_unstable_by_key(|staged| staged.token);
            leading.on_persisted(cx, slot, &staged);
        }
        // A replica that has left the view sends its messages again when it joins.
        for (slot, message) in early {
            if members.contains(slot) && !matches!(message, ToLeader::Persisted(_)) {
                leading.on_member(cx, slot, message);
            }
        }
        leading
    }

    pub(super) fn set_clock(&mut self, now: ClockReading) {
        self.log.clock = Some(now);
    }

    pub(super) fn serves(&self) -> bool {
        !matches!(self.stage, Stage::Recovering(_))
    }

    /// Completes `status` with this role's fields.
    pub(super) fn status(&self, status: Status) -> Status {
        let phase = if self.serves() { LeaderPhase::Serving } else { LeaderPhase::Recovering };
        let sessions = self.tokens.sessions() - self.tokens.closing();
        let pending = self.tokens.pending();
        Status { phase, last: self.log.last(), commit: self.log.commit(), sessions, pending, ..status }
    }

    pub(super) fn blocked_append(&self, cx: &Context) -> Option<Token> {
        self.tokens.first_blocked(cx.views.writes_paused() || cx.views.is_changing())
    }

    pub(super) fn lacks_sessions(&self) -> bool {
        self.tokens.sessions() >= MAX_SESSIONS
    }

    pub(super) fn last_lsn(&self) -> Lsn {
        self.log.last()
    }

    pub(super) fn acked(&self, slot: usize) -> Lsn {
        self.log.acked(slot)
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        let deadlines = [self.tokens.next_deadline(), self.commands.next_deadline(), self.releases.next_deadline()];
        deadlines.into_iter().flatten().chain(self.tails.retry_at).chain(self.loading.retry_at).min()
    }

    pub(super) fn validate(&self, cx: &Context) -> Result<(), &'static str> {
        let members = cx.views.members();
        let in_force = cx.views.in_force();
        for needed in [self.log.needed(), self.tokens.needed()] {
            ensure(members.is_subset(needed), "completion and commit need every member (I2)")?;
            ensure(needed.is_subset(in_force), "only current members are waited for")?;
        }
        ensure(in_force == members || cx.views.writes_paused(), "writes are paused while a learner joins")?;
        ensure(cx.views.learner().is_none_or(|slot| !members.contains(slot)), "the learner is not a member")?;
        let has_asked = self.numbering.requests.has_sent() || self.tails.rounds.in_flight().is_some();
        ensure(self.stage == Stage::Attached || !has_asked, "nothing is requested before a seal is answered")?;
        if let Stage::Recovering(new_view) = self.stage {
            ensure(self.log.commit() < new_view && new_view <= self.log.last(), "recovery ends when NewView commits")?;
            ensure(cx.views.learner().is_none(), "no learner joins during recovery")?;
        } else {
            ensure(cx.pending_seals.is_empty(), "a serving leader has answered all seals")?;
        }
        self.log.validate().and(cx.views.validate())
    }

    pub(super) fn flush(&mut self, cx: &mut Context) {
        if !cx.views.writes_paused() {
            self.write_sessions(cx);
            self.write_trims_and_notes();
            self.write_commands(cx);
            // A snapshot's hold, which defers these writes, may have ended.
            self.write_trims_and_notes();
            self.write_releases(cx);
            self.write_removals();
        }
        cx.send_reporting();
        if let Some((entries, _)) = self.log.take_unsent() {
            self.send_entries(cx, cx.views.recipients(), &entries);
            if let Some(last) = entries.last() {
                cx.commit_times.on_sent(cx.now, last.lsn);
            }
        }
        self.ask_for_colors(cx);
        self.evict_colors();
        // A stable mark follows the commit that covers this shard's part of it.
        if self.serves()
            && let Some(upto) = self.numbering.take_stable(|color| self.commands.is_live(color))
        {
            cx.broadcast(&ToMember::Stable { upto, commit: self.log.commit() });
        }
        if self.stage == Stage::Attached {
            cx.out.extend(self.numbering.settle(self.log.take_settled()).map(Output::Parent));
            if !self.log.is_full() && !cx.views.writes_paused() && !self.commands.is_held() {
                // No limit is needed: members stage far fewer records than an epoch has numbers.
                self.numbering.requests.merge(u32::MAX, |order| cx.out.push(Output::Parent(order)));
            }
            if let Some((round, colors)) = self.tails.rounds.begin(|_| true) {
                cx.out.push(Output::Parent(ToParent::Tails { round, colors }));
            }
        }
        self.tokens.prune_incomplete();
        self.measure_lateness(cx);
        self.promote_learner(cx);
        let is_waiting = self.log.last() > self.log.commit() || self.tokens.has_incomplete();
        if is_waiting || self.tails.to_confirm().is_some() || cx.views.has_work() {
            cx.detector.arm(cx.now);
        }
    }

    /// Sends entries and the commit. Members on the fast path get the entries' digests first.
    fn send_entries(&self, cx: &mut Context, to: MemberSet, entries: &[Arc<Entry>]) {
        let capable = to & cx.fast_path.capable;
        let own = entries.iter().filter(|entry| !capable.is_empty() && entry.epoch == cx.me.epoch);
        let digest = |entry: &Entry| {
            self.log.retained_digests.get(&entry.lsn).copied().or_else(|| self.tokens.digest(runs(entry)))
        };
        let digests: Vec<_> = own.filter_map(|entry| Some((entry.lsn, digest(entry)?))).collect();
        for slot in to.iter() {
            if capable.contains(slot) && !digests.is_empty() {
                cx.send(slot, ToMember::Notice(Notice::Digests(digests.clone())));
            }
            cx.send(slot, ToMember::Entries { entries: entries.to_vec(), commit: self.log.commit() });
        }
    }

    fn write_trims_and_notes(&mut self) {
        if self.commands.is_held() {
            return;
        }
        self.numbering.write_trims(&mut self.log, |color| self.commands.is_live(color));
        while !self.log.is_full()
            && let Some(note) = self.notes.pop_first()
        {
            if self.commands.allows(&note) {
                self.log.append(Body::Note(note));
            }
        }
    }

    pub(super) fn on_tick(&mut self, cx: &mut Context) {
        self.commands.on_tick(cx.now);
        self.end_overdue_delays(cx.now);
        self.tails.on_tick(cx.now);
        self.loading.on_tick(cx.now);
        self.measure_lateness(cx);
        if cx.detector.take_due_check(cx.now) {
            self.check_progress(cx);
        }
        // Requests would pile up in the link to an unresponsive member, which would then pull each append many times.
        for late in self.tokens.take_late(cx.now, cx.views.unsynced | cx.detector.unresponsive(cx.now)) {
            // Every member reaches the leader's own, but perhaps not the others.
            let anchor = cx.fast_path.anchor.and_then(|id| cx.views.slot_of(id));
            let unheard = cx.detector.unheard(cx.now, late.holders);
            let rank = |slot: &usize| (Some(*slot) != anchor, unheard.contains(*slot));
            let Some(source) = late.holders.iter().min_by_key(rank) else { continue };
            let from = cx.views.id(source);
            late.lacking.iter().for_each(|slot| cx.send(slot, ToMember::Complete { token: late.token, from }));
        }
        let room = if cx.views.writes_paused() { 0 } else { self.log.room_for_sessions() };
        for session in self.tokens.close_idle(cx.now, room) {
            self.log.append(Body::CloseSession(session));
        }
    }

    // ---- members ----

    pub(super) fn on_member(&mut self, cx: &mut Context, slot: usize, message: ToLeader) {
        let Some(message) = self.defer_if_unloaded(slot, message) else { return };
        // A learner in the proposed view may be a member by now, and is treated as one.
        let is_learner = cx.views.learner() == Some(slot) && !cx.views.in_force().contains(slot);
        planted_bug!(LearnerRevivesColor => let is_learner =
            is_learner && !matches!(message, ToLeader::TailAsk { color, .. } if !color.is_wide()));
        match message {
            ToLeader::Sealed(report) if is_learner => self.on_learner_report(cx, slot, &report),
            ToLeader::Sealed(report) => self.on_member_report(cx, slot, &report),
            // The fast path is not enabled.
            ToLeader::Offer(_) => cx.ignored.out_of_turn += 1,
            ToLeader::Learning => cx.note_progress(slot),
            ToLeader::Learned { upto } if is_learner => self.on_learned(cx, slot, upto),
            ToLeader::Learned { .. } => cx.ignored.out_of_turn += 1,
            // The learner's tokens may be committed and forgotten here. It reports them again once it has joined.
            ToLeader::Persisted(_) if is_learner => cx.note_progress(slot),
            ToLeader::Persisted(reports) => self.on_persisted(cx, slot, &reports),
            ToLeader::Acked(lsn) => match self.log.ack(slot, lsn) {
                Some(committed) => {
                    cx.note_progress(slot);
                    self.on_commit(cx, &committed);
                }
                None => cx.ignored.out_of_turn += 1,
            },
            ToLeader::OpenSession { nonce } if self.openings.len() >= MAX_SESSIONS => {
                cx.send(slot, ToMember::SessionRefused { nonce })
            }
            ToLeader::OpenSession { nonce } => self.openings.push_back((slot, nonce)),
            ToLeader::CloseSession { session } => {
                self.tokens.close(session, cx.fast_path.is_enabled.then(|| cx.now.after(CLOSING_DELAY_MICROS)))
            }
            // A learner may know a color that the shard has forgotten, which these messages would recreate. It fails
            // the corresponding client requests when it begins to copy.
            ToLeader::Trim { color, .. }
            | ToLeader::TailAsk { color, .. }
            | ToLeader::Note(Note::TrimTag { color, .. })
                if is_learner && self.numbering.is_untouched(color) =>
            {
                mark!("a learner names an unknown color");
                cx.ignored.stale += 1;
            }
            ToLeader::Trim { color, upto } => self.numbering.trim(color, upto),
            ToLeader::Note(note) => {
                if let Note::Decide { decision, .. } = &note {
                    self.tokens.touch(cx.now, decision.session);
                }
                if self.notes.len() < MAX_NOTES {
                    self.notes.insert(note);
                }
            }
            ToLeader::Command(command) => self.commands.push(slot, command),
            ToLeader::Release(release) => self.releases.push(slot, release),
            ToLeader::Remove { .. } if is_learner => cx.ignored.stale += 1,
            ToLeader::Remove { color, ranges } => self.on_removal(cx, color, ranges),
            ToLeader::Placed { token, color, placement } => self.commands.place(token, color, placement),
            // The owner must not learn of a color that is being imported or was dropped.
            ToLeader::TailAsk { color, .. }
                if matches!(self.commands.phase(color), Phase::Importing | Phase::Dropped) => {}
            // From the member's previous process: the current one asks only after its report.
            ToLeader::TailAsk { .. } if cx.views.unsynced.contains(slot) => cx.ignored.stale += 1,
            ToLeader::TailAsk { ask, color } => {
                self.numbering.follow(color);
                self.tails.rounds.push(Query { from: slot, id: ask, colors: [color] });
            }
            ToLeader::Ends(ends) => self.on_ends(cx, slot, *ends),
            ToLeader::Confirmed { round } => {
                cx.detector.note_confirmation(cx.now, slot);
                let answers = self.tails.confirm(slot, round, cx.views.in_force());
                answers.into_iter().for_each(|(to, answer)| cx.send(to, answer));
            }
        }
    }

    fn on_persisted(&mut self, cx: &mut Context, slot: usize, reports: &[Staged]) {
        cx.note_progress(slot);
        // The members drop appends to a dropped color, so none could be pulled.
        let is_wanted = |staged: &Staged| self.commands.phase(staged.color) != Phase::Dropped;
        let mut reports = Cow::from(reports);
        if !reports.chunk_by(|one, next| one.color == next.color).all(|run| is_wanted(&run[0])) {
            reports.to_mut().retain(is_wanted);
        }
        reports.chunk_by(|one, next| one.color == next.color).for_each(|run| _ = self.need(run[0].color));
        self.tokens.anchor = cx.active_anchor();
        let (complete, conflicts) = self.tokens.report(cx.now, slot, &reports, &mut cx.ignored);
        conflicts.into_iter().for_each(|token| cx.send(slot, ToMember::Conflict { token }));
        self.enqueue(&complete);
    }

    fn on_commit(&mut self, cx: &mut Context, committed: &[Arc<Entry>]) {
        cx.commit_times.on_commit(cx.now, self.log.commit());
        if self.log.is_retaining() {
            let digest = |entry: &Arc<Entry>| Some((entry.lsn, self.tokens.digest(runs(entry))?));
            self.log.retained_digests.extend(committed.iter().filter_map(digest));
        }
        committed.iter().flat_map(|entry| runs(entry)).for_each(|run| self.tokens.forget(run));
        if matches!(self.stage, Stage::Recovering(new_view) if self.log.commit() >= new_view) {
            self.stage = Stage::Recovered;
            cx.lateness.on_recovered();
            cx.out.push(Output::Serving);
            std::mem::take(&mut cx.pending_seals).into_iter().for_each(|(by, nth)| self.answer_seal(cx, by, nth));
        }
    }

    fn write_sessions(&mut self, cx: &mut Context) {
        if self.tokens.defers_closing() && self.log.is_sent() && self.openings.is_empty() {
            return;
        }
        for session in self.tokens.take_closed(self.log.room_for_sessions()) {
            self.log.append(Body::CloseSession(session));
        }
        for _ in 0..self.log.room_for_sessions() {
            let Some((slot, nonce)) = self.openings.pop_front() else { break };
            self.open_session(cx, slot, nonce);
        }
    }

    /// Writes an entry that opens a session. A known nonce gets another entry, which members map to the first session.
    fn open_session(&mut self, cx: &mut Context, slot: usize, nonce: Uuid) {
        let is_new = !self.tokens.knows(nonce);
        if is_new && self.lacks_sessions() {
            return cx.send(slot, ToMember::SessionRefused { nonce });
        }
        let lsn = self.log.append(Body::OpenSession { nonce });
        if is_new {
            self.tokens.open(cx.now, SessionId { epoch: cx.me.epoch, lsn }, Some(nonce));
        }
    }

    // ---- the parent ----

    /// Handles a message from the parent. Call it only while the leader serves.
    pub(super) fn on_parent(&mut self, cx: &mut Context, message: FromParent) {
        match message {
            FromParent::Seal { by, nth } => self.answer_seal(cx, by, nth),
            FromParent::Grant { first, count, .. } if first.plus(count).is_none() => cx.ignored.malformed += 1,
            FromParent::Grant { batch, color, first, count, ends } => {
                if !self.numbering.assign(&mut self.log, &mut self.tokens, color, batch, Range { first, count }, ends) {
                    cx.ignored.out_of_turn += 1;
                }
            }
            FromParent::Tails { round, tails } if self.tails.expects(round) => {
                self.tails.postpone_others(cx.now, tails.iter().map(|(color, ..)| *color));
                let answer =
                    |(color, tail, ends)| (color, (tail, self.numbering.advance_to(&mut self.log, color, tail, ends)));
                // A closed color may continue elsewhere, below its owner's current tail. Members ask again if it
                // reopens.
                let live = tails.into_iter().filter(|(color, ..)| self.commands.is_live(*color));
                self.tails.set_answers(round, live.map(answer).collect());
                cx.broadcast(&ToMember::Confirm { round });
            }
            FromParent::Tails { .. } => cx.ignored.out_of_turn += 1,
            FromParent::Stable(mut colors) => {
                colors.retain(|(color, _)| self.commands.phase(*color) != Phase::Importing);
                self.numbering.raise_stable(colors);
            }
        }
    }

    fn answer_seal(&mut self, cx: &mut Context, by: Incarnation, nth: u32) {
        self.stage = Stage::Attached;
        let mut colors = self.numbering.ends();
        colors.retain(|end| self.commands.phase(end.color) != Phase::Importing);
        cx.out.push(Output::Parent(ToParent::Sealed { by, nth, colors, missing: [].into() }));
        cx.out.extend(self.numbering.all_settled().map(Output::Parent));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::tests::{assert_caught, serving_with_a_request};
    use crate::shard::{Role, ShardLeader};

    fn planted(plant: impl FnOnce(&mut Leading)) -> ShardLeader {
        let mut leader = serving_with_a_request();
        let Role::Leading(leading) = &mut leader.role else { panic!("it serves") };
        plant(leading);
        leader
    }

    #[test]
    fn a_wrong_state_of_a_part_is_caught() {
        let (fewer, more) = (MemberSet::first(2), MemberSet::first(4));
        assert_caught(planted(|leading| _ = leading.log.set_needed(fewer)), "need every member");
        assert_caught(planted(|leading| _ = leading.tokens.set_needed(Time(5), fewer)), "need every member");
        assert_caught(planted(|leading| _ = leading.log.set_needed(more)), "only current members");
        assert_caught(planted(|leading| leading.stage = Stage::Recovered), "nothing is requested");
        let committed = |leading: &mut Leading| {
            leading.stage = Stage::Recovering(leading.log.commit());
            leading.numbering = Numbering::new(vec![], Lsn(0));
        };
        assert_caught(planted(committed), "recovery ends");
    }
}
