//! Forwards a connection's requests to servers on other threads, for clients that send everything on one connection:
//! to the shards of a single-process cluster, or from a node's gateway to its replicas.
//!
//! Each such server gets its own connection, a relay, on which it sees an ordinary client with the same rights. So
//! requests keep their order per server, and a connection's bounds hold for each relay. A client that does not read
//! slows only itself: its relays are not read while its outbox is full.
//!
//! When a relay ends, the client's connection closes too: only then does the client repeat its unanswered requests.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::mem;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use flexlog_protocol::api::{AppendRefusal, AppendRequest, Failure, Hello};
use flexlog_protocol::internal::{Answer, AuxKind, AuxRequest, Request};
use flexlog_protocol::net::internal::ClientConnection;
use flexlog_protocol::net::{Connection, NetError};
use flexlog_protocol::{Color, ReplicaId, ShardId, ViewNumber};
use flexlog_tree_config::topology::Topology;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::Identity;
use super::access::Rights;
use super::catalog::{Catalog, NotServed};
use super::mode::Mode;
use super::requests::Client;
use super::siblings::thread_name;

/// How long a gateway waits for one replica to take requests. After that it refuses further ones for that replica, so
/// that those for the others are not delayed.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);
/// The most requests that are queued for a stalled replica because they cannot be refused.
const MAX_QUEUED: usize = 1 << 16;

/// The server at the far end of a relay.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Target {
    /// A shard's thread in a single-process cluster.
    Shard(ShardId),
    /// A replica's server in a node.
    Replica(ReplicaId),
}

impl Target {
    fn name(self) -> String {
        match self {
            Self::Shard(shard) => thread_name(shard),
            Self::Replica(replica) => Topology::replica_name(replica),
        }
    }
}

/// The relays of one connection. They close when this is dropped.
pub(super) struct Relays<'a> {
    identity: &'a Identity,
    catalog: &'a Catalog,
    mode: &'a Rc<Mode>,
    rights: &'a Rights,
    client: &'a Rc<Client>,
    /// The shard that the client has bound the connection to.
    bound: Option<ShardId>,
    open: BTreeMap<Target, Relay>,
    /// The views that the client was last redirected to.
    redirected: BTreeMap<ShardId, ViewNumber>,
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
    /// When the oldest of them was queued; `None` if there are none.
    since: Cell<Option<Instant>>,
    has_ended: Cell<bool>,
    filled: Notify,
    /// Notified when the requests are taken, or the relay ends.
    emptied: Notify,
}

impl Queue {
    fn push(&self, requests: &mut Vec<Request>) {
        self.requests.borrow_mut().append(requests);
        self.since.set(Some(self.since.get().unwrap_or_else(Instant::now)));
        self.filled.notify_one();
    }

    async fn take(&self) -> Vec<Request> {
        while self.since.take().is_none() {
            self.filled.notified().await;
        }
        self.emptied.notify_one();
        self.requests.take()
    }

    fn end(&self) {
        self.has_ended.set(true);
        self.emptied.notify_one();
    }

    /// Waits until the queue is empty or its relay has ended. Returns `false` if the oldest request has waited for
    /// longer than `patience`.
    async fn wait_for_space(&self, patience: Option<Duration>) -> bool {
        while let Some(since) = self.since.get().filter(|_| !self.has_ended.get()) {
            match patience {
                Some(patience) if timeout_at(since + patience, self.emptied.notified()).await.is_err() => return false,
                Some(_) => {}
                None => self.emptied.notified().await,
            }
        }
        true
    }
}

impl<'a> Relays<'a> {
    /// `None` if the server has no others to forward to.
    pub(super) fn of(
        identity: &'a Identity,
        catalog: &'a Catalog,
        mode: &'a Rc<Mode>,
        rights: &'a Rights,
        client: &'a Rc<Client>,
    ) -> Option<Self> {
        matches!(**mode, Mode::UpShard { .. } | Mode::Gateway { .. }).then(|| Self {
            identity,
            catalog,
            mode,
            rights,
            client,
            bound: None,
            open: BTreeMap::new(),
            redirected: BTreeMap::new(),
            tasks: JoinSet::new(),
        })
    }

    /// Removes the requests for other servers from `requests`, and sends them there. This server refuses the requests
    /// for shards, members and colors that the process does not have.
    ///
    /// # Errors
    /// A relay has closed. The connection must close too, so that the client retries its unanswered requests.
    pub(super) async fn forward(&mut self, requests: &mut Vec<Request>) -> Result<(), NetError> {
        if let Mode::UpShard { siblings, .. } = &**self.mode
            && let own = siblings.own()
            && requests.iter().all(|request| matches!(request, Request::Append(append) if append.shard == own))
        {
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
                Ok(Some(shard)) if self.mode.is_gateway() => requests.extend(self.send_to_replicas(shard, request)),
                Ok(Some(shard)) if matches!(&**self.mode, Mode::UpShard { siblings, .. } if siblings.has(shard)) => {
                    self.send(Target::Shard(shard), request);
                }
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
            Request::OpenSession { shard, .. }
            | Request::Bind { shard }
            | Request::CloseSession { shard, .. }
            | Request::Note { shard, .. } => return Ok(Some(*shard)),
            Request::Lookup { .. }
            | Request::Colors { .. }
            | Request::Status { .. }
            | Request::Ping { .. }
            | Request::Credit { .. }
            | Request::Unsubscribe { .. } => return Ok(None),
            Request::Read { color, .. }
            | Request::ReadNext { color, .. }
            | Request::ReadPrev { color, .. }
            | Request::Tail { color, .. }
            | Request::Trim { color, .. }
            | Request::Since { color, .. }
            | Request::SeekTime { color, .. }
            | Request::ReleaseTags { color, .. }
            | Request::Remove { color, .. }
            | Request::RemovedExtents { color, .. }
            | Request::TagSlot { color, .. }
            | Request::ProducerState { color, .. }
            | Request::Stable { color, .. }
            | Request::Subscribe { color, .. } => *color,
            Request::Aux { color, request, .. } => match request {
                AuxRequest::StagedQuery(query) => return Ok(Some(query.shard)),
                AuxRequest::Shard(request) => return Ok(Some(request.shard)),
                AuxRequest::DeleteColor if self.mode.is_gateway() => return Ok(None),
                AuxRequest::Locate
                | AuxRequest::Operation(_)
                | AuxRequest::Access(_)
                | AuxRequest::Labels(_)
                | AuxRequest::CheckExtensions
                | AuxRequest::Malformed(AuxKind::Operation) => return Ok(None),
                AuxRequest::Value { .. }
                | AuxRequest::Unknown { .. }
                | AuxRequest::SpentTags
                | AuxRequest::Quota(_)
                | AuxRequest::PayloadFilter(_)
                | AuxRequest::Stats { .. }
                | AuxRequest::DeleteColor
                | AuxRequest::Malformed(_) => *color,
            },
        };
        if color.is_wide() && self.bound.is_some() {
            return Ok(self.bound);
        }
        // Only the tail is the same at each shard. For other requests a wrong guess would return holes for records.
        if color.is_wide() && !matches!(request, Request::Tail { .. }) {
            let what = "reading or trimming a color on several shards of one process: update the client";
            return Err(Failure::Unsupported(what.to_owned()));
        }
        self.shard_of_color(color).await
    }

    /// One of the color's shards; at a gateway, preferably one that the node has a replica of.
    async fn shard_of_color(&self, color: Color) -> Result<Option<ShardId>, Failure> {
        let catalog = self.catalog;
        // Reads must continue while the metadata is unreachable.
        if let Some(shard) = catalog.only_shard_below(color.owner()) {
            return Ok(Some(shard));
        }
        let shards = catalog.shards_of(color).await.map_err(|error| NotServed::Unknown(error).failure(color))?;
        let local = shards.iter().find(|shard| !self.local_replicas(**shard).is_empty());
        Ok(local.or(shards.first()).copied())
    }

    /// The node's running replicas of a shard, those in the view first.
    fn local_replicas(&self, shard: ShardId) -> Vec<ReplicaId> {
        let tree = self.catalog.tree();
        let all = tree.replicas_of(shard).map(|record| record.replica);
        let mut local: Vec<ReplicaId> = all.filter(|replica| self.is_local(*replica)).collect();
        local.sort_by_key(|replica| !tree.shard(shard).is_some_and(|record| record.view.members.contains(replica)));
        local
    }

    fn is_local(&self, replica: ReplicaId) -> bool {
        self.open.contains_key(&Target::Replica(replica)) || self.mode.hosts(&Topology::replica_name(replica))
    }

    /// Sends a request to the node's replicas of a shard. Returns the part that none of them can take.
    fn send_to_replicas(&mut self, shard: ShardId, request: Request) -> Option<Request> {
        let rest = if let Request::Append(append) = &request {
            let part = |members| Arc::new(AppendRequest { members, ..AppendRequest::clone(append) });
            let (local, absent): (Vec<_>, Vec<_>) = append.members.iter().copied().partition(|id| self.is_local(*id));
            for member in local {
                self.send(Target::Replica(member), Request::Append(part(vec![member])));
            }
            (!absent.is_empty()).then(|| Request::Append(part(absent)))
        } else {
            let mut replicas = self.local_replicas(shard);
            // Each member reports its own staged appends; any one can answer the other requests.
            if !matches!(request, Request::Aux { request: AuxRequest::StagedQuery(_), .. }) {
                replicas.truncate(1);
            }
            for replica in &replicas {
                self.send(Target::Replica(*replica), request.clone());
            }
            replicas.is_empty().then_some(request)
        };
        if rest.is_some() {
            self.redirect(shard);
        }
        rest
    }

    /// Tells the client where a shard is now. It would otherwise look that up only after losing a connection, and a
    /// node stays reachable when a replica moves away.
    fn redirect(&mut self, shard: ShardId) {
        let Some(info) = self.catalog.shard_info(shard) else { return };
        let view = info.view.number;
        if self.rights.may_locate_shards(self.client) && self.redirected.insert(shard, view) != Some(view) {
            self.client.send_location(info);
        }
    }

    fn send(&mut self, target: Target, request: Request) {
        let relay = self.open.entry(target).or_insert_with(|| {
            let relay = Relay::default();
            self.tasks.spawn_local(run(
                Rc::clone(self.mode),
                self.identity.hello(),
                Rc::clone(self.client),
                target,
                Rc::clone(&relay.queue),
            ));
            relay
        });
        relay.batch.push(request);
    }

    /// Passes each relay's batch to its task.
    async fn flush(&mut self) -> Result<(), NetError> {
        let patience = self.mode.is_gateway().then_some(STALL_TIMEOUT);
        for (target, Relay { batch, queue }) in self.open.iter_mut().filter(|(_, relay)| !relay.batch.is_empty()) {
            let is_stalled = !queue.wait_for_space(patience).await;
            if queue.has_ended.get() || is_stalled && queue.requests.borrow().len() > MAX_QUEUED {
                return Err(NetError::Closed { peer: target.name() });
            }
            if is_stalled {
                let mut answers = Vec::new();
                batch.retain(|request| !refuse(request, *target, &mut answers));
                self.client.outbox.send(answers);
            }
            queue.push(batch);
        }
        Ok(())
    }
}

/// Refuses a request for a stalled server, so that the client retries it. Returns `false` if the request has no answer.
fn refuse(request: &Request, target: Target, answers: &mut Vec<Answer>) -> bool {
    if let Request::Append(request) = request {
        for append in &request.appends {
            let token = append.token();
            let why = AppendRefusal::Busy;
            answers.extend(request.members.iter().map(|&member| Answer::AppendRefused { token, member, why }));
        }
        return true;
    }
    let Some(id) = request.awaited() else { return false };
    answers.push(Answer::failed(id, Failure::NotReady(format!("{} is busy: try again", target.name()))));
    true
}

/// Runs a relay until its server closes it.
async fn run(mode: Rc<Mode>, hello: Hello, client: Rc<Client>, target: Target, queue: Rc<Queue>) {
    if let Some(Connection { mut sender, mut receiver, .. }) = connect(&mode, &hello, &client, target).await {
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
    client.outbox.send([Answer::Closing { reason: format!("{} has ended", target.name()) }]);
}

async fn connect(mode: &Mode, hello: &Hello, client: &Client, target: Target) -> Option<ClientConnection> {
    let origin = client.auth.origin();
    match (mode, target) {
        (Mode::UpShard { siblings, .. }, Target::Shard(shard)) => siblings.connect(shard, origin).await,
        (Mode::Gateway { directory, .. }, Target::Replica(_)) => {
            directory.connect(&target.name(), Vec::new(), origin, hello).await
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_queue_stalls_until_its_requests_are_taken_or_it_ends() {
        let queue = Queue::default();
        let at_once = Some(Duration::ZERO);
        assert!(queue.wait_for_space(at_once).await);
        queue.push(&mut vec![Request::Ping { id: 1 }]);
        queue.push(&mut vec![Request::Ping { id: 2 }]);
        assert!(!queue.wait_for_space(at_once).await);
        assert_eq!(queue.take().await, [Request::Ping { id: 1 }, Request::Ping { id: 2 }]);
        assert!(queue.wait_for_space(at_once).await);
        queue.push(&mut vec![Request::Ping { id: 3 }]);
        assert!(!queue.wait_for_space(at_once).await);
        queue.end();
        assert!(queue.wait_for_space(None).await);
    }

    #[test]
    fn a_stalled_replica_keeps_the_requests_that_have_no_answer() {
        let target = Target::Replica(ReplicaId(4));
        let mut answers = Vec::new();
        assert!(!refuse(&Request::Credit { id: 1, bytes: 9 }, target, &mut answers));
        assert!(refuse(&Request::Tail { id: 2, color: Color(1) }, target, &mut answers));
        let why = Failure::NotReady("replica-4 is busy: try again".to_owned());
        assert_eq!(answers, [Answer::failed(2, why)]);
    }
}
