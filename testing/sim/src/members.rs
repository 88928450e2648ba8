//! A replica's process: runs its engine one message at a time, and checks all inputs and outputs.

use std::mem;

use flexlog_engine::{Message, OWN};
use flexlog_protocol::api::{Answer, AppendRefusal, Failure};
use flexlog_protocol::fast_path::Notice;
use flexlog_protocol::journal::IDLE_COLORS_LEVEL;
use flexlog_protocol::peer::{LeaderEnvelope, NodeMessage, SealReport, ToLeader, ToMember};
use flexlog_protocol::{Body, Incarnation, mark};
use flexlog_replica::{ConnId, Input};

use crate::bug::Bug;
use crate::history::identity;
use crate::invariants::i27_idle_colors_cost_nothing::counted;
use crate::invariants::{
    Checked, i02_on_every_member as i02, i03_settled_before_shown as i03, i05_stays_readable as i05,
    i09_old_incarnations as i09, i12_bounds, i18_space_is_reclaimed as i18, i26_removed_stays_gone as i26, liveness,
    outside, own_appends, restaged,
};
use crate::ledger::Write;
use crate::machine::replica_id;
use crate::net::{Endpoint, Packet, Stream};
use crate::shape::{shard_id, shard_of};
use crate::store::{Call, Engine};
use crate::world::{Action, Owner, World};

/// The outputs of an engine.
#[derive(Debug, Default, PartialEq)]
struct Said {
    messages: Vec<NodeMessage>,
    /// Copies of the messages between its member and its own leader, which stay in its queue.
    local: Vec<NodeMessage>,
    answers: Vec<(ConnId, Answer)>,
}

impl Said {
    fn plain_answers(&self) -> Vec<(ConnId, Answer)> {
        self.answers.iter().map(|(conn, answer)| (*conn, plain(answer))).collect()
    }
}

/// The form in which the invariants, and all clients but the real one, see a refusal.
fn plain(answer: &Answer) -> Answer {
    match *answer {
        Answer::SessionShared { token, member, why } => Answer::AppendRefused { token, member, why },
        Answer::NotStored { token, member } => {
            Answer::AppendRefused { token, member, why: AppendRefusal::SessionExpired }
        }
        Answer::Lost { id, ref why, .. } => Answer::failed(id, Failure::Unreadable(why.clone())),
        _ => answer.clone(),
    }
}

impl World {
    /// Adds the actions that a replica's process can take now.
    pub(crate) fn member_options(&self, at: usize, options: &mut Vec<(Action, u64)>) {
        let Some(member) = self.member(at) else { return };
        let engine = &member.engine;
        let may = [
            (Action::Step(at), 8, !engine.queued().is_empty()),
            (Action::Idle(at), 6, engine.queued().is_empty() && (member.is_stirred || engine.is_searching())),
            (Action::TickMember(at), 4, engine.next_deadline().is_some_and(|due| due <= self.now)),
            (Action::FinishFence(at), 4, member.observed().fence.is_some()),
            (Action::Read(at), 4, !member.reads.is_empty()),
            (Action::Work(at), 2, member.job.is_some()),
            (Action::Restart(at), 1, member.has_failed()),
        ];
        options.extend(may.into_iter().filter(|(.., may)| *may).map(|(action, weight, _)| (action, weight)));
    }

    /// Gives a replica's engine an input. As in a server, more may arrive before it runs.
    pub(crate) fn at_member(&mut self, at: usize, tell: impl FnOnce(&mut Engine)) -> Checked {
        let Some(member) = self.machines[at].up_mut() else { return Ok(()) };
        tell(&mut member.engine);
        member.is_stirred = true;
        let said = self.collect(at)?;
        self.pass_on(at, said)?;
        // The checks of a position's messages assume an empty queue.
        if self.chooser.one_in(8) && self.machines[at].candidate.is_none() { Ok(()) } else { self.run_member(at) }
    }

    /// Handles all messages in the engine's queue.
    pub(crate) fn run_member(&mut self, at: usize) -> Checked {
        let candidate = self.machines[at].candidate;
        while !self.power_fails
            && let Some(member) = self.machines[at].up_mut()
        {
            let message = member.engine.next_message();
            member.is_stirred |= message.is_some();
            member.inspected = member.inspected.saturating_sub(1);
            match (message, candidate) {
                (Some(Message::Member(_, input)), _) => {
                    self.handle_input(at, input)?;
                    continue;
                }
                (_, None) => break,
                (Some(message), Some(candidate)) => self.step_position(candidate, message)?,
                (None, Some(candidate)) if self.answer_lookups(candidate) => {}
                (None, Some(candidate)) => return self.handle_events(candidate),
            }
            let said = self.collect(at)?;
            self.pass_on(at, said)?;
        }
        Ok(())
    }

    fn handle_input(&mut self, at: usize, input: Input) -> Checked {
        if matches!(&input, Input::Damaged { damage, .. } if !self.is_news(at, damage)) {
            return Ok(());
        }
        if let Input::Append { from, request } = &input {
            self.history.received.extend(request.appends.iter().map(|it| (it.token(), identity(it), at, *from)));
        }
        match self.told_wrongly(at, input) {
            Some(Input::Leader(message)) => self.hears_leader(at, message),
            Some(input) => self.hears(at, input),
            None => Ok(()),
        }
    }

    /// With an empty queue, the engine starts a fence and maintains its store.
    pub(crate) fn idle(&mut self, at: usize) -> Checked {
        let Some(member) = self.machines[at].up_mut() else { return Ok(()) };
        member.is_stirred = false;
        let version = (member.replica().commit(), self.history.ledgers[at].checkpoints.len());
        if member.checked_removals.replace(version) != Some(version) {
            i26::hides(&self.history, at, member.replica())?;
        }
        if self.config.faults && self.kind.is_serve && self.chooser.one_in(64) {
            member.engine.commits_delayed();
        }
        member.engine.search_on();
        if member.engine.queued().is_empty() {
            counted(|| member.engine.idle(self.now));
        }
        let said = self.collect(at)?;
        self.pass_on(at, said)?;
        self.run_member(at)
    }

    pub(crate) fn finish_fence(&mut self, at: usize) -> Checked {
        self.machines[at].media.finish_fence();
        self.at_member(at, Engine::fenced)
    }

    /// Completes one of the pending reads of SSD files.
    pub(crate) fn read(&mut self, at: usize) -> Checked {
        let Some(member) = self.machines[at].up_mut() else { return Ok(()) };
        let done = member.reads.swap_remove(self.chooser.index(member.reads.len())).run();
        self.at_member(at, |engine| engine.read_done(done))
    }

    /// Runs a store's pending background work.
    pub(crate) fn work(&mut self, at: usize) -> Checked {
        let lacking = self.lacking_in_refill(at);
        let Some(member) = self.machines[at].up_mut() else { return Ok(()) };
        let Some((store, work)) = member.job.take() else { return Ok(()) };
        let before = self.machines[at].ssd_files();
        work();
        let after = self.machines[at].ssd_files();
        if !after.is_subset(&before) {
            mark!("an SSD file is written");
            let replaced = before.difference(&after).count();
            self.counts.moves += u64::from(replaced == 0);
            self.counts.rewrites += u64::from(replaced > 0);
            self.counts.merges += u64::from(replaced > 1);
            self.record(|| format!("         the SSD files of member {at} are {after:?}"));
        }
        self.note_refilled(at, lacking);
        self.at_member(at, |engine| engine.work_done(store))
    }

    fn step_member(&mut self, at: usize, input: Input) -> Checked<Said> {
        if let Some(member) = self.machines[at].up_mut() {
            counted(|| member.engine.step(self.now, Message::Member(0, input)));
        }
        self.collect(at)
    }

    fn hears(&mut self, at: usize, input: Input) -> Checked {
        let request = if let Input::Append { request, .. } = &input { Some(request.clone()) } else { None };
        let mut said = self.step_member(at, input)?;
        if let Some(request) = request {
            if self.is_bug(Bug::SilentRefusal) {
                said.answers.retain(|(_, answer)| !matches!(plain(answer), Answer::AppendRefused { .. }));
            }
            // A replica outside the view does not know the sessions.
            if let Some(member) = self.member(at).filter(|member| !member.has_failed() && member.outside.is_none()) {
                i12_bounds::told(&self.history, at, &request, &said.plain_answers(), &member.engine)?;
            }
            if self.is_bug(Bug::TakesBehindRefused) {
                self.takes_behind_refused(at, &request, &said.plain_answers());
                let more = self.collect(at)?;
                said.answers.extend(more.answers);
            }
        }
        self.pass_on(at, said)
    }

    fn hears_leader(&mut self, at: usize, mut of: LeaderEnvelope<ToMember>) -> Checked {
        if self.kind.is_upgrading && of.message == ToMember::CompareTimes {
            return Ok(());
        }
        let Some(member) = self.machines[at].up_mut() else { return Ok(()) };
        if self.history.event >= self.kind.omits_idle_from {
            member.engine.members_mut()[0].set_level(IDLE_COLORS_LEVEL);
        }
        let leader = of.leader;
        let heeded = if matches!(of.message, ToMember::Seal) {
            let news = member.sealing.is_none_or(|newest| newest.epoch < leader.epoch);
            // A stopped replica seals to nobody.
            if news && member.replica().summary().stopped.is_none() {
                member.sealing = Some(leader);
                member.follows = None;
            }
            news || member.sealing == Some(leader)
        } else {
            member.follows == Some(leader)
        };
        if let Some(follows) = member.follows
            && self.config.bug == Some(Bug::OldLeafSpeaksAsNew)
        {
            of.leader = follows;
        }
        if !heeded {
            return self.passes_over(at, leader, of);
        }
        match of.message {
            ToMember::Notice(Notice::Report(_)) => member.buffers_for = Some(leader),
            ToMember::Notice(Notice::Digests(_)) if self.config.bug == Some(Bug::DigestsDropped) => return Ok(()),
            _ => {}
        }
        // A replica whose store has failed ignores the request, and so does not know that it is outside the view.
        if matches!(&of.message, ToMember::Learn { from, .. } if *from != replica_id(at)) && !member.has_failed() {
            member.outside = Some(u64::MAX);
        }
        if let ToMember::Entries { entries, .. } = &of.message
            && let Some(last) = entries.last()
            && self.is_bug(Bug::AcksOnArrival)
        {
            let acked = LeaderEnvelope { leader, message: ToLeader::Acked(last.lsn) };
            self.send_to_leader(at, acked)?;
        }
        if let Some(request) = self.racing_release(&of.message) {
            self.hears(at, request)?;
        }
        if let Some(request) = self.racing_removal(at, &of.message) {
            self.hears(at, request)?;
        }
        self.hears(at, Input::Leader(of))
    }

    /// A message from a leader that the member does not follow changes nothing (I9). The member may only reply that
    /// there is a newer leader.
    fn passes_over(&mut self, at: usize, leader: Incarnation, of: LeaderEnvelope<ToMember>) -> Checked {
        let state = |world: &Self, notices: usize| {
            let member = world.member(at)?;
            Some((member.replica().summary(), member.observed().written, member.engine.queued().len() - notices))
        };
        let is_notice = |message: &LeaderEnvelope<ToLeader>| {
            message.leader == leader
                && matches!(&message.message, ToLeader::Sealed(report) if report.last.0 >= leader.epoch)
        };
        let before = state(self, 0);
        let mut said = self.step_member(at, Input::Leader(of))?;
        let mut queued_notices = 0;
        match (said.messages.as_slice(), said.local.as_slice()) {
            ([NodeMessage::ToLeader { message, .. }], []) if is_notice(message) => {
                self.send_to_leader(at, message.clone())?;
                said.messages.clear();
            }
            ([], [NodeMessage::ToLeader { message, .. }]) if is_notice(message) => {
                queued_notices = 1;
                said.local.clear();
            }
            _ => {}
        }
        i09::unchanged(&format!("member {at}"), &(before, Said::default()), &(state(self, queued_notices), said))
    }

    /// Takes the engine's outputs, and records the store's calls in the ledger.
    fn collect(&mut self, at: usize) -> Checked<Said> {
        self.note_calls(at)?;
        let Some(member) = self.machines[at].up_mut() else { return Ok(Said::default()) };
        let local = member.take_local_messages();
        let engine = &mut member.engine;
        let messages: Vec<_> = engine.remote_messages().flat_map(|(_, messages)| mem::take(messages)).collect();
        let answers = engine.take_answers().flat_map(|(to, answers)| answers.into_iter().map(move |one| (to, one)));
        let said = Said { messages, local, answers: answers.collect() };
        member.reads.extend(engine.take_reads());
        if let Some(job) = engine.take_work().pop() {
            member.job = Some(job);
        }
        self.chooser.note((said.messages.len() + said.answers.len()) as u64);
        let inner = &engine.members()[0];
        // Faults leave an intact copy of each record in every view.
        if inner.lost() > 0 {
            return Err(i05::unreadable(&format!("member {at} finds no replica that has a damaged record whole")));
        }
        if let Some(why) = inner.failure().filter(|why| member.store_failure.as_deref() != Some(why)) {
            return Err(liveness::stopped(&format!("member {at}"), why));
        }
        Ok(said)
    }

    pub(crate) fn note_calls(&mut self, at: usize) -> Checked {
        let Some(member) = self.machines[at].up_mut() else { return Ok(()) };
        if member.observed().scrubbed.take() {
            member.damage.read = self.history.event;
        }
        let written = member.observed().written;
        let mut too_early = None;
        for call in mem::take(&mut member.observed_mut().calls) {
            match call {
                Call::Write(write) => {
                    match write {
                        Write::Checkpoint(..) => {
                            mark!("a checkpoint is written");
                            restaged::last_copies_remain(&mut self.machines[at])?;
                        }
                        Write::Stage(ref append) => {
                            if let Some(member) = self.machines[at].up_mut() {
                                member.restaged.has_new |= self.history.ledgers[at].dropped.contains(&append.token());
                            }
                        }
                        Write::Entry(_) => self.machines[at].on_entry(),
                        Write::Copy(_) => self.counts.copies += 1,
                        Write::Truncate(upto) => self.note_truncation(at, upto),
                        Write::Repair { color, number, written } => self.is_mended(at, color, number, written),
                        _ => {}
                    }
                    self.history.writes(at, write)?;
                    too_early = too_early.or(self.is_bug(Bug::DurableBeforeFence).then_some(written));
                }
                Call::FenceStarted(upto) if self.is_bug(Bug::EntriesDurableWhenFenceStarts) => too_early = Some(upto),
                Call::FenceStarted(_) if self.member(at).is_some_and(|member| member.restaged.has_new) => {
                    restaged::last_copies_remain(&mut self.machines[at])?;
                }
                Call::FenceStarted(_) => {}
                Call::Durable(upto) => self.history.durable_upto(at, upto)?,
                Call::RepairRefused => {
                    self.history.ledgers[at].rot.was_full = true;
                    // All damage is reported to it again.
                    let event = self.history.event;
                    self.machines[at].up_mut().into_iter().for_each(|member| member.damage.on_refused(event));
                }
                Call::Trim(color, upto) => {
                    mark!("a store trims");
                    self.history.ledgers[at].trims.insert(color, upto);
                }
                Call::DropStaged(tokens) => self.history.ledgers[at].dropped.extend(tokens),
                Call::ReserveExhausted => {
                    return Err(liveness::stopped(&format!("the store of member {at}"), "no space for a log entry"));
                }
                Call::Failed(why) => self.store_failed(at, &why)?,
            }
        }
        if let (Some(upto), Some(member)) = (too_early, self.machines[at].up_mut()) {
            counted(|| member.engine.step(self.now, Message::Member(0, Input::Durable { upto })));
        }
        Ok(())
    }

    fn store_failed(&mut self, at: usize, why: &str) -> Checked {
        if !self.machines[at].armed {
            return Err(liveness::stopped(&format!("the store of member {at}"), why));
        }
        if let Some(member) = self.machines[at].up_mut() {
            member.store_failure.get_or_insert_with(|| why.to_owned());
        }
        // Sometimes the medium fails without a power cut.
        self.power_fails |= !self.chooser.one_in(4);
        Ok(())
    }

    /// Checks an engine's outputs, and sends them.
    fn pass_on(&mut self, at: usize, said: Said) -> Checked {
        for message in said.messages {
            match (message, self.machines[at].candidate) {
                (NodeMessage::ToLeader { message, .. }, _) => self.member_says(at, message)?,
                (message, Some(candidate)) => self.position_says(candidate, message)?,
                (message, None) => self.send(Endpoint::Replica(at), message)?,
            }
        }
        for message in said.local {
            self.record(|| format!("         within {:?}: {message:?}", Endpoint::Replica(at)));
            match (message, self.machines[at].candidate) {
                (NodeMessage::ToLeader { message, .. }, _) => self.check_member_message(at, &message)?,
                (NodeMessage::ToMember { shard, message, .. }, Some(candidate)) => {
                    self.check_leader_message(candidate, shard_of(shard), &message.message)?;
                }
                _ => {}
            }
        }
        for (conn, original) in said.answers {
            let mut answer = plain(&original);
            if let Answer::Stable { stable, .. } = &mut answer {
                if self.is_bug(Bug::StableOmitsHold) {
                    stable.hold = None;
                }
                if self.is_bug(Bug::StableOmitsRemovals) {
                    let is_removed = |number| self.history.colors.values().any(|it| it.removed.contains_key(&number));
                    stable.holes.retain(|hole| !is_removed(hole.start));
                }
            }
            self.check_answer(at, &answer)?;
            own_appends::answers(&self.history, at, conn, &answer)?;
            if self.is_bug(Bug::AcknowledgedToTwin) {
                self.forward_to_twins(at, conn, &answer);
            }
            if let Answer::Appended(appended) = &mut answer
                && self.is_bug(Bug::VoidToldAsCounting)
                && at == 0
            {
                appended.voids.clear();
            }
            if conn == OWN
                && let Some(jobs) = self.member(at).and_then(|member| member.jobs.as_ref())
            {
                jobs.on_answer(original);
                continue;
            }
            let answer = match (self.conns.get(&conn), original) {
                (None, _) => continue,
                (Some(Owner::Application(_)), original) => original,
                (Some(_), _) => answer,
            };
            self.push(Stream::Answer { member: at, conn }, Packet::Answer(answer));
        }
        Ok(())
    }

    /// Whether damage excuses a refusal as full. A member repeats its reason for the session's later appends.
    fn may_answer_full(&mut self, at: usize, answer: &Answer) -> bool {
        let Answer::AppendRefused { token, why: AppendRefusal::Full, .. } = answer else { return false };
        let is_full = self.is_full_of_damage(at);
        let Some(member) = self.machines[at].up_mut() else { return false };
        member.damage.refused_sessions.extend(is_full.then_some(token.session));
        member.damage.refused_sessions.contains(&token.session)
    }

    /// Checks that a replica outside the view serves nobody, and that no member denies an open session.
    pub(crate) fn check_answer(&mut self, at: usize, answer: &Answer) -> Checked {
        let is_excused = self.kind.small_areas && self.may_answer_full(at, answer);
        let Some(member) = self.machines[at].up() else { return Ok(()) };
        if self.kind.small_areas && !is_excused {
            i18::is_not_full(at, member.store(), answer)?;
        }
        if let Answer::AppendRefused { why: AppendRefusal::StorageFailed, .. }
        | Answer::Failed { why: Failure::StorageFailed(_), .. } = answer
            && member.store_failure.is_none()
        {
            return Err(i12_bounds::wrong_refusal(format!("member {at} has a working store, and answers {answer:?}")));
        }
        let (copied, upto) = (member.outside, member.replica().commit().0);
        let log = &self.history.ledgers[at].log;
        let views = log.iter().rev().skip_while(|entry| entry.lsn.0 > upto).filter_map(|entry| match &entry.body {
            Body::NewView(view) => Some((entry.lsn.0, view)),
            _ => None,
        });
        let is_in =
            |copied: u64| views.take(1).any(|(lsn, view)| lsn > copied && view.members.contains(&replica_id(at)));
        let is_outside = copied.is_some_and(|copied| !is_in(copied));
        outside::answers(at, is_outside, answer)?;
        if let Answer::Appended(appended) = answer
            && !appended.settled
        {
            for (token, first) in appended.runs.iter().flat_map(flexlog_protocol::Assign::each) {
                i03::member_tells(&self.history, at, token, first)?;
                i03::member_votes(&mut self.history, at, &appended.view, token, first)?;
            }
        }
        if let Answer::AppendRefused { token, why: AppendRefusal::SessionExpired, .. } = answer
            && shard_of(token.shard) == self.history.home(at)
        {
            let closed = self.history.of(at).sessions.get(&token.session) != Some(&true);
            return outside::denies(at, *token, closed || self.history.is_unverifiable(at, *token));
        }
        Ok(())
    }

    /// Checks a member's message to a leader against its medium.
    fn check_member_message(&mut self, at: usize, of: &LeaderEnvelope<ToLeader>) -> Checked {
        // It may tell a leader that it follows a newer one.
        let says_so = |report: &SealReport| {
            let sealing = self.machines[at].up().and_then(|member| member.sealing);
            sealing != Some(of.leader) && report.last.0 >= of.leader.epoch
        };
        let may_buffer = self.member(at).is_some_and(|member| member.buffers_for == Some(of.leader));
        let stamped = !self.kind.is_upgrading && !self.is_bug(Bug::CompareTimesDropped);
        match &of.message {
            ToLeader::Sealed(report) if says_so(report) => {}
            ToLeader::Sealed(report) => {
                i09::seals(&self.history, at, of.leader, report)?;
                i02::reports_staged(&mut self.history, at, &report.staged, may_buffer, stamped)?;
                if let Some(member) = self.machines[at].up_mut() {
                    // If it has stopped learning, the log is its own, and any view that it commits from now on counts.
                    if !member.replica().is_learning() {
                        member.outside = member.outside.map(|copied| copied.min(report.commit.0));
                    }
                    member.follows = Some(of.leader);
                }
            }
            ToLeader::Persisted(list) => i02::reports_staged(&mut self.history, at, list, may_buffer, stamped)?,
            ToLeader::Acked(lsn) => i02::acknowledges(&self.history, at, *lsn)?,
            ToLeader::Learned { upto } => {
                i02::has_all(&self.history, at, *upto)?;
                self.machines[at].up_mut().into_iter().for_each(|member| member.outside = Some(upto.0));
            }
            ToLeader::OpenSession { .. }
            | ToLeader::CloseSession { .. }
            | ToLeader::Command(_)
            | ToLeader::Placed { .. }
            | ToLeader::Trim { .. }
            | ToLeader::Note(_)
            | ToLeader::TailAsk { .. }
            | ToLeader::Offer(_)
            | ToLeader::Release(_)
            | ToLeader::Remove { .. }
            | ToLeader::Confirmed { .. }
            | ToLeader::Ends(_)
            | ToLeader::Learning => {}
        }
        Ok(())
    }

    fn member_says(&mut self, at: usize, mut of: LeaderEnvelope<ToLeader>) -> Checked {
        self.check_member_message(at, &of)?;
        if let ToLeader::Release(release) = &mut of.message
            && self.is_bug(Bug::StaleRelease)
        {
            release.checked_at.0 = u32::MAX.into();
        }
        self.send_to_leader(at, of)
    }

    pub(crate) fn send_to_leader(&mut self, at: usize, message: LeaderEnvelope<ToLeader>) -> Checked {
        let (shard, from) = (shard_id(self.history.home(at)), replica_id(at));
        self.send(Endpoint::Replica(at), NodeMessage::ToLeader { shard, from, message })
    }

    /// A replica's process has started. Requests that were sent while it was down are lost, and their clients know
    /// that. So are the remaining requests of broken connections.
    pub(crate) fn comes_up(&mut self, member: usize) {
        self.history.started.insert(member, self.history.event);
        self.start_links(Endpoint::Replica(member), [self.shape.shards[self.history.home(member)].place]);
        let conns = &self.conns;
        let is_client = |conn: &ConnId| matches!(conns.get(conn), Some(Owner::Client(_)) | None);
        self.net.drop_streams(
            |stream| matches!(stream, Stream::Request { member: at, conn } if at == member && is_client(&conn)),
        );
        self.clients.iter_mut().for_each(|client| client.lost(member));
    }

    /// A replica's process has ended.
    pub(crate) fn lose_process(&mut self, at: usize) {
        // Otherwise its connections are silent until it returns.
        if self.chooser.one_in(2) {
            self.reset_connections(at);
        }
        self.clients.iter_mut().for_each(|client| client.lost(at));
        self.end_links(Endpoint::Replica(at));
        if let Some(candidate) = self.machines[at].candidate {
            self.stop(candidate);
        }
        self.disconnect_all(|owner| matches!(owner, Owner::Reader(_)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Config;

    #[test]
    fn a_member_hears_last_what_is_true_of_a_client() {
        let mut world = World::new(1, Config { faults: false, ..Config::default() });
        while world.member(0).is_none() {
            assert_eq!(world.act(Action::Open(0)), Ok(()));
        }
        let Some(member) = world.machines[0].up_mut() else { unreachable!("it was opened") };
        member.engine.set_full(ConnId(7), true);
        member.engine.set_full(ConnId(7), false);
        let last = member.engine.queued().back();
        assert!(matches!(last, Some(Message::Member(0, Input::Taken(ConnId(7))))), "{last:?}");
    }
}
