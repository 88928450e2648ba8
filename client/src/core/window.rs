//! The open tokens of one session, in a ring indexed by seq.
//!
//! The members on one node form a lane. An append is sent to all lanes, each at its own pace, and is resent only to a
//! lane whose connection was lost.
//!
//! When an append fails, later ones of its color fail too unless a member accepts them ([`Window::stop`]). They are no
//! longer sent, and wait for the answers of the members that already have them.
//!
//! A slot's index is `seq - base`, so a run of answers costs one step per token and no lookup. The ring never spans
//! more than [`TOKEN_WINDOW`] seqs, `base` (the low mark) only increases, and each waiter is returned exactly once.

mod ending;
mod leaving;
mod open;
mod validate;

use std::collections::VecDeque;
use std::sync::Arc;

#[cfg(test)]
use flexlog_planted::planted_bug;
use flexlog_protocol::api::Request;
use rustc_hash::{FxHashMap, FxHashSet};

use flexlog_protocol::api::{AppendRefusal, AppendRequest, Appended};
use flexlog_protocol::limits::TOKEN_WINDOW;
use flexlog_protocol::record::AppendHints;
use flexlog_protocol::{
    Append, Assign, Color, Condition, Extended, Guard, Record, ReplicaId, SeqNum, SessionId, ShardId, Time, Token,
    limit, mark,
};

use super::ledger::{Ledger, Stops};
use super::nodes::Lane;
use super::{AppendFailure, NEVER, open_cost};
use open::{AppendState, Open, Verdict};

/// The most bytes resent to a lane at once: a member that just refused appends has little capacity.
const MAX_RETRY_BYTES: usize = 4 << 20;

/// Records that are to be appended under one token, and their waiter.
#[derive(Clone, Debug)]
pub struct Job<A> {
    /// The color to append to.
    pub color: Color,
    /// The records, within the limits of an append. An empty job only opens a session.
    pub records: Vec<Record>,
    /// What must hold for the append to commit.
    pub condition: Option<Condition>,
    /// When to give up.
    pub deadline: Time,
    /// Handed back with the outcome.
    pub waiter: A,
}

/// An append without a token.
#[derive(Clone, Debug)]
pub(super) struct Queued<A> {
    /// Its rank among the appends submitted to this shard.
    pub index: u64,
    /// Its rank among the appends submitted to all shards.
    pub order: u64,
    pub job: Job<A>,
    /// Replaces the job's condition.
    pub guard: Option<Guard>,
    /// While later appends may be merged into it: its original deadline, and its bytes.
    pub mergeable: Option<(Time, u64)>,
    /// The number of appends that were merged into it.
    pub merged: u32,
    pub hints: Option<Arc<AppendHints>>,
}

/// The state of a window's session. Only `Active` leads to another.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SessionState {
    /// It takes new appends.
    Active,
    /// It is closed or must be. It resends the open appends for their outcomes, and the next session waits for them.
    Ending,
    /// A member does not know it. The open appends wait for their answers until this time, beside the next session.
    Expired(Time),
}

/// The open tokens of a session.
#[derive(Clone, Debug)]
pub(super) struct Window<A> {
    shard: ShardId,
    pub session: SessionId,
    state: SessionState,
    /// For each color, the last seq that was numbered while an earlier one was open.
    overtaking: FxHashMap<Color, u64>,
    /// For each color, the first seq that was released while the others stayed.
    first_released: FxHashMap<Color, u64>,
    /// The seq of the front slot; no smaller one is open.
    base: u64,
    /// `None`: finished.
    slots: VecDeque<Option<Box<Open<A>>>>,
    /// The number of unfinished slots.
    open: usize,
    /// Their number for each color.
    open_by_color: FxHashMap<Color, usize>,
    /// For each color, the last seq that ended with an unknown outcome, until a later one commits.
    in_doubt: FxHashMap<Color, u64>,
    /// For each lane the first seq that was not sent over its current connection.
    unsent: Vec<u64>,
    /// No open slot has a deadline before this.
    earliest: Time,
}

/// What the session has to do after a refusal.
#[derive(Clone, Debug)]
pub(super) enum Refused<A> {
    /// Ask this member again, under the same token.
    Retry,
    /// No member holds the append, and none will, so it may get another token.
    Released(Queued<A>),
}

impl<A> Window<A> {
    pub(super) fn new(shard: ShardId, session: SessionId, lanes: usize) -> Self {
        Self {
            shard,
            session,
            state: SessionState::Active,
            overtaking: FxHashMap::default(),
            first_released: FxHashMap::default(),
            base: 1,
            slots: VecDeque::new(),
            open: 0,
            open_by_color: FxHashMap::default(),
            in_doubt: FxHashMap::default(),
            unsent: vec![1; lanes],
            earliest: NEVER,
        }
    }

    pub(super) fn token(&self, seq: u64) -> Token {
        Token { shard: self.shard, session: self.session, seq }
    }

    pub(super) fn request(&self, members: Vec<ReplicaId>, appends: Vec<Arc<Append>>) -> Request {
        let (shard, session, low) = (self.shard, self.session, self.base);
        Request::Append(Arc::new(AppendRequest { shard, session, low, members, appends }))
    }

    fn open_mut(&mut self, seq: u64) -> Option<&mut Open<A>> {
        self.slots.get_mut(usize::try_from(seq.checked_sub(self.base)?).ok()?)?.as_deref_mut()
    }

    fn next_seq(&self) -> u64 {
        self.base + self.span()
    }

    /// The first seq that was sent to no lane.
    fn reach(&self) -> u64 {
        self.unsent.iter().copied().max().unwrap_or(self.base)
    }

    pub(super) fn open(&self) -> usize {
        self.open
    }

    pub(super) fn is_expired(&self) -> bool {
        matches!(self.state, SessionState::Expired(_))
    }

    /// How many seqs it spans.
    pub(super) fn span(&self) -> u64 {
        self.slots.len() as u64
    }

    pub(super) fn has_room(&self) -> bool {
        self.state == SessionState::Active && self.span() < limit!(TOKEN_WINDOW)
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        (self.open > 0).then_some(self.earliest)
    }

    /// The colors of the open appends.
    pub(super) fn colors(&self) -> FxHashSet<Color> {
        self.open_by_color.keys().copied().collect()
    }

    pub(super) fn has_color(&self, color: Color) -> bool {
        self.open_by_color.contains_key(&color)
    }

    /// Whether an append to this color has left the window, but may still commit.
    pub(super) fn is_in_doubt(&self, color: Color) -> bool {
        self.in_doubt.contains_key(&color)
    }

    pub(super) fn has_doubts(&self) -> bool {
        !self.in_doubt.is_empty()
    }

    /// Gives an append the next token.
    pub(super) fn push(&mut self, queued: Queued<A>, ledger: &mut Ledger<A>) {
        debug_assert!(self.has_room());
        let Queued { index, order, job, guard, merged, hints, .. } = queued;
        let (seq, cost) = (self.next_seq(), open_cost(&job.records));
        // The caller has checked the bounds; if not, dropping the waiter tells it.
        let Ok(append) = Append::guarded(self.token(seq), job.color, guard, job.records) else {
            ledger.bytes -= cost;
            return;
        };
        self.earliest = self.earliest.min(job.deadline);
        self.open += 1;
        *self.open_by_color.entry(job.color).or_default() += 1;
        self.slots.push_back(Some(Box::new(Open {
            append: Arc::new(append.with_merged(merged).with_hints(hints)),
            index,
            order,
            waiter: job.waiter,
            deadline: job.deadline,
            state: AppendState::FirstAttempt,
            votes: Vec::new(),
            refused: Vec::new(),
            stopped: None,
            is_held: false,
        })));
    }

    pub(super) fn is_after_first(&self, token: Token) -> bool {
        token.session == self.session && token.seq > self.base
    }

    /// The first open append, to resend over the same connections. `None` if it was not sent, or is stopped.
    pub(super) fn take_probe(&mut self) -> Option<Arc<Append>> {
        let reach = self.reach();
        let first = self.slots.iter_mut().flatten().find(|open| open.state != AppendState::NotStored);
        let open = first.filter(|open| open.append.token().seq < reach && open.stopped.is_none())?;
        open.note_resent();
        Some(Arc::clone(&open.append))
    }

    /// Fails the stopped appends whose missing answers may never come: a member that rejoins the view drops its staged
    /// appends in silence, a clone may get the answers of a shared session, and these are not resent.
    pub(super) fn fail_unanswered_stopped(&mut self, ledger: &mut Ledger<A>) {
        let is_ending = self.is_ending();
        self.fail_where(ledger, |_, open| {
            let is_in_doubt =
                open.is_resent() || !open.refused.is_empty() || is_ending && open.state != AppendState::NotStored;
            (open.stopped.is_some() && is_in_doubt).then_some(AppendFailure::Deadline)
        });
    }

    /// Whether a token is in the window, and was sent over the lane's current connection.
    pub(super) fn is_in_flight(&self, lane: usize, token: Token) -> bool {
        let is_sent = |unsent: &u64| (self.base..*unsent).contains(&token.seq);
        token.session == self.session && self.unsent.get(lane).is_some_and(is_sent)
    }

    pub(super) fn has_unsent(&self, lane: usize) -> bool {
        self.unsent.get(lane).is_some_and(|unsent| (*unsent).max(self.base) < self.next_seq())
    }

    /// Takes the appends not yet sent over the lane's current connection, in order, and marks them as sent.
    pub(super) fn take_unsent(&mut self, lane: usize) -> Vec<Arc<Append>> {
        if !self.has_unsent(lane) {
            return Vec::new();
        }
        let next = self.next_seq();
        let from = std::mem::replace(&mut self.unsent[lane], next).max(self.base);
        let fresh = self.slots.range((from - self.base) as usize..);
        fresh.flatten().filter(|open| open.stopped.is_none()).map(|open| Arc::clone(&open.append)).collect()
    }

    /// Resends, in order, the appends that a lane's members refused temporarily, and clears those refusals. Returns
    /// whether more retries remain.
    pub(super) fn take_retries(&mut self, lane: &[ReplicaId], into: &mut Vec<Request>) -> bool {
        let mut retries: Vec<(Vec<ReplicaId>, Vec<Arc<Append>>)> = Vec::new();
        let is_due = |(member, why): &(ReplicaId, AppendRefusal)| why.is_retryable() && lane.contains(member);
        let slots = self.slots.iter_mut().flatten();
        let mut due = slots.filter(|open| open.stopped.is_none() && open.refused.iter().any(is_due));
        let mut bytes = 0;
        while bytes < limit!(MAX_RETRY_BYTES)
            && let Some(open) = due.next()
        {
            bytes += open.append.encoded_len();
            let mut members: Vec<_> = open.refused.extract_if(.., |it| is_due(it)).map(|(member, _)| member).collect();
            members.sort_unstable();
            match retries.last_mut() {
                Some((same, appends)) if *same == members => appends.push(Arc::clone(&open.append)),
                _ => retries.push((members, vec![Arc::clone(&open.append)])),
            }
        }
        let more = due.next().is_some();
        into.extend(retries.into_iter().map(|(members, appends)| self.request(members, appends)));
        more
    }

    /// Handles the loss of a lane's connection, and with it of all outstanding answers.
    pub(super) fn lane_lost(&mut self, lane: usize, members: &[ReplicaId], ledger: &mut Ledger<A>) {
        let Some(unsent) = self.unsent.get_mut(lane) else { return };
        let unsent = std::mem::replace(unsent, self.base);
        #[cfg(test)]
        planted_bug!(OldRefusalsCount => return);
        self.fail_where(ledger, |seq, open| {
            if seq >= unsent {
                return None;
            }
            open.note_resent();
            open.refused.retain(|(member, _)| !members.contains(member));
            // A stopped append is not sent again, so its outcome stays unknown.
            open.stopped.as_ref().map(|_| AppendFailure::Deadline)
        });
    }

    /// Like [`Window::lane_lost`], for an expired session. Fails the appends that these members have not refused
    /// permanently, since no answer will arrive.
    pub(super) fn lane_lost_for_good(&mut self, members: &[ReplicaId], ledger: &mut Ledger<A>) {
        self.fail_where(ledger, |_, open| {
            let is_final = |member| open.refused.iter().any(|(who, why)| who == member && !why.is_retryable());
            (!members.iter().all(is_final)).then_some(AppendFailure::SessionExpired)
        });
    }

    /// Handles a change of lanes. For each new lane, `kept` has its former index if it is unchanged.
    pub(super) fn lanes_changed(&mut self, kept: &[Option<usize>]) {
        for (lane, unsent) in self.unsent.iter().enumerate() {
            if !kept.contains(&Some(lane)) {
                let sent = unsent.saturating_sub(self.base) as usize;
                for open in self.slots.iter_mut().take(sent).flatten() {
                    open.note_resent();
                }
            }
        }
        let unsent = |lane: &Option<usize>| lane.and_then(|lane| self.unsent.get(lane).copied()).unwrap_or(self.base);
        self.unsent = kept.iter().map(unsent).collect();
    }

    /// Like [`Window::lanes_changed`], for an expired session that keeps all its lanes. Their refusals may still prove
    /// that no member has an append.
    pub(super) fn lanes_added_after_expiry(&mut self, kept: &[Option<usize>], lanes: &[Lane]) {
        mark!("the view grows after an expiry");
        self.lanes_changed(kept);
        for open in self.slots.iter_mut().flatten() {
            open.refuse_where_unsent(lanes, &self.unsent, AppendRefusal::SessionExpired);
        }
        let next = self.next_seq();
        self.unsent.fill(next);
    }

    /// Stops the appends that follow a failed one of their color, and fails those that no member has.
    pub(super) fn stop(&mut self, stops: &Stops, lanes: &[Lane], ledger: &mut Ledger<A>) {
        let (reach, unsent) = (self.reach(), self.unsent.clone());
        self.fail_where(ledger, |seq, open| {
            let stop = stops.get(&open.append.color());
            let stop = stop.filter(|stop| stop.index < open.index && open.stopped.is_none())?;
            open.stopped = Some(stop.others.clone());
            open.refuse_where_unsent(lanes, &unsent, AppendRefusal::Busy);
            let is_sent = seq < reach || open.is_resent();
            if !is_sent || open.is_refused_by(lanes.iter().flat_map(|lane| &lane.members)) {
                return Some(open.stopped_outcome(AppendRefusal::Busy));
            }
            stop.is_silent.then_some(AppendFailure::RefusedLater(AppendRefusal::StorageFailed))
        });
    }

    /// Handles an answer in which some members report the numbers of a run of tokens.
    pub(super) fn appended(&mut self, answer: &Appended, run: &Assign, ledger: &mut Ledger<A>) {
        let view = &answer.view;
        let all = !view.members.is_empty() && view.members.iter().all(|member| answer.members.contains(member));
        let enough = answer.settled || all;
        // A run may be of any length: only its part in the window is walked.
        let from = run.token.seq.max(self.base);
        let upto = run.token.seq.saturating_add(u64::from(run.tokens)).min(self.next_seq());
        let mut last = 0;
        for seq in from..upto {
            let slot = (seq - self.base) as usize;
            let Some(Some(open)) = self.slots.get_mut(slot) else { continue };
            if open.append.count() != run.records || open.append.color() != run.color {
                continue;
            }
            let offset = u32::try_from(seq - run.token.seq).ok().and_then(|nth| nth.checked_mul(run.records));
            let Some(first) = offset.and_then(|offset| run.first.plus(offset)) else { continue };
            let verdict = open.verdict_in(answer, first);
            let agreed = if enough { Some(verdict) } else { open.vote(answer, first, verdict) };
            if let Some(verdict) = agreed {
                // A clone's copy has this number, and the earlier append would follow it.
                let is_misordered = self.first_released.get(&run.color).is_some_and(|released| *released < seq);
                let outcome = match verdict {
                    Verdict::Committed if is_misordered => Err(AppendFailure::SessionExpired),
                    Verdict::Committed => Ok(first),
                    Verdict::Void { found } => Err(AppendFailure::ConditionFailed(found)),
                };
                self.finish(slot, outcome, ledger);
                last = seq;
            }
        }
        self.raise_low_mark();
        if !self.has_color(run.color) {
            self.overtaking.remove(&run.color);
        } else if last > self.base {
            mark!("an outcome overtakes another");
            let known = self.overtaking.entry(run.color).or_default();
            *known = last.max(*known);
        }
    }

    /// One of `members` refuses a token.
    pub(super) fn refused(
        &mut self,
        seq: u64,
        member: ReplicaId,
        why: AppendRefusal,
        members: &[ReplicaId],
        ledger: &mut Ledger<A>,
    ) -> Option<Refused<A>> {
        let slot = seq.checked_sub(self.base)? as usize;
        let is_expired = self.is_expired();
        let open = self
            .slots
            .get_mut(slot)?
            .as_mut()
            .filter(|open| open.state != AppendState::NotStored && members.contains(&member))?;
        open.refuse(member, why);
        if !open.is_refused_by(members) {
            return (why.is_retryable() && open.stopped.is_none()).then_some(Refused::Retry);
        }
        if open.is_held {
            return None;
        }
        let mut reasons = open.refused.iter().map(|(_, why)| *why);
        let permanent = reasons.clone().find(|why| !why.is_retryable() && *why != AppendRefusal::SessionExpired);
        let outcome = match permanent {
            Some(why) if open.is_resent() => AppendFailure::RefusedLater(why),
            Some(why) => AppendFailure::Refused(why),
            None if open.stopped.is_some() => open.stopped_outcome(why),
            None if is_expired && open.is_resent() => AppendFailure::SessionExpired,
            None if is_expired && self.overtaking.get(&open.append.color()) > Some(&seq) => {
                AppendFailure::Refused(AppendRefusal::Conflict)
            }
            None if is_expired => {
                mark!("an expired append is released");
                let first = self.first_released.entry(open.append.color()).or_insert(seq);
                *first = seq.min(*first);
                let released = self.release(slot);
                self.raise_low_mark();
                return released.map(Refused::Released);
            }
            None if !open.is_resent() && reasons.all(|why| why == AppendRefusal::Full) => AppendFailure::Full,
            None => return Some(Refused::Retry),
        };
        self.finish(slot, Err(outcome), ledger);
        self.raise_low_mark();
        None
    }

    /// Fails the appends that are past their deadlines. Returns whether a member has left one unanswered.
    pub(super) fn time_out(&mut self, now: Time, members: &[ReplicaId], ledger: &mut Ledger<A>) -> bool {
        if self.open == 0 || now < self.earliest {
            return false;
        }
        let (reach, is_expired, mut earliest, mut silent) = (self.reach(), self.is_expired(), NEVER, false);
        let latest = if let SessionState::Expired(until) = self.state { until } else { NEVER };
        self.fail_where(ledger, |seq, open| {
            let deadline = open.deadline.min(latest);
            if deadline > now {
                earliest = earliest.min(deadline);
                return None;
            }
            let outcome = match (open.state, open.refused.last()) {
                (AppendState::NotStored, _) => AppendFailure::NotSent,
                (AppendState::FirstAttempt, _) if seq >= reach => AppendFailure::NotSent,
                _ if is_expired => AppendFailure::SessionExpired,
                (AppendState::FirstAttempt, Some((_, why))) if open.is_refused_by(members) => {
                    AppendFailure::NotTaken(*why)
                }
                (AppendState::FirstAttempt | AppendState::Resent, _) => AppendFailure::Deadline,
            };
            silent |= outcome == AppendFailure::Deadline;
            Some(outcome)
        });
        self.earliest = earliest;
        silent
    }

    /// Marks the session as expired: nothing new is sent in it. Returns the appends that were never sent, in order, and
    /// fails those sent more than once. The rest wait for their members, but only until `deadline`: a stopped append
    /// is not sent to a new member, and a clone may have got the answers.
    pub(super) fn session_expired(&mut self, lanes: &[Lane], deadline: Time, ledger: &mut Ledger<A>) -> Vec<Queued<A>> {
        let (reach, mut released) = (self.reach(), Vec::new());
        debug_assert_eq!(self.state, SessionState::Active);
        self.state = SessionState::Expired(deadline);
        for (slot, seq) in (self.base..self.next_seq()).enumerate() {
            let Some(Some(open)) = self.slots.get_mut(slot) else { continue };
            if open.is_resent() {
                mark!("an expired append is in doubt");
                self.finish(slot, Err(AppendFailure::SessionExpired), ledger);
            } else if seq >= reach {
                released.extend(self.release(slot));
            } else {
                open.refuse_where_unsent(lanes, &self.unsent, AppendRefusal::SessionExpired);
            }
        }
        self.earliest = self.earliest.min(deadline);
        let next = self.next_seq();
        self.unsent.fill(next);
        self.raise_low_mark();
        released
    }

    pub(super) fn fail_all(&mut self, why: &AppendFailure, ledger: &mut Ledger<A>) {
        self.fail_where(ledger, |_, _| Some(why.clone()));
    }

    /// Calls `failure` with each open append and its seq, in order, and fails those for which it returns a reason.
    fn fail_where(
        &mut self,
        ledger: &mut Ledger<A>,
        mut failure: impl FnMut(u64, &mut Open<A>) -> Option<AppendFailure>,
    ) {
        for (slot, seq) in (self.base..self.next_seq()).enumerate() {
            if let Some(why) = self.slots[slot].as_mut().and_then(|open| failure(seq, open)) {
                self.finish(slot, Err(why), ledger);
            }
        }
        self.raise_low_mark();
    }

    fn finish(&mut self, slot: usize, outcome: Result<SeqNum, AppendFailure>, ledger: &mut Ledger<A>) {
        let Some(open) = self.take(slot) else { return };
        let color = open.append.color();
        let seq = open.append.token().seq;
        if self.in_doubt.get(&color).is_none_or(|last| *last <= seq) {
            match &outcome {
                Ok(_) => _ = self.in_doubt.remove(&color),
                Err(why) if why.is_outcome_unknown() => _ = self.in_doubt.insert(color, seq),
                Err(_) => {}
            }
        }
        if let (Err(why), None) = (&outcome, &open.stopped) {
            // The rest of a chain must stop: with another session's tokens it could commit despite the missing link.
            let is_link = matches!(open.append.guard(), Some(Guard::Extended(Extended::Chained(_))));
            let why = if is_link && why.of_those_behind().is_none() { &AppendFailure::NotSent } else { why };
            ledger.stop(open.append.color(), open.index, why);
        }
        if let (Ok(first), Some(_)) = (&outcome, open.append.guard()) {
            let last = first.plus(open.append.count() - 1);
            ledger.last_guarded = ledger.last_guarded.max(last.map(|last| (open.index, last)));
        }
        ledger.finish(open.append.encoded_len() as u64, open.waiter, outcome);
    }

    fn take(&mut self, slot: usize) -> Option<Box<Open<A>>> {
        let open = self.slots.get_mut(slot).and_then(Option::take)?;
        self.open -= 1;
        match self.open_by_color.get_mut(&open.append.color()) {
            Some(count) if *count > 1 => *count -= 1,
            _ => _ = self.open_by_color.remove(&open.append.color()),
        }
        Some(open)
    }

    /// Releases an append's token, so that it can be queued again.
    fn release(&mut self, slot: usize) -> Option<Queued<A>> {
        let open = self.take(slot)?;
        let (color, records) = (open.append.color(), open.append.records().to_vec());
        let job = Job { color, records, condition: None, deadline: open.deadline, waiter: open.waiter };
        let (guard, merged) = (open.append.guard().cloned(), open.append.merged());
        let (index, order, hints) = (open.index, open.order, open.append.hints().cloned());
        Some(Queued { index, order, job, guard, mergeable: None, merged, hints })
    }

    fn raise_low_mark(&mut self) {
        while self.slots.pop_front_if(|slot| slot.is_none()).is_some() {
            self.base += 1;
        }
    }
}
