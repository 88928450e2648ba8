//! Calls: requests that have one answer. All are idempotent, and are retried over the next connection, or at another
//! node that can answer them.
//!
//! A node that is cut off from its peers still answers pings, but no lookup or read. So a slow one is *hedged*: it is
//! also sent to the next node, and later calls go to the node that answers first.

use rustc_hash::FxHashMap;
use uuid::Uuid;

use flexlog_protocol::api::{Answer, Failure, FailureCode, Request, RequestId};
use flexlog_protocol::{Time, Token};

use super::backoff::Backoff;
use super::nodes::{NodeId, Routing, To};
use super::settling::InDoubt;
use super::{Core, NEVER};

/// The initial and maximum delay before a node that is not ready is asked again, in microseconds.
const RETRY_MICROS: (u64, u64) = (2_000, 200_000);
/// How long a lookup may be unanswered before it is hedged, in microseconds.
const HEDGE_LOOKUP_MICROS: u64 = 1_000_000;
/// The same for a request to a shard, which may have to wait for a view change.
const HEDGE_READ_MICROS: u64 = 2_000_000;

/// Why a call has no answer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CallFailure {
    /// The node refused the request.
    Failed(Failure),
    /// The deadline passed. Holds the last reason that a node gave for not answering, if any.
    Deadline(Option<String>),
}

#[derive(Clone, Debug)]
struct Call<C> {
    request: Request,
    to: To,
    node: NodeId,
    /// Whether it was sent over the node's current connection.
    asked: bool,
    deadline: Time,
    /// The last reason that a node gave for not answering.
    not_ready: Option<String>,
    /// When it is hedged, unless it is answered first.
    hedge_at: Time,
    /// The nodes that were too slow for it, or could not reach the metadata.
    tried: Vec<NodeId>,
    /// Those of them that may still answer.
    slow: Vec<NodeId>,
    /// The nodes that could not reach the metadata for it.
    failed: Vec<NodeId>,
    waiter: C,
}

impl<C> Call<C> {
    /// `None` for requests that are about one node, or whose late duplicate could undo a later request.
    fn hedge_after(&self) -> Option<u64> {
        use Request::{Colors, Locate, Lookup, Read, ReadNext, ReadPrev, SeekTime, Stable, Stats, Tail, Trim};
        match &self.request {
            Lookup { retention, .. } => retention.is_nothing().then_some(HEDGE_LOOKUP_MICROS),
            Colors { .. } => Some(HEDGE_LOOKUP_MICROS),
            Read { .. } | ReadNext { .. } | ReadPrev { .. } | Tail { .. } | Trim { .. } => Some(HEDGE_READ_MICROS),
            Stats { .. } | SeekTime { .. } | Stable { .. } => Some(HEDGE_READ_MICROS),
            Locate { .. } => Some(HEDGE_LOOKUP_MICROS),
            _ => None,
        }
    }

    fn may_create(&self) -> bool {
        matches!(self.request, Request::Lookup { create: Some(_), .. } | Request::CreateColor { .. })
    }

    fn next_hedge(&self, now: Time) -> Time {
        self.hedge_after().map_or(NEVER, |micros| now.after(micros))
    }

    /// Whether another node may succeed where one has failed like this.
    fn may_succeed_elsewhere(&self, code: FailureCode) -> bool {
        let needs_metadata = matches!(
            self.request,
            Request::Lookup { .. }
                | Request::CreateColor { .. }
                | Request::Colors { .. }
                | Request::DeleteColor { .. }
                | Request::Labels { .. }
        );
        needs_metadata && code == FailureCode::Metadata
    }

    /// Marks its current node as tried. Returns whether another is left.
    fn leave_node(&mut self, routing: &Routing) -> bool {
        if !self.tried.contains(&self.node) {
            self.tried.push(self.node);
        }
        routing.alternative(self.to, &self.tried).is_some()
    }

    /// The undecided record that blocks this call, if it is a read.
    fn in_doubt(&self, decision: Token) -> Option<InDoubt> {
        use Request::{Read, ReadNext, ReadPrev, SeekTime, Stats};
        match (self.to, &self.request) {
            (
                To::Shard(shard),
                &(Read { color, .. }
                | ReadNext { color, .. }
                | ReadPrev { color, .. }
                | SeekTime { color, .. }
                | Stats { color, .. }),
            ) => Some(InDoubt { decision, color, shard }),
            _ => None,
        }
    }
}

/// The open calls.
#[derive(Clone, Debug)]
pub(super) struct Calls<C> {
    open: FxHashMap<RequestId, Call<C>>,
    to_send: FxHashMap<NodeId, Vec<RequestId>>,
    /// Calls to retry after the backoff.
    later: Vec<RequestId>,
    retry_at: Option<Time>,
    backoff: Backoff,
    /// No open call has a deadline, or is hedged, before this.
    earliest: Time,
    /// The node that last answered a lookup which may create a color, and when.
    last_creation: Option<(NodeId, Time)>,
}

/// A call's waiter, and its outcome.
pub(super) type CallOutcome<C> = (C, Result<Answer, CallFailure>);

impl<C> Calls<C> {
    pub(super) fn new(seed: Uuid) -> Self {
        Self {
            open: FxHashMap::default(),
            to_send: FxHashMap::default(),
            later: Vec::new(),
            retry_at: None,
            backoff: Backoff::new(RETRY_MICROS, seed),
            earliest: NEVER,
            last_creation: None,
        }
    }

    pub(super) fn ask(
        &mut self,
        id: RequestId,
        request: Request,
        to: To,
        deadline: Time,
        waiter: C,
        routing: &mut Routing,
    ) {
        let node = routing.pick(to);
        self.open.insert(
            id,
            Call {
                request,
                to,
                node,
                asked: false,
                deadline,
                not_ready: None,
                hedge_at: NEVER,
                tried: Vec::new(),
                slow: Vec::new(),
                failed: Vec::new(),
                waiter,
            },
        );
        self.to_send.entry(node).or_default().push(id);
        self.earliest = self.earliest.min(deadline);
    }

    /// Marks the calls at a node as unsent, because its connection is lost.
    pub(super) fn disconnected(&mut self, node: NodeId) {
        self.open.values_mut().filter(|call| call.node == node).for_each(|call| call.asked = false);
        self.open.values_mut().for_each(|call| call.slow.retain(|slow| *slow != node));
        self.retain_later(|call| call.node != node);
        self.backoff.reset();
    }

    /// Keeps the pending retries that are still open and pass `keep`.
    fn retain_later(&mut self, keep: impl Fn(&Call<C>) -> bool) {
        self.later.retain(|id| self.open.get(id).is_some_and(&keep));
        self.retry_at.take_if(|_| self.later.is_empty());
    }

    /// Reroutes the unsent calls after a node has connected or disconnected.
    pub(super) fn reroute(&mut self, routing: &mut Routing) {
        self.to_send.values_mut().for_each(Vec::clear);
        let unsent = self.open.iter().filter(|(id, call)| !call.asked && !self.later.contains(id));
        let mut unsent: Vec<_> = unsent.map(|(id, _)| *id).collect();
        unsent.sort_unstable();
        unsent.into_iter().for_each(|id| self.route(id, routing));
    }

    fn route(&mut self, id: RequestId, routing: &mut Routing) {
        if let Some(call) = self.open.get_mut(&id) {
            call.asked = false;
            call.node = routing.pick(call.to);
            if call.tried.contains(&call.node)
                && let Some(other) = routing.alternative(call.to, &call.tried)
            {
                call.node = other;
                routing.nodes.wake(other);
            }
            self.to_send.entry(call.node).or_default().push(id);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Whether a call is at this node.
    pub(super) fn needs(&self, node: NodeId) -> bool {
        self.open.values().any(|call| call.node == node)
    }

    /// Handles an answer, and returns the call's outcome if it is complete. Stores an undecided record in `in_doubt`.
    pub(super) fn answer(
        &mut self,
        now: Time,
        from: NodeId,
        id: RequestId,
        answer: Answer,
        routing: &mut Routing,
        in_doubt: &mut Option<InDoubt>,
    ) -> Option<CallOutcome<C>> {
        if let Some(call) = self.open.get_mut(&id) {
            call.slow.retain(|slow| *slow != from);
        }
        if let Answer::Failed { code, why, .. } = &answer
            && let Some(call) = self.open.get_mut(&id).filter(|call| call.may_succeed_elsewhere(*code))
        {
            call.not_ready = Some(why.to_string());
            if !call.failed.contains(&from) {
                call.failed.push(from);
            }
            if call.node != from {
                return None;
            }
            if call.leave_node(routing) {
                self.route(id, routing);
                return None;
            }
            if let Some(&slow) = call.slow.first() {
                call.node = slow;
                return None;
            }
        }
        let (why, decision) = match answer {
            Answer::Failed { code: FailureCode::Unconfirmed, why, .. } => {
                let call = self.open.get_mut(&id).filter(|call| call.node == from && call.asked)?;
                call.not_ready = Some(why.to_string());
                call.asked = false;
                self.to_send.entry(from).or_default().push(id);
                return None;
            }
            Answer::Failed { why: Failure::NotReady(why), .. } => (why, None),
            Answer::Pending { number, decision, .. } => {
                (format!("record {number} waits for the outcome of an atomic append: try again"), Some(decision))
            }
            answer => {
                // An unknown call has timed out, or was answered over another connection.
                let call = self.open.remove(&id)?;
                if call.may_create() && matches!(answer, Answer::Color { .. } | Answer::Created { .. }) {
                    self.last_creation = Some((from, now));
                }
                if !call.tried.is_empty() {
                    routing.prefer(call.to, from);
                }
                self.backoff.reset();
                let outcome = if let Answer::Failed { why, .. } = answer {
                    Err(CallFailure::Failed(why))
                } else {
                    Ok(answer.in_reply_to(&call.request))
                };
                return Some((call.waiter, outcome));
            }
        };
        let call = self.open.get_mut(&id).filter(|call| call.node == from)?;
        call.not_ready = Some(why);
        call.asked = false;
        match decision {
            Some(decision) => *in_doubt = call.in_doubt(decision),
            None => {
                if !call.tried.is_empty() {
                    call.leave_node(routing);
                }
                routing.move_on(call.to, from);
            }
        }
        if !self.later.contains(&id) {
            self.later.push(id);
        }
        self.retry_at.get_or_insert_with(|| self.backoff.next(now));
        None
    }

    /// Ends the calls to `to` without an answer, and returns their waiters.
    pub(super) fn take_all(&mut self, to: To) -> Vec<C> {
        let waiters = self.open.extract_if(|_, call| call.to == to).map(|(_, call)| call.waiter).collect();
        self.retain_later(|_| true);
        waiters
    }

    fn cancel(&mut self, id: RequestId) {
        self.open.remove(&id);
        self.retain_later(|_| true);
    }

    /// Hedges the calls at a node with the next tick.
    pub(super) fn doubt(&mut self, now: Time, node: NodeId) {
        for call in self.open.values_mut().filter(|call| call.node == node && call.hedge_after().is_some()) {
            call.hedge_at = now;
            self.earliest = self.earliest.min(now);
        }
    }

    /// Ends the backoff of the calls that wait for a retry.
    pub(super) fn retry_now(&mut self, now: Time) {
        self.retry_at = self.retry_at.and(Some(now));
    }

    /// Retries and hedges calls, and returns those that timed out. Adds the nodes that did not answer to `silent`.
    pub(super) fn tick(&mut self, now: Time, routing: &mut Routing, silent: &mut Vec<NodeId>) -> Vec<CallOutcome<C>> {
        if self.retry_at.take_if(|at| *at <= now).is_some() {
            std::mem::take(&mut self.later).into_iter().for_each(|id| self.route(id, routing));
        }
        let mut late = Vec::new();
        if self.open.is_empty() || now < self.earliest {
            return late;
        }
        for (_, call) in self.open.extract_if(|_, call| call.deadline <= now) {
            if call.asked && call.not_ready.is_none() {
                silent.push(call.node);
                routing.move_on(call.to, call.node);
            }
            late.push((call.waiter, Err(CallFailure::Deadline(call.not_ready))));
        }
        self.retain_later(|_| true);
        self.hedge(now, routing);
        self.earliest = self.open.values().map(|call| call.deadline.min(call.hedge_at)).min().unwrap_or(NEVER);
        late
    }

    fn hedge(&mut self, now: Time, routing: &mut Routing) {
        let mut slow = Vec::new();
        for (id, call) in self.open.iter_mut().filter(|(_, call)| call.hedge_at <= now) {
            call.hedge_at = call.next_hedge(now);
            // A node that works off a burst of creations is not cut off, and another would only compete with it.
            let is_working = |(node, at): (NodeId, Time)| node == call.node && now < at.after(HEDGE_LOOKUP_MICROS / 2);
            if !call.asked || call.may_create() && self.last_creation.is_some_and(is_working) {
                continue;
            }
            if !call.slow.contains(&call.node) {
                call.slow.push(call.node);
            }
            if !call.leave_node(routing) {
                // The nodes that were not ready, or lost their connection, may have recovered.
                call.tried.retain(|node| call.slow.contains(node) || call.failed.contains(node));
            }
            if routing.alternative(call.to, &call.tried).is_some() {
                slow.push(*id);
            }
        }
        slow.sort_unstable();
        slow.into_iter().for_each(|id| self.route(id, routing));
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        let earliest = (!self.open.is_empty()).then_some(self.earliest);
        earliest.into_iter().chain(self.retry_at).min()
    }

    pub(super) fn take_requests(&mut self, now: Time, node: NodeId, into: &mut Vec<Request>) {
        let Some(to_send) = self.to_send.get_mut(&node) else { return };
        for id in to_send.drain(..) {
            if let Some(call) = self.open.get_mut(&id) {
                call.asked = true;
                call.hedge_at = call.next_hedge(now);
                self.earliest = self.earliest.min(call.hedge_at);
                into.push(call.request.clone());
            }
        }
    }
}

impl<A, C, S> Core<A, C, S> {
    /// Forgets a call whose caller has left, so that it is not sent again. A copy that was sent may still take effect.
    pub fn cancel_call(&mut self, id: RequestId) {
        self.calls.cancel(id);
    }
}

#[cfg(test)]
mod tests {
    use flexlog_protocol::api::ShardInfo;
    use flexlog_protocol::{Color, ReplicaId, ShardId, View, ViewNumber};

    use super::*;

    const SHARD: ShardId = ShardId(3);

    /// One call to a cluster of three nodes, which are all seeds and members.
    fn asking(to: To, request: Request) -> (Calls<()>, Routing) {
        let addresses = Vec::from(["a", "b", "c"].map(str::to_owned));
        let mut routing = Routing::new(Uuid::nil(), &addresses);
        let view = View { number: ViewNumber(1), members: (1..=3).map(ReplicaId).collect() };
        routing.learn(NodeId(0), &ShardInfo { shard: SHARD, view, addresses }, "color");
        let mut calls = Calls::new(Uuid::nil());
        calls.ask(1, request, to, NEVER, (), &mut routing);
        (calls, routing)
    }

    fn is_sent(calls: &mut Calls<()>, now: Time, node: u32) -> bool {
        let mut requests = Vec::new();
        calls.take_requests(now, NodeId(node), &mut requests);
        requests.len() == 1
    }

    #[test]
    fn a_creation_stays_at_a_node_while_that_finishes_others() {
        let create = |id| {
            let retention = Default::default();
            Request::Lookup { id, name: format!("color-{id}"), create: Some(Default::default()), retention }
        };
        let (mut calls, mut routing) = asking(To::Home, create(1));
        assert!(is_sent(&mut calls, Time(0), 0));
        calls.last_creation = Some((NodeId(0), Time(HEDGE_LOOKUP_MICROS - 1)));
        for is_hedged in [false, true] {
            let now = calls.next_deadline().unwrap();
            assert!(calls.tick(now, &mut routing, &mut Vec::new()).is_empty());
            assert_eq!(is_sent(&mut calls, now, 1), is_hedged);
        }
    }

    #[test]
    fn a_slow_call_goes_to_each_other_node_and_the_client_stays_with_the_one_that_answers() {
        let lookup = (To::Home, Request::Colors { id: 1, after: None });
        let read = (To::Shard(SHARD), Request::Tail { id: 1, color: Color(1) });
        for (to, request) in [lookup, read] {
            let (mut calls, mut routing) = asking(to, request);
            let mut now = Time(0);
            for node in 0..3 {
                assert!(is_sent(&mut calls, now, node));
                now = calls.next_deadline().unwrap();
                assert!(calls.tick(now, &mut routing, &mut Vec::new()).is_empty());
            }
            assert!((0..3).all(|node| !is_sent(&mut calls, now, node)), "no node is asked twice");
            assert!(calls.answer(now, NodeId(2), 1, Answer::Hole { id: 1 }, &mut routing, &mut None).is_some());
            assert_eq!(routing.pick(to), NodeId(2));
        }
    }

    #[test]
    fn a_lookup_fails_only_when_no_node_reaches_the_metadata() {
        let (mut calls, mut routing) = asking(To::Home, Request::Colors { id: 1, after: None });
        for node in 0..3 {
            assert!(is_sent(&mut calls, Time(0), node));
            let failed = Answer::failed(1, Failure::Metadata("unreachable".to_owned()));
            let outcome = calls.answer(Time(0), NodeId(node), 1, failed, &mut routing, &mut None);
            assert_eq!(outcome.is_some(), node == 2);
        }
    }

    /// Runs the next timer, and returns the node that the call is sent to.
    fn next_node(calls: &mut Calls<()>, routing: &mut Routing) -> Option<u32> {
        let now = calls.next_deadline().unwrap();
        assert!(calls.tick(now, routing, &mut Vec::new()).is_empty());
        (0..3).find(|node| is_sent(calls, now, *node))
    }

    /// A call that the first node leaves unanswered, and that both others fail.
    fn failed_elsewhere(why: &Failure) -> (Calls<()>, Routing) {
        let (mut calls, mut routing) = asking(To::Home, Request::Colors { id: 1, after: None });
        assert!(is_sent(&mut calls, Time(0), 0));
        for node in 1..3 {
            assert_eq!(next_node(&mut calls, &mut routing), Some(node));
            let failed = Answer::failed(1, why.clone());
            assert!(calls.answer(Time(0), NodeId(node), 1, failed, &mut routing, &mut None).is_none());
        }
        (calls, routing)
    }

    #[test]
    fn nodes_that_were_not_ready_are_asked_again_while_another_is_cut_off() {
        let (mut calls, mut routing) = failed_elsewhere(&Failure::NotReady("in a view change".to_owned()));
        assert!((0..3).any(|_| next_node(&mut calls, &mut routing) == Some(1)));
    }

    #[test]
    fn a_slow_node_may_still_answer_after_the_others_have_failed() {
        let (mut calls, mut routing) = failed_elsewhere(&Failure::Metadata("unreachable".to_owned()));
        let outcome = calls.answer(Time(0), NodeId(0), 1, Answer::Hole { id: 1 }, &mut routing, &mut None);
        assert!(matches!(outcome, Some(((), Ok(_)))));
    }

    #[test]
    fn a_slow_call_goes_to_a_node_that_returns_later() {
        let (mut calls, mut routing) = asking(To::Home, Request::Colors { id: 1, after: None });
        (1..3).for_each(|node| routing.away(NodeId(node)));
        assert!(is_sent(&mut calls, Time(0), 0));
        assert_eq!(next_node(&mut calls, &mut routing), None);
        routing.connected(NodeId(2));
        assert_eq!(next_node(&mut calls, &mut routing), Some(2));
    }

    #[test]
    fn an_unconfirmed_call_is_resent_at_once_to_the_same_node() {
        let (mut calls, mut routing) = asking(To::Home, Request::Colors { id: 1, after: None });
        assert!(is_sent(&mut calls, Time(0), 0));
        let answer = Answer::Failed { id: 1, code: FailureCode::Unconfirmed, why: Failure::NotReady(String::new()) };
        assert!(calls.answer(Time(0), NodeId(0), 1, answer, &mut routing, &mut None).is_none());
        assert!(is_sent(&mut calls, Time(0), 0));
    }

    #[test]
    fn a_status_stays_at_its_node() {
        let (mut calls, _) = asking(To::Home, Request::Status { id: 1 });
        assert!(is_sent(&mut calls, Time(0), 0));
        assert_eq!(calls.next_deadline(), Some(NEVER));
    }
}
