//! The core's interface in the released message types. It converts them from and to the internal ones.

use flexlog_protocol::Time;
use flexlog_protocol::api::{Answer, Request, RequestId};
use flexlog_protocol::internal::{Extends, with_released};

use super::{AppendOutcomes, CallFailure, Completed, Core, Delivery, NodeId, To};

/// Completed operations and subscription deliveries.
#[derive(Debug)]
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

impl<A, C, S: Clone> Core<A, C, S> {
    /// Closes the sessions that have no pending appends and a member at `node`, and appends the requests for that to
    /// `into`. Does nothing if `node` is disconnected; the shard then expires the idle sessions.
    pub fn close_sessions(&mut self, node: NodeId, into: &mut Vec<Request>) {
        with_released(into, |into| self.close_sessions_internal(node, into));
    }

    /// Starts a call. `request` builds the request from its allocated id.
    pub fn call(&mut self, deadline: Time, to: To, waiter: C, request: impl FnOnce(RequestId) -> Request) {
        self.call_internal(deadline, to, waiter, |id| request(id).into());
    }

    /// Handles a response on the current connection to `node`.
    pub fn answer(&mut self, now: Time, node: NodeId, answer: Answer) {
        self.answer_internal(now, node, answer.into());
    }

    /// Appends to `into` the requests to send to `node`, in order. Appends nothing while `node` is disconnected.
    pub fn take_requests(&mut self, now: Time, node: NodeId, into: &mut Vec<Request>) {
        with_released(into, |into| self.take_requests_internal(now, node, into));
    }

    /// Moves the outcomes and deliveries since the last call to `into`.
    pub fn take_outcomes(&mut self, into: &mut Outcomes<A, C, S>) {
        let mut completed = Completed::default();
        self.take_outcomes_internal(&mut completed);
        into.appends.append(&mut completed.appends);
        for (handle, delivery) in completed.deliveries {
            into.deliveries.extend(Extends::<Delivery>::into_released(delivery).map(|delivery| (handle, delivery)));
        }
        for (waiter, outcome) in completed.calls {
            // A released request has a released answer.
            let outcome = outcome.map(Extends::<Answer>::into_released).transpose();
            into.calls.extend(outcome.map(|outcome| (waiter, outcome)));
        }
    }
}
