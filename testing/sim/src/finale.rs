//! The end of a run: faults stop, all work in flight completes, and then all state is checked.

use flexlog_protocol::media::{LogStore, Room};
use flexlog_protocol::{Color, SeqNum, Time, Token};
use flexlog_sequencer::LeaderPhase;

use crate::faults::Fault;
use crate::initiator::Initiator;
use crate::invariants::i17_positions_are_not_reused as i17;
use crate::invariants::{
    Checked, i06_alike_below_stable as i06, i07_conditions_alike as i07, i10_recovery,
    i15_moves_keep_everything as i15, i18_space_is_reclaimed as i18, i21_forgotten_stays_gone as i21, liveness,
};
use crate::machine::{Machine, replica_id};
use crate::readers::Reader;
use crate::rounds::Rounds;
use crate::world::{Action, Owner, World};
use crate::{faults, probes};

/// The most events in which a cluster without faults must come to rest.
const PATIENCE: u64 = 200_000;
/// How often clients retry unresolved appends.
const ROUNDS: usize = 60;
/// How often to check that all replicas are in their views, and the interval. Together they exceed a leader's longest
/// backoff.
pub(crate) const JOIN_ROUNDS: usize = 80;
pub(crate) const JOIN_MICROS: u64 = 1_000_000;
/// The longest probation, in such intervals.
const PROBATION_ROUNDS: usize = 300;
/// How many such intervals a member may need to fetch a damaged record: its first request may have reached a peer that
/// did not know the record yet.
const MEND_ROUNDS: usize = 3;
/// Longer than a leader waits for the last members to report a token.
const ROUND_MICROS: u64 = 60_000;
/// Longer than a member pauses between the steps of a long task.
const STEP_MICROS: u64 = 1_000;

impl World {
    pub(crate) fn finale(&mut self) -> Checked {
        self.record(|| "no more faults".to_owned());
        let faults = std::mem::take(&mut self.config.faults);
        let rots = faults && faults::rots(&self.kind.faults);
        self.heal();
        self.kind.eagerness = 3;
        probes::restore_capacities();
        self.postpone_checkpoints(false);
        // A folder that failed in the background may not have been noticed yet.
        if self.machines.iter().any(|machine| machine.armed) {
            self.power_cut();
        }
        self.machines.iter_mut().for_each(|machine| machine.disarm());
        self.converge()?;
        if faults {
            self.check_availability()?;
        }
        self.finish_transfers()?;
        self.sweep_commits()?;
        self.resolve()?;
        self.join()?;
        self.finish_applications()?;
        self.resolve()?;
        if self.kind.clones {
            self.finish_instances()?;
            self.resolve()?;
        }
        if rots && self.kind.many_files && self.kind.min_view > 1 {
            self.rot_in_turns()?;
        }
        self.look(rots)?;
        if faults && self.kind.faults.iter().any(|(fault, _)| *fault == Fault::LogLosesEnd) {
            self.lose_trims()?;
        }
        // Few runs have a shard that can lose two replicas and still exchange a member.
        let is_large = self.shape.shards.iter().any(|shard| shard.replicas.len() > 3) && !self.chooser.one_in(4);
        let changes_views = faults && self.config.views && !self.config.nodes;
        if changes_views && (is_large || self.chooser.one_in(4)) {
            self.lose_in_turns()?;
            self.resolve()?;
            self.audit()?;
        }
        if changes_views && self.chooser.one_in(3) {
            if self.kind.full_stores {
                self.join_when_full()?;
            } else {
                self.join_under_load()?;
            }
            self.resolve()?;
            self.audit()?;
        }
        if self.chooser.one_in(2) {
            self.power_cut();
            self.converge()?;
            self.resolve()?;
            self.join()?;
            self.look(rots)?;
        }
        self.transfers.moves.iter().try_for_each(|done| i15::goes_on_above(&self.history, done))?;
        i17::skips_nothing(&self.history, &self.transfers.recreated)?;
        self.transfers.forgotten.iter().try_for_each(|color| i21::nothing_remains(&self.machines, *color))?;
        self.finish_sweeps()?;
        self.judge_applications()?;
        self.history.judge()?;
        self.audit_times()
    }

    /// Searches by time at every member.
    fn audit_times(&mut self) -> Checked {
        let at = self.auditor();
        self.readers[at].strict = true;
        let members: Vec<usize> = self.shape.shards.iter().flat_map(|shard| shard.replicas.clone()).collect();
        for member in members {
            self.reader(at, |reader, outside| reader.seek_times(member, outside));
        }
        self.rest()?;
        for _ in 0..=MEND_ROUNDS {
            if self.readers[at].open() == 0 {
                return Ok(());
            }
            self.wait(JOIN_MICROS)?;
        }
        Err(liveness::stuck(format!("a search by time has no answer: {}", self.readers[at].state())))
    }

    pub(crate) fn postpone_checkpoints(&mut self, postpones: bool) {
        for member in self.machines.iter_mut().filter_map(Machine::up_mut) {
            member.observed_mut().postpones_checkpoints = postpones;
            member.is_stirred = true;
        }
    }

    /// Ends all partitions, pauses and outages.
    pub(crate) fn heal(&mut self) {
        self.net.end_stalls();
        for machine in &mut self.machines {
            (machine.down_until, machine.still_until) = (0, 0);
        }
        self.sequencers.iter_mut().for_each(|process| (process.down_until, process.still_until) = (0, 0));
    }

    /// Audits everything, and has bit rot repaired by reads or by the scrub, whichever comes first.
    fn look(&mut self, rots: bool) -> Checked {
        if rots {
            self.rot_at_rest()?;
        }
        if rots && self.chooser.one_in(2) {
            self.audit()?;
            self.mend_everything()
        } else {
            self.mend_everything()?;
            self.audit()
        }
    }

    /// Runs until nothing is in flight.
    pub(crate) fn rest(&mut self) -> Checked {
        let mut options = Vec::new();
        let latest = self.history.event + PATIENCE;
        loop {
            if self.history.event > latest {
                return Err(liveness::stuck("the cluster does not come to rest"));
            }
            if self.is_busy(&mut options) {
                self.leader_options(&mut options, 2, 2);
                if let Some(action) = self.chooser.weighted(&options) {
                    self.act_eagerly(action, &options)?;
                }
                continue;
            }
            for at in self.leading().collect::<Vec<_>>() {
                self.act(Action::Flush(at))?;
                if self.is_due(at) {
                    self.act(Action::TickLeaders(at))?;
                    self.act(Action::Flush(at))?;
                }
            }
            if !self.is_busy(&mut options) {
                return Ok(());
            }
        }
    }

    /// Whether the cluster can take an action by itself. `options` is set to those actions.
    fn is_busy(&self, options: &mut Vec<(Action, u64)>) -> bool {
        options.clear();
        self.inner_options(options);
        self.leave_held(options);
        !options.is_empty()
    }

    /// Makes clients and readers retry until each has its answers.
    pub(crate) fn resolve(&mut self) -> Checked {
        self.rest()?;
        self.reclaim_space()?;
        self.join()?;
        let mut rounds = Rounds::new(ROUNDS);
        while let Some(round) = rounds.next(&self.history) {
            self.reclaim_space()?;
            let pending = self.all_statuses().any(|status| status.pending > 0);
            if !pending && self.unresolved().is_none() {
                break;
            }
            // An area that is blocked by staged appends waits some seconds before each segment that it adds.
            let is_full = || self.machines.iter().filter_map(Machine::up).any(|it| it.store().room() != Room::Enough);
            let stays_full = round >= ROUNDS / 2 && is_full();
            self.pass(if stays_full { JOIN_MICROS } else { ROUND_MICROS })?;
            self.end_decisions();
            for at in 0..self.clients.len() {
                if self.clients[at].waits() {
                    self.client_acts(at, true);
                    self.client_acts(at, true);
                }
            }
            if self.clients.iter_mut().any(|client| std::mem::take(&mut client.met_full)) {
                self.trim_everything();
            } else if stays_full {
                // The operator reads the status: clients whose sessions are closing hear nothing of a full area.
                self.make_room(round);
            }
            self.rest()?;
        }
        // A token that members have different records for stays pending until its session ends.
        self.unresolved().map_or(Ok(()), |what| Err(liveness::stuck(what)))?;
        // A full member may have been dropped meanwhile.
        self.join()
    }

    /// In a run with small areas, lets time pass until all of them accept appends again (I18).
    fn reclaim_space(&mut self) -> Checked {
        if !self.kind.small_areas {
            return Ok(());
        }
        let mut rounds = Rounds::new(JOIN_ROUNDS);
        while let Some(round) = rounds.next(&self.history) {
            if i18::all_have_space(&self.machines).is_ok() {
                break;
            }
            if round >= JOIN_ROUNDS / 2 {
                self.enlarge_rotten_areas()?;
                // A replica outside the view needs a copy, and each jump of the clock sends only one chunk of a state.
                self.wait_in_steps(JOIN_MICROS)?;
            } else {
                self.wait(JOIN_MICROS)?;
            }
        }
        i18::all_have_space(&self.machines)
    }

    /// Whether a damaged area has filled its extra segments. A segment cannot move before its records are repaired.
    pub(crate) fn is_full_of_damage(&self, at: usize) -> bool {
        let machine = &self.machines[at];
        let full = machine.up().map(|member| member.store()).filter(|store| store.room() == Room::None);
        !self.history.ledgers[at].rot.is_none()
            && full
                .map(LogStore::usage)
                .is_some_and(|usage| usage.area_bytes >= usage.limit_bytes + 4 * machine.options.segment_bytes)
    }

    /// Plays the operator of an area with more damage than its extra segments have space to repair.
    fn enlarge_rotten_areas(&mut self) -> Checked {
        for at in 0..self.machines.len() {
            if self.is_full_of_damage(at) && self.member(at).is_some_and(|member| member.damage.has_refused()) {
                self.enlarge(at)?;
            }
        }
        Ok(())
    }

    /// Finishes each atomic append, including those that their clients have abandoned.
    fn end_decisions(&mut self) {
        for at in 0..self.initiators.len() {
            (self.initiators[at].ends, self.initiators[at].is_steady) = (true, true);
            (0..4).for_each(|_| self.initiator_acts(at));
        }
        let busy = self.initiators.iter().any(Initiator::waits);
        let left: Vec<(Color, Token)> =
            if busy { Vec::new() } else { self.history.open_decisions().into_iter().collect() };
        if !left.is_empty() && self.readers.iter().all(|reader| reader.open() == 0) {
            self.auditor();
        }
        if let Some(last) = self.readers.last_mut() {
            last.end(&left, &self.shape);
        }
        for at in 0..self.readers.len() {
            if self.readers[at].open() > 0 {
                if self.readers[at].conn.is_none() {
                    self.connect(Owner::Reader(at));
                }
                self.reader(at, Reader::notes_on);
            }
        }
    }

    /// Advances the clock. Leaders whose deadlines pass are ticked first, as with a clock that does not jump.
    pub(crate) fn pass(&mut self, micros: u64) -> Checked {
        self.now = self.now.after(micros);
        for at in 0..self.sequencers.len() {
            if self.is_due(at) {
                self.act(Action::TickLeaders(at))?;
            }
        }
        Ok(())
    }

    /// Advances the clock, and runs until nothing is in flight.
    pub(crate) fn wait(&mut self, micros: u64) -> Checked {
        self.pass(micros)?;
        self.rest()
    }

    /// Like [`Self::wait`], but does not jump over the members' pauses. A donor pauses before each chunk of its state,
    /// and a learner whenever its area is full, so each jump of the clock allows only one such step.
    fn wait_in_steps(&mut self, micros: u64) -> Checked {
        let end = self.now.after(micros);
        while self.now < end {
            let deadlines = self.machines.iter().filter_map(|machine| machine.up()?.engine.next_deadline());
            let next = deadlines.fold(end, Time::min);
            self.wait(next.0.saturating_sub(self.now.0).max(STEP_MICROS))?;
        }
        Ok(())
    }

    /// Trims everything in every tenth round of waiting, because a store may be full.
    pub(crate) fn make_room(&mut self, round: usize) {
        if round % 10 == 9 && !self.kind.small_areas {
            self.trim_everything();
        }
    }

    /// After a while, plays the operator who gives larger areas to learners without space, where no trim can help.
    pub(crate) fn enlarge_blocked_shards(&mut self, round: usize) -> Checked {
        for at in 0..self.machines.len() {
            let is_full = self.member(at).is_some_and(|member| {
                member.observed().has_refused_copy
                    || member.replica().is_waiting_for_records() && member.store().room() == Room::None
            });
            if round >= JOIN_ROUNDS / 4 && is_full && !self.kind.small_areas && self.trims_wait_for(at) {
                self.enlarge(at)?;
            }
        }
        Ok(())
    }

    /// Whether no trim can commit before a replica has joined: its shard lacks members, or a move has closed a color.
    fn trims_wait_for(&mut self, at: usize) -> bool {
        let view = &self.history.of(at).view;
        let replaces_lost = !view.contains(&at) && view.iter().any(|it| self.machines[*it].down_until == u64::MAX);
        let is_sealing = self.leader(self.history.home(at)).is_some_and(|it| it.status().phase == LeaderPhase::Sealing);
        replaces_lost || is_sealing || self.transfers.running().is_some()
    }

    /// Restarts a replica with a larger area and a free disk.
    pub(crate) fn enlarge(&mut self, at: usize) -> Checked {
        self.end_one(at, true)?;
        self.machines[at].options.limit_bytes *= 4;
        self.machines[at].free_disk();
        Ok(())
    }

    /// Waits until all replicas are in their views.
    pub(crate) fn join(&mut self) -> Checked {
        let refused = self.refused_learners;
        for round in 0..JOIN_ROUNDS {
            if self.unjoined(&[]).is_none() {
                return Ok(());
            }
            self.make_room(round);
            self.enlarge_blocked_shards(round)?;
            // Jumps are cheaper, and enough unless a state is large or a leader must give up.
            if round < JOIN_ROUNDS / 2 {
                self.wait(JOIN_MICROS)?;
            } else {
                self.wait_in_steps(JOIN_MICROS)?;
                self.leaders_look()?;
            }
        }
        self.wait_for_probations()?;
        let Some(why) = self.unjoined(&[]) else { return Ok(()) };
        // A refusal is a fault, and starts a new backoff.
        if self.refused_learners > refused {
            return self.join();
        }
        let usage: Vec<_> = self.machines.iter().filter_map(Machine::up).map(|member| member.store().usage()).collect();
        Err(liveness::stuck(format!("with every replica there, not all are in the view: {why}; {usage:?}")))
    }

    /// Each relapse doubles a replica's probation, which may therefore outlast the rounds of a join.
    pub(crate) fn wait_for_probations(&mut self) -> Checked {
        for _ in 0..PROBATION_ROUNDS {
            let mut leaders = (0..self.shape.shards.len()).filter_map(|shard| self.leader(shard));
            if !leaders.any(|leader| leader.has_learner_on_probation()) {
                break;
            }
            self.wait_in_steps(JOIN_MICROS)?;
        }
        Ok(())
    }

    /// Describes a shard whose view is not exactly its replicas without `away`, if there is one.
    pub(crate) fn unjoined(&self, away: &[usize]) -> Option<String> {
        self.shape.shards.iter().enumerate().filter(|(_, of)| of.is_open).find_map(|(shard, of)| {
            let Some(leader) = self.leader(shard) else {
                return Some(format!("shard {shard} has no leader"));
            };
            let (status, view) = (leader.status(), leader.view());
            let there = of.replicas.iter().copied().filter(|at| !away.contains(at)).map(replica_id);
            let all = status.phase == LeaderPhase::Serving && there.eq(view.members.iter().copied());
            (!all).then(|| format!("shard {shard}: {status:?}, view {view:?}"))
        })
    }

    /// Describes the first client that still waits.
    fn unresolved(&self) -> Option<String> {
        if let Some(client) = self.clients.iter().find(|client| client.waits()) {
            let usage = self.machines.iter().filter_map(Machine::up).map(|member| member.store().usage());
            let usage: Vec<_> = usage.map(|usage| (usage.segments, usage.staged_tokens, usage.records)).collect();
            return Some(format!("a client never has its answer: {}; {usage:?}", client.state()));
        }
        if let Some(reader) = self.readers.iter().find(|reader| reader.open() > 0) {
            return Some(format!("a reader never has its answer: {}", reader.state()));
        }
        if let Some(initiator) = self.initiators.iter().find(|initiator| initiator.waits()) {
            return Some(format!("an append to several colors has no end: {}", initiator.state()));
        }
        let (color, decision) = self.history.open_decisions().pop_first()?;
        Some(format!("records of color {color} wait for {decision} for ever"))
    }

    pub(crate) fn auditor(&mut self) -> usize {
        let at = self.readers.len();
        self.readers.push(Reader::auditor());
        self.connect(Owner::Reader(at));
        at
    }

    /// A reader asks a member for the tail of each of its colors, or has it trim all.
    pub(crate) fn ask_of_all(&mut self, at: usize, member: usize, trim: bool) {
        for color in self.shape.shards[self.history.home(member)].colors.clone() {
            self.reader(at, |reader, outside| reader.ask_of(member, color, trim, outside));
        }
    }

    pub(crate) fn trim_everything(&mut self) {
        let at = self.auditor();
        (0..self.shape.shards.len()).for_each(|shard| self.ask_of_all(at, self.history.shards[shard].view[0], true));
    }

    /// Reads everything at every member, and compares the answers.
    fn audit(&mut self) -> Checked {
        i10_recovery::committed_is_there(&self.history)?;
        let members: Vec<usize> = self.shape.shards.iter().flat_map(|shard| shard.replicas.clone()).collect();
        // Removals may wait behind an entry whose sync is deferred, and would race with the reads.
        for _ in 0..ROUNDS {
            if self.all_statuses().any(|status| status.commit < status.last) {
                self.wait(ROUND_MICROS)?;
            }
        }
        let auditors: Vec<usize> = members.iter().map(|_| self.auditor()).collect();
        auditors.iter().for_each(|at| self.readers[*at].strict = true);
        // The tails come first, because they tell a member the current epoch of a color.
        for look in [false, true] {
            for (&member, at) in members.iter().zip(&auditors) {
                if look {
                    self.reader(*at, |reader, outside| reader.audit(member, outside));
                } else {
                    self.ask_of_all(*at, member, false);
                }
            }
            self.rest()?;
            for _ in 0..MEND_ROUNDS {
                if members.iter().zip(&auditors).any(|(member, at)| self.is_auditor_waiting(*at, *member)) {
                    self.wait(JOIN_MICROS)?;
                }
            }
        }
        if auditors.iter().any(|at| self.readers[*at].open() > 0) {
            self.await_takeovers()?;
        }
        if let Some(at) = auditors.iter().find(|at| self.readers[**at].open() > 0) {
            return Err(liveness::stuck(format!("nobody answers {}", self.readers[*at].state())));
        }
        for (color, shards) in self.shape.colors.clone() {
            let all: Vec<usize> = shards.iter().flat_map(|shard| self.shape.shards[*shard].replicas.clone()).collect();
            let stables: Vec<_> = all.iter().map(|at| self.stable(*at, color)).collect();
            i06::level("stable", color, &stables)?;
            for shard in shards {
                let of_shard = members.iter().zip(&auditors).filter(|(member, _)| self.history.home(**member) == shard);
                let auditors: Vec<usize> = of_shard.map(|(_, auditor)| *auditor).collect();
                self.compare(&auditors, color, stables[0])?;
            }
        }
        self.disconnect_all(|owner| matches!(owner, Owner::Reader(at) if auditors.contains(&at)));
        self.rest()?;
        self.check_bounds()
    }

    /// Gives standbys a second to replace dead holders. They count heartbeats, and a jump of the clock is only one.
    fn await_takeovers(&mut self) -> Checked {
        for _ in 0..JOIN_MICROS / STEP_MICROS {
            if (0..self.shape.places.len()).all(|place| self.holder(place).is_some()) {
                break;
            }
            self.wait(STEP_MICROS)?;
        }
        Ok(())
    }

    /// Whether an auditor lacks an answer, or a record of a subscription.
    fn is_auditor_waiting(&self, at: usize, member: usize) -> bool {
        let reader = &self.readers[at];
        let is_behind = |color| reader.subscribed_upto(color).is_some_and(|upto| upto < self.stable(member, color));
        reader.open() > 0 || self.shape.colors.iter().any(|(color, _)| is_behind(*color))
    }

    /// Checks that the members of one shard give the same, complete answers for a color.
    fn compare(&mut self, auditors: &[usize], color: Color, stable: SeqNum) -> Checked {
        let mut heard = |by_tag: bool| {
            let take = |at: &usize| self.readers[*at].heard.remove(&(color, by_tag)).unwrap_or_default();
            let mut all: Vec<_> = auditors.iter().map(take).collect();
            all.iter_mut().for_each(|answers| answers.sort_unstable());
            all
        };
        i07::level(color, &heard(true))?;
        i06::level("answers", color, &heard(false))?;
        match auditors.iter().filter_map(|at| self.readers[*at].subscribed_upto(color)).find(|upto| *upto < stable) {
            Some(upto) => Err(liveness::stuck(format!("a subscriber to color {color} stays at {upto} of {stable}"))),
            None => Ok(()),
        }
    }
}
