//! What a client knows and decides, without a socket, a clock or chance.
//!
//! [`Core`] is told what the user wants, what nodes answered, when a connection to one came and went, and what time it
//! is; it says which nodes it wants to be connected to ([`Core::wanted_nodes`]), what to send to each
//! ([`Core::take_requests`]), what is finished ([`Core::take_outcomes`]), and when it wants to be called again
//! ([`Core::next_deadline`]). It relies on its caller to have one connection to a node at a time, to send what it gave
//! out in that order over it, and to tell it of its end before anything of the next; and on members to
//! refuse each sending of an append at most once (numbers may be told as often as they like). In return every
//! append, call and subscription that went in comes out exactly once with an outcome, an append that is reported done
//! has the number that all members of a view agree on, and an append is never put under a second token while the first
//! may still count.
//!
//! `A`, `C` and `S` are the caller's own handles for appends, calls and subscriptions; the core hands them back.

mod backoff;
mod calls;
pub mod coordinator;
mod ledger;
mod merge;
pub(crate) mod moves;
mod nodes;
pub mod record_search;
mod session;
mod settling;
mod silence;
mod streams;
mod subscriptions;
mod window;

#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;

use std::collections::hash_map::Entry;

use rustc_hash::FxHashMap;
use uuid::Uuid;

use flexlog_protocol::api::{
    Answer, AppendRefusal, ColorInfo, Failure, Request, RequestId, RetentionChange, ShardInfo, StagedReport,
};
use flexlog_protocol::{Color, Guard, Record, ReplicaId, SeqNum, ShardId, Tag, Time, Token};

pub use calls::CallFailure;
pub use coordinator as together;
pub use nodes::{NodeId, To};
pub use record_search as nearest;
pub use silence::SILENCE_MICROS;
pub use streams::{Delivery, Wanted};
pub use subscriptions::MIN_PART_WINDOW;
pub use window::Job;

use calls::{CallOutcome, Calls};
use moves::Moves;
use nodes::{LOOKUP_AGAIN_MICROS, Routing};
use session::ShardSession;
use settling::{InDoubt, Step};
use silence::FailureDetector;
use subscriptions::Subscriptions;
use window::Queued;

/// The most bytes of records that a shard's open appends may have together. One append more than that waits alone.
pub const MAX_OPEN_BYTES: u64 = 32 << 20;

/// Why an append has no number. What is not marked *unknown* was not appended and never will be.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AppendFailure {
    /// Every member's storage is full.
    Full,
    /// Every member refused it, for good.
    Refused(AppendRefusal),
    /// There is no session to append in.
    NoSession(Failure),
    /// Its condition did not hold: what that met, the tag's last number or the color's next. `None` where the tag has none, or
    /// no member knows any more.
    ConditionFailed(Option<SeqNum>),
    /// The deadline passed before it was sent to anyone.
    NotSent,
    /// The deadline passed, and every member had refused it every time, at last like this.
    NotTaken(AppendRefusal),
    /// *Unknown*: the deadline passed after it was sent; it may have been appended, or may still be.
    Deadline,
    /// *Unknown*: its session expired after it was sent; it may have been appended.
    SessionExpired,
    /// *Unknown*: it was sent more than once, and in the end every member refused it like this.
    RefusedLater(AppendRefusal),
}

impl AppendFailure {
    /// Whether the records may be in the log all the same.
    #[must_use]
    pub fn is_outcome_unknown(&self) -> bool {
        matches!(self, Self::Deadline | Self::SessionExpired | Self::RefusedLater(_))
    }

    /// The outcome of later appends to the color of one that failed like this. `None`: it fails alone.
    pub(crate) fn of_those_behind(&self) -> Option<Self> {
        use AppendRefusal::{Conflict, HolesFull, NoSuchColor, TagsFull, Unsupported};
        match self {
            Self::ConditionFailed(_)
            | Self::Refused(Conflict | HolesFull | NoSuchColor | TagsFull | Unsupported)
            | Self::RefusedLater(Conflict | HolesFull | NoSuchColor | TagsFull | Unsupported) => None,
            Self::Full | Self::Refused(_) | Self::NoSession(_) | Self::NotTaken(_) => Some(self.clone()),
            Self::RefusedLater(AppendRefusal::StorageFailed) => Some(Self::Refused(AppendRefusal::StorageFailed)),
            Self::NotSent | Self::Deadline | Self::SessionExpired | Self::RefusedLater(_) => Some(Self::NotSent),
        }
    }
}

/// Names an append that was submitted, under whatever token it is sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Ticket {
    shard: ShardId,
    index: u64,
}

/// Appends that are finished: whose, and the first number.
pub type AppendOutcomes<A> = Vec<(A, Result<SeqNum, AppendFailure>)>;

/// What is finished, or has come.
#[derive(Debug)]
pub struct Outcomes<A, C, S> {
    /// Appends.
    pub appends: AppendOutcomes<A>,
    /// Calls, with the node's answer.
    pub calls: Vec<(C, Result<Answer, CallFailure>)>,
    /// What subscriptions got, in order.
    pub deliveries: Vec<(S, Delivery)>,
}

impl<A, C, S> Default for Outcomes<A, C, S> {
    fn default() -> Self {
        Self { appends: Vec::new(), calls: Vec::new(), deliveries: Vec::new() }
    }
}

impl<A, C, S> Outcomes<A, C, S> {
    /// Whether there is nothing.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.appends.is_empty() && self.calls.is_empty() && self.deliveries.is_empty()
    }
}

/// How long the core's own calls may take, in microseconds.
const LOOKUP_MICROS: u64 = 10_000_000;
/// The id of pings, and of no other request.
const PING: RequestId = 0;
/// A time that does not come.
pub(crate) const NEVER: Time = Time(u64::MAX);

/// Gives out request ids and the nonces of sessions.
#[derive(Debug)]
struct Ids {
    last_request: RequestId,
    last_nonce: u128,
}

impl Ids {
    fn request(&mut self) -> RequestId {
        self.last_request += 1;
        self.last_request
    }

    /// Nonces count up from the seed, whose 122 random bits keep those of different clients apart.
    fn nonce(&mut self) -> Uuid {
        self.last_nonce = self.last_nonce.wrapping_add(1);
        Uuid::from_u128(self.last_nonce)
    }
}

/// Who has made a call.
#[derive(Debug)]
enum Caller<C> {
    User(C),
    /// The core, for the location of this shard: that is taken from every answer anyway.
    Router(ShardId),
    /// The core, for a record in doubt.
    Resolver(InDoubt, Step),
    /// The core, for idle streams at this shard.
    Probe(ShardId),
    /// A user, or else the core for its appends: where is this color?
    Locator(Color, Option<C>),
    /// The core, for a color that is busy.
    Watcher(Color),
}

/// The state of one client towards a cluster.
#[derive(Debug)]
pub struct Core<A, C, S> {
    /// Drawn once by the caller; nonces and jitter come from it.
    seed: Uuid,
    ids: Ids,
    routing: Routing,
    sessions: FxHashMap<ShardId, ShardSession<A>>,
    calls: Calls<Caller<C>>,
    subscriptions: Subscriptions<S>,
    /// Records that are being resolved.
    in_doubt: Vec<InDoubt>,
    moves: Moves,
    /// How many appends were submitted, to all shards.
    submitted: u64,
    /// Of calls and subscriptions; those of appends are with their sessions.
    outcomes: Outcomes<A, C, S>,
    detector: FailureDetector,
    /// Nodes that were silent until the deadline of a request, or for too long.
    silent: Vec<NodeId>,
}

impl<A, C, S: Clone> Core<A, C, S> {
    /// A new client of the cluster that `seed_nodes`, at least one, belong to. `seed` must be drawn at random: sessions are named by
    /// it.
    #[must_use]
    pub fn new(seed: Uuid, seed_nodes: &[String]) -> Self {
        Self {
            seed,
            ids: Ids { last_request: PING, last_nonce: seed.as_u128() },
            routing: Routing::new(seed, seed_nodes),
            sessions: FxHashMap::default(),
            calls: Calls::new(seed),
            subscriptions: Subscriptions::new(seed),
            in_doubt: Vec::new(),
            moves: Moves::default(),
            submitted: 0,
            outcomes: Outcomes::default(),
            detector: FailureDetector::default(),
            silent: Vec::new(),
        }
    }

    /// The same with a connection to each shard of a cluster of one process, which that shard's thread then serves. Several of
    /// [`Core::wanted_nodes`] may have one address. Wide colors of such a cluster are read only this way.
    #[must_use]
    pub fn with_shard_connections(mut self) -> Self {
        self.routing.splits_shards = true;
        self
    }

    /// Takes in where the shards of a color are, as `node` says. [`Core::answer`] does so by itself; appends and reads of
    /// a shard need it.
    pub fn learn(&mut self, node: NodeId, info: &ColorInfo) {
        self.learn_shards(node, &info.shards, &info.name);
    }

    /// As [`Core::learn`]; of a shard that no color led to, the name is empty.
    pub(crate) fn learn_shards(&mut self, node: NodeId, shards: &[ShardInfo], name: &str) {
        let mut news = false;
        for info in shards {
            if self.routing.learn(node, info, name) {
                news = true;
                if let Some((session, location)) =
                    self.sessions.get_mut(&info.shard).zip(self.routing.location(info.shard))
                {
                    session.moved(location);
                }
            }
        }
        if news {
            self.reroute();
        }
    }

    /// Whether an append of `bytes` to this shard may be submitted now: its window and its bytes have space.
    #[must_use]
    pub fn has_room(&self, shard: ShardId, bytes: u64) -> bool {
        self.sessions.get(&shard).is_none_or(|session| session.has_room(bytes))
    }

    /// Appends records under one token. The caller has seen to it that there is room ([`Core::has_room`]), that the
    /// records keep the bounds of an append, and that it is known where the shard is: without that nothing is taken, and
    /// the job is dropped.
    pub fn submit(&mut self, shard: ShardId, mut job: Job<A>) {
        let guard = job.condition.take().map(Guard::One);
        self.submit_guarded(shard, job, guard);
    }

    /// As [`Core::submit`], with this guard in place of the job's condition.
    pub fn submit_guarded(&mut self, shard: ShardId, job: Job<A>, guard: Option<Guard>) {
        let color = job.color;
        self.submitted += 1;
        self.enqueue(shard, Queued { index: 0, order: self.submitted, job, guard, wants_durable: false });
        self.follow_submission(shard, color);
        if let Some(session) = self.sessions.get_mut(&shard) {
            session.advance(&mut self.ids, &mut self.routing);
        }
    }

    fn enqueue(&mut self, shard: ShardId, queued: Queued<A>) {
        let session = match self.sessions.entry(shard) {
            Entry::Occupied(session) => session.into_mut(),
            Entry::Vacant(free) => {
                let Some(location) = self.routing.location(shard) else { return };
                free.insert(ShardSession::new(shard, location, self.seed))
            }
        };
        session.submit(queued);
    }

    /// Names the append that was submitted to this shard last.
    #[must_use]
    pub fn last_ticket(&self, shard: ShardId) -> Option<Ticket> {
        self.sessions.get(&shard).map(|session| Ticket { shard, index: session.submitted })
    }

    /// Has the members asked whether they hold an append, and returns its waiter: [`Core::take_durable`] shows it once all do, unless
    /// the outcome comes first. `None`: only the outcome will tell, since it has a guard, is finished, or its session has expired.
    pub fn want_durable(&mut self, Ticket { shard, index }: Ticket) -> Option<&mut A> {
        self.sessions.get_mut(&shard)?.want_durable(index, &mut self.routing)
    }

    /// Shows the waiters of the open appends that have become durable since this was called last (I14).
    pub fn take_durable(&mut self, mut each: impl FnMut(&mut A)) {
        self.sessions.values_mut().for_each(|session| session.take_durable(&mut each));
    }

    /// Names a decision by the session that is open at this shard. `None`: there is none, see [`Core::open_session`].
    pub fn decision(&mut self, shard: ShardId) -> Option<Token> {
        self.sessions.get_mut(&shard)?.decision()
    }

    /// Has a session opened at this shard, where there is none. The outcome is that of an append, without a number that means
    /// anything. As [`Core::submit`] it must know where the shard is.
    pub fn open_session(&mut self, shard: ShardId, deadline: Time, waiter: A) {
        self.submit(shard, Job { color: Color::default(), records: Vec::new(), condition: None, deadline, waiter });
    }

    fn advance_sessions(&mut self) {
        self.sessions.values_mut().for_each(|session| session.advance(&mut self.ids, &mut self.routing));
    }

    /// How many appends have no outcome yet.
    #[must_use]
    pub fn open_appends(&self) -> usize {
        self.sessions.values().map(ShardSession::awaited).sum()
    }

    /// Ends the sessions that have nothing open and a member at `node`: what to send there for that goes to the end of
    /// `into`. Nothing while there is no connection to it; then they stay, and are closed at the shard once they are idle.
    pub fn close_sessions(&mut self, node: NodeId, into: &mut Vec<Request>) {
        if self.routing.nodes.is_up(node) {
            into.extend(self.sessions.values_mut().filter_map(|session| session.close(node)));
        }
    }

    /// Makes a call; `request` makes it from the id it is given.
    pub fn call(&mut self, deadline: Time, to: To, waiter: C, request: impl FnOnce(RequestId) -> Request) {
        self.ask(deadline, to, Caller::User(waiter), request);
    }

    fn ask(&mut self, deadline: Time, to: To, caller: Caller<C>, request: impl FnOnce(RequestId) -> Request) {
        let id = self.ids.request();
        self.moves.is_due |= matches!(to, To::Shard(shard) if self.routing.is_removed(shard));
        self.calls.ask(id, request(id), to, deadline, caller, &mut self.routing);
    }

    fn call_done(&mut self, now: Time, (caller, outcome): CallOutcome<Caller<C>>) {
        match caller {
            Caller::User(waiter) => self.outcomes.calls.push((waiter, outcome)),
            Caller::Resolver(record, step) => self.step_done(now, record, step, outcome),
            Caller::Probe(shard) if outcome.is_ok() => {
                self.subscriptions.streams.move_idle(now, shard, &mut self.routing)
            }
            Caller::Router(shard) if leads_elsewhere(&outcome, shard) => self.routing.forget_name(shard),
            Caller::Router(shard) => {
                if matches!(&outcome, Ok(Answer::Status { status, .. }) if moves::is_removed(status, shard)) {
                    self.routing.remove(shard);
                    self.leave_removed_shards(now);
                }
            }
            Caller::Locator(color, waiter) => self.located(now, color, waiter, outcome),
            Caller::Watcher(color) => self.watched(now, color, &outcome),
            Caller::Probe(_) => {}
        }
    }

    /// Begins a subscription to a color on these shards, at least one, with room for `window` bytes, or
    /// [`MIN_PART_WINDOW`] for each of several shards if that is more.
    pub fn subscribe(&mut self, wanted: &Wanted, shards: &[ShardId], window: u64, handle: S) -> RequestId {
        let id = self.ids.request();
        self.ids.last_request += shards.len().saturating_sub(1) as u64;
        self.moves.is_due |= shards.iter().any(|shard| self.routing.is_removed(*shard));
        self.subscriptions.begin(id..id + shards.len() as u64, wanted, shards, window, handle, &mut self.routing);
        id
    }

    /// A subscription that has not been sent yet asks for records with these tags without their payloads.
    pub fn omit_payloads(&mut self, subscription: RequestId, tags: &[Tag]) {
        self.subscriptions.omit_payloads(subscription, tags);
    }

    /// The nodes that a shard's members are on, and their addresses.
    pub(crate) fn nodes_of(&self, shard: ShardId) -> impl Iterator<Item = (NodeId, &str)> {
        let lanes = self.routing.location(shard).into_iter().flat_map(|location| &location.lanes);
        lanes.filter_map(|lane| Some((lane.node, self.routing.nodes.address(lane.node)?)))
    }

    /// The user has taken deliveries of this cost; the node may send as much again.
    pub fn consumed(&mut self, subscription: RequestId, bytes: u64) {
        self.subscriptions.consumed(subscription, bytes, &mut self.routing);
    }

    /// Ends a subscription.
    pub fn unsubscribe(&mut self, subscription: RequestId) {
        self.subscriptions.end(subscription, &mut self.routing);
    }

    /// A new connection to `node` is there; the one before it is gone.
    pub fn connected(&mut self, node: NodeId) {
        self.routing.connected(node);
        self.reroute();
    }

    /// The connection to `node` is gone.
    pub fn disconnected(&mut self, node: NodeId) {
        self.routing.away(node);
        self.detector.disconnected(node);
        self.sessions.values_mut().for_each(|session| session.disconnected(node));
        self.calls.disconnected(node);
        self.subscriptions.streams.disconnected(node);
        self.reroute();
    }

    /// There is still no connection to `node`: an attempt failed.
    pub fn unreachable(&mut self, node: NodeId) {
        self.routing.away(node);
        self.reroute();
    }

    /// A node came, went or moved: requests that were not sent pick their nodes anew.
    fn reroute(&mut self) {
        self.calls.reroute(&mut self.routing);
        self.subscriptions.streams.reroute(&mut self.routing);
        self.advance_sessions();
    }

    /// A part of an answer has come from `node`.
    pub fn heard(&mut self, now: Time, node: NodeId) {
        self.detector.heard(now, node);
    }

    /// An answer from `node`, over the current connection.
    pub fn answer(&mut self, now: Time, node: NodeId, answer: Answer) {
        self.detector.heard(now, node);
        match answer {
            Answer::Appended(appended) => {
                for run in &appended.runs {
                    if let Some(session) = self.sessions.get_mut(&run.token.shard) {
                        session.appended(now, &appended, run);
                        session.wake(&mut self.routing);
                    }
                }
                if let Some(run) = appended.runs.first() {
                    self.routing.heard_of(run.token.shard, &appended.view);
                }
            }
            Answer::AppendRefused { token, member, why } => {
                if why == AppendRefusal::NotReady {
                    self.routing.suspect(token.shard);
                }
                self.screen_refusal(now, token, why);
                if let Some(session) = self.sessions.get_mut(&token.shard) {
                    session.refused(now, token, member, why);
                    session.advance(&mut self.ids, &mut self.routing);
                }
            }
            answer => {
                self.moves.take_in(now, &answer);
                if let Some(report) = StagedReport::of(&answer) {
                    if let Some(session) = self.sessions.get_mut(&report.shard) {
                        session.staged(now, &report);
                    }
                // The end of a connection, which names no request, is the caller's business.
                } else if let Some(id) = id_of(&answer) {
                    self.answer_to(now, node, id, answer);
                }
            }
        }
    }

    fn answer_to(&mut self, now: Time, node: NodeId, id: RequestId, answer: Answer) {
        match &answer {
            Answer::Color { info, .. } => self.learn(node, info),
            // A log can be made from a page of colors, without a lookup of its own.
            Answer::Colors { colors, .. } => colors.iter().for_each(|info| self.learn(node, info)),
            Answer::Status { status, .. } => self.learn_from_status(node, status),
            _ => {}
        }
        let (routing, mut in_doubt) = (&mut self.routing, None);
        if let Some(session) = self.sessions.values_mut().find(|session| session.is_opening(id)) {
            session.opening_answered(now, node, answer, routing);
            session.advance(&mut self.ids, routing);
        } else if let Some(subscription) = self.subscriptions.streams.subscription_of(id) {
            if let Some(delivery) = self.subscriptions.streams.answer(now, node, id, answer, routing, &mut in_doubt) {
                self.subscriptions.deliver(subscription, id, delivery, routing, &mut self.outcomes.deliveries);
            }
        } else if let Some(outcome) = self.calls.answer(now, node, id, answer, routing, &mut in_doubt) {
            self.call_done(now, outcome);
        }
        if let Some(record) = in_doubt {
            self.resolve(now, record);
        }
    }

    /// Time has passed.
    pub fn tick(&mut self, now: Time) {
        if self.moves.is_due {
            self.leave_removed_shards(now);
        }
        for session in self.sessions.values_mut() {
            if session.tick(now, &mut self.routing) {
                self.silent.extend(session.nodes());
            }
        }
        self.advance_sessions();
        for outcome in self.calls.tick(now, &mut self.routing, &mut self.silent) {
            self.call_done(now, outcome);
        }
        self.subscriptions.streams.tick(now, &mut self.routing);
        if let Some((shard, to, name)) = self.routing.take_stale(now) {
            self.ask(now.after(LOOKUP_AGAIN_MICROS), to, Caller::Router(shard), |id| match name.as_str() {
                "" => Request::Status { id },
                _ => Request::Lookup { id, name, create: None, retention: RetentionChange::default() },
            });
        }
        let is_check_due = self.detector.is_due(now);
        if is_check_due {
            for (shard, color) in self.subscriptions.streams.take_idle(now) {
                let until = now.after(2 * LOOKUP_MICROS);
                self.ask(until, To::Shard(shard), Caller::Probe(shard), |id| Request::Tail { id, color });
            }
        }
        let (sessions, calls, streams) = (&self.sessions, &self.calls, &self.subscriptions.streams);
        let needs =
            |node| calls.needs(node) || streams.needs(node) || sessions.values().any(|session| session.needs(node));
        if self.routing.is_sweep_due(now) {
            self.routing.sweep(now, needs);
        }
        if is_check_due {
            let in_flight = |node| (node, sessions.values().map(|session| session.bytes_in_flight(node)).sum());
            let awaited = self.routing.nodes.up().filter(|node| needs(*node)).map(in_flight).collect();
            self.detector.check(now, awaited, &mut self.routing.nodes, &mut self.silent);
        }
    }

    /// When [`Core::tick`] is to be called next, if nothing else happens. May be too early, never too late.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Time> {
        let sessions = self.sessions.values().filter_map(ShardSession::next_deadline);
        let has_appends = self.sessions.values().any(|session| session.open() > 0);
        let waits = !self.calls.is_empty() || !self.subscriptions.is_empty() || has_appends;
        let others = [
            self.calls.next_deadline(),
            self.subscriptions.streams.next_deadline(),
            self.routing.next_deadline(),
            self.detector.check_at.filter(|_| waits),
            self.moves.is_due.then(Time::default),
        ];
        sessions.chain(others.into_iter().flatten()).min()
    }

    /// The nodes that are to be connected to, and their addresses. Others need not be any more.
    pub fn wanted_nodes(&self) -> impl Iterator<Item = (NodeId, &str)> {
        self.routing.nodes.wanted()
    }

    /// Whether [`Core::wanted_nodes`] has changed since this was called last.
    pub fn take_wanted_changed(&mut self) -> bool {
        self.routing.nodes.take_changed()
    }

    /// The nodes that there may be something to send to since this was called last, at the end of `into`.
    pub fn take_woken(&mut self, into: &mut Vec<NodeId>) {
        self.routing.nodes.take_woken(into);
    }

    /// Nodes that may have said nothing until the deadline of what they were asked, or for [`SILENCE_MICROS`] although
    /// something waits for them, since this was called last.
    pub fn take_silent(&mut self) -> Vec<NodeId> {
        std::mem::take(&mut self.silent)
    }

    /// What is to be sent over the connection to `node`, in order, at the end of `into`. Nothing while there is none.
    pub fn take_requests(&mut self, now: Time, node: NodeId, into: &mut Vec<Request>) {
        if !self.routing.nodes.is_up(node) {
            return;
        }
        into.extend(self.routing.nodes.take_binding(node).map(Request::bind));
        let before = into.len();
        for session in self.sessions.values_mut() {
            session.take_requests(now, node, &mut self.routing, into);
        }
        self.calls.take_requests(now, node, into);
        self.subscriptions.streams.take_requests(now, node, into);
        if into.len() > before {
            self.detector.sent(now, node);
        }
        if self.detector.take_ping(node) {
            into.push(Request::Ping { id: PING });
        }
    }

    /// What is finished, or has come, since this was called last.
    pub fn take_outcomes(&mut self, into: &mut Outcomes<A, C, S>) {
        // Here, so that it is done once for many answers.
        self.hand_over();
        self.sessions.values_mut().for_each(|session| session.take_outcomes(&mut into.appends));
        into.calls.append(&mut self.outcomes.calls);
        into.deliveries.append(&mut self.outcomes.deliveries);
    }

    /// Colors of which an append has failed, and with it those that were submitted behind it, since this was called last; at
    /// the end of `into`. What is submitted from now on is on its own again.
    pub fn take_stopped(&mut self, into: &mut Vec<Color>) {
        self.sessions.values_mut().for_each(|session| into.append(&mut session.stopped));
    }

    /// The members of a shard that did not take what they were sent last, and why.
    #[must_use]
    pub fn refusing(&self, shard: ShardId) -> &[(ReplicaId, AppendRefusal)] {
        self.sessions.get(&shard).map_or(&[], |session| &session.refusing)
    }

    /// The handles of all subscriptions, where the core is of no use any more.
    pub fn into_subscriptions(self) -> impl Iterator<Item = S> {
        self.subscriptions.into_handles()
    }
}

/// Whether a lookup says that the color which led to a shard was deleted or moved: its name is free, or that of a color on other shards.
fn leads_elsewhere(outcome: &Result<Answer, CallFailure>, shard: ShardId) -> bool {
    match outcome {
        Ok(Answer::Color { info, .. }) => info.shards.iter().all(|info| info.shard != shard),
        other => matches!(other, Err(CallFailure::Failed(Failure::NoSuchColor(_)))),
    }
}

/// The request that an answer names.
fn id_of(answer: &Answer) -> Option<RequestId> {
    match answer {
        Answer::Appended(_) | Answer::AppendRefused { .. } | Answer::Closing { .. } => None,
        Answer::Color { id, .. }
        | Answer::Colors { id, .. }
        | Answer::Status { id, .. }
        | Answer::Pong { id, .. }
        | Answer::SessionOpened { id, .. }
        | Answer::Record { id, .. }
        | Answer::Hole { id }
        | Answer::Trimmed { id, .. }
        | Answer::NotYet { id, .. }
        | Answer::NothingBefore { id }
        | Answer::Elsewhere { id }
        | Answer::Tail { id, .. }
        | Answer::TrimDone { id, .. }
        | Answer::Noted { id, .. }
        | Answer::Aux { id, .. }
        | Answer::Since { id, .. }
        | Answer::Pending { id, .. }
        | Answer::Delivered { id, .. }
        | Answer::Failed { id, .. } => Some(*id),
    }
}

/// How many bytes an append's records take of a shard's [`MAX_OPEN_BYTES`].
#[must_use]
pub fn open_cost(records: &[Record]) -> u64 {
    records.iter().map(|record| record.encoded_len() as u64).sum()
}
