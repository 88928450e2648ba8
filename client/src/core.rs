//! The client's protocol logic, as a state machine without sockets, clocks or randomness.
//!
//! The inputs of [`Core`] are user requests, responses, connection events and the time. Its outputs are the nodes to
//! connect to ([`Core::wanted_nodes`]), the requests for each ([`Core::take_requests`]), completed operations
//! ([`Core::take_outcomes`]), and the next timer ([`Core::next_deadline`]). The caller must keep at most one connection
//! per node, send requests in order, and report a disconnect before any event of the next connection. Members must
//! refuse each transmission of an append at most once, but may report its numbers repeatedly. In return, every append,
//! call and subscription completes exactly once, a successful append has the number that all members of a view agree
//! on, and an append never gets a second token while the first may still commit.
//!
//! `A`, `C` and `S` are the caller's own handles for appends, calls and subscriptions; the core hands them back.

mod anchors;
mod backoff;
mod calls;
pub mod coordinator;
mod ledger;
mod merge;
pub(crate) mod moves;
mod nodes;
mod pacing;
pub mod record_search;
mod session;
mod session_pool;
mod settling;
mod silence;
mod streams;
mod subscriptions;
mod window;

#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;

use rustc_hash::FxHashMap;
use uuid::Uuid;

use flexlog_protocol::access::{AccessRefusal, AppendNotice};
use flexlog_protocol::api::{
    Answer, AppendRefusal, ColorInfo, Failure, Request, RequestId, RetentionChange, ShardInfo,
};
use flexlog_protocol::record::AppendHints;
use flexlog_protocol::{Color, Guard, Record, ReplicaId, SeqNum, ShardId, Tag, Time, Token, mark};

pub use calls::CallFailure;
pub use nodes::{NodeId, To};
pub(crate) use pacing::Pace;
pub use silence::SILENCE_MICROS;
pub use streams::{Delivery, Wanted};
pub use subscriptions::MIN_PART_WINDOW;
pub use window::Job;

use calls::{CallOutcome, Calls};
use moves::Moves;
use nodes::{LOOKUP_AGAIN_MICROS, Routing};
use session::{ShardSession, may_merge};
pub(crate) use session_pool::SessionKey;
use session_pool::Sessions;
use settling::{InDoubt, Step};
use silence::{Awaited, FailureDetector};
use subscriptions::Subscriptions;
use window::Queued;

/// The maximum total size of a session's pending appends, in bytes. A larger append is admitted only by itself.
pub const MAX_OPEN_BYTES: u64 = 32 << 20;

/// Why an append failed. Unless the variant is marked *unknown*, the records were not appended and never will be.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AppendFailure {
    /// Every member's storage is full.
    Full,
    /// Every member refused the append permanently.
    Refused(AppendRefusal),
    /// No session could be opened.
    NoSession(Failure),
    /// The condition did not hold. Contains the actual value: the tag's last number or the color's next number. `None`
    /// if the tag has no number, or no member remembers the value.
    ConditionFailed(Option<SeqNum>),
    /// The deadline passed before the append was sent.
    NotSent,
    /// The deadline passed after every member had refused every attempt. Contains the last refusal.
    NotTaken(AppendRefusal),
    /// *Unknown*: the deadline passed after it was sent; it may have been appended, or may still be.
    Deadline,
    /// *Unknown*: its session expired after it was sent; it may have been appended.
    SessionExpired,
    /// *Unknown*: it was sent more than once, and every member finally refused it for this reason.
    RefusedLater(AppendRefusal),
}

impl AppendFailure {
    /// Whether the records may have been appended despite the failure.
    #[must_use]
    pub fn is_outcome_unknown(&self) -> bool {
        matches!(self, Self::Deadline | Self::SessionExpired | Self::RefusedLater(_))
    }

    /// The failure that propagates to later appends to the same color, or `None` if they are unaffected.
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

/// Identifies a submitted append, even if its token changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Ticket {
    session: SessionKey,
    index: u64,
}

/// Completed appends: each waiter, with the first sequence number or the failure.
pub type AppendOutcomes<A> = Vec<(A, Result<SeqNum, AppendFailure>)>;

/// Completed operations and subscription deliveries.
#[derive(Clone, Debug)]
pub struct Outcomes<A, C, S> {
    /// Appends.
    pub appends: AppendOutcomes<A>,
    /// Calls, with the node's answer.
    pub calls: Vec<(C, Result<Answer, CallFailure>)>,
    /// Deliveries to subscriptions, in order.
    pub deliveries: Vec<(S, Delivery)>,
}

impl<A, C, S> Default for Outcomes<A, C, S> {
    fn default() -> Self {
        Self { appends: Vec::new(), calls: Vec::new(), deliveries: Vec::new() }
    }
}

impl<A, C, S> Outcomes<A, C, S> {
    /// Whether there are no outcomes or deliveries.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.appends.is_empty() && self.calls.is_empty() && self.deliveries.is_empty()
    }
}

/// The timeout of the core's internal calls, in microseconds.
const LOOKUP_MICROS: u64 = 10_000_000;
/// The request id reserved for pings.
const PING: RequestId = 0;
/// A deadline that never expires.
pub(crate) const NEVER: Time = Time(u64::MAX);

/// Allocates request ids and session nonces.
#[derive(Clone, Debug)]
struct Ids {
    last_request: RequestId,
    last_nonce: u128,
    /// The source of the values that clones must not share.
    entropy: Option<fn() -> Uuid>,
}

impl Ids {
    fn request(&mut self) -> RequestId {
        self.last_request += 1;
        self.last_request
    }

    /// Without a source of entropy, nonces count up from the seed, whose 122 random bits prevent collisions.
    fn nonce(&mut self) -> Uuid {
        self.last_nonce = self.last_nonce.wrapping_add(1);
        self.entropy.map_or(Uuid::from_u128(self.last_nonce), |draw| draw())
    }
}

/// The originator of a call.
#[derive(Clone, Debug)]
enum Caller<C> {
    User(C),
    /// An internal lookup of this shard's location, which routing also learns from any other response.
    Router(ShardId),
    /// An internal call to resolve a record in doubt.
    Resolver(InDoubt, Step),
    /// An internal probe for the idle streams of this shard.
    Probe(ShardId),
    /// A lookup of a color's location, for a user or, without a waiter, for the core's appends.
    Locator(Color, Option<C>),
    /// An internal check on a busy color.
    Watcher(Color),
}

/// The protocol state of one client.
#[derive(Clone, Debug)]
pub struct Core<A, C, S> {
    /// The caller's random seed for nonces and jitter.
    seed: Uuid,
    ids: Ids,
    /// See [`Core::set_wall_time`].
    wall_time: Time,
    routing: Routing,
    sessions: Sessions<A>,
    /// Whether a session was newly found to wait for a rate limit.
    has_new_delay: bool,
    calls: Calls<Caller<C>>,
    subscriptions: Subscriptions<S>,
    /// Records that are being resolved.
    in_doubt: Vec<InDoubt>,
    moves: Moves,
    /// How many appends were submitted, to all shards.
    submitted: u64,
    /// The outcomes of calls and subscriptions. Sessions hold those of appends.
    outcomes: Outcomes<A, C, S>,
    detector: FailureDetector,
    /// Nodes that were silent until the deadline of a request, or for too long.
    silent: Vec<NodeId>,
}

impl<A, C, S: Clone> Core<A, C, S> {
    /// Creates a client of the cluster at `seed_nodes`, which must not be empty. `seed` must be random, because it
    /// identifies the client's sessions.
    #[must_use]
    pub fn new(seed: Uuid, seed_nodes: &[String]) -> Self {
        Self {
            seed,
            ids: Ids { last_request: PING, last_nonce: seed.as_u128(), entropy: None },
            wall_time: Time::default(),
            routing: Routing::new(seed, seed_nodes),
            sessions: Sessions::new(),
            has_new_delay: false,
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

    /// Uses a separate connection for each shard of a single-process cluster, served by that shard's thread. Several
    /// [`Core::wanted_nodes`] may then share an address. This is required to read the wide colors of such a cluster.
    #[must_use]
    pub fn with_shard_connections(mut self) -> Self {
        self.routing.splits_shards = true;
        self
    }

    /// Reads from the members at these addresses, which are those of the client's own process, whenever they answer.
    #[must_use]
    pub fn with_local_addresses(mut self, addresses: Vec<String>) -> Self {
        self.routing.local_addresses = addresses;
        self
    }

    /// Draws each nonce and each decision's name from `entropy`, which must not repeat in a clone of the process.
    pub(crate) fn with_entropy(mut self, entropy: fn() -> Uuid) -> Self {
        self.ids.entropy = Some(entropy);
        self
    }

    /// Makes the later nonces of a clone its own.
    pub fn reseed(&mut self, seed: Uuid) {
        self.ids.last_nonce = seed.as_u128();
    }

    /// Sets the time of the next submissions, by a clock that also runs while the process is frozen. A session that was
    /// not used for long is then replaced.
    pub fn set_wall_time(&mut self, time: Time) {
        self.wall_time = time;
    }

    /// Records the locations of a color's shards, as reported by `node`. Appends and reads need them. [`Core::answer`]
    /// calls this automatically.
    pub fn learn(&mut self, node: NodeId, info: &ColorInfo) {
        self.learn_shards(node, &info.shards, &info.name);
    }

    /// Like [`Core::learn`]. `name` is empty if the shards were not found through a color.
    pub(crate) fn learn_shards(&mut self, node: NodeId, shards: &[ShardInfo], name: &str) {
        let mut news = false;
        for info in shards {
            if self.routing.learn(node, info, name) {
                news = true;
                if let Some(location) = self.routing.location(info.shard) {
                    self.sessions.at_mut(info.shard).iter_mut().for_each(|session| session.moved(location));
                }
            }
        }
        if news {
            self.subscriptions.streams.leave_lagging(&[], &mut self.routing);
            self.reroute();
        }
    }

    /// Whether an append of `bytes` fits within this shard's window and byte limit now.
    #[must_use]
    pub fn has_room(&self, shard: ShardId, bytes: u64) -> bool {
        self.sessions.at(shard).first().is_none_or(|session| session.has_room(bytes))
    }

    /// The session for [`Core::submit_in`], if one has space for an append to the color with this id and name.
    pub(crate) fn session_with_room(
        &self,
        shard: ShardId,
        color: Color,
        name: &str,
        bytes: u64,
        merged: &FxHashMap<SessionKey, u64>,
    ) -> Option<SessionKey> {
        self.sessions.with_room(shard, color, name, bytes, merged)
    }

    /// What a session's pacing allows; `None` if it sets no limit.
    pub(crate) fn pace(&self, key: SessionKey) -> Option<Pace> {
        self.sessions.get(key)?.pace()
    }

    /// Lifts a session's pacing until its next append succeeds.
    pub(crate) fn suspend_pacing(&mut self, key: SessionKey) {
        if let Some(session) = self.sessions.get_mut(key) {
            session.pacing.is_suspended = true;
        }
    }

    /// Whether a session has an unfinished append to this color.
    pub(crate) fn has_open(&self, key: SessionKey, color: Color) -> bool {
        self.sessions.get(key).is_some_and(|session| session.has_color(color))
    }

    /// Whether a rate limit has made an extra session available since the last call.
    pub(crate) fn take_new_delay(&mut self) -> bool {
        std::mem::take(&mut self.has_new_delay)
    }

    /// Appends records under one token. The caller must ensure that there is space ([`Core::has_room`]), that the
    /// records are within the append limits, and that the shard's location is known. If the location is unknown, the
    /// job is dropped.
    pub fn submit(&mut self, shard: ShardId, mut job: Job<A>) {
        let guard = job.condition.take().map(Guard::One);
        self.submit_guarded(shard, job, guard);
    }

    /// As [`Core::submit`], with this guard in place of the job's condition.
    pub fn submit_guarded(&mut self, shard: ShardId, job: Job<A>, guard: Option<Guard>) {
        self.submit_in(self.sessions.of_color(shard, job.color), job, guard, 0, None);
    }

    pub(crate) fn submit_in(
        &mut self,
        key: SessionKey,
        job: Job<A>,
        guard: Option<Guard>,
        merged: u32,
        hints: Option<std::sync::Arc<AppendHints>>,
    ) {
        let color = job.color;
        self.submitted += 1;
        let is_mergeable = guard.is_none() && may_merge(job.records.first(), &job.records);
        let mergeable = is_mergeable.then(|| (job.deadline, open_cost(&job.records)));
        self.enqueue(key, Queued { index: 0, order: self.submitted, job, guard, mergeable, merged, hints });
        self.follow_submission(key.shard, color);
        if let Some(session) = self.sessions.get_mut(key) {
            session.advance(&mut self.ids, &mut self.routing);
        }
    }

    /// Moves the records of an unguarded append into its color's newest append, if that has not been sent and takes
    /// them. Returns the waiter that both share, and the offset of these records in the merged append.
    pub(crate) fn merge_in(
        &mut self,
        key: SessionKey,
        color: Color,
        records: &mut Vec<Record>,
        deadline: Time,
        merged: u32,
    ) -> Option<(&mut A, u32)> {
        self.sessions.get_mut(key)?.merge(color, records, deadline, merged)
    }

    fn enqueue(&mut self, key: SessionKey, queued: Queued<A>) {
        let create = || Some(ShardSession::new(key.shard, self.routing.location(key.shard)?, self.seed));
        if let Some(session) = self.sessions.get_or_create(key, create) {
            session.renew_if_idle(self.wall_time);
            session.submit(queued);
        }
    }

    /// The ticket of the append most recently submitted to this shard.
    #[must_use]
    pub fn last_ticket(&self, shard: ShardId) -> Option<Ticket> {
        let index = self.sessions.at(shard).first()?.submitted;
        Some(Ticket { session: SessionKey::first(shard), index })
    }

    /// Returns `None`: there is no early confirmation, so only an append's outcome shows that it is durable.
    pub fn want_durable(&mut self, _ticket: Ticket) -> Option<&mut A> {
        None
    }

    /// Visits no waiter: see [`Core::want_durable`].
    pub fn take_durable(&mut self, _each: impl FnMut(&mut A)) {}

    /// Allocates a decision token in this shard's session. Returns `None` if no session is open: see
    /// [`Core::open_session`].
    pub fn decision(&mut self, shard: ShardId) -> Option<Token> {
        self.decision_in(SessionKey::first(shard))
    }

    fn decision_in(&mut self, key: SessionKey) -> Option<Token> {
        let session = self.sessions.get_mut(key)?;
        session.renew_if_idle(self.wall_time);
        let token = session.decision()?;
        // Clones share the session's counter. Bit 62 marks a second attempt.
        Some(self.ids.entropy.map_or(token, |draw| Token { seq: draw().as_u64_pair().1 >> 2, ..token }))
    }

    /// Like [`Core::decision`], for an atomic append whose first part goes to `color`.
    pub(crate) fn decision_for(&mut self, shard: ShardId, color: Color) -> Option<Token> {
        let key = self.sessions.for_decision(shard, color);
        self.decision_in(key).or_else(|| self.decision(shard))
    }

    /// Opens a session at this shard if there is none. It completes like an append, but its number is meaningless. As
    /// for [`Core::submit`], the shard's location must be known.
    pub fn open_session(&mut self, shard: ShardId, deadline: Time, waiter: A) {
        self.submit(shard, Job { color: Color::default(), records: Vec::new(), condition: None, deadline, waiter });
    }

    fn advance_sessions(&mut self) {
        self.sessions.values_mut().for_each(|session| session.advance(&mut self.ids, &mut self.routing));
    }

    /// How many appends have no outcome yet.
    #[must_use]
    pub fn open_appends(&self) -> usize {
        self.sessions.values().map(ShardSession::open).sum()
    }

    /// Closes the sessions that have no pending appends and a member at `node`, and appends the requests for that to
    /// `into`. Does nothing if `node` is disconnected; the shard then expires the idle sessions.
    pub fn close_sessions(&mut self, node: NodeId, into: &mut Vec<Request>) {
        if self.routing.nodes.is_up(node) {
            into.extend(self.sessions.values_mut().filter_map(|session| session.close(node)));
        }
    }

    /// Starts a call. `request` builds the request from its allocated id.
    pub fn call(&mut self, deadline: Time, to: To, waiter: C, request: impl FnOnce(RequestId) -> Request) {
        self.ask(deadline, to, Caller::User(waiter), request);
    }

    /// Whether a call has ended since the outcomes were last taken.
    #[must_use]
    pub fn has_call_outcomes(&self) -> bool {
        !self.outcomes.calls.is_empty()
    }

    fn ask(&mut self, deadline: Time, to: To, caller: Caller<C>, request: impl FnOnce(RequestId) -> Request) {
        let id = self.ids.request();
        let request = request(id);
        let caller = match (request.check_size(), caller) {
            (Err(why), Caller::User(waiter)) => {
                return self.outcomes.calls.push((waiter, Err(CallFailure::Failed(why))));
            }
            (_, caller) => caller,
        };
        self.moves.is_due |= matches!(to, To::Shard(shard) if self.routing.is_removed(shard));
        self.calls.ask(id, request, to, deadline, caller, &mut self.routing);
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

    /// Subscribes to a color on `shards`, which must not be empty. The flow control window is `window` bytes, but with
    /// several shards at least [`MIN_PART_WINDOW`] for each.
    pub fn subscribe(&mut self, wanted: &Wanted, shards: &[ShardId], window: u64, handle: S) -> RequestId {
        let id = self.ids.request();
        self.ids.last_request += shards.len().saturating_sub(1) as u64;
        self.moves.is_due |= shards.iter().any(|shard| self.routing.is_removed(*shard));
        self.subscriptions.begin(id..id + shards.len() as u64, wanted, shards, window, handle, &mut self.routing);
        id
    }

    /// Omits the payloads of records with these tags. Call this before the subscription is sent.
    pub fn omit_payloads(&mut self, subscription: RequestId, tags: &[Tag]) {
        self.subscriptions.omit_payloads(subscription, tags);
    }

    /// Returns `bytes` of credit to the node after the user has consumed deliveries.
    pub fn consumed(&mut self, subscription: RequestId, bytes: u64) {
        self.subscriptions.consumed(subscription, bytes, &mut self.routing);
    }

    /// Ends a subscription.
    pub fn unsubscribe(&mut self, subscription: RequestId) {
        self.subscriptions.end(subscription, &mut self.routing);
    }

    /// Reports a new connection to `node`. The previous one must have ended.
    pub fn connected(&mut self, node: NodeId) {
        self.routing.connected(node);
        self.reroute();
    }

    /// Reports that the connection to `node` has ended.
    pub fn disconnected(&mut self, node: NodeId) {
        self.routing.away(node);
        self.detector.disconnected(node);
        self.sessions.values_mut().for_each(|session| session.disconnected(node));
        self.calls.disconnected(node);
        self.subscriptions.streams.disconnected(node);
        self.reroute();
    }

    /// Reports a failed attempt to connect to `node`.
    pub fn unreachable(&mut self, node: NodeId) {
        self.routing.away(node);
        self.reroute();
    }

    /// Fails all subscriptions, unless some node of the cluster may still be reachable.
    pub(crate) fn fail_stranded_subscriptions(&mut self, why: &Failure) {
        if self.routing.nodes.are_all_unreachable() {
            self.subscriptions.fail_all(why, &mut self.routing, &mut self.outcomes.deliveries);
        }
    }

    /// Chooses new nodes for unsent requests after a node has connected, disconnected or moved.
    fn reroute(&mut self) {
        self.calls.reroute(&mut self.routing);
        self.subscriptions.streams.reroute(&mut self.routing);
        self.advance_sessions();
    }

    /// Reports that part of a response has arrived from `node`, which shows that it is alive.
    pub fn heard(&mut self, now: Time, node: NodeId) {
        self.detector.heard(now, node);
        self.routing.nodes.heard(node);
    }

    /// Handles a response on the current connection to `node`.
    pub fn answer(&mut self, now: Time, node: NodeId, answer: Answer) {
        self.heard(now, node);
        if matches!(answer, Answer::Delivered { .. }) && self.routing.has_alternative_to(node) {
            self.detector.note_reading(now, node);
        }
        match answer {
            Answer::Appended(appended) => {
                for run in &appended.runs {
                    if let Some(session) = self.sessions.of_token(run.token) {
                        session.appended(now, &appended, run);
                        session.advance(&mut self.ids, &mut self.routing);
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
                if let Some(session) = self.sessions.of_token(token) {
                    session.refused(now, token, member, why);
                    session.advance(&mut self.ids, &mut self.routing);
                }
            }
            Answer::SessionShared { token, member, .. } => {
                if let Some(session) = self.sessions.of_token(token) {
                    session.on_shared(now, token, member);
                    session.advance(&mut self.ids, &mut self.routing);
                }
            }
            Answer::NotStored { token, member } => {
                if let Some(session) = self.sessions.of_token(token) {
                    session.on_not_stored(now, token, member);
                    session.advance(&mut self.ids, &mut self.routing);
                }
            }
            Answer::Pong { id: PING, holder: true } => {
                self.subscriptions.streams.anchors.on_holder(node, &mut self.routing)
            }
            Answer::AppendNotice(notice) => self.on_notice(now, &notice),
            answer => {
                // A closing notice has no request id, and is handled by the caller.
                if let Some(id) = answer.id() {
                    self.answer_to(now, node, id, answer);
                }
            }
        }
    }

    fn on_notice(&mut self, now: Time, notice: &AppendNotice) {
        if notice.refusal() != Some(AccessRefusal::OverLimit) {
            self.moves.on_denial(now, notice.color);
        } else if let Some(scope) = notice.limited_scope() {
            for session in self.sessions.values_mut().filter(|session| session.binds(notice.color)) {
                self.has_new_delay |= session.on_delay(&scope);
            }
        }
    }

    fn answer_to(&mut self, now: Time, node: NodeId, id: RequestId, answer: Answer) {
        match &answer {
            Answer::Color { info, .. } | Answer::Created { info, .. } => self.learn(node, info),
            // A log can be opened from a listing without a separate lookup.
            Answer::Colors { colors, .. } => colors.iter().for_each(|info| self.learn(node, info)),
            Answer::Status { status, .. } => self.learn_from_status(node, status),
            Answer::Failed { why: Failure::NotReady(_), .. } => {}
            Answer::Failed { .. } if self.sessions.fall_back(|session| session.is_opening(id)) => {
                return self.advance_sessions();
            }
            _ => {}
        }
        let (routing, mut in_doubt) = (&mut self.routing, None);
        let opening = self.sessions.values_mut().find(|session| session.is_opening(id));
        if let Some(session) = opening {
            session.opening_answered(now, node, answer, routing);
            session.advance(&mut self.ids, routing);
        } else if let Some((subscription, stream)) = self.subscriptions.streams.subscription_of(id) {
            if let Some(delivery) = self.subscriptions.streams.answer(now, node, id, answer, routing, &mut in_doubt) {
                self.subscriptions.deliver(subscription, stream, delivery, routing, &mut self.outcomes.deliveries);
            }
        } else if let Some(outcome) = self.calls.answer(now, node, id, answer, routing, &mut in_doubt) {
            self.call_done(now, outcome);
        }
        if let Some(record) = in_doubt {
            self.resolve(now, record);
        }
    }

    /// Handles the timeouts and retries that are due at `now`.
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
            let awaited = |node| {
                let is_opening = || sessions.values().any(|session| session.is_opening_at(node));
                let has_reads = calls.needs(node) || streams.needs(node) || is_opening();
                let bytes = sessions.values().map(|session| session.bytes_in_flight(node)).sum();
                Awaited { node, bytes, has_movable_reads: has_reads && self.routing.has_alternative_to(node) }
            };
            let awaited = self.routing.nodes.up().filter(|node| needs(*node)).map(awaited).collect();
            let doubted = self.detector.check(now, awaited, &mut self.routing.nodes, &mut self.silent);
            self.avoid(now, &doubted);
        }
    }

    /// Sends the reads that wait for these nodes to others.
    fn avoid(&mut self, now: Time, doubted: &[NodeId]) {
        if doubted.is_empty() {
            return;
        }
        mark!("a client doubts a node");
        for node in doubted {
            self.calls.doubt(now, *node);
            self.sessions.values_mut().for_each(|session| session.doubt(*node));
        }
        self.subscriptions.streams.leave_lagging(doubted, &mut self.routing);
        self.advance_sessions();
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
            // A tick delivers the refusal of an oversized request.
            (self.moves.is_due || self.has_call_outcomes()).then(Time::default),
        ];
        sessions.chain(others.into_iter().flatten()).min()
    }

    /// The nodes to stay connected to, with their addresses. Other connections may be closed.
    pub fn wanted_nodes(&self) -> impl Iterator<Item = (NodeId, &str)> {
        self.routing.nodes.wanted()
    }

    /// Whether [`Core::wanted_nodes`] has changed since the last call.
    pub fn take_wanted_changed(&mut self) -> bool {
        self.routing.nodes.take_changed()
    }

    /// Appends to `into` the nodes for which requests may have become ready since the last call.
    pub fn take_woken(&mut self, into: &mut Vec<NodeId>) {
        self.routing.nodes.take_woken(into);
    }

    /// The unreachable nodes that a new view has named since the last call. They are probably back.
    pub(crate) fn take_redials(&mut self) -> Vec<NodeId> {
        self.routing.nodes.take_redials()
    }

    /// The nodes suspected since the last call: those silent until a request's deadline, or for [`SILENCE_MICROS`] with
    /// requests pending.
    pub fn take_silent(&mut self) -> Vec<NodeId> {
        std::mem::take(&mut self.silent)
    }

    /// Appends to `into` the requests to send to `node`, in order. Appends nothing while `node` is disconnected.
    pub fn take_requests(&mut self, now: Time, node: NodeId, into: &mut Vec<Request>) {
        if !self.routing.nodes.is_up(node) {
            return;
        }
        into.extend(self.routing.nodes.take_binding(node).map(|shard| Request::Bind { shard }));
        let before = into.len();
        for session in self.sessions.values_mut() {
            session.take_requests(now, node, &mut self.routing, into);
        }
        self.calls.take_requests(now, node, into);
        self.subscriptions.streams.take_requests(now, node, into);
        if into.len() > before {
            self.detector.sent(now, node);
            let has_reads = into[before..].iter().any(|request| !matches!(request, Request::Append(_)));
            if has_reads && self.routing.has_alternative_to(node) {
                self.detector.note_reading(now, node);
            }
        }
        let is_candidate = self.subscriptions.streams.anchors.take_ping(node);
        if self.detector.take_ping(node) || is_candidate {
            into.push(Request::Ping { id: PING });
        }
    }

    /// Moves the outcomes and deliveries since the last call to `into`.
    pub fn take_outcomes(&mut self, into: &mut Outcomes<A, C, S>) {
        // Done here so that it runs once per batch of responses.
        self.hand_over();
        self.sessions.values_mut().for_each(|session| session.take_outcomes(&mut into.appends));
        into.calls.append(&mut self.outcomes.calls);
        into.deliveries.append(&mut self.outcomes.deliveries);
        debug_assert_eq!(self.validate(), Ok(()));
    }

    /// Checks the state that decides the outcomes of appends, in constant time for each session.
    fn validate(&self) -> Validity {
        self.sessions.values().try_for_each(ShardSession::validate)
    }

    /// Appends to `into` the colors where, since the last call, a failed append also failed those submitted after it.
    /// Appends submitted from now on are unaffected.
    pub fn take_stopped(&mut self, into: &mut Vec<Color>) {
        self.sessions.values_mut().for_each(|session| into.append(&mut session.stopped));
    }

    /// The members of a shard that refused their most recent append, with the reasons.
    #[must_use]
    pub fn refusing(&self, shard: ShardId) -> &[(ReplicaId, AppendRefusal)] {
        let mut lists = self.sessions.at(shard).iter().map(|session| session.refusing.as_slice());
        lists.find(|list| !list.is_empty()).unwrap_or_default()
    }

    /// Consumes the core, and returns the handles of all subscriptions.
    pub fn into_subscriptions(self) -> impl Iterator<Item = S> {
        self.subscriptions.into_handles()
    }
}

/// The result of a `validate`. The error is the rule that is broken.
type Validity = Result<(), &'static str>;

fn ensure(holds: bool, rule: &'static str) -> Validity {
    holds.then_some(()).ok_or(rule)
}

/// Whether a lookup shows that the color used to locate `shard` was deleted or moved: its name is unused, or resolves
/// to other shards.
fn leads_elsewhere(outcome: &Result<Answer, CallFailure>, shard: ShardId) -> bool {
    match outcome {
        Ok(Answer::Color { info, .. }) => info.shards.iter().all(|info| info.shard != shard),
        other => matches!(other, Err(CallFailure::Failed(Failure::NoSuchColor(_)))),
    }
}

/// The bytes that these records count against a shard's [`MAX_OPEN_BYTES`].
#[must_use]
pub fn open_cost(records: &[Record]) -> u64 {
    records.iter().map(|record| record.encoded_len() as u64).sum()
}
