//! The other shards of a cluster of one process, each with a server on a thread of its own.
//!
//! The first shard's thread accepts all connections. One whose first request binds it to another shard ([`Request::bind`]) is
//! handed to that shard's thread, socket and all, so that no other thread has a part in its appends. On any other connection
//! the requests for other shards are relayed (`relay.rs`). Threads share nothing but the metadata; whatever else one wants of
//! another arrives in that one's queue.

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

/// Arrivals that may wait for a thread; more wait for a place.
const BACKLOG: usize = 64;
/// How long a connection may be silent before it stays where it was accepted. A client binds it at once, or not at all.
const BIND_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a status waits for the other threads.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// What one thread gives another.
enum Arrival {
    /// A client's socket.
    Socket(Box<Accepted>, Origin),
    /// A client within the process, or a relay, and what was received from it already.
    Client(NodeConnection, Vec<Request>, Origin),
    Link(LinkConnection),
    Status(oneshot::Sender<Status>),
}

/// One shard's way to the others, and theirs to it.
pub(crate) struct Siblings {
    own: ShardId,
    hello: Hello,
    queues: BTreeMap<ShardId, mpsc::Sender<Arrival>>,
    /// Until the server starts.
    arrivals: Cell<Option<mpsc::Receiver<Arrival>>>,
}

impl Siblings {
    /// Those of each shard of the tree, in its order.
    pub(crate) fn of(cluster: ClusterId, tree: &Tree) -> Vec<Self> {
        let (mut queues, mut ends) = (BTreeMap::new(), Vec::new());
        for record in &tree.shards {
            let (queue, arrivals) = mpsc::channel(BACKLOG);
            queues.insert(record.shard, queue);
            ends.push((record.shard, Cell::new(Some(arrivals))));
        }
        let hello = hello(cluster, Role::Node);
        let siblings = |(own, arrivals)| Self { own, hello: hello.clone(), queues: queues.clone(), arrivals };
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

    /// The positions of the other threads as peers of `here`, each at an address that is its name. `tree` is no older than
    /// `revision`.
    pub(crate) fn peers(&self, here: Position, tree: &Tree, revision: Revision, stores: &Stores) -> Peers {
        let (mut addresses, mut queues) = (Vec::new(), BTreeMap::new());
        for (shard, queue) in &self.queues {
            let Some(leaf) = tree.shard(*shard).and_then(|record| tree.position(record.leaf)) else { continue };
            addresses.push((Peer::Position(leaf.position), leaf.name.clone()));
            queues.insert(leaf.name.clone(), queue.clone());
        }
        let hello = self.hello.clone();
        let dial: Dial = Box::new(move |address| {
            let (queue, (near, far)) = (queues.get(&address).cloned(), pipe::pair(&address, &hello));
            Box::pin(async move {
                match queue {
                    Some(queue) if queue.send(Arrival::Link(far)).await.is_ok() => Ok(near),
                    _ => Err(ConnectError::Unreachable { address, source: io::Error::other("its thread has ended") }),
                }
            })
        });
        let links = Links::new(Uuid::new_v4(), [Peer::Position(here)], addresses, dial);
        // A replica whose store did not open is nowhere else either.
        stores.damaged.iter().for_each(|damaged| links.forget(Peer::Replica(damaged.replica)));
        let standbys = BTreeMap::new();
        Peers { links, transport: Transport::Tcp, host: None, revision, replica: None, standbys }
    }

    /// A connection to another shard's server, as its client.
    pub(super) async fn connect(&self, shard: ShardId, origin: Origin) -> Result<ClientConnection, NetError> {
        let name = format!("the thread of shard {shard}");
        let (near, far) = pipe::pair(&name, &self.hello);
        let is_there = self.give(shard, Arrival::Client(far, vec![Request::bind(shard)], origin)).await;
        if is_there { Ok(near) } else { Err(NetError::Closed { peer: name }) }
    }

    /// `false` if that thread has ended, as the process is about to.
    async fn give(&self, shard: ShardId, arrival: Arrival) -> bool {
        let Some(queue) = self.queues.get(&shard) else { return false };
        queue.send(arrival).await.is_ok()
    }

    /// The status of the whole process, given that of this thread.
    pub(super) async fn status(&self, own: Status) -> Status {
        let deadline = Instant::now() + STATUS_TIMEOUT;
        let mut asked = Vec::new();
        for shard in self.queues.keys().copied().filter(|shard| self.has(*shard)) {
            let (answer, answered) = oneshot::channel();
            // A question that is not taken is dropped, and so not answered.
            let _ = timeout_at(deadline, self.give(shard, Arrival::Status(answer))).await;
            asked.push((shard, answered));
        }
        let (mut all, mut warnings) = (BTreeMap::from([(self.own, own)]), Vec::new());
        for (shard, answered) in asked {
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

/// The statuses of the threads as that of one process with one position, the root, which is what clients of every release expect
/// of a cluster without addresses. Every client has a connection to the first thread, so only those are counted.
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
        if let Some(arrivals) = self.siblings.as_ref().and_then(|siblings| siblings.arrivals.take()) {
            spawn_local(Rc::clone(self).take_arrivals(arrivals));
        }
    }

    async fn take_arrivals(self: Rc<Self>, mut arrivals: mpsc::Receiver<Arrival>) {
        while let Some(Some(arrival)) = self.until_stopped(arrivals.recv()).await {
            spawn_local(Rc::clone(&self).take_arrival(arrival));
        }
    }

    async fn take_arrival(self: Rc<Self>, arrival: Arrival) {
        match arrival {
            Arrival::Socket(accepted, origin) => match accepted.register_here() {
                Ok(accepted) => self.serve(accepted.into_connection(), Vec::new(), origin).await,
                Err(error) => logging::warn!(%error, "a connection could not be moved to its shard's thread"),
            },
            Arrival::Client(connection, requests, origin) => self.serve(connection, requests, origin).await,
            Arrival::Link(connection) => {
                if let Some(peers) = &self.peers {
                    peers.links.incoming(connection);
                }
            }
            // The thread that asked may have given up.
            Arrival::Status(answer) => _ = answer.send(self.own_status().await),
        }
    }

    /// Serves a client on the thread that its first request asks for.
    pub(super) async fn place(self: Rc<Self>, mut accepted: Accepted, origin: Origin) {
        if let Some((siblings, shard)) = self.bound_elsewhere(accepted.peek()).await {
            siblings.give(shard, Arrival::Socket(Box::new(accepted), origin)).await;
        } else {
            self.serve(accepted.into_connection(), Vec::new(), origin).await;
        }
    }

    /// As [`Server::place`], for a client within the process.
    pub(super) async fn place_in_process(self: Rc<Self>, mut connection: NodeConnection, credential: Credential) {
        let origin = Origin::new(&self.access.policy(), credential, "this process");
        let mut requests = Vec::new();
        let first = async {
            connection.receiver.recv(&mut requests).await.ok()?;
            requests.first().cloned()
        };
        if let Some((siblings, shard)) = self.bound_elsewhere(first).await {
            siblings.give(shard, Arrival::Client(connection, requests, origin)).await;
        } else {
            self.serve(connection, requests, origin).await;
        }
    }

    /// The other shard that a connection's `first` request binds it to. With one shard nothing waits for that.
    async fn bound_elsewhere(&self, first: impl Future<Output = Option<Request>>) -> Option<(&Siblings, ShardId)> {
        let siblings = self.siblings.as_ref()?;
        let shard = timeout(BIND_TIMEOUT, first).await.ok()??.bound_shard()?;
        siblings.has(shard).then_some((siblings, shard))
    }
}
