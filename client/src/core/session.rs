//! One client's dealings with one shard: its session, what waits for it, and what is open in it.
//!
//! Members on one node make a lane, which has a connection of its own: bytes go there once, at its own pace. One that is
//! away holds up no other; when it is back, what is open is sent again, to it alone. A session is opened through one
//! lane, and through the next with the same nonce if that one does not do it.
//!
//! Rules: an append gets a token when it enters the window, and keeps it. A member that refuses for a while is asked
//! again after a backoff. When the session is over, an append goes to the next one only if nobody can hold it under the
//! old token: it was never sent, or was sent once and refused by every member.
//!
//! What goes to one color is numbered in the order in which it was submitted: members take it in that order, what is
//! refused is sent again in it, and nothing goes to the next session before all that was open of its color in the last one
//! has come to an end. Where one fails because the shard takes nothing (and not for what it is), those behind it fail too.

use std::collections::VecDeque;
use std::sync::Arc;

use uuid::Uuid;

use flexlog_protocol::api::{Answer, AppendRefusal, AppendRequest, Appended, Failure, Request, RequestId};
use flexlog_protocol::limits::TOKEN_WINDOW;
use flexlog_protocol::{Append, Assign, Color, Guard, ReplicaId, SeqNum, ShardId, Time, Token};

use super::backoff::Backoff;
use super::nodes::{Lane, NodeId, Paths, Place, To};
use super::window::{Job, Placed, Refused, Settle, Stops, Window, note_stop};
use super::{AppendFailure, AppendOutcomes, MAX_OPEN_BYTES, open_cost};

/// The first and the longest wait before a member is asked again, in microseconds.
const RETRY_MICROS: (u64, u64) = (1_000, 200_000);
/// After so long without a word from the members the first open append is sent again, in microseconds: one whose storage failed
/// meanwhile says so then.
const SILENCE_MICROS: u64 = 5_000_000;
/// How long a node may take to open a session before another is asked, in microseconds.
const OPENING_MICROS: u64 = 2_000_000;

#[derive(Debug)]
enum State<A> {
    /// No session, and none asked for.
    None,
    /// Asked for, to be told under this id. `asked`: over this node's connection in force, with a time to answer if there
    /// is another to ask.
    Opening { id: RequestId, nonce: Uuid, asked: Option<(NodeId, Time)> },
    /// There is one.
    Open(Window<A>),
}

/// One client's dealings with one shard.
#[derive(Debug)]
pub(super) struct ShardSession<A> {
    shard: ShardId,
    /// All members, of all lanes.
    members: Vec<ReplicaId>,
    lanes: Vec<Lane>,
    state: State<A>,
    /// What is left of the session before: sent once, its members have not all spoken.
    old: Option<Window<A>>,
    /// Has no token yet, in the order in which it was submitted.
    queued: VecDeque<Placed<A>>,
    /// Appends that were submitted so far.
    places: u64,
    /// Appends that failed just now and have others behind them, which are to fail too.
    stops: Stops,
    /// Colors of which something failed while nothing before it had.
    stopped: Vec<Color>,
    /// Members that did not take what they were sent last, and why.
    refusing: Vec<(ReplicaId, AppendRefusal)>,
    /// Decisions that were named so far.
    decisions: u64,
    /// Of records, in both windows and the queue.
    bytes: u64,
    backoff: Backoff,
    /// When members that refused, or the leaf that opened no session, are asked again.
    retry_at: Option<Time>,
    /// For each lane whether its members are to be asked again now.
    retry_due: Vec<bool>,
    /// When the members' silence is to be broken, if something is open then.
    silent_at: Time,
    /// What is sent again for that, and the lanes that it still has to go to.
    again: Option<(Arc<Append>, Vec<bool>)>,
    #[cfg(test)]
    faults: super::window::Faults,
}

impl<A> ShardSession<A> {
    pub(super) fn new(shard: ShardId, place: &Place, seed: Uuid) -> Self {
        Self {
            shard,
            members: place.view.members.clone(),
            lanes: place.lanes.clone(),
            state: State::None,
            old: None,
            queued: VecDeque::new(),
            places: 0,
            stops: Stops::default(),
            stopped: Vec::new(),
            refusing: Vec::new(),
            decisions: 0,
            bytes: 0,
            backoff: Backoff::new(RETRY_MICROS.0, RETRY_MICROS.1, seed),
            retry_at: None,
            retry_due: vec![false; place.lanes.len()],
            silent_at: Time(u64::MAX),
            again: None,
            #[cfg(test)]
            faults: super::window::Faults::default(),
        }
    }

    #[cfg(test)]
    pub(super) fn with_faults(self, faults: super::window::Faults) -> Self {
        Self { faults, ..self }
    }

    fn windows(&self) -> impl Iterator<Item = &Window<A>> {
        let current = if let State::Open(window) = &self.state { Some(window) } else { None };
        current.into_iter().chain(&self.old)
    }

    /// How many appends are not finished.
    pub(super) fn open(&self) -> usize {
        self.queued.len() + self.windows().map(Window::open).sum::<usize>()
    }

    pub(super) fn has_room(&self, bytes: u64) -> bool {
        // What is done behind one that is not still takes its place in the window.
        let span = if let State::Open(window) = &self.state { window.span() } else { 0 };
        let window = span + (self.queued.len() as u64) < TOKEN_WINDOW;
        window && (self.bytes == 0 || self.bytes + bytes <= MAX_OPEN_BYTES)
    }

    pub(super) fn submit(&mut self, job: Job<A>, guard: Option<Guard>) {
        self.bytes += open_cost(&job.records);
        self.places += 1;
        self.queued.push_back(Placed { place: self.places, job, guard });
    }

    /// What has no token any more goes back to its place.
    fn queue_again(&mut self, placed: Placed<A>) {
        self.bytes += open_cost(&placed.job.records);
        let at = self.queued.partition_point(|other| other.place < placed.place);
        self.queued.insert(at, placed);
    }

    /// Colors of which something failed, and with it all that stood behind it, since this was called last.
    pub(super) fn take_stopped(&mut self, into: &mut Vec<Color>) {
        into.append(&mut self.stopped);
    }

    /// Members that did not take what they were sent last, and why.
    pub(super) fn refusing(&self) -> &[(ReplicaId, AppendRefusal)] {
        &self.refusing
    }

    /// Fails what stands behind appends that have failed, as far as no member has it.
    fn stop_behind(&mut self, done: &mut AppendOutcomes<A>) {
        if self.stops.is_empty() {
            return;
        }
        let stops = std::mem::take(&mut self.stops);
        let mut settle = Settle { outcomes: done, bytes: &mut self.bytes, stops: &mut self.stops };
        if let State::Open(window) = &mut self.state {
            window.stop(&stops, &self.lanes, &mut settle);
        }
        if let Some(window) = &mut self.old {
            window.stop(&stops, &self.lanes, &mut settle);
        }
        let is_behind = |placed: &Placed<A>| stops.get(&placed.job.color).is_some_and(|stop| stop.place < placed.place);
        if self.queued.iter().any(is_behind) {
            let (behind, rest) = self.queued.drain(..).partition(is_behind);
            self.queued = rest;
            let behind: VecDeque<Placed<A>> = behind;
            for Placed { job, .. } in behind {
                self.bytes -= open_cost(&job.records);
                let why = stops.get(&job.color).map_or(AppendFailure::NotSent, |stop| stop.others.clone());
                done.push((job.waiter, Err(why)));
            }
        }
        self.stopped.extend(stops.into_keys());
        self.drop_old();
    }

    /// Names a decision by the session in force.
    pub(super) fn decision(&mut self) -> Option<Token> {
        let State::Open(Window { session, .. }) = self.state else { return None };
        self.decisions += 1;
        Some(Token { shard: self.shard, session, seq: self.decisions })
    }

    pub(super) fn wants_opening(&self) -> bool {
        matches!(self.state, State::None) && !self.queued.is_empty() && self.retry_at.is_none()
    }

    pub(super) fn open_with(&mut self, id: RequestId, nonce: Uuid) {
        self.state = State::Opening { id, nonce, asked: None };
    }

    /// Wakes the nodes that something is to be sent to.
    pub(super) fn wake(&self, paths: &mut Paths) {
        if matches!(self.state, State::Opening { asked: None, .. }) && self.retry_at.is_none() {
            paths.pick(To::Shard(self.shard));
        }
        let window = if let State::Open(window) = &self.state { Some(window) } else { None };
        let fresh = !self.queued.is_empty() && window.is_some_and(Window::has_room);
        for (index, lane) in self.lanes.iter().enumerate() {
            let unsent = fresh || window.is_some_and(|window| window.has_unsent(index));
            let again = self.again.as_ref().is_some_and(|(_, lanes)| lanes.get(index) == Some(&true));
            if unsent || again || self.retry_due.get(index) == Some(&true) {
                paths.nodes.wake(lane.node);
            }
        }
    }

    /// Whether something that is open waits for this node.
    pub(super) fn needs(&self, node: NodeId) -> bool {
        self.open() > 0 && self.lanes.iter().any(|lane| lane.node == node)
    }

    /// The most bytes of appends that a node may not have taken yet.
    pub(super) fn unanswered_bytes(&self, node: NodeId) -> u64 {
        if self.needs(node) { self.bytes } else { 0 }
    }

    /// The members are elsewhere, or others, from now on.
    pub(super) fn moved(&mut self, place: &Place) {
        let kept: Vec<_> = place.lanes.iter().map(|lane| self.lanes.iter().position(|old| old == lane)).collect();
        if let State::Open(window) = &mut self.state {
            window.lanes_changed(&kept);
        }
        if let State::Opening { asked, .. } = &mut self.state {
            *asked = None;
        }
        self.members.clone_from(&place.view.members);
        self.lanes.clone_from(&place.lanes);
        // Whoever refused before is asked again, or was asked anew.
        self.retry_due = vec![true; place.lanes.len()];
        self.again = None;
    }

    /// Ends the session, unless something of it is open or `node` has no member; the next append opens another. What to
    /// send there for that.
    pub(super) fn close(&mut self, node: NodeId) -> Option<Request> {
        let State::Open(Window { session, .. }) = self.state else { return None };
        if self.open() > 0 || !self.lanes.iter().any(|lane| lane.node == node) {
            return None;
        }
        self.state = State::None;
        Some(Request::CloseSession { shard: self.shard, session })
    }

    pub(super) fn is_opening(&self, with: RequestId) -> bool {
        matches!(self.state, State::Opening { id, .. } if id == with)
    }

    /// The answer to the opening that [`ShardSession::is_opening`] said yes to.
    pub(super) fn opening_answered(
        &mut self,
        now: Time,
        from: NodeId,
        answer: Answer,
        paths: &mut Paths,
        done: &mut AppendOutcomes<A>,
    ) {
        match answer {
            Answer::SessionOpened { session, .. } => {
                let window = Window::new(session, self.lanes.len());
                #[cfg(test)]
                let window = window.with_faults(self.faults);
                self.state = State::Open(window);
                self.backoff.reset();
                let (openers, rest): (Vec<Placed<A>>, _) =
                    self.queued.drain(..).partition(|placed| placed.job.records.is_empty());
                self.queued = rest.into();
                done.extend(openers.into_iter().map(|placed| (placed.job.waiter, Ok(SeqNum::MIN))));
            }
            Answer::Failed { why: Failure::NotReady(_), .. } => {
                // The same nonce again, so that an opening that went through after all is found.
                if let State::Opening { asked, .. } = &mut self.state
                    && asked.is_none_or(|(node, _)| node == from)
                {
                    *asked = None;
                    paths.move_on(To::Shard(self.shard), from);
                    self.retry_at.get_or_insert(self.backoff.next(now));
                }
            }
            Answer::Failed { why, .. } => {
                self.state = State::None;
                for Placed { place, job, .. } in self.queued.drain(..) {
                    self.bytes -= open_cost(&job.records);
                    let why = AppendFailure::NoSession(why.clone());
                    if !job.records.is_empty() {
                        note_stop(&mut self.stops, job.color, place, &why);
                    }
                    done.push((job.waiter, Err(why)));
                }
                self.stop_behind(done);
            }
            _ => {}
        }
    }

    pub(super) fn appended(&mut self, now: Time, said: &Appended, run: &Assign, done: &mut AppendOutcomes<A>) {
        let before = done.len();
        self.silent_at = now.after(SILENCE_MICROS);
        if !self.refusing.is_empty() {
            self.refusing.retain(|(member, _)| !said.members.contains(member));
        }
        let session = run.token.session;
        let mut settle = Settle { outcomes: done, bytes: &mut self.bytes, stops: &mut self.stops };
        match (&mut self.state, &mut self.old) {
            (State::Open(window), _) if window.session == session => window.appended(said, run, &mut settle),
            (_, Some(window)) if window.session == session => window.appended(said, run, &mut settle),
            _ => {}
        }
        self.drop_old();
        if done.len() > before {
            // There is room again for what was refused.
            self.backoff.reset();
            self.retry_at = self.retry_at.map(|at| at.min(now.after(RETRY_MICROS.0)));
        }
    }

    pub(super) fn refused(
        &mut self,
        now: Time,
        token: Token,
        member: ReplicaId,
        why: AppendRefusal,
        done: &mut AppendOutcomes<A>,
    ) {
        let current = matches!(&self.state, State::Open(window) if window.session == token.session);
        if current && why == AppendRefusal::SessionExpired {
            self.session_over(done);
        }
        let mut settle = Settle { outcomes: done, bytes: &mut self.bytes, stops: &mut self.stops };
        self.silent_at = now.after(SILENCE_MICROS);
        self.refusing.retain(|(who, _)| *who != member);
        self.refusing.push((member, why));
        let (window, over) = match (&mut self.state, &mut self.old) {
            (State::Open(window), _) if window.session == token.session => (window, false),
            (_, Some(window)) if window.session == token.session => (window, true),
            _ => return,
        };
        match window.refused(token.seq, member, why, &self.members, over, &mut settle) {
            Refused::Free(placed) => self.queue_again(placed),
            Refused::Waiting { retry: true } if self.retry_at.is_none() => {
                self.retry_at = Some(self.backoff.next(now));
            }
            _ => {}
        }
        self.stop_behind(done);
        self.drop_old();
    }

    /// The session in force is over: the next append opens another.
    fn session_over(&mut self, done: &mut AppendOutcomes<A>) {
        let State::Open(mut window) = std::mem::replace(&mut self.state, State::None) else { return };
        let mut settle = Settle { outcomes: done, bytes: &mut self.bytes, stops: &mut self.stops };
        if let Some(mut older) = self.old.take() {
            older.fail_all(&AppendFailure::SessionExpired, &mut settle);
        }
        let free = window.session_over(&self.lanes, &mut settle);
        self.old = Some(window);
        free.into_iter().rev().for_each(|placed| self.queue_again(placed));
        self.stop_behind(done);
    }

    fn drop_old(&mut self) {
        if self.old.as_ref().is_some_and(|window| window.open() == 0) {
            self.old = None;
        }
    }

    /// Time has passed. Returns whether somebody was silent about something that is past its deadline.
    pub(super) fn tick(&mut self, now: Time, paths: &mut Paths, done: &mut AppendOutcomes<A>) -> bool {
        if self.retry_at.is_some_and(|at| at <= now) {
            self.retry_at = None;
            self.retry_due.fill(true);
        }
        if let State::Opening { asked, .. } = &mut self.state
            && let Some((node, until)) = *asked
            && until <= now
        {
            *asked = None;
            paths.move_on(To::Shard(self.shard), node);
        }
        let mut silent = false;
        let mut settle = Settle { outcomes: done, bytes: &mut self.bytes, stops: &mut self.stops };
        if let State::Open(window) = &mut self.state {
            silent |= window.expire(now, &self.members, false, &mut settle);
        }
        if let Some(window) = &mut self.old {
            silent |= window.expire(now, &self.members, true, &mut settle);
        }
        self.drop_old();
        if let State::Open(window) = &mut self.state
            && window.open() > 0
            && self.silent_at <= now
        {
            self.silent_at = now.after(SILENCE_MICROS);
            self.again = window.first_again().map(|append| (append, vec![true; self.lanes.len()]));
        }
        // All of one client's appends have the same time, so the queue is in the order of its deadlines but for what
        // came back from a session before.
        if self.queued.iter().any(|placed| placed.job.deadline <= now) {
            let (late, rest) = self.queued.drain(..).partition(|placed| placed.job.deadline <= now);
            self.queued = rest;
            let late: VecDeque<Placed<A>> = late;
            for Placed { place, job, .. } in late {
                self.bytes -= open_cost(&job.records);
                if !job.records.is_empty() {
                    note_stop(&mut self.stops, job.color, place, &AppendFailure::NotSent);
                }
                done.push((job.waiter, Err(AppendFailure::NotSent)));
            }
        }
        self.stop_behind(done);
        silent
    }

    /// The nodes that its members are on.
    pub(super) fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.lanes.iter().map(|lane| lane.node)
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        let queued = self.queued.iter().map(|placed| placed.job.deadline).min();
        let opening = match &self.state {
            State::Opening { asked: Some((_, until)), .. } if until.0 < u64::MAX => Some(*until),
            _ => None,
        };
        let waits = matches!(&self.state, State::Open(window) if window.open() > 0) && self.silent_at < Time(u64::MAX);
        let others = queued.into_iter().chain(self.retry_at).chain(waits.then_some(self.silent_at)).chain(opening);
        self.windows().filter_map(Window::next_deadline).chain(others).min()
    }

    /// The connection to this node is gone.
    pub(super) fn disconnected(&mut self, node: NodeId, done: &mut AppendOutcomes<A>) {
        if let State::Opening { asked, .. } = &mut self.state
            && asked.is_some_and(|(whom, _)| whom == node)
        {
            *asked = None;
            self.retry_at = None;
        }
        let Some(index) = self.lanes.iter().position(|lane| lane.node == node) else { return };
        let members = &self.lanes[index].members;
        let mut settle = Settle { outcomes: done, bytes: &mut self.bytes, stops: &mut self.stops };
        if let State::Open(window) = &mut self.state {
            window.lane_lost(index, members, &mut settle);
        }
        if let Some(window) = &mut self.old {
            // Nobody will say any more what became of it.
            window.lane_lost_for_good(members, &mut settle);
        }
        self.stop_behind(done);
        self.drop_old();
        self.retry_due[index] = false;
        if self.lanes.len() == 1 {
            self.retry_at = None;
        }
        self.backoff.reset();
    }

    /// What is to be sent to `node`.
    pub(super) fn take_requests(&mut self, now: Time, node: NodeId, paths: &mut Paths, into: &mut Vec<Request>) {
        let shard = self.shard;
        if let State::Opening { id, nonce, asked } = &mut self.state
            && asked.is_none()
            && self.retry_at.is_none()
            && paths.pick(To::Shard(shard)) == node
        {
            let choice = paths.place(shard).is_some_and(|place| place.route.has_choice());
            *asked = Some((node, if choice { now.after(OPENING_MICROS) } else { Time(u64::MAX) }));
            into.push(Request::OpenSession { id: *id, shard, nonce: *nonce });
        }
        let Some(index) = self.lanes.iter().position(|lane| lane.node == node) else { return };
        let lane = &self.lanes[index].members;
        let retry_due = self.retry_due.get_mut(index).is_some_and(std::mem::take);
        let request = |window: &Window<A>, members: Vec<ReplicaId>, appends| {
            let (session, low) = (window.session, window.low());
            Request::Append(Arc::new(AppendRequest { shard, session, low, members, appends }))
        };
        let mut more = false;
        if retry_due && let Some(window) = &mut self.old {
            let (retries, rest) = window.take_retries(lane);
            into.extend(retries.into_iter().map(|(members, appends)| request(window, members, appends)));
            more |= rest;
        }
        // What was open in the last session comes before anything else to its color.
        let held = self.old.as_ref().map(Window::colors).unwrap_or_default();
        #[cfg(test)]
        let held = if self.faults.next_session_waits_for_nobody { Default::default() } else { held };
        let State::Open(window) = &mut self.state else { return };
        if retry_due {
            let (retries, rest) = window.take_retries(lane);
            into.extend(retries.into_iter().map(|(members, appends)| request(window, members, appends)));
            more |= rest;
        }
        if more {
            self.retry_at = self.retry_at.or_else(|| Some(self.backoff.next(now)));
        }
        let mut waiting = VecDeque::new();
        while window.has_room()
            && let Some(Placed { place, job, guard }) = self.queued.pop_front()
        {
            if held.contains(&job.color) {
                waiting.push_back(Placed { place, job, guard });
                continue;
            }
            let token = Token { shard, session: window.session, seq: window.next_seq() };
            let cost = open_cost(&job.records);
            match Append::guarded(token, job.color, guard, job.records) {
                Ok(append) => window.push(Arc::new(append), place, job.deadline, job.waiter),
                // The caller has checked the bounds; if not, nobody may wait for it for ever.
                Err(_) => {
                    self.bytes -= cost;
                    drop(job.waiter);
                }
            }
        }
        if !waiting.is_empty() {
            waiting.append(&mut self.queued);
            self.queued = waiting;
        }
        if let Some((append, lanes)) = &mut self.again
            && lanes.get_mut(index).is_some_and(std::mem::take)
            && append.token().session == window.session
            && append.token().seq >= window.low()
            && window.is_sent(index, append.token().seq)
        {
            into.push(request(window, lane.clone(), vec![Arc::clone(append)]));
        }
        if window.has_unsent(index) {
            let appends = window.take_unsent(index);
            if !appends.is_empty() {
                let latest = now.after(SILENCE_MICROS);
                if !(now..latest).contains(&self.silent_at) {
                    self.silent_at = latest;
                }
                into.push(request(window, lane.clone(), appends));
            }
        }
    }
}
