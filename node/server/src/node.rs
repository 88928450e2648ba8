//! A node: one `flexlog serve` process, which runs a metadata voter, a gateway, and the servers that the metadata
//! assigns to it. `docs/internals/nodes.md` describes its life.
//!
//! It relies on the metadata to say what it runs, and on its folder to say who it is. It promises to create a cluster
//! only when asked to, to serve no store or vote that has lost its past, and to delete no copy that may be needed.
//!
//! ```text
//! waiting ──`cluster init`, or a peer has a cluster──▶ joining ──registered──▶ running ──▶ stopping
//! ```
//!
//! Everything here runs on the main thread. Only the hosted servers have threads of their own.

mod controller;
mod convert;
mod devdax;
mod discovery;
mod diverged;
mod folder;
mod founding;
mod gateway;
mod hosted;
mod lineage;
mod lobby;
mod operations;
mod options;
mod poller;
mod reach;
mod readiness;
mod recovery;
mod requests;
mod shutdown;
mod slowness;
mod sole_voter;
mod supervisor;
mod voter;

use std::cell::{Cell, OnceCell, RefCell};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use flexlog_admin::Cluster;
use flexlog_admin::control::Control;
use flexlog_admin::node::NodeList;
use flexlog_client::{Client, ClientBuilder, ConnectError, Dialer as _};
use flexlog_net::{in_process, resolve};
use flexlog_protocol::ClusterId;
use flexlog_protocol::api::Hello;
use flexlog_protocol::disk::space::Space;
use flexlog_tree_config::access::AccessMode;
use flexlog_tree_config::nodes::{self, Node, NodeState};
use flexlog_tree_config::operations::Tree;
use flexlog_tree_config::raft::{Host, Locator};
use flexlog_tree_config::{Metadata, Monotonic, served};
use futures::FutureExt as _;
use futures::future::LocalBoxFuture;
use tokio::sync::{Mutex, watch};
use tokio::task::spawn_local;
use tokio::time::timeout;
use uuid::Uuid;

use self::folder::Folder;
use self::lineage::Lineage;
pub use self::options::Options;
use self::supervisor::Supervisor;
use self::voter::LocalVoter;
use crate::access::secret::NodeKey;
use crate::clustered::Connector;
use crate::context::Context;
use crate::error::StartError;
use crate::logging;
use crate::port_dialer::PortDialer;
use crate::server::Server;
use crate::transport::{Listener, NodeDialer};

/// Timeout for asking another node for its state.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(2);

/// A step of a node's start, for its command to announce.
pub enum Event {
    /// The node has its address and its folder. It is repeated if the cluster knows the node by another name.
    Listening {
        /// The node's name.
        name: String,
        /// The address that it advertises.
        address: String,
        /// Its folder.
        folder: PathBuf,
    },
    /// The node has no cluster. The text says what it waits for.
    Waiting(String),
    /// The gateway accepts clients. The HTTP port's clients connect with this dialer to this address.
    Serving(PortDialer, String),
    /// `/ready` succeeds for the first time.
    Ready(SocketAddr),
}

/// The caller's part in stopping a node. Each future is first polled when the one before it is no longer needed.
pub struct Stop<'a> {
    /// Completes when the node must drain and stop.
    pub requested: LocalBoxFuture<'a, ()>,
    /// Completes when the node must cut its drain short.
    pub hurried: LocalBoxFuture<'a, ()>,
    /// Ends the clients in this process, which need the servers.
    pub close_clients: LocalBoxFuture<'a, ()>,
}

/// Why a node has ended without an error.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Exit {
    /// It was asked to stop.
    Stopped,
    /// The metadata has a new history, so a new process must run the node. The clients and caches in this one have seen
    /// the former.
    Replace,
}

/// Runs a node until it is stopped. Neither generic nor `async`, so that callers do not compile the server again.
///
/// # Errors
/// [`StartError`] if its options, address or folder cannot be used, or if the cluster refuses it.
pub fn run<'a>(
    options: Options,
    context: Context,
    on_event: Rc<dyn Fn(Event)>,
    mut stop: Stop<'a>,
) -> LocalBoxFuture<'a, Result<Exit, StartError>> {
    Box::pin(async move {
        options.check()?;
        folder::restore_hosts(&options.storage.directory);
        // Bind first, so that a second process with the same options is refused before it chooses a folder.
        let listener = Rc::new(listen(&options).await?);
        let bound = listener.local_addr().unwrap_or_else(|| SocketAddr::from(([127, 0, 0, 1], 0)));
        let address = options.advertised(bound);
        if options.convert {
            options.check_stores(&options.storage.directory)?;
            convert::convert(&options, &address).await?;
        }
        let folder = Rc::new(Folder::open(&options, &address)?);
        options.check_stores(folder.path())?;
        recovery::install(&folder)?;
        loop {
            let name = folder.identity().name;
            on_event(Event::Listening { name, address: address.clone(), folder: folder.path().to_owned() });
            let node =
                LocalNode::open(&options, &context, &address, bound, Rc::clone(&folder), Rc::clone(&on_event)).await?;
            let ended = crate::start::with_local_tasks(node.live(Rc::clone(&listener), &mut stop)).await;
            node.voter.host().stop().await;
            if node.lineage.has_superseded_copy() {
                recovery::retire_copy(&folder)?;
            }
            match ended? {
                Ended::Replace if (&mut stop.requested).now_or_never().is_none() => return Ok(Exit::Replace),
                Ended::Stopped | Ended::Replace => return Ok(Exit::Stopped),
                Ended::Restart => {}
            }
        }
    })
}

/// Binds `--listen`, preferably through the address cache, which works without DNS.
async fn listen(options: &Options) -> Result<Listener, StartError> {
    if let Some(cached) = resolve(&options.listen).await.unwrap_or_default().first()
        && let Ok(listener) = options.transport.listen(&cached.to_string()).await
    {
        return Ok(listener);
    }
    options.transport.listen(&options.listen).await
}

/// Why a [`LocalNode`] ended without an error.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Ended {
    Stopped,
    /// It must start again from its folder: it has a new name, or the cluster that it was joining is gone.
    Restart,
    /// See [`Exit::Replace`].
    Replace,
}

/// The state that the parts of a node share.
pub(crate) struct LocalNode {
    name: String,
    /// The address that it advertises.
    address: String,
    /// The address that it listens on.
    bound: SocketAddr,
    /// A random id of this process.
    process: Uuid,
    options: Options,
    context: Context,
    folder: Rc<Folder>,
    connector: Connector,
    voter: Arc<LocalVoter>,
    lineage: Rc<Lineage>,
    /// The metadata, through the voters' leader.
    metadata: Arc<Monotonic>,
    /// Held while the node gets or recovers its cluster, so that it never creates one and joins another.
    founding: Mutex<()>,
    phase: watch::Sender<Phase>,
    /// The reason why this node has no gateway yet.
    awaited: RefCell<String>,
    /// The voters, as they last answered while this node had no gateway.
    awaited_voters: RefCell<NodeList>,
    reach: RefCell<reach::Reach>,
    /// A member of the cluster that has found this node empty or alone with its metadata.
    introducer: RefCell<Option<String>>,
    /// The gateway, and a connector to it with a node's rights.
    gateway: OnceCell<(Rc<Server>, in_process::Connector)>,
    supervisor: Supervisor,
    /// Whether a sole voter's copy may be reached; see [`sole_voter`].
    may_serve_metadata: Cell<bool>,
    is_stopping: Cell<bool>,
    on_event: Rc<dyn Fn(Event)>,
}

/// The progress of a node's start. It only advances.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Phase {
    /// It has no cluster.
    Waiting,
    /// It knows its cluster, and waits for the metadata.
    Joining,
    /// Its gateway runs.
    Running,
}

/// A client of the metadata. Its tasks run on the thread that uses it, so each thread needs its own.
fn metadata_client(locator: &Arc<Locator>) -> Arc<dyn Metadata> {
    Arc::new(served::Remote::new(Arc::clone(locator), served::PATIENCE))
}

impl Options {
    fn key(&self) -> Result<NodeKey, StartError> {
        match &self.secret_file {
            Some(file) => NodeKey::from_secret_file(file).map_err(StartError::Access),
            // Nodes that share a folder also share the key.
            None => Ok(NodeKey::in_folder(&self.storage.directory)),
        }
    }
}

impl LocalNode {
    async fn open(
        options: &Options,
        context: &Context,
        address: &str,
        bound: SocketAddr,
        folder: Rc<Folder>,
        on_event: Rc<dyn Fn(Event)>,
    ) -> Result<Rc<Self>, StartError> {
        let identity = folder.identity();
        let key = options.key()?.of_process(folder.path(), identity.cluster.is_some());
        let transport = options.transport.clone().with_local_route(address, bound);
        let connector = Connector { transport, key, known: Arc::new(OnceLock::new()) };
        let locator = Arc::new(Locator::new(connector.clone(), Vec::new(), options.detect).of_nodes());
        let (voter, cluster) = LocalVoter::open(&folder, Arc::clone(&locator)).await?;
        let voter = Arc::new(voter);
        connector
            .key
            .observe_rights(options.access == Some(AccessMode::Rights) || voter.host().has_rights() == Some(true));
        let node = Rc::new(Self {
            name: identity.name,
            address: address.to_owned(),
            bound,
            process: Uuid::new_v4(),
            options: options.clone(),
            context: context.clone(),
            folder,
            connector,
            lineage: Rc::new(Lineage::new(&voter)),
            voter,
            metadata: Arc::new(Monotonic::new(
                metadata_client(&locator),
                "start the voters that have the newest metadata, or restart this node".to_owned(),
            )),
            founding: Mutex::new(()),
            phase: watch::Sender::new(Phase::Waiting),
            awaited: RefCell::new(discovery::awaiting_init(address)),
            awaited_voters: RefCell::default(),
            reach: RefCell::default(),
            introducer: RefCell::default(),
            gateway: OnceCell::new(),
            supervisor: Supervisor::default(),
            may_serve_metadata: Cell::new(false),
            is_stopping: Cell::new(false),
            on_event,
        });
        if let Some(cluster) = cluster {
            node.set_cluster(cluster);
        }
        Ok(node)
    }

    /// Runs all parts of the node. Must run inside a `LocalSet`, whose end also ends the node's tasks.
    async fn live(self: &Rc<Self>, listener: Rc<Listener>, stop: &mut Stop<'_>) -> Result<Ended, StartError> {
        spawn_local(lobby::accept(Rc::clone(self), listener));
        spawn_local(readiness::report(Rc::clone(self)));
        spawn_local(self.connector.transport.clone().watch_certificates());
        let start = async {
            self.check_certificate().await?;
            self.voter.serve_export().await?;
            let discovery = spawn_local(discovery::run(Rc::clone(self)));
            self.reached(Phase::Joining).await;
            let ended = tokio::select! {
                ended = gateway::join(self) => ended?,
                _ = discovery => Some(Ended::Restart),
            };
            if let Some(ended) = ended {
                return Ok(ended);
            }
            spawn_local(supervisor::run(Rc::clone(self)));
            spawn_local(controller::run(Rc::clone(self)));
            spawn_local(reach::watch(Rc::clone(self)));
            std::future::pending().await
        };
        let ended = tokio::select! {
            ended = start => ended,
            outvoted = self.voter.heal() => outvoted.map(|()| Ended::Replace),
            () = self.lineage.ended() => Ok(Ended::Replace),
            () = &mut stop.requested => Ok(Ended::Stopped),
        };
        if matches!(ended, Ok(Ended::Restart)) {
            return ended;
        }
        self.is_stopping.set(true);
        readiness::publish(self);
        if matches!(ended, Ok(Ended::Stopped)) && self.gateway().is_some() {
            tokio::select! {
                drained = timeout(self.options.drain_timeout, shutdown::drain(self)) => if drained.is_err() {
                    logging::warn!("the node stops before its drain is complete; --drain-timeout allows more time");
                },
                () = &mut stop.hurried => {}
            }
        }
        (&mut stop.close_clients).await;
        let stop_gateway = async {
            if let Some(gateway) = self.gateway() {
                gateway.stop().await;
            }
        };
        tokio::join!(self.supervisor.stop_all(), stop_gateway);
        ended
    }

    /// Dials this node's own address, so that a certificate for another host is refused before the node joins.
    async fn check_certificate(&self) -> Result<(), StartError> {
        if !self.connector.transport.has_certificates() {
            return Ok(());
        }
        match self.dialer().dial(&self.address).connect(&Hello::client(self.connector.cluster())).await {
            Err(ConnectError::Refused { reason, .. }) => {
                Err(StartError::Access(format!("other nodes could not connect to {}: {reason}", self.address)))
            }
            _ => Ok(()),
        }
    }

    /// Waits until the start has reached a phase.
    async fn reached(&self, phase: Phase) {
        // The sender lives in `self`.
        let _ = self.phase.subscribe().wait_for(|current| *current >= phase).await;
    }

    fn cluster_id(&self) -> Option<ClusterId> {
        self.connector.known.get().copied()
    }

    /// Whether the folder records the cluster. Until then the node has only another node's word for it.
    fn has_stored_cluster(&self) -> bool {
        self.folder.identity().cluster.is_some() || self.voter.has_copy()
    }

    /// Binds this process to a cluster. From now on, handshakes keep it apart from all others.
    fn set_cluster(&self, cluster: ClusterId) {
        if self.connector.known.set(cluster).is_ok() {
            let awaited = "it waits for the metadata: if that lasts, check that most of the nodes that vote run, \
                           and can connect to each other";
            self.awaited.replace(awaited.to_owned());
            self.phase.send_replace(Phase::Joining);
        }
    }

    /// The reason why this node has no gateway yet, with the missing voters if they are known.
    fn awaited(&self) -> String {
        match &self.awaited_voters.borrow().outage {
            Some(outage) if !sole_voter::withholds_metadata(self) => format!("it waits for the metadata: {outage}"),
            _ => self.awaited.borrow().clone(),
        }
    }

    fn gateway(&self) -> Option<&Rc<Server>> {
        self.gateway.get().map(|(gateway, _)| gateway)
    }

    /// This node's part of the metadata. Do not keep it: it is replaced when its copy is refused.
    fn host(&self) -> Arc<Host> {
        self.voter.host()
    }

    /// The tree as the gateway last saw it; empty before the gateway runs.
    fn tree(&self) -> Tree {
        self.gateway().map(|gateway| gateway.tree()).unwrap_or_default()
    }

    fn is_stopping(&self) -> bool {
        self.is_stopping.get()
    }

    /// The record that this node registers.
    fn record(&self) -> Node {
        self.options.record(&self.name, &self.address)
    }

    /// The nodes with which this one would create a cluster, sorted.
    fn peers(&self) -> Vec<String> {
        let mut peers = self.options.peers.clone();
        if peers.is_empty() {
            peers.push(self.address.clone());
        }
        peers.sort();
        peers.dedup();
        peers
    }

    /// The answer to [`Control::Describe`].
    fn state(&self) -> NodeState {
        let mut record = self.record();
        let tree = self.tree();
        record.is_leaving = nodes::nodes(&tree).iter().any(|node| node.name == self.name && node.is_leaving);
        let mut state = NodeState::new(record, self.process);
        state.cluster = self.cluster_id().filter(|_| self.has_stored_cluster());
        state.peers = self.peers();
        state.voters = self.voter.locator().voters();
        env!("CARGO_PKG_VERSION").clone_into(&mut state.version);
        state.has_metadata = self.voter.has_copy();
        state.recoveries = self.lineage.own();
        state.is_stopping = self.is_stopping();
        state.running = self.supervisor.directory.running();
        state.lost = self.supervisor.lost();
        state.unanswered = self.reach.borrow().unanswered();
        state.hindrance = readiness::hindrance(self, &tree);
        state.vitals = self.context.monitoring.vitals();
        state.vitals.slow_nodes.clone_from(&self.reach.borrow().slow);
        state.vitals.free_bytes = Space::at(&self.options.storage.directory).map(|space| space.available);
        state
    }

    fn dialer(&self) -> NodeDialer {
        NodeDialer::new(self.connector.transport.clone(), self.connector.key.clone())
    }

    /// A builder of clients that have a node's rights in this node's cluster.
    fn builder(&self) -> ClientBuilder {
        Client::builder().dialer(self.dialer()).cluster(self.connector.cluster())
    }

    /// A new client of this node's gateway, with a node's rights.
    async fn cluster(&self) -> Result<Cluster, ConnectError> {
        let client = match self.gateway.get() {
            Some((_, connector)) => self.builder().connect_with(connector.clone()).await?,
            None => self.builder().connect(&self.address).await?,
        };
        Ok(Cluster::new(client, self.builder()))
    }

    /// Connects to the node at an address, whatever its cluster.
    async fn connect_to(&self, address: &str) -> Result<Cluster, String> {
        let builder = Client::builder().dialer(self.dialer());
        match builder.clone().connect(address).await {
            Ok(client) => Ok(Cluster::new(client, builder)),
            // Its advice is for clients.
            Err(ConnectError::Unreachable { source, .. }) => Err(source.to_string()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Asks the node at an address for its state, whatever its cluster.
    async fn describe(&self, address: &str) -> Result<NodeState, String> {
        let ask = async {
            let node = self.connect_to(address).await?;
            let state: NodeState = node.control(&Control::Describe).await.map_err(|error| error.to_string())?;
            // A new node must know the level before it can reach the metadata at a node of 0.1.3.
            let key = &self.connector.key;
            if key.is_shared()
                && state.cluster.is_some()
                && !self.has_stored_cluster()
                && let Ok(levels) = node.levels().await
                && levels.cluster < levels.program
            {
                key.observe_level(levels.cluster);
            }
            Ok::<_, String>(state)
        };
        let silence = if self.connector.transport.is_quic() {
            "it did not answer in time: if it runs, check that it has --transport quic, and that its UDP port is open"
        } else {
            "it did not answer in time"
        };
        let state: NodeState = timeout(DESCRIBE_TIMEOUT, ask).await.map_err(|_| silence)??;
        if state.cluster.is_some() && state.cluster == self.cluster_id() {
            self.lineage.observe(state.recoveries.as_deref());
        }
        Ok(state)
    }
}
