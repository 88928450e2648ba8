//! The open tokens of one session, in a ring by their seqs.
//!
//! Members on one node make a lane: what is sent goes to all lanes, each at its own pace, and is sent again to one alone
//! when its connection was lost.
//!
//! Where an append fails and others of its color stand behind it, they fail too as far as no member takes them
//! ([`Window::stop`]): nothing is sent of them any more, and who has them is awaited.
//!
//! A slot is found by `seq - base`, so a run of answers costs a step per token and no lookup. The ring promises that
//! it never spans more than [`TOKEN_WINDOW`] seqs, that `base` (the low mark) only goes up, and that each waiter comes
//! out once.

use std::collections::VecDeque;
use std::sync::Arc;

use rustc_hash::{FxHashMap, FxHashSet};

use flexlog_protocol::api::{AppendRefusal, Appended};
use flexlog_protocol::limits::TOKEN_WINDOW;
use flexlog_protocol::{
    Append, Assign, Color, Condition, Extended, Guard, Record, ReplicaId, SeqNum, SessionId, Time, ViewNumber,
};

use super::nodes::Lane;
use super::{AppendFailure, AppendOutcomes};

/// Members that are to be asked again, and about what.
pub(super) type Retry = (Vec<ReplicaId>, Vec<Arc<Append>>);

/// Records that are to be appended under one token, and who waits for it.
#[derive(Debug)]
pub struct Job<A> {
    /// The log.
    pub color: Color,
    /// 1 or more, within the bounds of an append. Without any it is done once there is a session.
    pub records: Vec<Record>,
    /// What must hold for them to count.
    pub condition: Option<Condition>,
    /// When to give up.
    pub deadline: Time,
    /// Handed back with the outcome.
    pub waiter: A,
}

/// What some members of a view said of a token.
#[derive(Debug, Clone, Copy)]
struct Vote {
    view: ViewNumber,
    first: SeqNum,
    /// The number names nothing: the append's condition did not hold.
    void: Option<Met>,
    /// By their place in the view.
    members: u64,
}

/// What a condition met that did not hold; `None` where there was nothing, or a member does not know it any more.
type Met = Option<SeqNum>;

/// The most different things that are kept of what members said of one token: the newest count.
const MAX_VOTES: usize = 4;

/// A job with its place among all that were submitted to the shard.
#[derive(Debug)]
pub(super) struct Placed<A> {
    pub place: u64,
    pub job: Job<A>,
    /// Counts in place of the job's condition.
    pub guard: Option<Guard>,
}

/// An append has failed, and others to its color are behind it.
#[derive(Debug)]
pub(super) struct Stop {
    /// Its place.
    pub place: u64,
    /// What the others come to if no member has them.
    pub others: AppendFailure,
    /// No member says anything any more: of those that were sent it is not known.
    is_silent: bool,
}

/// The first append of each color that has failed just now.
pub(super) type Stops = FxHashMap<Color, Stop>;

#[derive(Debug)]
struct Open<A> {
    append: Arc<Append>,
    place: u64,
    waiter: A,
    deadline: Time,
    /// Whether it was sent over some connection that is gone: what became of that is not known for sure, ever.
    sent_earlier: bool,
    votes: Vec<Vote>,
    /// Members whose last word is a refusal.
    refused: Vec<(ReplicaId, AppendRefusal)>,
    /// One before it failed: it is not sent any more, and this is what it comes to if no member has it.
    stopped: Option<AppendFailure>,
}

/// The open tokens of a session.
#[derive(Debug)]
pub(super) struct Window<A> {
    pub session: SessionId,
    /// The seq of the front slot; no smaller one is open.
    base: u64,
    /// `None`: done.
    slots: VecDeque<Option<Box<Open<A>>>>,
    /// How many are not done.
    open: usize,
    /// For each lane the first seq that was not sent over its connection in force.
    unsent: Vec<u64>,
    /// No open slot has a deadline before this.
    earliest: Time,
    #[cfg(test)]
    faults: Faults,
}

/// Faults that the model check must find.
#[cfg(test)]
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Faults {
    pub one_answer_is_enough: bool,
    pub old_refusals_count: bool,
    pub conditions_always_hold: bool,
    pub lookups_are_made_once: bool,
    pub next_session_waits_for_nobody: bool,
}

/// What a refusal led to.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Refused<A> {
    /// Not about an open token.
    Stale,
    /// Other members have not said their last word, or it was an old connection's token: the same token will be tried.
    Waiting {
        /// Whether this member is to be asked again.
        retry: bool,
    },
    /// Nobody holds it, and nobody will: it may go under another token.
    Free(A),
    /// It is done.
    Done,
}

/// The most bytes of appends that a lane is sent again at once: a member that had no room for some has little for the rest.
const MAX_RETRY_BYTES: usize = 4 << 20;

impl<A> Window<A> {
    pub(super) fn new(session: SessionId, lanes: usize) -> Self {
        Self {
            session,
            base: 1,
            slots: VecDeque::new(),
            open: 0,
            unsent: vec![1; lanes],
            earliest: Time(u64::MAX),
            #[cfg(test)]
            faults: Faults::default(),
        }
    }

    #[cfg(test)]
    pub(super) fn with_faults(self, faults: Faults) -> Self {
        Self { faults, ..self }
    }

    /// The smallest seq that an answer is wanted for.
    pub(super) fn low(&self) -> u64 {
        self.base
    }

    /// The seq that the next append gets.
    pub(super) fn next_seq(&self) -> u64 {
        self.base + self.slots.len() as u64
    }

    pub(super) fn open(&self) -> usize {
        self.open
    }

    /// How many seqs it spans.
    pub(super) fn span(&self) -> u64 {
        self.slots.len() as u64
    }

    pub(super) fn has_room(&self) -> bool {
        self.span() < TOKEN_WINDOW
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        (self.open > 0).then_some(self.earliest)
    }

    /// Takes an append that carries [`Window::next_seq`].
    pub(super) fn push(&mut self, append: Arc<Append>, place: u64, deadline: Time, waiter: A) {
        debug_assert!(self.has_room() && append.token().seq == self.next_seq());
        self.earliest = self.earliest.min(deadline);
        self.open += 1;
        self.slots.push_back(Some(Box::new(Open {
            append,
            place,
            waiter,
            deadline,
            sent_earlier: false,
            votes: Vec::new(),
            refused: Vec::new(),
            stopped: None,
        })));
    }

    /// The first open append, to be sent again over the same connections: what members said of it before does not tell any
    /// more that nobody has it. `None` where it was not sent, or is not to be any more.
    pub(super) fn first_again(&mut self) -> Option<Arc<Append>> {
        let is_sent = self.reach() > self.base;
        let open = self.slots.front_mut()?.as_mut().filter(|open| is_sent && open.stopped.is_none())?;
        open.sent_earlier = true;
        Some(Arc::clone(&open.append))
    }

    /// Whether an append was sent over the lane's connection in force.
    pub(super) fn is_sent(&self, lane: usize, seq: u64) -> bool {
        self.unsent.get(lane).is_some_and(|unsent| *unsent > seq)
    }

    /// What was not sent over the lane's connection in force, in order. It counts as sent now.
    pub(super) fn take_unsent(&mut self, lane: usize) -> Vec<Arc<Append>> {
        let next = self.next_seq();
        let Some(unsent) = self.unsent.get_mut(lane) else { return Vec::new() };
        let from = std::mem::replace(unsent, next).max(self.base);
        let fresh = self.slots.range((from - self.base) as usize..);
        fresh.flatten().filter(|open| open.stopped.is_none()).map(|open| Arc::clone(&open.append)).collect()
    }

    pub(super) fn has_unsent(&self, lane: usize) -> bool {
        self.unsent.get(lane).is_some_and(|unsent| (*unsent).max(self.base) < self.next_seq())
    }

    /// The lane's connection is gone, and with it all answers to what was sent over it.
    pub(super) fn lane_lost(&mut self, lane: usize, members: &[ReplicaId], done: &mut Settle<'_, A>) {
        let Some(unsent) = self.unsent.get_mut(lane) else { return };
        let sent = std::mem::replace(unsent, self.base).saturating_sub(self.base) as usize;
        #[cfg(test)]
        if self.faults.old_refusals_count {
            return;
        }
        for slot in 0..sent.min(self.slots.len()) {
            let Some(Some(open)) = self.slots.get_mut(slot) else { continue };
            open.sent_earlier = true;
            open.refused.retain(|(member, _)| !members.contains(member));
            if open.stopped.is_some() {
                // It is not sent again, so nobody will say what became of it.
                self.finish(slot, Err(AppendFailure::Deadline), done);
            }
        }
        self.advance();
    }

    /// What stands behind appends that failed, each of its color, comes to the same unless some member has it.
    pub(super) fn stop(&mut self, stops: &Stops, lanes: &[Lane], done: &mut Settle<'_, A>) {
        let reach = self.reach();
        for slot in 0..self.slots.len() {
            let seq = self.base + slot as u64;
            let Some(Some(open)) = self.slots.get_mut(slot) else { continue };
            let stop = stops.get(&open.append.color()).filter(|stop| stop.place < open.place);
            let Some(stop) = stop.filter(|_| open.stopped.is_none()) else { continue };
            open.stopped = Some(stop.others.clone());
            // A replica that was not sent it does not have it.
            let unsent = lanes.iter().zip(&self.unsent).filter(|(_, unsent)| **unsent <= seq);
            open.refuse_for(unsent.flat_map(|(lane, _)| &lane.members), AppendRefusal::Busy);
            let is_sent = seq < reach || open.sent_earlier;
            let outcome = if !is_sent || open.is_refused_by(lanes.iter().flat_map(|lane| &lane.members)) {
                open.stopped_outcome(AppendRefusal::Busy)
            } else if stop.is_silent {
                AppendFailure::RefusedLater(AppendRefusal::StorageFailed)
            } else {
                continue;
            };
            self.finish(slot, Err(outcome), done);
        }
        self.advance();
    }

    /// The colors of what is open.
    pub(super) fn colors(&self) -> FxHashSet<Color> {
        self.slots.iter().flatten().map(|open| open.append.color()).collect()
    }

    /// As [`Window::lane_lost`] when nothing is sent any more: what those members have not refused for good, nobody will
    /// speak of.
    pub(super) fn lane_lost_for_good(&mut self, members: &[ReplicaId], done: &mut Settle<'_, A>) {
        for slot in 0..self.slots.len() {
            let Some(Some(open)) = self.slots.get(slot) else { continue };
            let spoken =
                |member: &ReplicaId| open.refused.iter().any(|(who, why)| who == member && !why.is_retryable());
            if !members.iter().all(spoken) {
                self.finish(slot, Err(AppendFailure::SessionExpired), done);
            }
        }
        self.advance();
    }

    /// The members are on other nodes now: `kept` says for each lane which one it was, if it is as before.
    pub(super) fn lanes_changed(&mut self, kept: &[Option<usize>]) {
        for (lane, unsent) in self.unsent.iter().enumerate() {
            if !kept.contains(&Some(lane)) {
                let sent = unsent.saturating_sub(self.base) as usize;
                self.slots.iter_mut().take(sent).flatten().for_each(|open| open.sent_earlier = true);
            }
        }
        let unsent = |lane: &Option<usize>| lane.and_then(|lane| self.unsent.get(lane).copied()).unwrap_or(self.base);
        self.unsent = kept.iter().map(unsent).collect();
    }

    /// No smaller seq was sent to nobody.
    fn reach(&self) -> u64 {
        self.unsent.iter().copied().max().unwrap_or(self.base)
    }

    /// The numbers of some tokens, as some members say.
    pub(super) fn appended(&mut self, said: &Appended, run: &Assign, done: &mut Settle<'_, A>) {
        let view = &said.view;
        let all = !view.members.is_empty() && view.members.iter().all(|member| said.members.contains(member));
        let enough = said.settled || all;
        #[cfg(test)]
        let enough = enough || self.faults.one_answer_is_enough;
        // Only what is open: a run may be as long as it likes.
        let from = run.token.seq.max(self.base);
        let upto = run.token.seq.saturating_add(u64::from(run.tokens)).min(self.next_seq());
        for seq in from..upto {
            let slot = (seq - self.base) as usize;
            let Some(Some(open)) = self.slots.get_mut(slot) else { continue };
            if open.append.count() != run.records || open.append.color() != run.color {
                continue;
            }
            let Some(first) = u32::try_from(seq - run.token.seq)
                .ok()
                .and_then(|nth| nth.checked_mul(run.records))
                .and_then(|offset| run.first.plus(offset))
            else {
                continue;
            };
            let token = open.append.token();
            let void = said.voids.binary_search_by_key(&token, |(void, _)| *void).ok();
            let void = void.and_then(|at| said.voids.get(at)).map(|(_, met)| *met);
            #[cfg(test)]
            let void = void.filter(|_| !self.faults.conditions_always_hold);
            // Its own numbers are used up: a tail is behind them now.
            let is_on_tail = matches!(open.append.condition(), Some(Condition::Tail(_)));
            let void = void.map(|met| if is_on_tail { first.plus(run.records) } else { met });
            if let Some(void) = if enough { Some(void) } else { open.vote(said, first, void) } {
                let outcome = void.map_or(Ok(first), |met| Err(AppendFailure::ConditionFailed(met)));
                self.finish(slot, outcome, done);
            }
        }
        self.advance();
    }

    /// A member does not take a token. `members` is everyone that it was sent to.
    pub(super) fn refused(
        &mut self,
        seq: u64,
        member: ReplicaId,
        why: AppendRefusal,
        members: &[ReplicaId],
        session_over: bool,
        done: &mut Settle<'_, A>,
    ) -> Refused<Placed<A>> {
        let Some(slot) = seq.checked_sub(self.base).map(|slot| slot as usize) else { return Refused::Stale };
        let Some(Some(open)) = self.slots.get_mut(slot) else { return Refused::Stale };
        if !members.contains(&member) {
            return Refused::Stale;
        }
        open.refused.retain(|(who, _)| *who != member);
        open.refused.push((member, why));
        if !open.is_refused_by(members) {
            return Refused::Waiting { retry: why.is_retryable() && open.stopped.is_none() };
        }
        let expired = AppendRefusal::SessionExpired;
        let last = open.refused.iter().map(|(_, why)| *why).find(|why| !why.is_retryable() && *why != expired);
        let known = !open.sent_earlier;
        let outcome = if let Some(why) = last {
            if known { AppendFailure::Refused(why) } else { AppendFailure::RefusedLater(why) }
        } else if open.stopped.is_some() {
            open.stopped_outcome(why)
        } else if session_over {
            if known {
                let job = self.free(slot, done);
                self.advance();
                return job.map_or(Refused::Stale, Refused::Free);
            }
            AppendFailure::SessionExpired
        } else if known && open.refused.iter().all(|(_, why)| *why == AppendRefusal::Full) {
            AppendFailure::Full
        } else {
            return Refused::Waiting { retry: true };
        };
        self.finish(slot, Err(outcome), done);
        self.advance();
        Refused::Done
    }

    /// Which of a lane's members are to be asked again about what, in order: those that refused for a while. Their refusals
    /// are forgotten. The second says whether there are more.
    pub(super) fn take_retries(&mut self, lane: &[ReplicaId]) -> (Vec<Retry>, bool) {
        let mut retries: Vec<Retry> = Vec::new();
        let mut bytes = 0;
        for open in self.slots.iter_mut().flatten().filter(|open| open.stopped.is_none()) {
            let again = |(member, why): &(ReplicaId, AppendRefusal)| why.is_retryable() && lane.contains(member);
            let mut members: Vec<_> = open.refused.iter().filter(|one| again(one)).map(|(member, _)| *member).collect();
            if members.is_empty() {
                continue;
            }
            if bytes >= MAX_RETRY_BYTES {
                return (retries, true);
            }
            bytes += open.append.encoded_len();
            members.sort_unstable();
            open.refused.retain(|one| !again(one));
            let append = Arc::clone(&open.append);
            match retries.last_mut() {
                Some((same, appends)) if *same == members => appends.push(append),
                _ => retries.push((members, vec![append])),
            }
        }
        (retries, false)
    }

    /// Ends what is past its deadline. Returns whether somebody was silent about it.
    pub(super) fn expire(
        &mut self,
        now: Time,
        members: &[ReplicaId],
        session_over: bool,
        done: &mut Settle<'_, A>,
    ) -> bool {
        if self.open == 0 || now < self.earliest {
            return false;
        }
        let (reach, mut silent) = (self.reach(), false);
        self.earliest = Time(u64::MAX);
        for slot in 0..self.slots.len() {
            let sent = self.base + (slot as u64) < reach;
            let Some(Some(open)) = self.slots.get(slot) else { continue };
            if open.deadline > now {
                self.earliest = self.earliest.min(open.deadline);
                continue;
            }
            let outcome = if !open.sent_earlier && !sent {
                AppendFailure::NotSent
            } else if session_over {
                AppendFailure::SessionExpired
            } else {
                match open.refused.last() {
                    Some((_, why))
                        if !open.sent_earlier && open.votes.is_empty() && open.refused.len() == members.len() =>
                    {
                        AppendFailure::NotTaken(*why)
                    }
                    _ => AppendFailure::Deadline,
                }
            };
            silent |= outcome == AppendFailure::Deadline;
            self.finish(slot, Err(outcome), done);
        }
        self.advance();
        silent
    }

    /// The session is over: what was never sent comes back in order, what an earlier connection had is failed, the rest
    /// stays until its members have spoken.
    ///
    /// Nothing is sent to anyone any more. What did not get to a lane, its members do not hold: they count as having said
    /// so.
    pub(super) fn session_over(&mut self, lanes: &[Lane], done: &mut Settle<'_, A>) -> Vec<Placed<A>> {
        let mut free = Vec::new();
        let reach = self.reach();
        for slot in 0..self.slots.len() {
            let sent = self.base + (slot as u64) < reach;
            let seq = self.base + slot as u64;
            match self.slots.get_mut(slot) {
                Some(Some(open)) if open.sent_earlier => {
                    self.finish(slot, Err(AppendFailure::SessionExpired), done);
                }
                Some(Some(_)) if !sent => free.extend(self.free(slot, done)),
                Some(Some(open)) => {
                    let missed = lanes.iter().zip(&self.unsent).filter(|(_, unsent)| **unsent <= seq);
                    open.refuse_for(missed.flat_map(|(lane, _)| &lane.members), AppendRefusal::SessionExpired);
                }
                _ => {}
            }
        }
        let next = self.next_seq();
        self.unsent.fill(next);
        self.advance();
        free
    }

    /// Ends everything that is left.
    pub(super) fn fail_all(&mut self, why: &AppendFailure, done: &mut Settle<'_, A>) {
        for slot in 0..self.slots.len() {
            self.finish(slot, Err(why.clone()), done);
        }
        self.advance();
    }

    fn finish(&mut self, slot: usize, outcome: Result<SeqNum, AppendFailure>, done: &mut Settle<'_, A>) {
        if let Some(open) = self.slots.get_mut(slot).and_then(Option::take) {
            self.open -= 1;
            *done.bytes -= open.append.encoded_len() as u64;
            if let Err(why) = &outcome
                && open.stopped.is_none()
            {
                // Under the tokens of another session the rest of a chain would close the gap.
                let is_link = matches!(open.append.guard(), Some(Guard::Extended(Extended::Chained(_))));
                let why = if is_link && why.of_those_behind().is_none() { &AppendFailure::NotSent } else { why };
                note_stop(done.stops, open.append.color(), open.place, why);
            }
            done.outcomes.push((open.waiter, outcome));
        }
    }

    fn free(&mut self, slot: usize, done: &mut Settle<'_, A>) -> Option<Placed<A>> {
        let open = self.slots.get_mut(slot).and_then(Option::take)?;
        self.open -= 1;
        *done.bytes -= open.append.encoded_len() as u64;
        let (color, records) = (open.append.color(), open.append.records().to_vec());
        let job = Job { color, records, condition: None, deadline: open.deadline, waiter: open.waiter };
        Some(Placed { place: open.place, job, guard: open.append.guard().cloned() })
    }

    fn advance(&mut self) {
        while let Some(None) = self.slots.front() {
            self.slots.pop_front();
            self.base += 1;
        }
    }
}

impl<A> Open<A> {
    /// Whether the last word of all these members is a refusal.
    fn is_refused_by<'a>(&self, members: impl IntoIterator<Item = &'a ReplicaId>) -> bool {
        let refused = |member: &ReplicaId| self.refused.iter().any(|(who, _)| who == member);
        self.votes.is_empty() && members.into_iter().all(refused)
    }

    /// Counts these members as having refused it.
    fn refuse_for<'a>(&mut self, members: impl Iterator<Item = &'a ReplicaId>, why: AppendRefusal) {
        for member in members {
            self.refused.retain(|(who, _)| who != member);
            self.refused.push((*member, why));
        }
    }

    /// What it comes to where one before it failed, and all members refused it, at last like this.
    fn stopped_outcome(&self, why: AppendRefusal) -> AppendFailure {
        match &self.stopped {
            Some(outcome) if !self.sent_earlier => outcome.clone(),
            _ => AppendFailure::RefusedLater(why),
        }
    }

    /// Counts what some members said. Once all of that view have said the same: whether the number names nothing, and why.
    fn vote(&mut self, said: &Appended, first: SeqNum, void: Option<Met>) -> Option<Option<Met>> {
        let places = said.members.iter().filter_map(|member| said.view.index_of(*member)).filter(|place| *place < 64);
        let members = places.fold(0_u64, |members, place| members | 1 << place);
        if members == 0 {
            return None;
        }
        let everyone = u64::MAX >> (64 - said.view.members.len().clamp(1, 64));
        let same = |vote: &&mut Vote| {
            vote.view == said.view.number && vote.first == first && vote.void.is_some() == void.is_some()
        };
        if let Some(vote) = self.votes.iter_mut().find(same) {
            vote.members |= members;
            // One that has copied the outcome alone does not know what the condition met.
            vote.void = vote.void.max(void);
            return (vote.members == everyone).then_some(vote.void);
        }
        if self.votes.len() >= MAX_VOTES {
            self.votes.remove(0);
        }
        self.votes.push(Vote { view: said.view.number, first, void, members });
        (members == everyone).then_some(void)
    }
}

/// Where finished appends go, and the bytes that they give back.
pub(super) struct Settle<'a, A> {
    pub outcomes: &'a mut AppendOutcomes<A>,
    pub bytes: &'a mut u64,
    pub stops: &'a mut Stops,
}

/// An append has failed: notes whether that is for others of its color too, and what they come to.
pub(super) fn note_stop(stops: &mut Stops, color: Color, place: u64, why: &AppendFailure) {
    // Appends to a color on several shards have no order.
    if color.is_wide() {
        return;
    }
    let Some(others) = why.of_those_behind() else { return };
    let is_silent = matches!(why, AppendFailure::RefusedLater(AppendRefusal::StorageFailed));
    let first = stops.entry(color).or_insert(Stop { place, others, is_silent });
    first.place = first.place.min(place);
}
