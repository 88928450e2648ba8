//! One process of a multi-process cluster: a position of the tree or a replica, as described by the topology file.
//!
//! A process starts in this order: bind the address; find the metadata, and create the cluster from the file if there
//! is none; for a replica, open its store in the steps that protect its identity; accept connections; for a position,
//! claim it and seal its children, or stand by for its holder. Processes may start in any order, because each waits for
//! those that it needs. From then on each watches the metadata for changes (`server/follow.rs`).

mod apply;
mod metadata;
mod preflight;
mod voters;

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::sync::{Arc, OnceLock};

use flexlog_engine::standby::CandidateConfig;
use flexlog_protocol::{ClusterId, ReplicaId, SeqNum};
use flexlog_storage_pm::device::DeviceKind;
use flexlog_storage_pm::inspect;
use flexlog_tree_config::access::AccessMode;
use flexlog_tree_config::operations::{self, OperationError, Tree};
use flexlog_tree_config::raft::Host;
use flexlog_tree_config::record::{ReplicaRecord, StoreState, Voter};
use flexlog_tree_config::topology::{self, Topology};
use flexlog_tree_config::{Metadata, Value};
use futures::future::LocalBoxFuture;
use uuid::Uuid;

pub use self::apply::{Apply, StepError};
pub use self::voters::Voters;
use crate::access::audit::Audit;
use crate::access::exposure::{HttpEndpoint, ModeOption, is_loopback};
use crate::access::peers::FINALIZED_FILE;
use crate::access::secret::NodeKey;
use crate::access::{Access, Setup};
use crate::clustered::{links, open_store, read_tree, retry};
use crate::context::Context;
use crate::error::{StartError, not_listening};
use crate::links::Peer;
use crate::logging;
use crate::metadata_host::MetadataHost;
use crate::migrate::migrate_cluster;
use crate::options::{Options as Settings, SsdPlace};
use crate::rollback::{Rollback, is_missing};
use crate::server::{Candidacy, Dialer, Mode, Opened, Peers, Server, settings_of};
use crate::start;
use crate::stores::{Sources, Stores};
use crate::threads::Threads;
use crate::transport::{Listener, Transport};

/// The role of a process in its cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ProcessRole {
    /// The primary process of the position with this name.
    Sequencer(String),
    /// A standby for a position.
    Standby {
        /// The name of the position.
        of: String,
        /// The standby's number, starting at 1.
        number: usize,
    },
    /// A replica.
    Replica(ReplicaId),
}

/// The name and address of a process that has started serving.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Ready {
    /// Its name in the topology, which also names its folder and its certificate.
    pub name: String,
    /// The address that it listens on.
    pub address: Option<SocketAddr>,
}

/// The settings of one process of a multi-process cluster.
#[derive(Clone, Debug)]
pub struct Options {
    /// The cluster's topology.
    pub topology: Topology,
    /// The process to run.
    pub what: ProcessRole,
    /// The most numbers that a color gets in one epoch. Only tests lower it.
    pub numbers_per_epoch: u32,
    /// For a replica: rebuild missing metadata from its store, as in [`crate::options::Options`].
    pub rebuild_metadata: bool,
}

impl Options {
    /// The default settings for one process of this cluster.
    #[must_use]
    pub fn new(topology: Topology, what: ProcessRole) -> Self {
        Self { topology, what, numbers_per_epoch: SeqNum::MAX_COUNT, rebuild_metadata: false }
    }
}

/// Runs a process until `stopped` completes. Calls `ready` once it serves: for a position, when all its children have
/// reported or another holder answers; for a replica, when it has recovered and accepts connections.
///
/// # Errors
/// [`StartError`] if the start fails. After `ready` was called, only if the metadata that this process stores turns out
/// to be an older copy.
pub async fn run(
    http: Option<HttpEndpoint>,
    context: Context,
    options: Options,
    ready: impl FnOnce(Ready),
    stopped: impl Future<Output = ()>,
) -> Result<(), StartError> {
    run_boxed(http, context, options, Box::new(ready), Box::pin(stopped)).await
}

/// Neither generic nor `async`, so that the server is compiled once, in this crate, and not again in each caller.
fn run_boxed<'a>(
    http: Option<HttpEndpoint>,
    context: Context,
    options: Options,
    ready: Box<dyn FnOnce(Ready) + 'a>,
    stopped: LocalBoxFuture<'a, ()>,
) -> LocalBoxFuture<'a, Result<(), StartError>> {
    Box::pin(serve(http, context, options, ready, stopped))
}

async fn serve(
    http: Option<HttpEndpoint>,
    context: Context,
    options: Options,
    ready: impl FnOnce(Ready),
    stopped: impl Future<Output = ()>,
) -> Result<(), StartError> {
    let process = Process { http, context, ..Process::find(&options)? };
    let Process { name, settings, context, transport, .. } = &process;
    let mut rollback = Rollback::default();
    let ready = |_: &Rc<Server>, address| ready(Ready { name: name.clone(), address });
    let open = async |listener: Option<&Listener>| process.open(listener, &mut rollback).await;
    let mut refusal = None;
    let stopped = async {
        tokio::select! {
            () = stopped => {}
            why = process.copy_refused() => refusal = Some(why),
        }
    };
    let ended = start::run(settings, context, transport, open, ready, stopped).await;
    if let Some(host) = process.host.get() {
        host.stop().await;
    }
    // No rollback: the process may have served already.
    if let Some(why) = refusal {
        return Err(StartError::Disputed(why));
    }
    let Err(error) = ended else { return Ok(()) };
    rollback.undo(
        matches!(options.what, ProcessRole::Replica(_))
            || matches!(error, StartError::NewCluster(_) | StartError::Access(_)),
    );
    Err(match error {
        StartError::Listen { address, source } => StartError::Topology(format!(
            "cannot listen on {address}: {source}. {} Its address is in {}",
            not_listening(&source, &format!("Does '{name}' run already?")),
            options.topology.file.display()
        )),
        other => other,
    })
}

/// Runs replicas of different shards in one process until `stopped` completes. Each runs on its own thread as with
/// [`run`], with its own address and folder. Calls `ready` for each. They all stop together.
///
/// # Errors
/// [`StartError::Replicas`] if two belong to the same shard; otherwise the error of the first that fails, as for
/// [`run`].
pub async fn run_together(
    http: Option<HttpEndpoint>,
    context: Context,
    all: Vec<Options>,
    mut ready: impl FnMut(Ready),
    stopped: impl Future<Output = ()>,
) -> Result<(), StartError> {
    let mut names = Vec::new();
    let mut shards = BTreeMap::new();
    for Options { topology, what, .. } in &all {
        names.push(name_and_address(topology, what).map_err(StartError::Topology)?.0);
        if let ProcessRole::Replica(id) = *what
            && let Some((shard, _)) = topology.replica(id)
            && let Some(other) = shards.insert(shard.id, id)
        {
            return Err(StartError::Replicas(format!(
                "replicas {other} and {id} are both of shard {}, and would fail together: name one replica of each \
                 shard",
                shard.id
            )));
        }
    }
    let mut threads = Threads::new(all.len());
    let mut stopped = pin!(stopped);
    for (name, options) in names.into_iter().zip(all) {
        let http = http.clone();
        let context = context.clone();
        threads
            .spawn(name, async |thread| run(http, context, options, |it| thread.ready(it), thread.stopped()).await)?;
    }
    let ended = loop {
        tokio::select! {
            next = threads.next_ready() => match next {
                Ok(next) => ready(next),
                Err(error) => break Err(error),
            },
            () = &mut stopped => break Ok(()),
        }
    };
    ended.and(threads.join().await)
}

/// Replaces replica `old` with `new` in the metadata. The topology must already list `new` and not `old`.
///
/// # Errors
/// [`StartError`] if the topology differs from the metadata in any other way, or the metadata refuses the change.
pub async fn replace(topology: &Topology, old: ReplicaId, new: ReplicaId) -> Result<ReplicaRecord, StartError> {
    let file = topology.file.display();
    if topology.replica(old).is_some() {
        let why = format!("{file} still has replica {old}: put replica {new} in its place there first");
        return Err(StartError::Topology(why));
    }
    let options = Options::new(topology.clone(), ProcessRole::Replica(new));
    let process = Process::find(&options)?;
    let metadata = process.remote_metadata(&process.locator()).await?;
    process.check_file(&*metadata).await?;
    let mut tree = operations::tree(&*metadata).await?;
    if let Some((known, (shard, _))) = tree.remove_replica(old).zip(topology.replica(new)) {
        if known.shard != shard.id {
            return Err(StartError::Topology(format!(
                "replica {old} is of shard {}, and replica {new} is in shard {} of {file}: put it below the same shard",
                known.shard, shard.id
            )));
        }
        tree.take(&Value::from(ReplicaRecord { replica: new, ..known }));
    }
    // No process would start with a file that disagrees with the metadata.
    operations::agree(&tree, topology)?;
    let record = operations::replace_replica(&*metadata, old, new, vec![process.address.clone()]).await?;
    operations::record_file_revision(&*metadata, topology).await?;
    let old = Topology::replica_name(old);
    let new = Voter { name: process.name, address: process.address };
    let successor = |voter: &Voter| if voter.name == old { new.clone() } else { voter.clone() };
    operations::set_voters(&*metadata, |voters| voters.iter().map(successor).collect()).await?;
    Ok(record)
}

/// A process as its topology describes it.
struct Process<'a> {
    topology: &'a Topology,
    role: &'a ProcessRole,
    /// Also names its folder and its certificate.
    name: String,
    address: String,
    settings: Settings,
    context: Context,
    transport: Transport,
    key: NodeKey,
    http: Option<HttpEndpoint>,
    /// The cluster's id, once it is known.
    cluster: Arc<OnceLock<ClusterId>>,
    /// This process's part of the embedded metadata store, once it is open.
    host: OnceCell<Arc<Host>>,
}

impl<'a> Process<'a> {
    fn find(options: &'a Options) -> Result<Self, StartError> {
        let Options { topology, what: role, .. } = options;
        let (name, address) = name_and_address(topology, role).map_err(StartError::Topology)?;
        let transport = match &topology.transport {
            topology::Transport::Tcp => Transport::Tcp,
            #[cfg(feature = "quic")]
            topology::Transport::Quic { certificates } => {
                let credentials = flexlog_net::tls::Credentials::load(certificates, &name)?;
                if topology.is_tls_over_tcp() { Transport::Tls(credentials) } else { Transport::Quic(credentials) }
            }
            #[cfg(not(feature = "quic"))]
            topology::Transport::Quic { .. } => {
                return Err(built_without(topology, &format!("uses QUIC for '{name}'"), "quic"));
            }
        };
        let defaults = Settings::new(match role {
            ProcessRole::Replica(id) => topology.replica_folder(*id),
            _ => topology.sequencer_folder(&name),
        });
        let storage = &topology.storage;
        let settings = Settings {
            listen: Some(address.clone()),
            area_limit: storage.area_limit.unwrap_or(defaults.area_limit),
            segment_bytes: storage.segment.unwrap_or(defaults.segment_bytes),
            device: storage.device.map(|device| match device {
                topology::Device::Mmap => DeviceKind::Mmap,
                topology::Device::File => DeviceKind::File,
                topology::Device::Pmem2 => DeviceKind::Pmem2,
            }),
            ssd: if storage.ssd.unwrap_or(true) { SsdPlace::Beside } else { SsdPlace::Nowhere },
            archive: storage.archive.clone(),
            ssd_limit: storage.ssd_limit.unwrap_or(defaults.ssd_limit),
            high_mark: storage.high_mark,
            cache_bytes: storage.cache.unwrap_or(defaults.cache_bytes),
            aux_bytes: storage.aux.unwrap_or(defaults.aux_bytes),
            scrub_mib_s: storage.scrub_mib_s.unwrap_or(defaults.scrub_mib_s),
            numbers_per_epoch: options.numbers_per_epoch,
            rebuild_metadata: options.rebuild_metadata,
            ..defaults
        };
        // Only a cluster that has had rights needs its key.
        let had_rights = Audit::new(&settings.directory, &name).exists();
        let key = NodeKey::in_folder(&topology.data).of_process(&settings.directory, had_rights);
        key.observe_rights(had_rights || topology.access() == Some(AccessMode::Rights));
        let (context, cluster, host) = Default::default();
        Ok(Self { topology, role, name, address, settings, context, transport, key, http: None, cluster, host })
    }

    async fn open(&self, listener: Option<&Listener>, rollback: &mut Rollback) -> Result<Opened, StartError> {
        let folder = &self.settings.directory;
        rollback.create_folder(folder)?;
        crate::permissions::tighten(folder);
        rollback.add(Some(folder.join(FINALIZED_FILE)).filter(|path| is_missing(path)));
        // A voter's copy is kept even if this start fails, because others may rely on its vote.
        if self.is_root() && self.topology.voters().is_empty() {
            rollback.add(Some(folder.join("metadata")).filter(|path| is_missing(path)));
        }

        if self.topology.access() == Some(AccessMode::Rights) {
            self.key().create().map_err(StartError::Access)?;
        }

        let stored = inspect::owner_of(folder).ok().flatten().map(|owner| owner.cluster);
        stored.into_iter().for_each(|cluster| _ = self.cluster.set(cluster));
        if self.open_host().await?.is_some_and(|host| host.has_rights() == Some(true)) {
            self.key().create().map_err(StartError::Access)?;
        }
        tokio::select! {
            opened = self.open_by_metadata(stored, rollback) => opened,
            never = self.vote_early(listener) => match never {},
        }
    }

    /// `stored` is the cluster whose records are in the folder.
    async fn open_by_metadata(&self, stored: Option<ClusterId>, rollback: &mut Rollback) -> Result<Opened, StartError> {
        let metadata = self.own_metadata().await?;
        let cluster = retry(async || self.join(&*metadata, stored).await).await?;
        self.cluster.get_or_init(|| cluster);
        let sequencers = self.topology.sequencers().iter();
        let standbys = sequencers.map(|sequencer| (sequencer.name.clone(), sequencer.standbys.clone())).collect();
        let dialer = Dialer::new(self.transport.clone(), self.key(), cluster);
        migrate_cluster(&*metadata, &dialer, &self.address, Some(&standbys)).await?;
        let access = self.access(&*metadata).await?;
        let (revision, tree) = read_tree(&*metadata).await?;
        self.follow_voters(&*metadata).await?;
        let (here, candidacy, stores, replica) = match self.role {
            ProcessRole::Sequencer(name) | ProcessRole::Standby { of: name, .. } => {
                let record = retry(async || Ok(operations::cluster(&*metadata).await?)).await?;
                let has_stale_file = record.is_some_and(|record| record.file_revision() > self.topology.revision());
                let candidacy = self.candidacy(&tree, name, has_stale_file)?;
                (Peer::Position(candidacy.position), Some(candidacy), Stores::default(), None)
            }
            ProcessRole::Replica(id) => {
                let stores =
                    open_store(&self.settings, &self.context, *id, Sources::only(&*metadata), cluster, &tree, rollback)
                        .await?;
                (Peer::Replica(*id), None, stores, tree.replica(*id).map(|record| (*id, record.shard)))
            }
        };
        let shard = replica.map(|(_, shard)| shard);
        let host = self.host.get().map(|host| Arc::clone(host) as Arc<dyn MetadataHost>);
        retry(async || Ok(access.mirror.load(&*metadata, host.as_deref()).await?)).await?;
        let local = access.mirror.store(shard);
        let settings = settings_of(&*local, shard).await?;
        let deleted = operations::tombstones(&*local).await?;
        let transport = self.transport.clone();
        let links = links(&tree, vec![here], transport.clone(), self.key(), cluster);
        let dialer = Dialer::new(transport, access.key.clone(), cluster);
        let mode = Mode::Topology { peers: Peers::new(links, revision), dialer, host, replica, standbys };
        Ok(Opened {
            name: self.name.clone(),
            cluster,
            metadata,
            access,
            tree,
            stores,
            settings,
            deleted,
            candidacy,
            mode,
        })
    }

    fn is_root(&self) -> bool {
        matches!(self.role, ProcessRole::Sequencer(name) if *name == self.topology.root().name)
    }

    fn key(&self) -> NodeKey {
        self.key.clone()
    }

    fn mode_option(&self) -> ModeOption {
        ModeOption::File(self.topology.file.clone())
    }

    async fn access(&self, metadata: &dyn Metadata) -> Result<Arc<Access>, StartError> {
        let setup = Setup {
            name: self.name.clone(),
            folder: self.settings.directory.clone(),
            key: self.key(),
            mode: self.topology.access(),
            option: self.mode_option(),
        };
        let access = retry(async || Access::open(&setup, metadata).await).await?;
        if !self.transport.has_certificates() {
            access.check_address(&self.address, false)?;
        }
        // With certificates and without rights, HTTP clients cannot reach the log.
        if access.is_on() || !self.transport.has_certificates() {
            self.http.iter().try_for_each(|http| access.check_http(http))?;
        }
        Ok(access)
    }

    /// Refuses to move a cluster that has neither rights nor certificates to non-loopback addresses, unless its file
    /// sets an access mode.
    async fn check_exposure(&self, metadata: &dyn Metadata) -> Result<(), StartError> {
        let is_configured = self.topology.access().is_some() || self.transport.has_certificates();
        let Some(address) = self.topology.addresses().find(|address| !is_configured && !is_loopback(address)) else {
            return Ok(());
        };
        if operations::cluster(metadata).await?.is_some() && flexlog_tree_config::access::policy(metadata).await?.is_on
        {
            return Ok(());
        }
        Err(self.mode_option().refusal(address))
    }

    /// Returns the topology's cluster, creating it if there is none. `stored` is the cluster whose records are in the
    /// folder.
    async fn join(&self, metadata: &dyn Metadata, stored: Option<ClusterId>) -> Result<ClusterId, StartError> {
        if let Some(wanted) = stored {
            let found = operations::cluster(metadata).await?.map(|cluster| cluster.id).unwrap_or_default();
            if found != wanted {
                let metadata = metadata.describe();
                let path = self.settings.directory.clone();
                return Err(StartError::OtherMetadata { metadata, found, path, wanted });
            }
        }
        self.check_founding(metadata).await?;
        // A replica without its store is refused later, and must not overwrite the address of the one that has it.
        let lacks_store = match (self.role, stored) {
            (ProcessRole::Replica(id), None) => match operations::replica(metadata, *id).await {
                Err(OperationError::Missing(_)) => false,
                record => matches!(record?.store, StoreState::Opened { .. }),
            },
            _ => false,
        };
        let is_own = |name: &str| name == self.name && !lacks_store;
        let cluster = operations::adopt_as(metadata, ClusterId(Uuid::new_v4()), self.topology, is_own).await?;
        // Later revisions are recorded by the commands that apply them.
        if cluster.file_revision().is_none() && !cluster.is_reshaped() && self.topology.revision().is_some() {
            operations::record_file_revision(metadata, self.topology).await?;
        }
        if cluster.is_reshaped() && operations::agree(&operations::tree(metadata).await?, self.topology).is_err() {
            let file = self.topology.file.display();
            logging::warn!(
                "the cluster uses its metadata, which differs: `flexlog cluster apply {file} --dry-run` says how"
            );
        }
        Ok(cluster.id)
    }

    fn candidacy(&self, tree: &Tree, name: &str, has_stale_file: bool) -> Result<Candidacy, StartError> {
        // The file was already checked against the metadata.
        let (record, sequencer) = (tree.position_named(name).zip(self.topology.sequencer(name))).ok_or_else(|| {
            StartError::Topology(format!("the cluster has no sequencer '{name}': see `flexlog cluster apply`"))
        })?;
        let candidate = CandidateConfig {
            uuid: Uuid::new_v4(),
            address: self.address.clone(),
            is_first: matches!(self.role, ProcessRole::Sequencer(_)),
            is_alone: sequencer.standbys.is_empty(),
            detect_micros: self.topology.detect_ms * 1000,
        };
        let replica_timeout = self.topology.replica_timeout_ms * 1000;
        Ok(Candidacy {
            position: record.position,
            candidate,
            replica_timeout,
            linger_micros: sequencer.linger_micros,
            has_stale_file,
            standbys: sequencer.standbys.clone(),
        })
    }
}

/// The name and address of a process. The error lists the processes that the topology has.
pub fn name_and_address(topology: &Topology, role: &ProcessRole) -> Result<(String, String), String> {
    let file = topology.file.display();
    let sequencer = |name: &str| {
        topology.sequencer(name).ok_or_else(|| {
            let known: Vec<&str> = topology.sequencers().iter().map(|known| known.name.as_str()).collect();
            format!("there is no sequencer '{name}' in {file}: it has {}", known.join(", "))
        })
    };
    match role {
        ProcessRole::Sequencer(name) => Ok((name.clone(), sequencer(name)?.address.clone())),
        ProcessRole::Standby { of, number } => {
            let standbys = &sequencer(of)?.standbys;
            let address = number.checked_sub(1).and_then(|at| standbys.get(at)).ok_or_else(|| {
                let count = standbys.len();
                format!("there is no standby {number} of '{of}' in {file}: it has {count}. Add its address to standbys")
            })?;
            Ok((Topology::standby_name(of, *number), address.clone()))
        }
        ProcessRole::Replica(id) => {
            let (_, found) = topology.replica(*id).ok_or_else(|| {
                let known = topology.shards().iter().flat_map(|shard| &shard.replicas);
                let known: Vec<String> = known.map(|known| known.id.to_string()).collect();
                format!("there is no replica {id} in {file}: it has {}", known.join(", "))
            })?;
            Ok((Topology::replica_name(*id), found.address.clone()))
        }
    }
}

/// The error for a topology that `needs` a feature which this build lacks.
pub fn built_without(topology: &Topology, needs: &str, feature: &str) -> StartError {
    let file = topology.file.display();
    StartError::Topology(format!(
        "{file} {needs}, which this build does not support: build it with the feature {feature}"
    ))
}
