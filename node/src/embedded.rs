//! A cluster in one process: opening what is in a folder, in the order that keeps it safe, and serving it.
//!
//! The order: lock and read the metadata; open each replica's store in the two steps that keep its identity, see
//! [`flexlog_tree_config::identity`]; recover the stores, all at once; claim the position, which takes a fresh epoch; seal
//! the members and recover the shard. Only then is anything served.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::{fs, thread};

use flexlog_engine::standby::CandidateConfig;
use flexlog_protocol::net::in_process::{self, Connector};
use flexlog_protocol::{ClusterId, ReplicaId, ShardId, limits};
use flexlog_storage_pm::{Owner, inspect};
use flexlog_tree_config::operations::{self, Layout};
use flexlog_tree_config::record::{ClusterRecord, MAX_VIEW_MEMBERS, ReplicaRecord, ShardRecord, StoreState};
use flexlog_tree_config::topology::{DEFAULT_DETECT_MS, is_segment};
use flexlog_tree_config::{Embedded as EmbeddedMetadata, Metadata};
use tokio::sync::{Notify, oneshot};
use tokio::task::spawn_local;
use uuid::Uuid;

pub use crate::error::StartError;
pub use crate::options::{MIN_SEGMENT_BYTES, Options, SsdPlace};
pub use crate::retention::file::ReadError as AgesError;
use crate::rollback::{Rollback, is_missing};
use crate::server::{Candidacy, Opened, Server, bounds_of};
use crate::start;
use crate::stores::{self, Damaged, LocalReplicas, Stores, is_cleaned, replica_folder};
use crate::transport::Transport;

/// The replicas of a new cluster unless told otherwise.
pub const DEFAULT_REPLICAS: u32 = 3;
/// The one shard of an embedded cluster.
const SHARD: ShardId = ShardId(1);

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
    let (mut rollback, serves) = (Rollback::default(), Notify::new());
    let ready = |server: &Rc<Server>, address| {
        let (connector, listener) = in_process::listen(options.directory.display().to_string(), server.hello());
        spawn_local(Rc::clone(server).listen_in_process(listener));
        ready(Ready { address, connector, devices: server.devices() });
        serves.notify_one();
    };
    // The start waits for no other process, so it is never cut short.
    let stopped = async {
        serves.notified().await;
        stopped.await;
    };
    let ended = start::run(&options, &Transport::Tcp, open(&options, &mut rollback), ready, stopped).await;
    ended.inspect_err(|_| rollback.undo(true))
}

async fn open(options: &Options, rollback: &mut Rollback) -> Result<Opened, StartError> {
    if !is_segment(options.segment_bytes) {
        return Err(StartError::Segment(options.segment_bytes));
    }
    let directory = &options.directory;
    let (metadata, cluster) = open_metadata(options, rollback).await?;
    let shard = operations::shard(&*metadata, SHARD).await?;
    let known = operations::tree(&*metadata).await?.replicas;
    let count = known.len();
    if let Some(asked) = options.replicas.filter(|asked| *asked as usize != count) {
        return Err(StartError::Replicas(format!(
            "the cluster in {} has {count} replicas, not {asked}: leave --replicas away, or choose another folder",
            directory.display()
        )));
    }
    let here = replicas(directory, &*metadata, known, &cluster, &shard).await?;
    let in_view = here.iter().filter(|(replica, _)| shard.view.members.contains(replica)).count();
    let local = LocalReplicas { cluster: cluster.id, shard: SHARD, members: count, here };
    let mut stores = stores::open(options, &*metadata, local).await?;
    check_enough(directory, &shard, &mut stores)?;
    let (uuid, detect_micros) = (Uuid::new_v4(), DEFAULT_DETECT_MS * 1000);
    let candidacy = Candidacy {
        position: shard.leaf,
        candidate: CandidateConfig { uuid, address: String::new(), is_first: true, is_alone: true, detect_micros },
        // One process has them all: none is lost alone, but for one whose folder is gone. Then the view is to change.
        replica_timeout: if in_view == count { u64::MAX } else { limits::REPLICA_TIMEOUT_MICROS },
        linger_micros: 0,
    };
    Ok(Opened {
        name: "root".to_owned(),
        cluster: cluster.id,
        tree: operations::tree(&*metadata).await?,
        bounds: bounds_of(&*metadata, Some(SHARD)).await?,
        metadata,
        stores,
        candidacy: Some(candidacy),
        peers: None,
    })
}

/// Opens the metadata and its cluster, which is created where there is none.
async fn open_metadata(
    options: &Options,
    rollback: &mut Rollback,
) -> Result<(Arc<dyn Metadata>, ClusterRecord), StartError> {
    let directory = &options.directory;
    let folder = directory.join("metadata");
    let journal = folder.join("journal");
    let refuse_records = || match stored_replicas(directory).into_iter().next() {
        Some((replica, _)) => Err(StartError::NoMetadata { journal: journal.clone(), replica }),
        None => Ok(()),
    };
    if is_missing(&journal) && !options.rebuild_metadata {
        refuse_records()?;
    }
    rollback.create_folder(directory)?;
    let new = [&folder, &journal].into_iter().find(|path| is_missing(path)).cloned();
    let metadata: Arc<dyn Metadata> = Arc::new(EmbeddedMetadata::open(&folder)?);
    if let Some(cluster) = operations::cluster(&*metadata).await? {
        // Not a first start: whatever becomes of this one, all stays.
        *rollback = Rollback::default();
        return Ok((metadata, cluster));
    }
    let (id, layout) = match rebuilt_layout(directory).filter(|_| options.rebuild_metadata) {
        Some(rebuilt) => rebuilt,
        None => {
            refuse_records()?;
            let replicas = options.replicas.unwrap_or(DEFAULT_REPLICAS);
            rollback.add(new.into_iter().chain(files(options, replicas).into_iter().filter(|path| is_missing(path))));
            if !(1..=MAX_VIEW_MEMBERS as u32).contains(&replicas) {
                let why = format!("a cluster has 1 to {MAX_VIEW_MEMBERS} replicas, not {replicas}");
                return Err(StartError::Replicas(why));
            }
            if is_cleaned(directory) {
                let directory = directory.display();
                tracing::warn!("{directory} has no cluster: a new, empty one is made. If there was one, it is gone");
            }
            (ClusterId(Uuid::new_v4()), Layout::single(replicas, replicas.min(2)))
        }
    };
    let cluster = operations::create_cluster(&*metadata, id, &layout).await?;
    Ok((metadata, cluster))
}

/// The folders of replicas that have a store, and their owners.
fn stored_replicas(directory: &Path) -> Vec<(PathBuf, Owner)> {
    let paths = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    let replica = |path: PathBuf| {
        let is_named = path.file_name()?.to_str()?.starts_with("replica-");
        let owner = is_named.then(|| inspect::owner_of(&path).ok().flatten())??;
        Some((path, owner))
    };
    let mut found: Vec<_> = paths.filter_map(replica).collect();
    found.sort_by_key(|(_, owner)| owner.replica);
    found
}

/// The cluster as far as the folders of its replicas describe it; `None` without any.
fn rebuilt_layout(directory: &Path) -> Option<(ClusterId, Layout)> {
    let found = stored_replicas(directory);
    let cluster = found.first()?.1.cluster;
    let members: Vec<ReplicaId> = found.iter().map(|(_, owner)| owner.replica).collect();
    let count = members.len() as u32;
    let mut layout = Layout::single(count, count.min(2));
    layout.replicas.iter_mut().zip(&members).for_each(|(record, replica)| record.replica = *replica);
    layout.shards.iter_mut().for_each(|record| record.view = ShardRecord::first_view(members.clone()));
    Some((cluster, layout))
}

/// What a cluster stores beside its metadata.
fn files(options: &Options, replicas: u32) -> Vec<PathBuf> {
    let mut files = vec![options.retention_file()];
    for replica in (1..=replicas).map(ReplicaId) {
        files.push(replica_folder(&options.directory, replica));
        if let SsdPlace::In(folder) = &options.ssd {
            files.push(replica_folder(folder, replica));
        }
    }
    files
}

/// The cluster starts without its damaged replicas as long as the others are enough for a view, and one of them is in the last
/// view: each of those has all that was acknowledged.
fn check_enough(directory: &Path, shard: &ShardRecord, stores: &mut Stores) -> Result<(), StartError> {
    let Stores { members, damaged, .. } = stores;
    let has_all = members.iter().any(|member| shard.view.members.contains(&member.id()));
    if damaged.is_empty() || (members.len() >= shard.min_view as usize && has_all) {
        for Damaged { replica, error, .. } in damaged {
            tracing::error!(%replica, %error, "the cluster starts without this replica");
        }
        return Ok(());
    }
    if damaged.len() == 1 {
        return Err(damaged.swap_remove(0).error);
    }
    let each = damaged.iter().map(|Damaged { replica, error, .. }| format!("replica {replica}: {error}"));
    let why = format!("too few of its replicas are whole. {}", each.collect::<Vec<_>>().join(". "));
    Err(StartError::Shard { path: directory.to_owned(), why })
}

/// The replicas and their folders. A replica whose folder is lost is replaced by one with a new number, which copies its data
/// from the others.
async fn replicas(
    directory: &Path,
    metadata: &dyn Metadata,
    known: Vec<ReplicaRecord>,
    cluster: &ClusterRecord,
    shard: &ShardRecord,
) -> Result<Vec<(ReplicaId, PathBuf)>, StartError> {
    let folder = |replica| replica_folder(directory, replica);
    let (mut here, mut lost) = (Vec::new(), Vec::new());
    for record in known {
        let path = folder(record.replica);
        // Before anything is written: is the metadata that of these replicas?
        if let Ok(Some(Owner { cluster: wanted, .. })) = inspect::owner_of(&path)
            && wanted != cluster.id
        {
            return Err(StartError::OtherMetadata { metadata: metadata.describe(), found: cluster.id, path, wanted });
        }
        // A link to a disk that is not mounted is not missing.
        let is_lost = record.store != StoreState::Fresh && is_missing(&path);
        if is_lost { &mut lost } else { &mut here }.push(record.replica);
    }
    if !shard.view.members.iter().any(|member| here.contains(member)) {
        let why =
            format!("the folders of all its replicas are gone, such as {}", folder(shard.view.members[0]).display());
        return Err(StartError::Shard { path: directory.to_owned(), why });
    }
    for (old, new) in lost.into_iter().zip((cluster.next_replica.0..).map(ReplicaId)) {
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
    stop: Option<oneshot::Sender<()>>,
    thread: Option<thread::JoinHandle<Result<(), StartError>>>,
}

impl Embedded {
    /// Starts the cluster, and returns once it serves.
    ///
    /// # Errors
    /// [`StartError`].
    pub fn start(options: Options) -> Result<Self, StartError> {
        let (stop, stopped) = oneshot::channel();
        let (announce, ready) = std::sync::mpsc::channel();
        let failed = |error: std::io::Error| StartError::Thread(error.to_string());
        let body = move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(failed)?;
            // The caller waits for `Ready`; and an `Embedded` that was dropped has stopped too.
            runtime.block_on(run(options, move |ready| _ = announce.send(ready), async { _ = stopped.await }))
        };
        let thread = thread::Builder::new().name("flexlog".to_owned()).spawn(body).map_err(failed)?;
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
    pub fn stop(self) {
        drop(self);
    }
}

impl Drop for Embedded {
    fn drop(&mut self) {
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
