//! Passes connections between the servers of a process, each of which runs on its own thread.
//!
//! One thread accepts and authenticates all connections: a node's gateway, or the first shard of a single-process
//! cluster. It hands each socket to the server that the peer wants, and has no part in the connection afterwards.

use std::collections::BTreeMap;
use std::time::Duration;

use flexlog_net::{Accepted, ClientConnection, NodeConnection, in_process};
use flexlog_protocol::api::{Hello, Request, Status};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use crate::access::Access;
use crate::access::caller::Credential;
use crate::admission::Ticket;
use crate::links::LinkConnection;
use crate::server::clients::access::Origin;
use crate::server::clients::connections::HANDSHAKE_TIMEOUT;

/// The capacity of a thread's queue; further senders wait.
const BACKLOG: usize = 64;

/// An item that one thread hands to another.
pub(crate) enum Handoff {
    /// A socket whose peer is authenticated.
    Socket(Box<Accepted>, Origin, Ticket),
    /// An in-process client or a relay, with the requests already received from it.
    Client(NodeConnection, Vec<Request>, Origin),
    Link(LinkConnection),
    Status(oneshot::Sender<Status>),
}

/// The queues of a process's servers, by name. A queue is closed once its server stops.
pub(crate) struct Directory {
    queues: Mutex<BTreeMap<String, mpsc::Sender<Handoff>>>,
    /// How long a sender waits for space in a queue.
    timeout: Option<Duration>,
}

impl Default for Directory {
    fn default() -> Self {
        Self { queues: Mutex::default(), timeout: Some(HANDSHAKE_TIMEOUT) }
    }
}

impl Directory {
    /// For a single-process cluster, whose clients have no other server to try.
    pub(crate) fn without_timeout() -> Self {
        Self { timeout: None, ..Self::default() }
    }

    pub(crate) fn register(&self, name: &str) -> mpsc::Receiver<Handoff> {
        let (queue, handoffs) = mpsc::channel(BACKLOG);
        let mut entries = self.queues.lock();
        entries.retain(|_, queue| !queue.is_closed());
        entries.insert(name.to_owned(), queue);
        handoffs
    }

    fn queue(&self, name: &str) -> Option<mpsc::Sender<Handoff>> {
        self.queues.lock().get(name).cloned().filter(|queue| !queue.is_closed())
    }

    /// The names of the servers that accept connections.
    pub(crate) fn running(&self) -> Vec<String> {
        self.queues.lock().iter().filter(|(_, queue)| !queue.is_closed()).map(|(name, _)| name.clone()).collect()
    }

    pub(crate) fn is_running(&self, name: &str) -> bool {
        self.queue(name).is_some()
    }

    /// Returns `false` if the server is not running, or its thread is stuck. The connection then closes, and its peer
    /// dials again.
    pub(crate) async fn send(&self, name: &str, handoff: Handoff) -> bool {
        let Some(queue) = self.queue(name) else { return false };
        match self.timeout {
            Some(timeout) => queue.send_timeout(handoff, timeout).await.is_ok(),
            None => queue.send(handoff).await.is_ok(),
        }
    }

    /// Like [`Directory::connect`], for a client that has the node's rights until it presents a token.
    pub(crate) async fn connect_as_node(&self, name: &str, access: &Access, hello: &Hello) -> Option<ClientConnection> {
        let origin = Origin::new(&access.policy(), Credential::Node, "this process");
        self.connect(name, Vec::new(), origin, hello).await
    }

    /// Opens an in-process client connection that begins with `requests`; `None` if the server is not running.
    pub(crate) async fn connect(
        &self,
        name: &str,
        requests: Vec<Request>,
        origin: Origin,
        hello: &Hello,
    ) -> Option<ClientConnection> {
        let (near, far) = in_process::pair(name, hello);
        self.send(name, Handoff::Client(far, requests, origin)).await.then_some(near)
    }
}
