//! Holds a connection's requests while they wait for rate limits, and runs the task that releases them.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use flexlog_admin::control::Control;
use flexlog_protocol::Append;
use flexlog_protocol::access::AppendNotice;
use flexlog_protocol::api::{Answer, AppendRequest, Failure, Request, RequestId};
use rustc_hash::FxHashMap;
use tokio::sync::{Mutex, Notify};
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::timeout;

use super::RequestFilter;
use super::backlog::Backlog;
use crate::access::audit::{AuditKey, Outcome};
use crate::access::buckets::Cost;
use crate::access::lanes::Lanes;
use crate::server::clients::requests::Client;

/// Minimum interval between notices that tell a client why its appends are delayed.
const NOTICE_EVERY: Duration = Duration::from_millis(500);

/// An authorized request. An append request has exactly one append.
pub(super) struct Authorized {
    pub(super) request: Request,
    /// `None` for a request that is not audited.
    pub(super) audit_key: Option<AuditKey>,
    /// The decoded contents of an operation.
    pub(super) operation: Option<Box<Result<Control, Failure>>>,
}

impl Authorized {
    pub(super) fn new(request: Request, audit_key: Option<AuditKey>) -> Self {
        Self { request, audit_key, operation: None }
    }
}

/// The waiting requests of one connection.
#[derive(Default)]
pub(super) struct Queue {
    pub(super) lanes: Lanes<Authorized>,
    /// The color names of waiting subscriptions, which their credits and cancellations must not overtake.
    pub(super) subscriptions: FxHashMap<RequestId, Option<Arc<str>>>,
    next_notice: Duration,
    backlog: Backlog,
}

impl Queue {
    /// Whether this append already waits at the head of a lane. Clients resend their oldest append as a probe.
    pub(super) fn is_probe(&self, request: &AppendRequest, append: &Append) -> bool {
        self.lanes.heads().any(|(head, _)| {
            matches!(&head.request, Request::Append(waiting)
                if waiting.members == request.members && waiting.appends.iter().any(|it| **it == *append))
        })
    }
}

/// A connection's queue and its task.
#[derive(Default)]
pub(in crate::server) struct DelayedRequests {
    /// Locked until the requests that were admitted are handled, so that later ones cannot overtake them.
    pub(super) queue: Mutex<Queue>,
    pushed: Notify,
    released: Notify,
    /// Runs while the queue is not empty.
    task: RefCell<Option<JoinHandle<()>>>,
}

impl DelayedRequests {
    pub(in crate::server) fn is_active(&self) -> bool {
        self.task.borrow().is_some()
    }

    /// Stops releasing requests, because the connection has ended.
    pub(in crate::server) fn cancel(&self) {
        self.task.take().iter().for_each(JoinHandle::abort);
    }
}

impl RequestFilter {
    /// Has the client's waiting requests released in time, and waits until there is space for more.
    pub(super) async fn schedule_delayed(self: &Rc<Self>, client: &Rc<Client>) {
        let delayed = &client.auth.delayed;
        delayed.pushed.notify_one();
        delayed.task.borrow_mut().get_or_insert_with(|| spawn_local(Rc::clone(self).run_delayed(Rc::clone(client))));
        while !self.update_backlog(client, &mut *delayed.queue.lock().await) {
            delayed.released.notified().await;
        }
    }

    /// Returns whether the client's connection may be read.
    fn update_backlog(&self, client: &Client, queue: &mut Queue) -> bool {
        queue.backlog.update(&mut queue.lanes, &self.backlogs, &self.rights.caller(client).principal)
    }

    async fn run_delayed(self: Rc<Self>, client: Rc<Client>) {
        let delayed = &client.auth.delayed;
        loop {
            let mut queue = delayed.queue.lock().await;
            // This closes the connection if its principal has lost a role meanwhile.
            self.rights.caller(&client);
            if client.auth.close_reason().is_some() {
                return;
            }
            let next = self.release(&client, &mut queue).await;
            self.update_backlog(&client, &mut queue);
            delayed.released.notify_one();
            let Some(next) = next else {
                delayed.task.take();
                return;
            };
            self.send_notices(&client, &mut queue);
            drop(queue);
            let _ = timeout(next.saturating_sub(self.rights.access.now()), delayed.pushed.notified()).await;
        }
    }

    fn send_notices(&self, client: &Client, queue: &mut Queue) {
        let now = self.rights.access.now();
        if now < queue.next_notice {
            return;
        }
        for (head, delay) in queue.lanes.heads() {
            let (Request::Append(request), Some(audit_key)) = (&head.request, &head.audit_key) else { continue };
            queue.next_notice = now + NOTICE_EVERY;
            let notice = |color| Answer::AppendNotice(AppendNotice { color, why: delay.refusal().to_string() });
            client.outbox.send(request.appends.iter().map(|append| notice(append.color())));
            let audit_key = AuditKey { outcome: Outcome::OverLimit, ..audit_key.clone() };
            self.rights.access.audit.count(audit_key, 1, Cost::NOTHING, Some(format!("delayed for {}", delay.subject)));
        }
    }
}
