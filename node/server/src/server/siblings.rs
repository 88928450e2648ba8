//! The other shards of a single-process cluster, each with a server on its own thread.
//!
//! The first shard's thread accepts all connections. If a connection's first request binds it to another shard
//! ([`Request::bind`]), its socket moves to that shard's thread, so that no other thread is involved in its appends. On
//! any other connection, requests for other shards are relayed (`relay.rs`). The threads share only the metadata;
//! everything else passes through each thread's queue.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use flexlog_protocol::api::{Hello, Request, Role, Status};
use flexlog_protocol::net::{Accepted, ClientConnection, ConnectError, NetError, NodeConnection};
use flexlog_protocol::{ClusterId, Position, ShardId};
use flexlog_tree_config::Revision;
use flexlog_tree_config::operations::Tree;
use tokio::sync::{mpsc, oneshot};
use tokio::task::spawn_local;
use tokio::time::{Instant, timeout, timeout_at};
use uuid::Uuid;

use super::access::Origin;
use super::{Peers, Server, hello};
use crate::access::caller::Credential;
use crate::links::{Dial, LinkConnection, Links, Peer};
use crate::logging;
use crate::pipe;
use crate::stores::Stores;
use crate::transport::Transport;

/// The capacity of a thread's queue; further senders wait.
pub(super) const BACKLOG: usize = 64;
/// How long to wait for a connection's first request before it stays on the accepting thread. A client binds at once or
/// not at all.
const BIND_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for collecting the other threads' statuses.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// An item that one thread hands to another.
pub(super) enum Handoff {
    /// A socket whose peer is authenticated.
    Socket(Box<Accepted>, Origin),
    /// An in-process client or a relay, with the requests already received from it.
    Client(NodeConnection, Vec<Request>, Origin),
    Link(LinkConnection),
    Status(oneshot::Sender<Status>),
}

/// One shard's queue, and senders to the queues of all shards.
pub(crate) struct Siblings {
    own: ShardId,
    hello: Hello,
    queues: BTreeMap<ShardId, mpsc::Sender<Handoff>>,
    /// Taken when the server starts.
    handoffs: Cell<Option<mpsc::Receiver<Handoff>>>,
}

impl Siblings {
    /// One instance for each shard of the tree, in the tree's order.
    pub(crate) fn of(cluster: ClusterId, tree: &Tree) -> Vec<Self> {
        let mut queues = BTreeMap::new();
        let mut ends = Vec::new();
        for record in &tree.shards {
            let (queue, handoffs) = mpsc::channel(BACKLOG);
            queues.insert(record.shard, queue);
            ends.push((record.shard, Cell::new(Some(handoffs))));
        }
        let hello = hello(cluster, Role::Node);
        let siblings = |(own, handoffs)| Self { own, hello: hello.clone(), queues: queues.clone(), handoffs };
        ends.into_iter().map(siblings).collect()
    }

    /// The shard of this thread.
    pub(crate) fn own(&self) -> ShardId {
        self.own
    }

    /// Whether a shard is on another thread.
    pub(super) fn has(&self, shard: ShardId) -> bool {
        shard != self.own && self.queues.contains_key(&shard)
    }

    /// The other threads' positions as peers of `here`, each with its name as its address. `tree` must be at least as
    /// new as `revision`.
    pub(crate) fn peers(&self, here: Position, tree: &Tree, revision: Revision, stores: &Stores) -> Peers {
        let mut addresses = Vec::new();
        let mut queues = BTreeMap::new();
        for (shard, queue) in &self.queues {
            let Some(leaf) = tree.shard(*shard).and_then(|record| tree.position(record.leaf)) else { continue };
            addresses.push((Peer::Position(leaf.position), leaf.name.clone()));
            queues.insert(leaf.name.clone(), queue.clone());
        }
        let hello = self.hello.clone();
        let dial: Dial = Box::new(move |address| {
            let queue = queues.get(&address).cloned();
            let (near, far) = pipe::pair(&address, &hello);
            Box::pin(async move {
                match queue {
                    Some(queue) if queue.send(Handoff::Link(far)).await.is_ok() => Ok(near),
                    _ => Err(ConnectError::Unreachable { address, source: io::Error::other("its thread has ended") }),
                }
            })
        });
        let links = Links::new(Uuid::new_v4(), [Peer::Position(here)], addresses, dial);
        // A replica whose store did not open exists nowhere else, so never dial it.
        stores.damaged.iter().for_each(|damaged| links.forget(Peer::Replica(damaged.replica)));
        let standbys = BTreeMap::new();
        Peers { links, transport: Transport::Tcp, host: None, revision, replica: None, standbys }
    }

    /// Opens a client connection to another shard's server.
    pub(super) async fn connect(&self, shard: ShardId, origin: Origin) -> Result<ClientConnection, NetError> {
        let name = format!("the thread of shard {shard}");
        let (near, far) = pipe::pair(&name, &self.hello);
        let is_running = self.hand_over(shard, Handoff::Client(far, vec![Request::bind(shard)], origin)).await;
        if is_running { Ok(near) } else { Err(NetError::Closed { peer: name }) }
    }

    /// Hands an item to a shard's thread. Returns `false` if that thread has ended, which means that the process is
    /// stopping.
    async fn hand_over(&self, shard: ShardId, handoff: Handoff) -> bool {
        let Some(queue) = self.queues.get(&shard) else { return false };
        queue.send(handoff).await.is_ok()
    }

    /// The status of the whole process, given this thread's own.
    pub(super) async fn status(&self, own: Status) -> Status {
        let deadline = Instant::now() + STATUS_TIMEOUT;
        let mut pending = Vec::new();
        for shard in self.queues.keys().copied().filter(|shard| self.has(*shard)) {
            let (answer, answered) = oneshot::channel();
            // A request that times out is dropped, and shows up below as unanswered.
            let _ = timeout_at(deadline, self.hand_over(shard, Handoff::Status(answer))).await;
            pending.push((shard, answered));
        }
        let mut all = BTreeMap::from([(self.own, own)]);
        let mut warnings = Vec::new();
        for (shard, answered) in pending {
            match timeout_at(deadline, answered).await {
                Ok(Ok(status)) => _ = all.insert(shard, status),
                _ => warnings.push(format!(
                    "the thread of shard {shard} did not answer within {} s: if that lasts, start the process again",
                    STATUS_TIMEOUT.as_secs()
                )),
            }
        }
        warnings.extend(all.values().flat_map(|status| status.warnings.clone()));
        Status { warnings, ..merged(all.into_values()) }
    }
}

/// Merges the threads' statuses into that of one process with one position, the root, which is what clients of every
/// release expect of a cluster without addresses. Every client has a connection to the first thread, so only those
/// connections are counted.
fn merged(mut all: impl Iterator<Item = Status>) -> Status {
    let mut whole = all.next().unwrap_or_default();
    for part in all {
        whole.appends += part.appends;
        whole.shards.extend(part.shards);
        if let Some((root, leaf)) = whole.position.as_mut().zip(part.position) {
            root.serving &= leaf.serving;
            root.awaited.extend(leaf.awaited);
            root.colors += leaf.colors;
            root.granted += leaf.granted;
            root.under_way += leaf.under_way;
            root.ignored += leaf.ignored;
        }
    }
    whole.links.clear();
    whole.tree.positions.truncate(1);
    whole.tree.shards.iter_mut().for_each(|place| place.leaf = Position(0));
    whole
}

impl Server {
    pub(super) fn start_siblings(self: &Rc<Self>) {
        if let Some(handoffs) = self.siblings.as_ref().and_then(|siblings| siblings.handoffs.take()) {
            spawn_local(Rc::clone(self).accept_handoffs(handoffs));
        }
    }

    pub(super) async fn accept_handoffs(self: Rc<Self>, mut handoffs: mpsc::Receiver<Handoff>) {
        while let Some(Some(handoff)) = self.until_stopped(handoffs.recv()).await {
            spawn_local(Rc::clone(&self).accept_handoff(handoff));
        }
    }

    async fn accept_handoff(self: Rc<Self>, handoff: Handoff) {
        match handoff {
            Handoff::Socket(accepted, origin) => match accepted.register_here() {
                Ok(accepted) => self.admit(accepted, origin).await,
                Err(error) => logging::warn!(%error, "cannot move a connection to its server's thread"),
            },
            Handoff::Client(connection, requests, origin) => self.serve(connection, requests, origin).await,
            Handoff::Link(connection) => {
                if let Some(peers) = &self.peers {
                    peers.links.incoming(connection);
                }
            }
            // The requesting thread may have timed out.
            Handoff::Status(answer) => _ = answer.send(self.own_status().await),
        }
    }

    /// Serves a client on the thread that its first request selects.
    pub(super) async fn route_client(self: Rc<Self>, mut accepted: Accepted, origin: Origin) {
        if let Some((siblings, shard)) = self.bound_elsewhere(accepted.peek()).await {
            siblings.hand_over(shard, Handoff::Socket(Box::new(accepted), origin)).await;
        } else {
            self.serve(accepted.into_connection(), Vec::new(), origin).await;
        }
    }

    /// Like [`Server::route_client`], for an in-process client.
    pub(super) async fn route_in_process_client(
        self: Rc<Self>,
        mut connection: NodeConnection,
        credential: Credential,
    ) {
        let origin = Origin::new(&self.access.policy(), credential, "this process");
        let mut requests = Vec::new();
        let first = async {
            connection.receiver.recv(&mut requests).await.ok()?;
            requests.first().cloned()
        };
        if let Some((siblings, shard)) = self.bound_elsewhere(first).await {
            siblings.hand_over(shard, Handoff::Client(connection, requests, origin)).await;
        } else {
            self.serve(connection, requests, origin).await;
        }
    }

    /// The other shard that a connection's `first` request binds it to. With a single shard, the request is not
    /// awaited.
    async fn bound_elsewhere(&self, first: impl Future<Output = Option<Request>>) -> Option<(&Siblings, ShardId)> {
        let siblings = self.siblings.as_ref()?;
        let shard = timeout(BIND_TIMEOUT, first).await.ok()??.bound_shard()?;
        siblings.has(shard).then_some((siblings, shard))
    }
}
