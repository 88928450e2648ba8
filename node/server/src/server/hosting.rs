//! The servers of a node: its gateway, which accepts all connections, and the hosted servers, each on its own thread.
//!
//! A handshake names the server that the peer wants. The gateway authenticates the peer and hands the socket to that
//! server's thread, so it has no part in the connection afterwards.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use flexlog_admin::node::NodeOperation;
use flexlog_protocol::api::{Failure, Hello};
use flexlog_protocol::net::{Accepted, ClientConnection};
use flexlog_tree_config::Revision;
use flexlog_tree_config::operations::Tree;
use futures::future::LocalBoxFuture;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::task::spawn_local;
use tokio::time::timeout;

use super::Server;
use super::access::Origin;
use super::connections::HANDSHAKE_TIMEOUT;
use super::siblings::{BACKLOG, Handoff};
use crate::access::Access;
use crate::pipe;

/// Executes the operations that concern a node rather than one of its servers.
pub(crate) type Operator = Box<dyn Fn(NodeOperation) -> LocalBoxFuture<'static, Result<Bytes, Failure>>>;

/// A server's place in its node.
pub(crate) struct NodePart {
    pub(crate) directory: Arc<Directory>,
    /// `None` for a hosted server.
    pub(crate) gateway: Option<Gateway>,
}

/// The state that only a node's gateway has.
pub(crate) struct Gateway {
    pub(crate) operator: Operator,
    /// Other nodes must present the secret or a certificate even while rights are off.
    pub(crate) needs_proof: bool,
}

/// The queues of a node's hosted servers, by name. A queue is closed once its server stops.
#[derive(Default)]
pub(crate) struct Directory(Mutex<BTreeMap<String, mpsc::Sender<Handoff>>>);

impl Directory {
    fn register(&self, name: &str) -> mpsc::Receiver<Handoff> {
        let (queue, handoffs) = mpsc::channel(BACKLOG);
        let mut entries = self.0.lock();
        entries.retain(|_, queue| !queue.is_closed());
        entries.insert(name.to_owned(), queue);
        handoffs
    }

    fn queue(&self, name: &str) -> Option<mpsc::Sender<Handoff>> {
        self.0.lock().get(name).cloned().filter(|queue| !queue.is_closed())
    }

    /// The names of the servers that accept connections.
    pub(crate) fn running(&self) -> Vec<String> {
        self.0.lock().iter().filter(|(_, queue)| !queue.is_closed()).map(|(name, _)| name.clone()).collect()
    }

    pub(super) fn is_running(&self, name: &str) -> bool {
        self.queue(name).is_some()
    }

    /// Returns `None` if the server is not running, or its thread is stuck.
    async fn send(&self, name: &str, handoff: Handoff) -> Option<()> {
        timeout(HANDSHAKE_TIMEOUT, self.queue(name)?.send(handoff)).await.ok()?.ok()
    }

    /// Moves a connection to a server's thread. If that fails, the connection closes and the peer dials again.
    pub(super) async fn hand_over(&self, name: &str, accepted: Accepted, origin: Origin) {
        self.send(name, Handoff::Socket(Box::new(accepted), origin)).await;
    }

    /// Opens an in-process client connection to a server; `None` if it is not running.
    pub(super) async fn connect(&self, name: &str, origin: Origin, hello: &Hello) -> Option<ClientConnection> {
        let (near, far) = pipe::pair(name, hello);
        self.send(name, Handoff::Client(far, Vec::new(), origin)).await?;
        Some(near)
    }
}

impl Server {
    /// Makes a hosted server reachable through its gateway.
    pub(super) fn start_hosting(self: &Rc<Self>) {
        let Some(node) = self.node.as_ref().filter(|_| self.is_hosted()) else { return };
        spawn_local(Rc::clone(self).accept_handoffs(node.directory.register(&self.name)));
    }

    pub(super) fn gateway(&self) -> Option<&Gateway> {
        self.node.as_ref()?.gateway.as_ref()
    }

    pub(super) fn is_gateway(&self) -> bool {
        self.gateway().is_some()
    }

    /// Whether this server runs in a node, behind its gateway.
    pub(super) fn is_hosted(&self) -> bool {
        self.node.is_some() && !self.is_gateway()
    }

    /// Executes a node's operation, if this server is a gateway.
    pub(super) async fn operate_node(&self, operation: NodeOperation) -> Result<Bytes, Failure> {
        match (self.gateway(), &self.node) {
            (Some(gateway), _) => (gateway.operator)(operation).await,
            (None, Some(_)) => Err(Failure::Metadata(format!("use the address of the node, without '/{}'", self.name))),
            (None, None) => Err(Failure::Unsupported(
                "operations on nodes here: this cluster was not started with `flexlog serve`".to_owned(),
            )),
        }
    }

    pub(crate) fn access(&self) -> &Arc<Access> {
        &self.access
    }

    /// A copy of the tree as this server last saw it.
    pub(crate) fn tree(&self) -> Tree {
        self.catalog.tree().clone()
    }

    /// Signals each time this server has applied changes of the metadata.
    pub(crate) fn metadata_changes(&self) -> watch::Receiver<Revision> {
        self.catalog.applied.subscribe()
    }

    /// Whether the latest snapshot shows a store that has failed.
    pub(crate) fn has_failed_store(&self) -> bool {
        let snapshot = self.monitor.report.snapshot();
        snapshot.shards.iter().flat_map(|shard| &shard.status.replicas).any(|replica| !replica.is_ok())
    }
}
