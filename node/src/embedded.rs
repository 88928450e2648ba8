//! A cluster in one process: opening what is in a folder, in the order that keeps it safe, and serving it.
//!
//! The order: lock and read the metadata; open each replica's store in the two steps that keep its identity, see
//! [`flexlog_tree_config::identity`]; recover the stores, all at once; claim the position, which takes a fresh epoch; seal
//! the members and recover the shard. Only then is anything served.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use flexlog_engine::standby::CandidateConfig;
use flexlog_engine::{PositionConfig, ShardConfig};
use flexlog_protocol::api::{Hello, ReplicaStatus, Role};
use flexlog_protocol::net::in_process::{self, Connector};
use flexlog_protocol::{ClusterId, ReplicaId, SeqNum, ShardId, limits, wire};
use flexlog_replica::RestoreError;
use flexlog_storage_pm::device::DeviceKind;
use flexlog_storage_pm::{OpenError, inspect};
use flexlog_tree_config::operations::{self, Layout, OperationError};
use flexlog_tree_config::record::{ClusterRecord, ReplicaRecord, ShardRecord, StoreState};
use flexlog_tree_config::topology::{DEFAULT_DETECT_MS, is_segment};
use flexlog_tree_config::{Embedded as EmbeddedMetadata, Metadata};
use tokio::sync::Notify;
use tokio::task::{LocalSet, spawn_local};
use uuid::Uuid;

use crate::engine::{Engine, Member};
use crate::holder::PositionHolder;
use crate::made::{self, Made, some_replica};
pub use crate::retention::file::ReadError as AgesError;
use crate::retention::keeper::Keeper;
use crate::server::{Parts, SAMPLE_EVERY, Server};
use crate::stores::{Damaged, LocalReplicas, OpenedMembers, StorageOptions, is_cleaned, open_members};
use crate::transport::{Listener, Transport};

/// The replicas of a new cluster unless told otherwise.
pub const DEFAULT_REPLICAS: u32 = 3;
/// The smallest segment: the largest append and the largest entry fit into one.
pub const MIN_SEGMENT_BYTES: u64 = 2 * limits::MAX_TOKEN_BYTES as u64;
/// The one shard of an embedded cluster.
const SHARD: ShardId = ShardId(1);

/// Where older records go when a replica's area fills.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum SsdPlace {
    /// Into a folder `ssd` beside the area.
    #[default]
    Beside,
    /// Into a folder of each replica's in this one.
    In(PathBuf),
    /// Nowhere: a full area takes no more until something is trimmed. Not for replicas that have SSD files.
    Nowhere,
}

/// How a cluster is to be started.
#[derive(Clone, Debug)]
pub struct Options {
    /// The folder that holds everything; made if need be.
    pub directory: PathBuf,
    /// Where to listen for clients; within the process alone where it is `None`.
    pub listen: Option<String>,
    /// How many replicas a new cluster has: 1 to 15. An existing one must have as many, where it is given.
    pub replicas: Option<u32>,
    /// Bytes that each replica's area may grow to.
    pub area_limit: u64,
    /// Bytes of a segment of a new replica's area: a multiple of 4096, at least [`MIN_SEGMENT_BYTES`].
    pub segment_bytes: u64,
    /// The device of every replica's area; the one that suits its file system where it is `None`.
    pub device: Option<DeviceKind>,
    /// Where older records go.
    pub ssd: SsdPlace,
    /// Percent of an area, 1 to 99, above which its oldest records move to SSD files.
    pub high_mark: u8,
    /// Bytes of memory in which each replica keeps records that were read.
    pub cache_bytes: u64,
    /// Bytes of memory for what clients keep beside records; 0 for none.
    pub aux_bytes: u64,
    /// MiB a second that are read of each replica's records to find what is damaged; 0 for none.
    pub scrub_mib_s: u32,
    /// The most numbers of a color in one epoch; lower than the largest possible only in tests.
    pub numbers_per_epoch: u32,
    /// How often it is taken down how far colors have come; more often than every 10 s only in tests.
    pub sample_every: Duration,
    /// Make up for what the metadata lacks from what the replicas know, in place of refusing it: for when its newest copy is
    /// lost. Colors whose names nobody knows are called `lost-` and their id.
    pub rebuild_metadata: bool,
}

impl Options {
    /// A cluster in `directory` with every other choice left to us.
    #[must_use]
    pub fn new(directory: impl Into<PathBuf>) -> Self {
        Self {
            directory: directory.into(),
            listen: None,
            replicas: None,
            area_limit: limits::AREA_LIMIT_BYTES,
            segment_bytes: limits::SEGMENT_BYTES,
            device: None,
            ssd: SsdPlace::default(),
            high_mark: flexlog_storage_pm::Options::default().high_mark,
            cache_bytes: limits::CACHE_BYTES,
            aux_bytes: limits::AUX_CACHE_BYTES,
            scrub_mib_s: limits::SCRUB_MIB_S,
            numbers_per_epoch: SeqNum::MAX_COUNT,
            sample_every: SAMPLE_EVERY,
            rebuild_metadata: false,
        }
    }
}

/// Why a cluster does not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The folder cannot be made.
    #[error("cannot make the folder {}: {source}. {}", path.display(), other_folder(source))]
    Folder {
        /// The folder.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },
    /// The address cannot be listened on.
    #[error(
        "cannot listen on {address}: {source}. {} Choose another with --listen",
        not_listening(source, "Is another cluster running there?")
    )]
    Listen {
        /// The address.
        address: String,
        /// What the system said.
        source: io::Error,
    },
    /// The certificates of this process cannot be used.
    #[cfg(feature = "quic")]
    #[error(transparent)]
    Credentials(#[from] flexlog_protocol::net::quic::CredentialsError),
    /// Something in the topology does not go with this process.
    #[error("{0}")]
    Topology(String),
    /// The topology file cannot be used.
    #[error(transparent)]
    TopologyFile(#[from] flexlog_tree_config::topology::TopologyError),
    /// The number of replicas is not possible, or not the one that the cluster has.
    #[error("{0}")]
    Replicas(String),
    /// An append would not fit into a segment, or an area cannot have such ones.
    #[error(
        "a segment of {0} bytes is not possible: it has a multiple of 4096 from {MIN_SEGMENT_BYTES} (8MiB) to 1GiB"
    )]
    Segment(u64),
    /// The metadata cannot be opened.
    #[error(transparent)]
    Metadata(#[from] flexlog_tree_config::embedded::OpenError),
    /// There are records, and no metadata.
    #[error(
        "{} is missing, but {} has records, and nobody else knows whose they are. Nothing was changed: put the newest copy of \
         {} back, or choose another folder. If there is none, start once with --rebuild-metadata",
        journal.display(), replica.display(), journal.parent().unwrap_or(journal).display()
    )]
    NoMetadata {
        /// The file that should be there.
        journal: PathBuf,
        /// The folder of a replica.
        replica: PathBuf,
    },
    /// The metadata is that of another cluster than a replica.
    #[error(
        "{metadata} is of cluster {found}, but {} has records of cluster {wanted}: one of them is another folder's, or the \
         metadata was lost and made anew. Nothing was changed: put the newest copy of the right one back",
        path.display()
    )]
    OtherMetadata {
        /// The metadata.
        metadata: String,
        /// Its cluster.
        found: ClusterId,
        /// The folder of a replica.
        path: PathBuf,
        /// The cluster that it is of.
        wanted: ClusterId,
    },
    /// The metadata knows less than the log of a replica.
    #[error(
        "{metadata} is an earlier copy, or another cluster's: {lacks} ({}). Nothing was started from it: put its newest copy \
         back, then start again. If it is the newest that is left, start once with --rebuild-metadata",
        path.display()
    )]
    MetadataBehind {
        /// The metadata.
        metadata: String,
        /// The folder of the replica.
        path: PathBuf,
        /// In words; the folder follows.
        lacks: String,
    },
    /// Another process knew more of the metadata that this one keeps.
    #[error("{0}")]
    Disputed(String),
    /// This process has made a new cluster, where there is one.
    #[error("{0}")]
    NewCluster(String),
    /// The metadata does not do what is asked.
    #[error(transparent)]
    Operation(#[from] OperationError),
    /// A replica's store cannot be opened.
    #[error(transparent)]
    Store(#[from] OpenError),
    /// What is known of the ages of records cannot be read.
    #[error(transparent)]
    Ages(#[from] AgesError),
    /// A replica cannot start from what its store holds.
    #[error("replica {replica} in {}: {source}", path.display())]
    Restore {
        /// The replica.
        replica: ReplicaId,
        /// Its folder.
        path: PathBuf,
        /// Why.
        source: RestoreError,
    },
    /// The shard cannot serve.
    #[error("the cluster in {} cannot serve: {why}", path.display())]
    Shard {
        /// The folder.
        path: PathBuf,
        /// Why.
        why: String,
    },
    /// The thread that the cluster was to run on cannot be started, or ended.
    #[error("the cluster's thread: {0}")]
    Thread(String),
}

fn other_folder(source: &io::Error) -> &'static str {
    match source.kind() {
        io::ErrorKind::AlreadyExists | io::ErrorKind::NotADirectory => "A file is in its place: choose another folder",
        io::ErrorKind::InvalidInput => "Write it in full, or choose another folder",
        _ => "Make its parent writable, or choose another folder",
    }
}

/// What to look at where an address cannot be listened on; `in_use`: where another process does.
pub(crate) fn not_listening<'a>(source: &io::Error, in_use: &'a str) -> &'a str {
    match source.kind() {
        io::ErrorKind::AddrInUse => in_use,
        io::ErrorKind::PermissionDenied => "Ports below 1024 are for the administrator.",
        _ => "Is it an address of this machine?",
    }
}

/// A cluster that serves.
#[derive(Clone, Debug)]
pub struct Ready {
    /// Where it listens, if it does.
    pub address: Option<SocketAddr>,
    /// Connects to it within the process.
    pub connector: Connector,
    /// What the replicas' devices are and promise.
    pub devices: Vec<String>,
}

/// Runs a cluster until `stopped` is done. Calls `ready` once it serves.
///
/// # Errors
/// [`StartError`], before `ready` was called.
pub async fn run(
    options: Options,
    ready: impl FnOnce(Ready),
    stopped: impl Future<Output = ()>,
) -> Result<(), StartError> {
    let made = RefCell::default();
    let served = LocalSet::new().run_until(serve(options, &made, ready, stopped)).await;
    // Nobody uses the files any more.
    if served.is_err() {
        made.take().undo(true);
    }
    served
}

async fn serve(
    options: Options,
    made: &RefCell<Made>,
    ready: impl FnOnce(Ready),
    stopped: impl Future<Output = ()>,
) -> Result<(), StartError> {
    let directory = options.directory.clone();
    // The address is taken first: what is wrong with it shows before the stores are read.
    let listener = match &options.listen {
        Some(address) => Some(Transport::Tcp.listen(address).await?),
        None => None,
    };
    let address = listener.as_ref().and_then(Listener::local_addr);
    let opened = open(&options, made).await?;
    let devices = opened.engine.shards();
    let devices = devices.into_iter().flat_map(|shard| shard.replicas).map(|replica| replica.device);
    // One that did not open has none.
    let devices = devices.filter(|device| !device.is_empty()).collect();
    let cluster = opened.cluster;
    let server = Server::start(opened);
    server.take_seat();
    server.serves().await.map_err(|why| StartError::Shard { path: directory.clone(), why })?;

    let hello = Hello { version: wire::VERSION, cluster, role: Role::Node };
    let (connector, in_process) = in_process::listen(directory.display().to_string(), hello);
    spawn_local(std::rc::Rc::clone(&server).listen_in_process(in_process));
    if let Some(listener) = listener {
        spawn_local(std::rc::Rc::clone(&server).listen(listener));
    }
    ready(Ready { address, connector, devices });
    stopped.await;
    server.stop().await;
    Ok(())
}

async fn open(options: &Options, made: &RefCell<Made>) -> Result<Parts, StartError> {
    if !is_segment(options.segment_bytes) {
        return Err(StartError::Segment(options.segment_bytes));
    }
    let directory = &options.directory;
    let kept = directory.join("metadata");
    let journal = kept.join("journal");
    let no_metadata = |replica| StartError::NoMetadata { journal: journal.clone(), replica };
    if made::is_gone(&journal) && !options.rebuild_metadata {
        some_replica(directory).map(no_metadata).map_or(Ok(()), Err)?;
    }
    made.borrow_mut().folder(directory)?;
    let new = [&kept, &journal].into_iter().find(|path| made::is_gone(path)).cloned();
    let metadata: Arc<dyn Metadata> = Arc::new(EmbeddedMetadata::open(&kept)?);
    let cluster = match operations::cluster(&*metadata).await? {
        Some(cluster) => {
            // Not a first start: whatever becomes of this one, all stays.
            made.take();
            cluster
        }
        None if options.rebuild_metadata && some_replica(directory).is_some() => {
            let (cluster, layout) = found_cluster(directory);
            operations::create_cluster(&*metadata, cluster, &layout).await?
        }
        None => {
            some_replica(directory).map(no_metadata).map_or(Ok(()), Err)?;
            let replicas = options.replicas.unwrap_or(DEFAULT_REPLICAS);
            let files = files(options, replicas).into_iter().filter(|path| made::is_gone(path));
            made.borrow_mut().take_in(new.into_iter().chain(files));
            if !(1..=flexlog_tree_config::record::MAX_VIEW_MEMBERS as u32).contains(&replicas) {
                let most = flexlog_tree_config::record::MAX_VIEW_MEMBERS;
                return Err(StartError::Replicas(format!("a cluster has 1 to {most} replicas, not {replicas}")));
            }
            if is_cleaned(directory) {
                tracing::warn!(
                    "{} has no cluster: a new, empty one is made. If there was one, it is gone",
                    directory.display()
                );
            }
            let layout = Layout::single(replicas, replicas.min(2));
            operations::create_cluster(&*metadata, ClusterId(Uuid::new_v4()), &layout).await?
        }
    };
    let shard = operations::shard(&*metadata, SHARD).await?;
    let known = operations::tree(&*metadata).await?.replicas;
    let count = known.len();
    if let Some(asked) = options.replicas.filter(|asked| *asked as usize != count) {
        return Err(StartError::Replicas(format!(
            "the cluster in {} has {count} replicas, not {asked}: leave --replicas away, or choose another folder",
            directory.display()
        )));
    }
    let fenced = Arc::new(Notify::new());
    let here = replicas(directory, &*metadata, known, &cluster, &shard).await?;
    let in_view = here.iter().filter(|(replica, _)| shard.view.members.contains(replica)).count();
    let homes = LocalReplicas { cluster: cluster.id, shard: SHARD, members: count, here };
    let storing = StorageOptions {
        area_limit: options.area_limit,
        segment_bytes: options.segment_bytes,
        device: options.device,
        ssd: options.ssd.clone(),
        high_mark: options.high_mark,
        cache_bytes: options.cache_bytes,
        scrub_mib_s: options.scrub_mib_s,
        rebuild_metadata: options.rebuild_metadata,
    };
    let OpenedMembers { members, damaged } = open_members(&storing, &*metadata, homes, &fenced).await?;
    let unopened = without(directory, &shard, &members, damaged)?;
    let tree = operations::tree(&*metadata).await?;
    let place = PositionConfig {
        position: shard.leaf,
        parent: None,
        children: Vec::new(),
        shards: ShardConfig::by(&tree, shard.leaf),
        // One process has them all: none is lost alone, but for one whose folder is gone. Then the view is to change.
        replica_timeout: if in_view == count { u64::MAX } else { limits::REPLICA_TIMEOUT_MICROS },
        numbers_per_epoch: options.numbers_per_epoch,
    };
    let mut engine = Engine::new(members, Some(place)).with_unopened(unopened);
    let bounds = operations::retentions(&*metadata).await?;
    let bounds = bounds.into_iter().map(|record| (record.color, record.retention)).collect();
    let keeper = Keeper::open(&directory.join("retention.json"), cluster.id, bounds, &mut engine)?;
    let part = CandidateConfig {
        uuid: Uuid::new_v4(),
        address: String::new(),
        is_first: true,
        is_alone: true,
        detect_micros: DEFAULT_DETECT_MS * 1000,
    };
    Ok(Parts {
        engine,
        keeper,
        sample_every: options.sample_every,
        auxiliary_bytes: options.aux_bytes,
        tree,
        metadata,
        kept: None,
        cluster: cluster.id,
        name: "root".to_owned(),
        directory: directory.display().to_string(),
        seat: Some(PositionHolder::new(shard.leaf, part, None)),
        replica: None,
        standbys: BTreeMap::new(),
        from: None,
        links: None,
        transport: Transport::Tcp,
        fenced,
    })
}

/// The cluster that the folders of replicas are of, as far as they say.
fn found_cluster(directory: &Path) -> (ClusterId, Layout) {
    let found = made::replicas(directory);
    let members: Vec<ReplicaId> = found.iter().map(|(_, owner)| owner.replica).collect();
    let count = members.len() as u32;
    let mut layout = Layout::single(count, count.min(2));
    layout.replicas.iter_mut().zip(&members).for_each(|(record, replica)| record.replica = *replica);
    layout.shards.iter_mut().for_each(|record| record.view = ShardRecord::first_view(members.clone()));
    (found.first().map(|(_, owner)| owner.cluster).unwrap_or_default(), layout)
}

/// What a cluster keeps beside its metadata.
fn files(options: &Options, replicas: u32) -> Vec<PathBuf> {
    let mut files = vec![options.directory.join("retention.json")];
    for replica in (1..=replicas).map(|replica| format!("replica-{replica}")) {
        files.push(options.directory.join(&replica));
        if let SsdPlace::In(folder) = &options.ssd {
            files.push(folder.join(replica));
        }
    }
    files
}

/// Looks whether the metadata is that of the replicas, before anything is written.
fn check_cluster(
    metadata: &dyn Metadata,
    cluster: ClusterId,
    replicas: &[(ReplicaId, PathBuf)],
) -> Result<(), StartError> {
    for (_, path) in replicas {
        if let Ok(Some(owner)) = inspect::owner_of(path)
            && owner.cluster != cluster
        {
            let (metadata, path, wanted) = (metadata.describe(), path.clone(), owner.cluster);
            return Err(StartError::OtherMetadata { metadata, found: cluster, path, wanted });
        }
    }
    Ok(())
}

/// What people are told of replicas whose stores did not open. The cluster starts without them, as long as there are others
/// enough for a view, one of the last one among them: each of these has all that was acknowledged.
fn without(
    directory: &Path,
    shard: &ShardRecord,
    members: &[Member],
    mut damaged: Vec<Damaged>,
) -> Result<Vec<ReplicaStatus>, StartError> {
    if damaged.is_empty() {
        return Ok(Vec::new());
    }
    let is_known = members.iter().any(|member| shard.view.members.contains(&member.id()));
    if members.len() < shard.min_view as usize || !is_known {
        if damaged.len() == 1 {
            return Err(damaged.swap_remove(0).error);
        }
        let each = damaged.iter().map(|Damaged { replica, error, .. }| format!("replica {replica}: {error}"));
        let why = format!("too few of its replicas are whole. {}", each.collect::<Vec<_>>().join(". "));
        return Err(StartError::Shard { path: directory.to_owned(), why });
    }
    let status = |Damaged { replica, path, error }: Damaged| {
        let path = path.display().to_string();
        tracing::error!(%replica, %error, "the cluster starts without this replica");
        ReplicaStatus { replica, path, state: format!("left out: {error}"), ..ReplicaStatus::default() }
    };
    Ok(damaged.into_iter().map(status).collect())
}

/// The replicas and their folders. Where a folder is gone that was there, another replica takes the place, under a number of
/// its own from `next` on, and copies its data from the others.
async fn replicas(
    directory: &Path,
    metadata: &dyn Metadata,
    known: Vec<ReplicaRecord>,
    ClusterRecord { id: cluster, next_replica: next, .. }: &ClusterRecord,
    shard: &ShardRecord,
) -> Result<Vec<(ReplicaId, PathBuf)>, StartError> {
    let folder = |replica: ReplicaId| directory.join(format!("replica-{replica}"));
    let present: Vec<_> = known.iter().map(|record| (record.replica, folder(record.replica))).collect();
    check_cluster(metadata, *cluster, &present)?;
    // A link to a disk that is not mounted is there.
    let is_lost = |record: &&ReplicaRecord| record.store != StoreState::Fresh && made::is_gone(&folder(record.replica));
    let lost: Vec<ReplicaId> = known.iter().filter(is_lost).map(|record| record.replica).collect();
    let mut here: Vec<ReplicaId> = known.iter().map(|record| record.replica).filter(|id| !lost.contains(id)).collect();
    if !shard.view.members.iter().any(|member| here.contains(member)) {
        let why =
            format!("the folders of all its replicas are gone, such as {}", folder(shard.view.members[0]).display());
        return Err(StartError::Shard { path: directory.to_owned(), why });
    }
    for (old, new) in lost.into_iter().zip((next.0..).map(ReplicaId)) {
        operations::replace_replica(metadata, old, new, Vec::new()).await?;
        tracing::warn!(
            "the folder {} is gone: replica {new} takes the place of replica {old}, and copies its data from the others",
            folder(old).display()
        );
        here.push(new);
    }
    Ok(here.into_iter().map(|replica| (replica, folder(replica))).collect())
}

/// A cluster on a thread of its own, for programs that have it in their own process, and for tests.
pub struct Embedded {
    ready: Ready,
    stop: Option<tokio::sync::oneshot::Sender<()>>,
    thread: Option<thread::JoinHandle<Result<(), StartError>>>,
}

impl Embedded {
    /// Starts the cluster, and returns once it serves.
    ///
    /// # Errors
    /// [`StartError`].
    pub fn start(options: Options) -> Result<Self, StartError> {
        let (stop, stopped) = tokio::sync::oneshot::channel();
        let (told, ready) = std::sync::mpsc::channel();
        let body = move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .map_err(|error| StartError::Thread(error.to_string()))?;
            let stopped = async {
                // An `Embedded` that was dropped has stopped too.
                let _ = stopped.await;
            };
            let on_ready = move |ready| {
                // Whoever started it waits for this.
                let _ = told.send(ready);
            };
            runtime.block_on(run(options, on_ready, stopped))
        };
        let thread = thread::Builder::new()
            .name("flexlog".to_owned())
            .spawn(body)
            .map_err(|error| StartError::Thread(error.to_string()))?;
        match ready.recv() {
            Ok(ready) => Ok(Self { ready, stop: Some(stop), thread: Some(thread) }),
            Err(_) => match thread.join() {
                Ok(Err(error)) => Err(error),
                _ => Err(StartError::Thread("it ended before it was ready".to_owned())),
            },
        }
    }

    /// What there is to know of a cluster that serves.
    #[must_use]
    pub fn ready(&self) -> &Ready {
        &self.ready
    }

    /// Stops it, and waits until its files are closed.
    pub fn stop(mut self) {
        self.end();
    }

    fn end(&mut self) {
        if let Some(stop) = self.stop.take() {
            // It may have ended by itself.
            let _ = stop.send(());
        }
        if let Some(thread) = self.thread.take()
            && let Ok(Err(error)) = thread.join()
        {
            tracing::error!(%error, "the cluster ended");
        }
    }
}

impl Drop for Embedded {
    fn drop(&mut self) {
        self.end();
    }
}
