//! A running process: the engine, and the tasks that connect it to clients, peers, the metadata and the clock.
//!
//! Everything is on one thread. Each task gives the engine its input and runs it on the spot ([`Server::run`]), so no message
//! waits for another task. The parts of a [`Server`] own their state, each in its module.
//!
//! A process with several shards or replicas runs a server for each, on a thread of its own. To the others, and in these modules,
//! each of them is a process.

mod access;
mod catalog;
mod connections;
mod deletion;
mod driver;
mod follow;
mod monitor;
mod operations;
mod outbox;
mod peers;
mod piggyback;
mod polling;
mod position;
mod rebalancer;
mod reconcile;
mod relay;
mod requests;
mod retention;
mod siblings;
mod status;
mod throttle;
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

use self::access::Gate;
#[cfg(feature = "raft")]
pub(crate) use self::access::is_process_name;
use self::catalog::Catalog;
use self::connections::Connections;
#[cfg(feature = "raft")]
pub(crate) use self::connections::HANDSHAKE_TIMEOUT;
use self::driver::Driver;
pub(crate) use self::follow::{address_of, revision};
use self::monitor::Monitor;
use self::peers::Delayed;
pub(crate) use self::peers::Peers;
pub(crate) use self::position::Candidacy;
use self::position::PositionHolder;
use self::rebalancer::Steward;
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

/// How far the start of a process is.
#[derive(Clone, PartialEq, Eq, Debug)]
enum State {
    Starting,
    /// It serves, or stands by for another process.
    Ready,
    /// It did not get to serve, and this is why.
    Failed(String),
}

/// What a process has opened before it serves.
pub(crate) struct Opened {
    /// Its name in the cluster.
    pub(crate) name: String,
    pub(crate) cluster: ClusterId,
    pub(crate) metadata: Arc<dyn Metadata>,
    pub(crate) access: Arc<Access>,
    pub(crate) tree: Tree,
    pub(crate) stores: Stores,
    /// The retentions that it enforces.
    pub(crate) bounds: Vec<(Color, Retention)>,
    /// The tombstones of deleted and moved colors.
    pub(crate) deleted: Vec<ColorRecord>,
    /// `None` for a replica's process.
    pub(crate) candidacy: Option<Candidacy>,
    /// `None` in a cluster of one process with one shard.
    pub(crate) peers: Option<Peers>,
    /// Only in a cluster of one process with several shards.
    pub(crate) siblings: Option<Siblings>,
}

/// See the module.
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
    gate: Gate,
    catalog: Catalog,
    retention: RetentionTask,
    auxiliary: RefCell<Auxiliary>,
    holder: Option<PositionHolder>,
    peers: Option<Peers>,
    delayed: Delayed,
    steward: Steward,
    siblings: Option<Siblings>,
    state: watch::Sender<State>,
    stopping: watch::Sender<bool>,
}

impl Server {
    /// Builds the engine and starts all tasks. Must run inside a `LocalSet`.
    pub(crate) fn start(options: &Options, opened: Opened, listener: Option<Listener>) -> Result<Rc<Self>, StartError> {
        let Opened { name, cluster, metadata, access, tree, stores, bounds, deleted, candidacy, peers, siblings } =
            opened;
        let position = candidacy.as_ref().map(|candidacy| candidacy.config(&tree, options.numbers_per_epoch));
        let mut engine = Engine::new(stores.members, position)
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
            gate: Gate::default(),
            catalog: Catalog::new(Arc::clone(&metadata), tree, shard),
            metadata,
            retention: RetentionTask::new(enforcer),
            auxiliary: RefCell::new(Auxiliary::new(aux_bytes)),
            // A replica needs no start of its own: it serves as soon as it is led.
            state: watch::Sender::new(if candidacy.is_some() { State::Starting } else { State::Ready }),
            holder: candidacy.map(PositionHolder::new),
            peers,
            delayed: Delayed::default(),
            steward: Steward::default(),
            siblings,
            stopping: watch::Sender::new(false),
        });
        deleted.iter().for_each(|tombstone| _ = server.note_deleted(tombstone));
        server.start_driver(stores.fenced);
        server.start_monitor();
        server.start_access();
        server.start_peers();
        server.start_siblings();
        server.start_retention(options.sample_every);
        if let Some(listener) = listener {
            spawn_local(Rc::clone(&server).listen(listener));
        }
        spawn_local(Rc::clone(&server).run_standby());
        spawn_local(Rc::clone(&server).run_steward());
        Ok(server)
    }

    /// Waits until the process serves or stands by. The error says why it never will.
    pub(crate) async fn serves(&self) -> Result<(), String> {
        let mut state = self.state.subscribe();
        // The sender lives in `self`, so this ends only with a new state.
        match state.wait_for(|state| *state != State::Starting).await.as_deref() {
            Ok(State::Failed(why)) => Err(why.clone()),
            _ => {
                // A client that is told that the process is ready finds it so.
                self.publish();
                Ok(())
            }
        }
    }

    /// Closes every connection, and writes what is to outlive the process.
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

    /// How this process opens a connection.
    pub(crate) fn hello(&self) -> Hello {
        hello(self.cluster, Role::Node)
    }

    /// What this process has of the embedded metadata, in a cluster of several.
    pub(crate) fn host(&self) -> Option<&dyn MetadataHost> {
        self.peers.as_ref()?.host.as_deref()
    }

    /// Done once the server is told to stop.
    async fn stopping(&self) {
        // The sender lives in `self`.
        let _ = self.stopping.subscribe().wait_for(|stopping| *stopping).await;
    }

    /// `None` if the server is told to stop before `work` is done.
    async fn until_stopped<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            done = work => Some(done),
            () = self.stopping() => None,
        }
    }

    /// Whether this process is the whole cluster.
    fn is_one_process(&self) -> bool {
        self.peers.is_none() || self.siblings.is_some()
    }

    fn is_starting(&self) -> bool {
        *self.state.borrow() == State::Starting
    }
}

/// The opening message of a connection within `cluster`.
pub(crate) fn hello(cluster: ClusterId, role: Role) -> Hello {
    Hello { version: wire::VERSION, cluster, role }
}
