//! A client's appends to one shard: its session, the appends that wait for it, and those that are open in it.
//!
//! The members on one node form a lane, which has its own connection: an append is sent there once, at the lane's pace.
//! An unreachable lane does not block the others; after it reconnects, the open appends are resent to it alone. A
//! session is opened through one lane, and if that fails through the next, with the same nonce.
//!
//! An append gets a token when it enters the window, and keeps it. A temporary refusal is retried after a backoff. When
//! the session expires, an append moves to the next session only if no member can hold it under the old token: it was
//! never sent, was sent once and refused by every member, or is known to be not stored.
//!
//! Appends to one color are numbered in submission order: members accept them in that order, retries preserve it, and
//! none enters the next session before all of its color in the previous session have ended. If one fails because the
//! shard accepts no appends, rather than for its content, the later ones fail too.

mod leaving;
mod renewal;
mod validate;

use std::collections::VecDeque;
use std::sync::Arc;

#[cfg(test)]
use flexlog_planted::planted_bug;
use flexlog_protocol::access::Scope;
use flexlog_protocol::api::{Answer, Request};
use rustc_hash::FxHashSet;
use uuid::Uuid;

use flexlog_protocol::api::{AppendRefusal, Appended, Failure, RequestId};
use flexlog_protocol::limits::TOKEN_WINDOW;
use flexlog_protocol::{Append, Assign, Color, Record, ReplicaId, SeqNum, ShardId, Time, Token, limit, mark};

use super::backoff::Backoff;
use super::ledger::{Ledger, Stops};
use super::nodes::{Lane, Location, NodeId, Routing, To};
use super::pacing::{Pace, Pacing};
use super::window::{Queued, Refused, Window};
use super::{AppendFailure, AppendOutcomes, Ids, MAX_OPEN_BYTES, NEVER, open_cost};

/// The first and the longest wait before a member is asked again, in microseconds.
const RETRY_MICROS: (u64, u64) = (1_000, 200_000);
/// After this many microseconds without an answer, the first open append is resent as a probe, so that a member whose
/// storage has failed can report it.
const PROBE_MICROS: u64 = 5_000_000;
/// How long a node may take to open a session before another is asked, in microseconds.
const OPENING_MICROS: u64 = 2_000_000;
/// The most limited scopes that a session remembers.
const MAX_SCOPES: usize = 64;
/// The limits of merged appends. Beyond them little is saved, and a read of one record has more to skip.
const MAX_MERGED_RECORDS: usize = 64;
const MAX_MERGED_BYTES: u64 = 64 << 10;
/// How many waiting appends are searched for the newest one to a color.
const MAX_MERGE_DISTANCE: usize = 512;
/// By how much a merge may extend the deadline of an append, in microseconds.
const MAX_DEADLINE_GAP_MICROS: u64 = 10_000;

/// Whether these records can share a token with `first`. A member may refuse an append for its tags, so they must be
/// equal. A traced append gets a span of its own.
pub(super) fn may_merge(first: Option<&Record>, records: &[Record]) -> bool {
    let is_alike = |record: &Record| first.is_some_and(|it| it.tags() == record.tags());
    !records.is_empty() && records.iter().all(|record| is_alike(record) && record.trace_context().is_none())
}

#[derive(Clone, Debug)]
enum State<A> {
    Closed,
    /// `asked`: the node whose current connection carries the request, and when to try the next node.
    Opening {
        id: RequestId,
        nonce: Uuid,
        asked: Option<(NodeId, Time)>,
    },
    Open(Window<A>),
}

impl<A> State<A> {
    fn window(&self) -> Option<&Window<A>> {
        if let Self::Open(window) = self { Some(window) } else { None }
    }

    fn window_mut(&mut self) -> Option<&mut Window<A>> {
        if let Self::Open(window) = self { Some(window) } else { None }
    }
}

/// A client's appends to one shard.
#[derive(Clone, Debug)]
pub(super) struct ShardSession<A> {
    pub shard: ShardId,
    /// The members of all lanes.
    members: Vec<ReplicaId>,
    lanes: Vec<Lane>,
    state: State<A>,
    /// The rest of the expired session: appends that were sent once, and that some member has not answered.
    old: Option<Window<A>>,
    /// An idle session that is being replaced. It is closed once the next one is open, or resumed if that is refused.
    previous: Option<Window<A>>,
    /// The wall time of the last submission.
    last_used: Time,
    /// Appends without a token, in the order of submission.
    queued: VecDeque<Queued<A>>,
    /// Moved colors, whose appends stay in the queue until they are handed over.
    parked: FxHashSet<Color>,
    /// How many appends were submitted.
    pub submitted: u64,
    ledger: Ledger<A>,
    pub pacing: Pacing,
    /// Colors whose appends were stopped by a failure, until the caller takes them.
    pub stopped: Vec<Color>,
    /// Members whose last answer is a refusal.
    pub refusing: Vec<(ReplicaId, AppendRefusal)>,
    /// How many decision tokens were issued.
    decisions: u64,
    backoff: Backoff,
    /// When to retry refused appends, or a refused opening of the session.
    retry_at: Option<Time>,
    /// For each lane, whether a retry is due now.
    retry_due: Vec<bool>,
    /// When the next probe is sent, if an append is open then.
    probe_at: Time,
    /// The probe, and the lanes that it still has to go to.
    probe: Option<(Arc<Append>, Vec<bool>)>,
    /// The scopes whose rate limits have delayed its appends since it was last idle.
    limited_scopes: Vec<Scope>,
    /// An extra session was refused since this one was last idle.
    pub replaces_extras: bool,
}

impl<A> ShardSession<A> {
    pub(super) fn new(shard: ShardId, location: &Location, seed: Uuid) -> Self {
        Self {
            shard,
            members: location.view.members.clone(),
            lanes: location.lanes.clone(),
            state: State::Closed,
            old: None,
            previous: None,
            last_used: Time::default(),
            queued: VecDeque::new(),
            parked: FxHashSet::default(),
            submitted: 0,
            ledger: Ledger { bytes: 0, finished: 0, stops: Stops::default(), outcomes: Vec::new(), last_guarded: None },
            pacing: Pacing::new(),
            stopped: Vec::new(),
            refusing: Vec::new(),
            decisions: 0,
            backoff: Backoff::new(RETRY_MICROS, seed),
            retry_at: None,
            retry_due: vec![false; location.lanes.len()],
            probe_at: NEVER,
            probe: None,
            limited_scopes: Vec::new(),
            replaces_extras: false,
        }
    }

    pub(super) fn windows(&self) -> impl Iterator<Item = &Window<A>> {
        self.state.window().into_iter().chain(&self.old)
    }

    /// The nodes that its members are on.
    pub(super) fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.lanes.iter().map(|lane| lane.node)
    }

    fn lane_of(&self, node: NodeId) -> Option<usize> {
        self.nodes().position(|other| other == node)
    }

    /// How many appends are not finished.
    pub(super) fn open(&self) -> usize {
        self.queued.len() + self.windows().map(Window::open).sum::<usize>()
    }

    /// Whether an open append waits for this node.
    pub(super) fn needs(&self, node: NodeId) -> bool {
        self.open() > 0 && self.lane_of(node).is_some()
    }

    /// The most bytes of appends that may be in flight to a node.
    pub(super) fn bytes_in_flight(&self, node: NodeId) -> u64 {
        if self.needs(node) { self.ledger.bytes } else { 0 }
    }

    pub(super) fn has_room(&self, bytes: u64) -> bool {
        self.slots() < limit!(TOKEN_WINDOW) && (self.ledger.bytes == 0 || self.ledger.bytes + bytes <= MAX_OPEN_BYTES)
    }

    /// `None` if it is not paced. Appends that wait for a rate limit must not keep other colors from an extra session.
    pub(super) fn pace(&self) -> Option<Pace> {
        let limit = self.pacing.limit();
        let pace = Pace { has_space: self.ledger.bytes < limit, limit, finished: self.ledger.finished };
        (!self.pacing.is_suspended && !self.is_delayed()).then_some(pace)
    }

    /// The tokens that its appends have or will get. A finished append after an open one still occupies its slot.
    pub(super) fn slots(&self) -> u64 {
        self.state.window().map_or(0, Window::span) + self.queued.len() as u64
    }

    pub(super) fn has_issued(&self, token: Token) -> bool {
        self.windows().any(|window| window.session == token.session)
    }

    /// Whether an append to this color may still commit here, so that later ones must use this session too.
    pub(super) fn binds(&self, color: Color) -> bool {
        self.has_color(color) || self.windows().any(|window| window.is_in_doubt(color))
    }

    /// Records that the rate limit of `scope` delays its appends. Returns whether that is new.
    pub(super) fn on_delay(&mut self, scope: &Scope) -> bool {
        let known = &mut self.limited_scopes;
        let is_new = known.len() < MAX_SCOPES && known.iter().all(|other| other != scope);
        if is_new {
            known.push(scope.clone());
        }
        is_new
    }

    pub(super) fn is_delayed(&self) -> bool {
        !self.limited_scopes.is_empty() && self.open() > 0
    }

    /// Whether it waits for a limit that also applies to the color `name`.
    pub(super) fn is_delayed_for(&self, name: &str) -> bool {
        self.is_delayed() && self.limited_scopes.iter().any(|scope| scope.covers_as_partition(name))
    }

    /// Takes the appends of a session that could not be opened. Returns false if they must follow open ones there.
    pub(super) fn absorb(&mut self, extra: &mut Self) -> bool {
        if extra.old.is_some() {
            return false;
        }
        extra.state = State::Closed;
        extra.ledger.bytes = 0;
        extra.queued.drain(..).for_each(|queued| self.submit(queued));
        self.replaces_extras = true;
        true
    }

    /// Queues an append, and assigns its index.
    pub(super) fn submit(&mut self, queued: Queued<A>) {
        if self.open() == 0 {
            self.limited_scopes.clear();
            self.replaces_extras = false;
        }
        self.ledger.bytes += open_cost(&queued.job.records);
        self.submitted += 1;
        self.queued.push_back(Queued { index: self.submitted, ..queued });
    }

    /// Adds records to the color's newest append if it still waits for its token, and both may share one outcome.
    /// Returns its waiter and how many records it had, and leaves `records` empty.
    pub(super) fn merge(
        &mut self,
        color: Color,
        records: &mut Vec<Record>,
        deadline: Time,
        merged: u32,
    ) -> Option<(&mut A, u32)> {
        // No append overtakes a mergeable one of its color, since that has never had a token.
        let last = self.queued.iter_mut().rev().take(MAX_MERGE_DISTANCE).find(|it| it.job.color == color)?;
        let (bytes, had) = (open_cost(records), last.job.records.len());
        let (first_deadline, merged_bytes) = last.mergeable.as_mut()?;
        let fits = had + records.len() <= MAX_MERGED_RECORDS && *merged_bytes + bytes <= MAX_MERGED_BYTES;
        let is_close = (*first_deadline..=first_deadline.after(MAX_DEADLINE_GAP_MICROS)).contains(&deadline);
        if !(fits && is_close && may_merge(last.job.records.first(), records)) {
            return None;
        }
        *merged_bytes += bytes;
        last.merged += 1 + merged;
        self.ledger.bytes += bytes;
        last.job.deadline = last.job.deadline.max(deadline);
        last.job.records.append(records);
        Some((&mut last.job.waiter, had as u32))
    }

    pub(super) fn take_outcomes(&mut self, into: &mut AppendOutcomes<A>) {
        into.append(&mut self.ledger.outcomes);
    }

    /// An append that has lost its token goes back to its place in the order.
    fn requeue(&mut self, queued: Queued<A>) {
        let at = self.queued.partition_point(|other| other.index < queued.index);
        self.queued.insert(at, queued);
    }

    fn take_queued(&mut self, is_taken: impl Fn(&Queued<A>) -> bool) -> VecDeque<Queued<A>> {
        if !self.queued.iter().any(&is_taken) {
            return VecDeque::new();
        }
        let (taken, rest) = self.queued.drain(..).partition(is_taken);
        self.queued = rest;
        taken
    }

    fn fail_queued(&mut self, why: &AppendFailure, fails: impl Fn(&Queued<A>) -> bool) {
        for Queued { index, job, .. } in self.take_queued(fails) {
            if !job.records.is_empty() {
                self.ledger.stop(job.color, index, why);
            }
            self.ledger.finish(open_cost(&job.records), job.waiter, Err(why.clone()));
        }
    }

    /// Fails the appends that follow a failed one, unless a member may have them.
    fn apply_stops(&mut self) {
        let stops = std::mem::take(&mut self.ledger.stops);
        if !stops.is_empty() {
            for window in self.state.window_mut().into_iter().chain(&mut self.old) {
                window.stop(&stops, &self.lanes, &mut self.ledger);
            }
            let stop_of = |queued: &Queued<A>| stops.get(&queued.job.color).filter(|stop| stop.index < queued.index);
            for queued in self.take_queued(|queued| stop_of(queued).is_some()) {
                let why = stop_of(&queued).map_or(AppendFailure::NotSent, |stop| stop.others.clone());
                self.ledger.finish(open_cost(&queued.job.records), queued.job.waiter, Err(why));
            }
            self.stopped.extend(stops.into_keys());
        }
        self.old.take_if(|window| window.open() == 0);
    }

    /// Issues a decision token in the open session.
    pub(super) fn decision(&mut self) -> Option<Token> {
        let window = self.state.window().filter(|window| !window.is_ending())?;
        self.decisions += 1;
        Some(window.token(self.decisions))
    }

    /// Starts to open a session if appends wait for one, and wakes the nodes with pending requests.
    pub(super) fn advance(&mut self, ids: &mut Ids, routing: &mut Routing) {
        if routing.is_removed(self.shard) {
            return;
        }
        self.leave_if_ended();
        if matches!(self.state, State::Closed) && !self.queued.is_empty() && self.retry_at.is_none() {
            self.state = State::Opening { id: ids.request(), nonce: ids.nonce(), asked: None };
        }
        self.wake(routing);
    }

    /// Wakes the nodes with pending requests.
    fn wake(&self, routing: &mut Routing) {
        if matches!(self.state, State::Opening { asked: None, .. }) && self.retry_at.is_none() {
            routing.pick(To::Shard(self.shard));
            // The first append will need these connections.
            self.lanes.iter().for_each(|lane| routing.nodes.wake(lane.node));
        }
        let window = self.state.window();
        let fresh = !self.queued.is_empty() && window.is_some_and(Window::has_room);
        for (index, lane) in self.lanes.iter().enumerate() {
            let unsent = fresh || window.is_some_and(|window| window.has_unsent(index));
            let probe = self.probe.as_ref().is_some_and(|(_, lanes)| lanes.get(index) == Some(&true));
            if unsent || probe || self.retry_due.get(index) == Some(&true) {
                routing.nodes.wake(lane.node);
            }
        }
    }

    /// Handles a change of the shard's members or of their addresses.
    pub(super) fn moved(&mut self, location: &Location) {
        let kept: Vec<_> = location.lanes.iter().map(|lane| self.lanes.iter().position(|old| old == lane)).collect();
        match &mut self.state {
            State::Open(window) => window.lanes_changed(&kept),
            State::Opening { asked, .. } => *asked = None,
            State::Closed => {}
        }
        let has_only_grown = kept.contains(&None) && kept.iter().flatten().count() == self.lanes.len();
        self.members.clone_from(&location.view.members);
        self.lanes.clone_from(&location.lanes);
        // Members that refused before are asked again.
        self.retry_due = vec![true; location.lanes.len()];
        self.probe = None;
        match &mut self.old {
            Some(old) if has_only_grown => old.lanes_added_after_expiry(&kept, &self.lanes),
            // An expired session resends nothing, and a member that has left may have its appends.
            Some(old) => {
                mark!("the view changes after an expiry");
                old.fail_all(&AppendFailure::SessionExpired, &mut self.ledger);
                self.apply_stops();
            }
            None => {}
        }
    }

    /// Ends the session, unless an append is open or `node` has no member; the next append opens another. Returns the
    /// request that tells `node`.
    pub(super) fn close(&mut self, node: NodeId) -> Option<Request> {
        let session = self.state.window().filter(|_| self.open() == 0 && self.lane_of(node).is_some())?.session;
        self.state = State::Closed;
        Some(Request::CloseSession { shard: self.shard, session })
    }

    pub(super) fn is_opening(&self, with: RequestId) -> bool {
        matches!(self.state, State::Opening { id, .. } if id == with)
    }

    /// Handles the answer to the request that [`ShardSession::is_opening`] recognizes.
    pub(super) fn opening_answered(&mut self, now: Time, from: NodeId, answer: Answer, routing: &mut Routing) {
        match answer {
            Answer::SessionOpened { session, .. } => {
                self.enter(Window::new(self.shard, session, self.lanes.len()));
            }
            Answer::Failed { why: Failure::NotReady(_), .. } => {
                // Keep the nonce, so that the retry finds the session if it was opened after all.
                if let State::Opening { asked, .. } = &mut self.state
                    && asked.is_none_or(|(node, _)| node == from)
                {
                    *asked = None;
                    routing.move_on(To::Shard(self.shard), from);
                    self.retry_at.get_or_insert(self.backoff.next(now));
                }
            }
            Answer::Failed { why, .. } => {
                if let Some(mut previous) = self.previous.take() {
                    previous.lanes_changed(&vec![None; self.lanes.len()]);
                    return self.enter(previous);
                }
                self.state = State::Closed;
                self.fail_queued(&AppendFailure::NoSession(why), |_| true);
                self.apply_stops();
            }
            _ => {}
        }
    }

    fn enter(&mut self, window: Window<A>) {
        self.state = State::Open(window);
        self.backoff.reset();
        for opener in self.take_queued(|queued| queued.job.records.is_empty()) {
            self.ledger.finish(0, opener.job.waiter, Ok(SeqNum::MIN));
        }
    }

    pub(super) fn appended(&mut self, now: Time, answer: &Appended, run: &Assign) {
        let before = self.ledger.outcomes.len();
        self.probe_at = now.after(PROBE_MICROS);
        self.refusing.retain(|(member, _)| !answer.members.contains(member));
        let mut windows = self.state.window_mut().into_iter().chain(&mut self.old);
        if let Some(window) = windows.find(|window| window.session == run.token.session) {
            window.appended(answer, run, &mut self.ledger);
        }
        self.old.take_if(|window| window.open() == 0);
        if self.ledger.outcomes.len() > before {
            self.pacing.is_suspended = false;
            self.pacing.update(now, self.ledger.bytes, self.ledger.finished);
            // Members may now have capacity for the appends that they refused.
            self.backoff.reset();
            self.retry_at = self.retry_at.map(|at| at.min(now.after(RETRY_MICROS.0)));
        }
    }

    pub(super) fn refused(&mut self, now: Time, token: Token, member: ReplicaId, why: AppendRefusal) {
        if let Some(window) = self.state.window_mut().filter(|window| window.session == token.session)
            && why == AppendRefusal::SessionExpired
        {
            if window.is_ending() || self.lanes.len() > 1 && window.needs_outcomes() {
                mark!("a member does not know a resent session");
                window.on_unknown_to(token.seq, member, &self.members, &mut self.ledger);
                return self.apply_stops();
            }
            self.session_expired(now);
        }
        // Later appends may be refused for as long as the first has no answer.
        if !self.state.window_mut().is_some_and(|window| window.is_after_first(token)) {
            self.probe_at = now.after(PROBE_MICROS);
        }
        self.refusing.retain(|(other, _)| *other != member);
        self.refusing.push((member, why));
        let mut windows = self.state.window_mut().into_iter().chain(&mut self.old);
        let Some(window) = windows.find(|window| window.session == token.session) else { return };
        match window.refused(token.seq, member, why, &self.members, &mut self.ledger) {
            Some(Refused::Released(queued)) => self.requeue(queued),
            Some(Refused::Retry) if self.retry_at.is_none() => self.retry_at = Some(self.backoff.next(now)),
            _ => {}
        }
        self.apply_stops();
    }

    /// Retires the current session. The next append opens another.
    fn session_expired(&mut self, now: Time) {
        let State::Open(mut window) = std::mem::replace(&mut self.state, State::Closed) else { return };
        mark!("a client's session expires");
        if let Some(mut older) = self.old.take() {
            older.fail_all(&AppendFailure::SessionExpired, &mut self.ledger);
        }
        let released = window.session_expired(&self.lanes, now.after(PROBE_MICROS), &mut self.ledger);
        self.old = Some(window);
        released.into_iter().rev().for_each(|queued| self.requeue(queued));
        self.apply_stops();
    }

    /// Runs the timers. Returns whether a member has left an append unanswered until its deadline.
    pub(super) fn tick(&mut self, now: Time, routing: &mut Routing) -> bool {
        if self.retry_at.take_if(|at| *at <= now).is_some() {
            self.retry_due.fill(true);
        }
        if let State::Opening { asked, .. } = &mut self.state
            && let Some((node, _)) = asked.take_if(|(_, until)| *until <= now)
        {
            mark!("an opening times out");
            routing.move_on(To::Shard(self.shard), node);
        }
        let mut silent = false;
        for window in self.state.window_mut().into_iter().chain(&mut self.old) {
            silent |= window.time_out(now, &self.members, &mut self.ledger);
        }
        if let Some(window) = self.state.window_mut().filter(|window| window.open() > 0 && self.probe_at <= now) {
            self.probe_at = now.after(PROBE_MICROS);
            window.fail_unanswered_stopped(&mut self.ledger);
            self.probe = window.take_probe().map(|append| (append, vec![true; self.lanes.len()]));
        }
        self.fail_queued(&AppendFailure::NotSent, |queued| queued.job.deadline <= now);
        self.apply_stops();
        silent
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        let timer = match &self.state {
            State::Opening { asked: Some((_, until)), .. } => *until,
            State::Open(window) if window.open() > 0 => self.probe_at,
            _ => NEVER,
        };
        let timers = self.retry_at.into_iter().chain((timer < NEVER).then_some(timer));
        let queued = self.queued.iter().map(|queued| queued.job.deadline);
        self.windows().filter_map(Window::next_deadline).chain(queued).chain(timers).min()
    }

    /// Stops waiting for a node that is slow to open the session.
    pub(super) fn doubt(&mut self, node: NodeId) {
        if let State::Opening { asked, .. } = &mut self.state {
            asked.take_if(|(at, _)| *at == node);
        }
    }

    pub(super) fn is_opening_at(&self, node: NodeId) -> bool {
        matches!(self.state, State::Opening { asked: Some((at, _)), .. } if at == node)
    }

    /// Handles the loss of the connection to this node.
    pub(super) fn disconnected(&mut self, node: NodeId) {
        if let State::Opening { asked, .. } = &mut self.state
            && asked.take_if(|(at, _)| *at == node).is_some()
        {
            self.retry_at = None;
        }
        let Some(lane) = self.lane_of(node) else { return };
        let members = &self.lanes[lane].members;
        if let Some(window) = self.state.window_mut() {
            window.lane_lost(lane, members, &mut self.ledger);
        }
        if let Some(window) = &mut self.old {
            mark!("a connection is lost after an expiry");
            window.lane_lost_for_good(members, &mut self.ledger);
        }
        self.apply_stops();
        self.retry_due[lane] = false;
        if self.lanes.len() == 1 {
            self.retry_at = None;
        }
        self.backoff.reset();
    }

    /// The requests for `node`: the opening, retries, the probe, and new appends.
    pub(super) fn take_requests(&mut self, now: Time, node: NodeId, routing: &mut Routing, into: &mut Vec<Request>) {
        let shard = self.shard;
        if let State::Opening { id, nonce, asked: asked @ None } = &mut self.state
            && self.retry_at.is_none()
            && routing.pick(To::Shard(shard)) == node
        {
            *asked = Some((node, if self.lanes.len() > 1 { now.after(OPENING_MICROS) } else { NEVER }));
            into.push(Request::OpenSession { id: *id, shard, nonce: *nonce, early: true });
        }
        let Some(lane) = self.lane_of(node) else { return };
        self.assign_tokens();
        let (members, mut more) = (&self.lanes[lane].members, false);
        if self.retry_due.get_mut(lane).is_some_and(std::mem::take) {
            let shared = self.state.window().filter(|window| window.is_ending());
            into.extend(shared.map(|window| Request::CloseSession { shard, session: window.session }));
            for window in self.old.iter_mut().chain(self.state.window_mut()) {
                more |= window.take_retries(members, into);
            }
        }
        if more {
            self.retry_at.get_or_insert_with(|| self.backoff.next(now));
        }
        let Some(window) = self.state.window_mut() else { return };
        into.extend(self.previous.take().map(|previous| Request::CloseSession { shard, session: previous.session }));
        if let Some((append, lanes)) = &mut self.probe
            && lanes.get_mut(lane).is_some_and(std::mem::take)
            && window.is_in_flight(lane, append.token())
        {
            mark!("an append is probed");
            into.push(window.request(members.clone(), vec![Arc::clone(append)]));
        }
        let appends = window.take_unsent(lane);
        if !appends.is_empty() {
            self.pacing.update(now, self.ledger.bytes, self.ledger.finished);
            let latest = now.after(PROBE_MICROS);
            if !(now..latest).contains(&self.probe_at) {
                self.probe_at = latest;
            }
            into.push(window.request(members.clone(), appends));
        }
    }

    /// Moves queued appends into the window until it is full.
    fn assign_tokens(&mut self) {
        let Some(window) = self.state.window_mut() else { return };
        // Appends that are open in the expired session come before all others to their colors.
        let held = self.old.as_ref().map(Window::colors).unwrap_or_default();
        #[cfg(test)]
        planted_bug!(NextSessionDoesNotWait => let held = Default::default());
        let mut waiting = VecDeque::new();
        while window.has_room()
            && let Some(queued) = self.queued.pop_front()
        {
            if held.contains(&queued.job.color) || self.parked.contains(&queued.job.color) {
                mark!("an append waits for its color");
                waiting.push_back(queued);
            } else {
                window.push(queued, &mut self.ledger);
            }
        }
        waiting.into_iter().rev().for_each(|queued| self.queued.push_front(queued));
    }
}
