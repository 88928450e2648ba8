//! A running server: the engine, and the tasks that connect it to clients, peers, the metadata and the clock.
//!
//! Everything runs on one thread. Each task passes its input to the engine and runs it immediately ([`Server::run`]),
//! so no message waits for another task. Each part of a [`Server`] owns its state, in its own module.
//!
//! A node, or a process with several shards or replicas, runs one server for each, on its own thread. To its peers, and
//! in these modules, each such server counts as a process.

mod access;
mod catalog;
mod connections;
mod creation;
mod deletion;
mod driver;
mod follow;
mod forgetting;
mod hosting;
mod labels;
mod locations;
mod lost_shards;
mod monitor;
mod older_clients;
mod operations;
mod outbox;
mod peers;
mod piggyback;
mod placement;
mod polling;
mod position;
mod predecessor;
mod rebalancer;
mod reconcile;
mod relay;
mod requests;
mod retention;
mod siblings;
mod status;
mod throttle;
mod tombstones;
mod views;

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use flexlog_protocol::api::{Hello, Retention, Role};
use flexlog_protocol::{ClusterId, Color, wire};
use flexlog_tree_config::operations::Tree;
use flexlog_tree_config::{ColorRecord, Metadata};
use tokio::sync::watch;
use tokio::task::spawn_local;

use self::access::AccessState;
#[cfg(feature = "raft")]
pub(crate) use self::access::is_process_name;
use self::catalog::Catalog;
use self::connections::Connections;
#[cfg(feature = "raft")]
pub(crate) use self::connections::{HANDSHAKE_TIMEOUT, next_connection};
use self::driver::Driver;
pub(crate) use self::follow::{address_of, revision};
pub(crate) use self::hosting::NodePart;
#[cfg(feature = "raft")]
pub(crate) use self::hosting::{Directory, Gateway};
use self::monitor::Monitor;
#[cfg(feature = "raft")]
pub(crate) use self::operations::{failure, reply};
use self::peers::Delayed;
pub(crate) use self::peers::Peers;
pub(crate) use self::position::Candidacy;
use self::position::PositionHolder;
use self::rebalancer::Rebalancer;
use self::retention::RetentionTask;
pub(crate) use self::retention::bounds_of;
#[cfg(feature = "raft")]
pub(crate) use self::retention::trimmed_by;
pub(crate) use self::siblings::Siblings;
use crate::access::Access;
use crate::auxiliary::Auxiliary;
use crate::engine::Engine;
use crate::error::StartError;
use crate::metadata_host::MetadataHost;
use crate::metrics::Report;
use crate::options::{FIRST_SHARD, Options};
use crate::retention::enforcer::Enforcer;
use crate::stores::{Damaged, Stores};
use crate::trace::Trace;
use crate::transport::Listener;

/// The progress of a server's start.
#[derive(Clone, PartialEq, Eq, Debug)]
enum State {
    Starting,
    /// Serving, or standing by for another process.
    Ready,
    /// The start failed, for this reason.
    Failed(String),
}

/// The resources and state that a server starts from.
pub(crate) struct Opened {
    /// The server's name in the cluster.
    pub(crate) name: String,
    pub(crate) cluster: ClusterId,
    pub(crate) metadata: Arc<dyn Metadata>,
    pub(crate) access: Arc<Access>,
    pub(crate) tree: Tree,
    pub(crate) stores: Stores,
    /// The retention limits that it enforces.
    pub(crate) bounds: Vec<(Color, Retention)>,
    /// The tombstones of deleted and moved colors.
    pub(crate) deleted: Vec<ColorRecord>,
    /// `None` for a replica's process.
    pub(crate) candidacy: Option<Candidacy>,
    /// `None` in a single-process cluster with one shard.
    pub(crate) peers: Option<Peers>,
    /// Only in a single-process cluster with several shards.
    pub(crate) siblings: Option<Siblings>,
    /// Only in a node of `flexlog serve`.
    pub(crate) node: Option<NodePart>,
}

/// One engine with its connections, links, metadata access and background tasks.
pub(crate) struct Server {
    pub(crate) name: String,
    pub(crate) metadata: Arc<dyn Metadata>,
    cluster: ClusterId,
    directory: String,
    engine: RefCell<Engine>,
    driver: Driver,
    monitor: Monitor,
    connections: Connections,
    access: Arc<Access>,
    access_state: AccessState,
    catalog: Catalog,
    retention: RetentionTask,
    auxiliary: RefCell<Auxiliary>,
    holder: Option<PositionHolder>,
    peers: Option<Peers>,
    delayed: Delayed,
    rebalancer: Rebalancer,
    siblings: Option<Siblings>,
    node: Option<NodePart>,
    state: watch::Sender<State>,
    stopping: watch::Sender<bool>,
}

impl Server {
    /// Builds the engine and starts all tasks. Must run inside a `LocalSet`.
    pub(crate) fn start(options: &Options, opened: Opened, listener: Option<Listener>) -> Result<Rc<Self>, StartError> {
        let Opened { name, cluster, metadata, access, tree, stores, bounds, deleted, candidacy, peers, siblings, node } =
            opened;
        let position = candidacy.as_ref().map(|candidacy| candidacy.config(&tree, options.numbers_per_epoch));
        let mut engine = Engine::new(stores.members, position)
            .with_fast_path()
            .with_unopened(stores.damaged.iter().map(Damaged::status).collect())
            .with_linger(candidacy.as_ref().map_or(0, |candidacy| candidacy.linger_micros));
        engine.set_tracer(peers.as_ref().and_then(|_| Trace::wanted(&name)));
        let own = siblings.as_ref().map(Siblings::own);
        let enforcer =
            Enforcer::open(&options.retention_file(own.unwrap_or(FIRST_SHARD)), cluster, bounds, &mut engine)?;
        let aux_bytes = options.aux_bytes / if siblings.is_some() { tree.shards.len() as u64 } else { 1 };
        let shard = own.or_else(|| Some(peers.as_ref()?.replica?.1));
        let monitor = Monitor::new(Report::new(&name, cluster, &access, &mut engine));
        let server = Rc::new(Self {
            name,
            cluster,
            directory: options.directory.display().to_string(),
            engine: RefCell::new(engine),
            driver: Driver::new(),
            monitor,
            connections: Connections::default(),
            access,
            access_state: AccessState::default(),
            catalog: Catalog::new(Arc::clone(&metadata), tree, shard),
            metadata,
            retention: RetentionTask::new(enforcer),
            auxiliary: RefCell::new(Auxiliary::new(aux_bytes)),
            // A replica has no startup phase of its own: it serves as soon as it has a leader.
            state: watch::Sender::new(if candidacy.is_some() { State::Starting } else { State::Ready }),
            holder: candidacy.map(PositionHolder::new),
            peers,
            delayed: Delayed::default(),
            rebalancer: Rebalancer::default(),
            siblings,
            node,
            stopping: watch::Sender::new(false),
        });
        deleted.iter().for_each(|tombstone| _ = server.note_deleted(tombstone));
        server.start_driver(stores.fenced);
        server.start_monitor();
        server.start_access();
        server.start_peers();
        server.start_siblings();
        server.start_hosting();
        server.start_retention(options.sample_every);
        if let Some(listener) = listener {
            spawn_local(Rc::clone(&server).listen(listener));
        }
        spawn_local(Rc::clone(&server).run_standby());
        spawn_local(Rc::clone(&server).run_rebalancer());
        spawn_local(Rc::clone(&server).run_forgetting());
        Ok(server)
    }

    /// Waits until the server serves or stands by. The error says why it never will.
    pub(crate) async fn serves(&self) -> Result<(), String> {
        let mut state = self.state.subscribe();
        // The sender lives in `self`, so this ends only with a new state.
        match state.wait_for(|state| *state != State::Starting).await.as_deref() {
            Ok(State::Failed(why)) => Err(why.clone()),
            _ => {
                // Publish first, so that `/ready` agrees as soon as readiness is announced.
                self.publish();
                Ok(())
            }
        }
    }

    /// Closes every connection, and persists the audit log and the retention state.
    pub(crate) async fn stop(&self) {
        self.stopping.send_replace(true);
        self.publish();
        self.connections.closed().await;
        self.access.audit.flush();
        self.engine.borrow_mut().set_tracer(None);
        let has_failed = matches!(*self.state.borrow(), State::Failed(_));
        if !has_failed {
            self.stop_retention().await;
        }
    }

    /// The handshake message of this server.
    pub(crate) fn hello(&self) -> Hello {
        hello(self.cluster, Role::Node)
    }

    /// This process's part of the embedded metadata store, in a multi-process cluster.
    pub(crate) fn host(&self) -> Option<&dyn MetadataHost> {
        self.peers.as_ref()?.host.as_deref()
    }

    /// Completes when the server is told to stop.
    async fn stopping(&self) {
        // The sender lives in `self`.
        let _ = self.stopping.subscribe().wait_for(|stopping| *stopping).await;
    }

    /// Runs `work`; returns `None` if the server is told to stop first.
    async fn until_stopped<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            done = work => Some(done),
            () = self.stopping() => None,
        }
    }

    /// Whether this process is the whole cluster.
    fn is_single_process(&self) -> bool {
        self.peers.is_none() || self.siblings.is_some()
    }

    fn is_starting(&self) -> bool {
        *self.state.borrow() == State::Starting
    }
}

/// The handshake message for a connection within `cluster`.
pub(crate) fn hello(cluster: ClusterId, role: Role) -> Hello {
    Hello { version: wire::VERSION, cluster, role }
}
