//! A running server: the engine, and the tasks that connect it to clients, peers, the metadata and the clock.
//!
//! Everything runs on one thread. Each task passes its input to the engine and runs it immediately ([`Driver::run`]),
//! so no message waits for another task.
//!
//! A [`Server`] builds its parts, starts their tasks, and passes connections and the engine's outputs to them. Each
//! part has private state, and can touch only the parts that it gets as arguments, which were built before it. No part
//! gets the server: it is called back only to run the engine, and to accept a connection from within the process.
//!
//! A node, or a process with several shards or replicas, runs one server for each, on its own thread. To its peers, and
//! in these modules, each such server counts as a process.

mod clients;
mod cluster;
mod colors;
mod driver;
mod jobs;
mod lifecycle;
mod mode;
mod position;
mod reports;

use std::cell::Cell;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use flexlog_client::{Client, ClientBuilder};
use flexlog_engine::jobs::{ColorSettings, retention};
use flexlog_net::{NodeConnection, in_process};
use flexlog_protocol::api::{Hello, Role};
use flexlog_protocol::{ClusterId, Color, wire};
use flexlog_tree_config::operations::Tree;
use flexlog_tree_config::{ColorRecord, Metadata, Revision};
use tokio::sync::watch;
use tokio::task::{JoinHandle, spawn_local};

#[cfg(feature = "raft")]
pub(crate) use self::clients::access::is_process_name;
use self::clients::access::{Origin, RequestFilter, Rights};
use self::clients::connections::Connections;
#[cfg(feature = "raft")]
pub(crate) use self::clients::connections::{HANDSHAKE_TIMEOUT, next_connection};
use self::clients::control::ControlHandler;
#[cfg(feature = "raft")]
pub(crate) use self::clients::control::NodeControl;
#[cfg(feature = "raft")]
pub(crate) use self::clients::finalizer::processes;
use self::clients::metadata::MetadataHandler;
use self::clients::requests::Dispatcher;
use self::cluster::decisions::Decisions;
#[cfg(feature = "raft")]
pub(crate) use self::cluster::dialer::Dialer;
use self::cluster::follow::Follower;
pub(crate) use self::cluster::follow::{address_of, revision};
pub(crate) use self::cluster::handover::Directory;
use self::cluster::peers::LinkEvents;
#[cfg(feature = "raft")]
pub(crate) use self::cluster::peers::Peers;
pub(crate) use self::cluster::siblings::Siblings;
use self::colors::catalog::Catalog;
use self::colors::creation::Creator;
use self::colors::deletion::Deleter;
pub(crate) use self::colors::deletion::DeletionQueue;
use self::colors::finder::Finder;
use self::colors::operations::Transfers;
#[cfg(feature = "raft")]
pub(crate) use self::colors::operations::{failure, reply};
use self::colors::settings::SettingsKeeper;
pub(crate) use self::colors::settings::settings_of;
use self::colors::topics::Topics;
use self::driver::Driver;
use self::jobs::orphans::OrphanFinder;
#[cfg(feature = "raft")]
pub(crate) use self::jobs::orphans::is_unneeded;
use self::jobs::rebalancer::Rebalancer;
use self::jobs::retention_file::RetentionFile;
use self::jobs::{JobHost, ProgressFile};
pub(crate) use self::jobs::{holds, retention_file};
use self::lifecycle::{Lifecycle, State};
pub(crate) use self::mode::Mode;
pub(crate) use self::position::Candidacy;
use self::position::PositionHolder;
use self::reports::monitor::Monitor;
use self::reports::status::StatusReporter;
pub(crate) use self::reports::throttle::Throttle;
use crate::access::Access;
use crate::access::caller::Credential;
use crate::admission::Ticket;
use crate::auxiliary::Auxiliary;
use crate::context::Context;
use crate::engine::Engine;
use crate::error::StartError;
use crate::metadata_host::MetadataHost;
use crate::metrics::Report;
use crate::options::{FIRST_SHARD, Options};
use crate::stores::{Damaged, Stores};
use crate::trace::Trace;
use crate::transport::Listener;

/// Returns the builder and connector for a client of this server that has a node's rights.
type NodeConnector = Box<dyn Fn() -> (ClientBuilder, in_process::Connector)>;

/// The names by which peers and operators know a server.
struct Identity {
    name: String,
    cluster: ClusterId,
    directory: String,
}

impl Identity {
    fn hello(&self) -> Hello {
        hello(self.cluster, Role::Node)
    }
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
    /// The settings of its colors that jobs act on.
    pub(crate) settings: Vec<(Color, ColorSettings)>,
    /// The tombstones of deleted and moved colors.
    pub(crate) deleted: Vec<ColorRecord>,
    /// `None` for a replica's process.
    pub(crate) candidacy: Option<Candidacy>,
    pub(crate) mode: Mode,
}

/// One engine with its connections, links, metadata access and background tasks.
pub(crate) struct Server {
    identity: Rc<Identity>,
    mode: Rc<Mode>,
    lifecycle: Rc<Lifecycle>,
    catalog: Rc<Catalog>,
    driver: Rc<Driver>,
    connections: Rc<Connections>,
    holder: Option<Rc<PositionHolder>>,
    settings: Rc<SettingsKeeper>,
    rebalancer: Rc<Rebalancer>,
    deleter: Rc<Deleter>,
    monitor: Rc<Monitor>,
    orphans: Rc<OrphanFinder>,
    reporter: Rc<StatusReporter>,
    rights: Rc<Rights>,
    dispatcher: Rc<Dispatcher>,
    filter: Rc<RequestFilter>,
    jobs: Cell<Option<JoinHandle<()>>>,
}

impl Server {
    /// Builds the engine and starts all tasks. Must run inside a `LocalSet`.
    pub(crate) fn start(
        options: &Options,
        context: &Context,
        opened: Opened,
        listener: Option<Listener>,
    ) -> Result<Rc<Self>, StartError> {
        let Opened {
            name,
            cluster,
            metadata,
            access,
            tree,
            stores,
            settings: initial_settings,
            deleted,
            candidacy,
            mode,
        } = opened;
        let position = candidacy.as_ref().map(|candidacy| candidacy.config(&tree, options.numbers_per_epoch));
        let mut engine = Engine::new(stores.members, position)
            .with_fast_path()
            .with_unopened(stores.damaged.iter().map(Damaged::status).collect())
            .with_linger(candidacy.as_ref().map_or(0, |candidacy| candidacy.linger_micros));
        engine.set_tracer(mode.peers().and_then(|_| Trace::wanted(&name)));
        // The shards of one process share its folder and its memory.
        let (file_shard, aux_bytes) = match &mode {
            Mode::UpShard { siblings, .. } => (siblings.own(), options.aux_bytes / tree.shards.len() as u64),
            _ => (FIRST_SHARD, options.aux_bytes),
        };
        let (retention_file, timeline) =
            RetentionFile::open(options.retention_file(file_shard), cluster, &initial_settings)?;
        let progress = ProgressFile::new(options.compaction_file(file_shard), cluster);
        let report = Report::new(&name, cluster, &access, &mut engine);

        let server = Rc::new_cyclic(|server: &Weak<Self>| {
            // The state that most parts use.
            let directory = options.directory.display().to_string();
            let identity = Rc::new(Identity { name: name.clone(), cluster, directory });
            let mode = Rc::new(mode);
            // A replica has no startup phase of its own: it serves as soon as it has a leader.
            let lifecycle = Rc::new(Lifecycle::new(if candidacy.is_some() { State::Starting } else { State::Ready }));
            let finder = Finder::new(&metadata, &access.mirror, mode.dialer());
            let local =
                if mode.is_single_process() { Arc::clone(&metadata) } else { access.mirror.store(mode.shard()) };
            let catalog = Rc::new(Catalog::new(Arc::clone(&metadata), local, finder, tree, mode.shard()));
            let driver = Rc::new(Driver::new(engine, &name, Self::run_callback(server.clone())));
            let connections = Rc::new(Connections::new(driver.engine().members().len()));

            // The position, and changes of colors and of the cluster.
            let rebalancer = Rc::new(Rebalancer::new(&driver));
            let hold = |candidacy| PositionHolder::new(candidacy, &driver, &catalog, &mode, &lifecycle, &rebalancer);
            let holder = candidacy.map(hold).map(Rc::new);
            let holder = holder.as_ref();
            let settings = Rc::new(SettingsKeeper::new(&driver, &mode));
            let deleter = Rc::new(Deleter::new(&access.deletions, &driver, &catalog, &mode));
            let creator = Rc::new(Creator::new(&catalog, &mode, holder));

            // Rights and reports.
            let rights = Rc::new(Rights::new(&name, &access, &driver, &catalog, &mode, &connections));
            let monitor = Rc::new(Monitor::new(
                report,
                &context.monitoring,
                &identity,
                &driver,
                &catalog,
                &mode,
                &lifecycle,
                holder,
                &connections,
            ));
            let orphans = Rc::new(OrphanFinder::new(options, cluster, &catalog, &mode));
            let reporter = StatusReporter::new(
                &identity,
                &driver,
                &catalog,
                &mode,
                holder,
                &connections,
                &monitor,
                &rights,
                &orphans,
            );
            let reporter = Rc::new(reporter);

            // The path of a request, from its end to its beginning.
            let control = ControlHandler {
                name: name.clone(),
                transfers: Transfers::new(&name, &catalog, &mode, &creator, &deleter),
                topics: Topics::new(&catalog, &creator, &deleter, &settings),
                driver: Rc::clone(&driver),
                catalog: Rc::clone(&catalog),
                mode: Rc::clone(&mode),
                holder: holder.cloned(),
                rebalancer: Rc::clone(&rebalancer),
                settings: Rc::clone(&settings),
                monitor: Rc::clone(&monitor),
                orphans: Rc::clone(&orphans),
            };
            let requests = MetadataHandler::new(control, &catalog, &creator, &deleter, &settings, &reporter);
            let auxiliary = Auxiliary::new(aux_bytes);
            let dispatcher = Dispatcher::new(auxiliary, requests, &driver, &catalog, &mode, holder, &rights);
            let dispatcher = Rc::new(dispatcher);
            let decisions = Decisions::new(Self::serve_callback(server.clone()), &identity, &access, &catalog, &mode);
            let filter = Rc::new(RequestFilter::new(decisions, &rights, &dispatcher));
            Self {
                identity,
                mode,
                lifecycle,
                catalog,
                driver,
                connections,
                holder: holder.cloned(),
                settings,
                rebalancer,
                deleter,
                monitor,
                orphans,
                reporter,
                rights,
                dispatcher,
                filter,
                jobs: Cell::new(None),
            }
        });
        server.driver.jobs().timeline.replace(timeline);
        server.settings.set_all(initial_settings);
        for tombstone in &deleted {
            server.deleter.note_deleted(tombstone);
        }
        server.driver.start(stores.fenced);
        server.start_tasks(&metadata, listener);
        server.start_jobs(progress, retention_file);
        Ok(server)
    }

    fn start_tasks(self: &Rc<Self>, metadata: &Arc<dyn Metadata>, listener: Option<Listener>) {
        let Self { driver, catalog, mode, settings, rebalancer, deleter, .. } = &**self;
        let holder = self.holder.as_ref();
        self.monitor.start();
        self.rights.start(metadata, &self.connect_callback());
        if mode.maintains_access() && !mode.is_single_process() {
            let (mirror, metadata, mode) = (Arc::clone(&self.access().mirror), Arc::clone(metadata), Rc::clone(mode));
            spawn_local(async move { mirror.follow(&*metadata, mode.host()).await });
        }
        Rc::new(LinkEvents::new(driver, mode, holder)).start();
        spawn_local(Follower::new(driver, catalog, mode, holder, settings, deleter, rebalancer).run());
        let handoffs = match &**mode {
            Mode::UpShard { siblings, .. } => siblings.take_handoffs(),
            Mode::Hosted { directory, .. } => Some(directory.register(self.name())),
            Mode::Up { .. } | Mode::Topology { .. } | Mode::Gateway { .. } => None,
        };
        if let Some(handoffs) = handoffs {
            spawn_local(Rc::clone(self).accept_handoffs(handoffs));
        }
        if let Some(listener) = listener {
            spawn_local(Rc::clone(self).listen(listener));
        }
        if let Some(holder) = holder {
            spawn_local(Rc::clone(holder).run_standby());
        }
    }

    fn start_jobs(self: &Rc<Self>, progress: ProgressFile, retention_file: RetentionFile) {
        let serve = Self::serve_callback(Rc::downgrade(self));
        let host = JobHost {
            connect: self.connect_callback(),
            decisions: Decisions::new(serve, &self.identity, self.access(), &self.catalog, &self.mode),
            progress,
            retention_file,
            driver: Rc::clone(&self.driver),
            catalog: Rc::clone(&self.catalog),
            mode: Rc::clone(&self.mode),
            holder: self.holder.clone(),
            deleter: Rc::clone(&self.deleter),
            orphans: Rc::clone(&self.orphans),
            rebalancer: Rc::clone(&self.rebalancer),
            access: Arc::clone(self.access()),
            report: Arc::clone(self.monitor.report()),
        };
        self.jobs.set(Some(spawn_local(host.run(Rc::clone(&self.lifecycle)))));
    }

    fn connect_callback(self: &Rc<Self>) -> NodeConnector {
        let server = Rc::clone(self);
        Box::new(move || server.node_connector())
    }

    /// Weak, because the server owns the part that calls it. A cycle would keep the stores' files open.
    fn run_callback(server: Weak<Self>) -> impl Fn() {
        move || {
            if let Some(server) = server.upgrade() {
                server.run();
            }
        }
    }

    fn serve_callback(server: Weak<Self>) -> impl Fn(NodeConnection, Origin) {
        move |connection, origin| {
            if let Some(server) = server.upgrade() {
                server.spawn_client(connection, Vec::new(), origin, Ticket::exempt());
            }
        }
    }

    /// Runs the engine, and passes each of its outputs to the part that executes it.
    fn run(&self) {
        let Self { driver, lifecycle, holder, .. } = self;
        let mut engine = driver.engine_mut();
        let now = driver.advance(&mut engine, self.catalog.level());
        if engine.growth().has_marked() {
            driver.jobs().wake(retention::NAME);
        }
        self.monitor.report().set_written(engine.written());
        if let Some(peers) = self.mode.peers()
            && peers.are_awaited(now, &mut engine)
        {
            peers.send(now, &mut engine, &self.catalog, driver);
        }
        self.connections.deliver(&mut engine, |answer| driver.jobs().on_answer(answer));
        if let Some(peers) = self.mode.peers() {
            peers.send(now, &mut engine, &self.catalog, driver);
        }
        driver.spawn_work(&mut engine);
        let events = driver::take_events(&mut engine, |by, shard, from, to| {
            if let Some(holder) = holder {
                spawn_local(Rc::clone(holder.views()).change_view(by, shard, from, to));
            }
        });
        if events.serves {
            lifecycle.set(State::Ready);
        }
        if lifecycle.is_starting()
            && let Some(why) = engine.trouble()
        {
            lifecycle.set(State::Failed(why));
        }
        driver.rearm(&engine);
        drop(engine);
        if let Some(holder) = holder {
            holder.after_run(events);
        }
    }

    /// Waits until the server serves or stands by. The error says why it never will.
    pub(crate) async fn serves(&self) -> Result<(), String> {
        self.lifecycle.started().await?;
        // Publish first, so that `/ready` agrees as soon as readiness is announced.
        self.monitor.publish();
        Ok(())
    }

    /// Closes every connection, and persists the audit log and the state of the jobs.
    pub(crate) async fn stop(&self) {
        self.lifecycle.stop();
        self.monitor.publish();
        self.connections.closed().await;
        if let Some(task) = self.jobs.take()
            && let Err(error) = task.await
        {
            crate::logging::error!(%error, "the task of the jobs failed");
        }
        self.access().audit.flush();
        self.driver.engine_mut().set_tracer(None);
    }

    /// The builder and connector for a client with a node's rights.
    pub(crate) fn node_connector(self: &Rc<Self>) -> (ClientBuilder, in_process::Connector) {
        let (connector, listener) = in_process::listen(self.name().to_owned(), self.hello());
        spawn_local(Rc::clone(self).listen_in_process(listener, Credential::Node));
        let mut builder = Client::builder();
        if let Some(dialer) = self.mode.dialer() {
            builder = builder.dialer(dialer.for_client());
        }
        (builder, connector)
    }

    pub(crate) fn name(&self) -> &str {
        &self.identity.name
    }

    /// The handshake message of this server.
    pub(crate) fn hello(&self) -> Hello {
        self.identity.hello()
    }

    pub(crate) fn metadata(&self) -> &dyn Metadata {
        self.catalog.metadata()
    }

    /// This process's part of the embedded metadata store, in a multi-process cluster.
    pub(crate) fn host(&self) -> Option<&dyn MetadataHost> {
        self.mode.host()
    }

    pub(crate) fn access(&self) -> &Arc<Access> {
        self.rights.access()
    }

    /// A copy of the tree as this server last saw it.
    pub(crate) fn tree(&self) -> Tree {
        self.catalog.tree().clone()
    }

    /// Signals each time this server has applied changes of the metadata.
    pub(crate) fn metadata_changes(&self) -> watch::Receiver<Revision> {
        self.catalog.applied()
    }

    /// Whether the latest snapshot shows a store that has failed.
    pub(crate) fn has_failed_store(&self) -> bool {
        let snapshot = self.monitor.report().snapshot();
        snapshot.shards.iter().flat_map(|shard| &shard.status.replicas).any(|replica| !replica.is_ok())
    }

    /// The commit of its first replica.
    pub(crate) fn commit(&self) -> Option<flexlog_protocol::Lsn> {
        self.driver.engine().replicas().next().map(flexlog_replica::Replica::commit)
    }

    /// Whether a replica has stopped because its shard has lost committed entries.
    pub(crate) fn has_diverged(&self) -> bool {
        self.driver.engine().replicas().any(flexlog_replica::Replica::has_diverged)
    }

    /// Describes each replica's device and its durability guarantee. Omits replicas whose stores did not open.
    pub(crate) fn devices(&self) -> Vec<String> {
        let replicas = self.driver.engine().shards().into_iter().flat_map(|shard| shard.replicas);
        replicas.map(|replica| replica.device).filter(|device| !device.is_empty()).collect()
    }
}

/// The handshake message for a connection within `cluster`.
pub(crate) fn hello(cluster: ClusterId, role: Role) -> Hello {
    Hello { version: wire::VERSION, cluster, role }
}
