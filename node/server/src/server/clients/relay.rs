//! Forwards a connection's requests to the shards of a single-process cluster that run on other threads, for clients
//! that send everything on one connection.
//!
//! Each such shard gets its own connection, a relay, on which it sees an ordinary client with the same rights. So
//! requests keep their order per shard, and a connection's bounds hold for each relay. A client that does not read
//! slows only itself: its relays are not read while its outbox is full.
//!
//! When a relay ends, the client's connection closes too: only then does the client repeat its unanswered requests.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::mem;
use std::rc::Rc;

use flexlog_net::{Connection, NetError};
use flexlog_protocol::api::{Answer, Failure, Request};
use flexlog_protocol::{Color, ShardId};
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::requests::Client;
use crate::server::cluster::siblings::{Siblings, thread_name};
use crate::server::colors::catalog::{Catalog, NotServed};
use crate::server::mode::Mode;

/// The relays of one connection. They close when this is dropped.
pub(crate) struct Relays<'a> {
    catalog: &'a Catalog,
    mode: &'a Rc<Mode>,
    siblings: &'a Siblings,
    client: &'a Rc<Client>,
    /// The shard that the client has bound the connection to.
    bound: Option<ShardId>,
    open: BTreeMap<ShardId, Relay>,
    tasks: JoinSet<()>,
}

#[derive(Default)]
struct Relay {
    /// The requests from the current read of the connection.
    batch: Vec<Request>,
    queue: Rc<Queue>,
}

/// The requests that a relay's task has not taken yet.
#[derive(Default)]
struct Queue {
    requests: RefCell<Vec<Request>>,
    has_ended: Cell<bool>,
    filled: Notify,
    /// Notified when the requests are taken, or the relay ends.
    emptied: Notify,
}

impl Queue {
    fn push(&self, requests: &mut Vec<Request>) {
        self.requests.borrow_mut().append(requests);
        self.filled.notify_one();
    }

    async fn take(&self) -> Vec<Request> {
        while self.requests.borrow().is_empty() {
            self.filled.notified().await;
        }
        self.emptied.notify_one();
        self.requests.take()
    }

    fn end(&self) {
        self.has_ended.set(true);
        self.emptied.notify_one();
    }

    /// Waits until the queue is empty or its relay has ended.
    async fn wait_for_space(&self) {
        while !self.requests.borrow().is_empty() && !self.has_ended.get() {
            self.emptied.notified().await;
        }
    }
}

impl<'a> Relays<'a> {
    /// `None` if the server has no others to forward to.
    pub(crate) fn of(catalog: &'a Catalog, mode: &'a Rc<Mode>, client: &'a Rc<Client>) -> Option<Self> {
        let Mode::UpShard { siblings, .. } = &**mode else { return None };
        Some(Self { catalog, mode, siblings, client, bound: None, open: BTreeMap::new(), tasks: JoinSet::new() })
    }

    /// Removes the requests for other servers from `requests`, and sends them there. This server refuses the requests
    /// for shards, members and colors that the process does not have.
    ///
    /// # Errors
    /// A relay has closed. The connection must close too, so that the client retries its unanswered requests.
    pub(crate) async fn forward(&mut self, requests: &mut Vec<Request>) -> Result<(), NetError> {
        let own = self.siblings.own();
        if requests.iter().all(|request| matches!(request, Request::Append(append) if append.shard == own)) {
            return Ok(());
        }
        for request in mem::take(requests) {
            if let Some(shard) = request.bound_shard() {
                self.bound = Some(shard);
                continue;
            }
            if matches!(request, Request::Credit { .. } | Request::Unsubscribe { .. }) {
                // Shards ignore unknown subscriptions.
                self.open.values_mut().for_each(|relay| relay.batch.push(request.clone()));
            }
            match self.shard_of(&request).await {
                Ok(Some(shard)) if self.siblings.has(shard) => self.send(shard, request),
                Ok(_) => requests.push(request),
                Err(why) => self.client.outbox.send(request.awaited().map(|id| Answer::failed(id, why))),
            }
        }
        self.flush().await
    }

    /// The shard that must handle a request; `None` if any server can.
    async fn shard_of(&self, request: &Request) -> Result<Option<ShardId>, Failure> {
        let color = match request {
            Request::Append(append) => return Ok(Some(append.shard)),
            Request::OpenSession { shard, .. } | Request::CloseSession { shard, .. } | Request::Note { shard, .. } => {
                return Ok(Some(*shard));
            }
            Request::Shard { request, .. } => return Ok(Some(request.shard)),
            Request::Locate { .. } => None,
            request => request.color(),
        };
        let Some(color) = color else { return Ok(None) };
        if color.is_wide() && self.bound.is_some() {
            return Ok(self.bound);
        }
        // Only the tail is the same at each shard. For other requests a wrong guess would return holes for records.
        if color.is_wide() && !matches!(request, Request::Tail { .. }) {
            let what = "reading or trimming a color on several shards: bind the connection to one first";
            return Err(Failure::Unsupported(what.to_owned()));
        }
        self.shard_of_color(color).await
    }

    /// One of the color's shards.
    async fn shard_of_color(&self, color: Color) -> Result<Option<ShardId>, Failure> {
        let catalog = self.catalog;
        // Reads must continue while the metadata is unreachable.
        if let Some(shard) = catalog.only_shard_below(color.owner()) {
            return Ok(Some(shard));
        }
        let shards = catalog.shards_of(color).await.map_err(|error| NotServed::Unknown(error).failure(color))?;
        Ok(shards.first().copied())
    }

    fn send(&mut self, shard: ShardId, request: Request) {
        let relay = self.open.entry(shard).or_insert_with(|| {
            let relay = Relay::default();
            self.tasks.spawn_local(run(Rc::clone(self.mode), Rc::clone(self.client), shard, Rc::clone(&relay.queue)));
            relay
        });
        relay.batch.push(request);
    }

    /// Passes each relay's batch to its task.
    async fn flush(&mut self) -> Result<(), NetError> {
        for (shard, Relay { batch, queue }) in self.open.iter_mut().filter(|(_, relay)| !relay.batch.is_empty()) {
            queue.wait_for_space().await;
            if queue.has_ended.get() {
                return Err(NetError::Closed { peer: thread_name(*shard) });
            }
            queue.push(batch);
        }
        Ok(())
    }
}

/// Runs a relay until its server closes it.
async fn run(mode: Rc<Mode>, client: Rc<Client>, shard: ShardId, queue: Rc<Queue>) {
    if let Mode::UpShard { siblings, .. } = &*mode
        && let Some(Connection { mut sender, mut receiver, .. }) = siblings.connect(shard, client.auth.origin()).await
    {
        let write = async {
            while sender.send(&mut queue.take().await).await.is_ok() {}
            // The server's last answer may say why it closed the connection.
            std::future::pending::<()>().await;
        };
        let read = async {
            let mut answers = Vec::new();
            while let Ok(true) = receiver.recv(&mut answers).await {
                client.outbox.wait_for_space().await;
                client.outbox.forward(answers.drain(..));
            }
        };
        tokio::select! {
            () = write => {}
            () = read => {}
        }
    }
    queue.end();
    client.outbox.send([Answer::Closing { reason: format!("{} has ended", thread_name(shard)) }]);
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn a_queue_stalls_until_its_requests_are_taken_or_it_ends() {
        let queue = Queue::default();
        let has_space = || queue.wait_for_space().now_or_never().is_some();
        assert!(has_space());
        queue.push(&mut vec![Request::Ping { id: 1 }]);
        queue.push(&mut vec![Request::Ping { id: 2 }]);
        assert!(!has_space());
        assert_eq!(queue.take().await, [Request::Ping { id: 1 }, Request::Ping { id: 2 }]);
        assert!(has_space());
        queue.push(&mut vec![Request::Ping { id: 3 }]);
        assert!(!has_space());
        queue.end();
        assert!(has_space());
    }
}
