//! The single-process cluster: all shards of one data folder, each served by its own thread. It is what `flexlog up`
//! runs, and what a program embeds with [`Embedded`]. (It is unrelated to the embedded metadata store of
//! `flexlog_tree_config`.)
//!
//! The folder is opened first (`embedded/folder.rs`). Then each shard's thread claims its position, which takes a fresh
//! epoch, seals the members and recovers the shard. Only then are clients served. The first shard runs on the calling
//! thread, with the root and the listener; `server/siblings.rs` describes how the threads cooperate.

mod builder;
mod folder;
mod lost;
mod security;
#[doc(hidden)]
pub mod up;

use std::cell::Cell;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::thread;

use flexlog_admin::control::Control;
use flexlog_client::{Client, StatusError};
use flexlog_engine::standby::CandidateConfig;
use flexlog_net::in_process::{self, Connector};
use flexlog_protocol::{ClusterId, ShardId, limits};
use flexlog_tree_config::operations::{self, OperationError};
use flexlog_tree_config::topology::DEFAULT_DETECT_MS;
use flexlog_tree_config::{Key, Metadata};
use futures::future::LocalBoxFuture;
use tokio::sync::oneshot;
use tokio::task::spawn_local;
use uuid::Uuid;

pub use self::builder::Builder;
use self::folder::Folder;
use self::security::Security;
use crate::access::Access;
use crate::access::caller::Credential;
use crate::context::Context;
pub use crate::error::StartError;
use crate::logging;
use crate::metrics::Monitoring;
use crate::options::{FIRST_SHARD, Options};
pub use crate::options::{MIN_SEGMENT_BYTES, SsdPlace};
use crate::rollback::Rollback;
use crate::server::{self, Candidacy, Mode, Opened, Server, Siblings, settings_of};
use crate::start;
use crate::stores::Stores;
use crate::threads::Threads;
use crate::transport::Transport;

/// The default number of replicas of each shard in a new cluster.
pub const DEFAULT_REPLICAS: u32 = 3;

/// The addresses and properties of a cluster that has started serving.
#[derive(Clone, Debug)]
pub struct Ready {
    /// The address that it listens on, if any.
    pub address: Option<SocketAddr>,
    /// A connector for clients in the same process.
    pub connector: Connector,
    /// A description of each replica's device and its durability guarantee.
    pub devices: Vec<String>,
    /// The number of shards.
    pub shards: u32,
}

/// Finalizes the upgraded cluster of `client`, like `flexlog cluster finalize`: it uses the newest formats from now on,
/// and cannot be rolled back to a release that lacks them. A new cluster is already finalized.
///
/// # Errors
/// The client lacks the role `admin` on all colors, or the metadata cannot be written.
pub async fn finalize(client: &Client) -> Result<(), StatusError> {
    client.operate(Control::Finalize.encode()).await.map(drop)
}

/// Neither generic nor `async`, so that the server is compiled once, in this crate, and not again in each caller.
fn run_boxed<'a>(
    options: Options,
    context: Context,
    security: Security,
    ready: Box<dyn FnOnce(Ready) + 'a>,
    stopped: LocalBoxFuture<'a, ()>,
) -> LocalBoxFuture<'a, Result<(), StartError>> {
    Box::pin(serve(options, context, security, ready, stopped))
}

async fn serve(
    options: Options,
    context: Context,
    security: Security,
    ready: impl FnOnce(Ready),
    stopped: impl Future<Output = ()>,
) -> Result<(), StartError> {
    let mut rollback = Rollback::default();
    let mut threads = Threads::new(limits::MAX_LOCAL_SHARDS as usize);
    let (opened, further) = oneshot::channel();
    let (serves, first_ready) = oneshot::channel();
    let has_served = Cell::new(false);
    let mut supervised = Ok(());
    let open = async {
        let start = security::Start::new(&security, &options);
        start.check()?;
        let folder = folder::open(&options, &context, &mut rollback).await?;
        let access = start.open(&*folder.metadata, &mut rollback).await?;
        let mut shards = shards(folder, &access).await?.into_iter();
        let first = shards.next().ok_or(OperationError::Missing(Key::Shard(FIRST_SHARD)))?;
        // Both receivers live as long as the start.
        let _ = opened.send(shards.collect());
        first.open(security.transport.clone()).await
    };
    let first_serves = |server: &Rc<Server>, address| {
        has_served.set(true);
        let (connector, listener) = in_process::listen(options.directory.display().to_string(), server.hello());
        // In-process clients get no rights of their own: a gateway in this process acts for other callers.
        spawn_local(Rc::clone(server).listen_in_process(listener, Credential::Nothing));
        spawn_local(security.transport.clone().watch_certificates());
        let _ = serves.send(Ready { address, connector, devices: server.devices(), shards: 1 });
    };
    // The start waits for no other process, so only a failure interrupts it.
    let stopped = async {
        supervised = supervise(&options, &context, &mut threads, further, first_ready, ready, stopped).await;
        threads.stop();
    };
    let ended = start::run(&options, &context, &security.transport, async |_| open.await, first_serves, stopped).await;
    let ended = ended.and(supervised).and(threads.join().await);
    if ended.is_err() && !has_served.get() {
        rollback.undo(true);
    }
    ended
}

/// Starts a thread for each of the `further` shards, calls `ready` when all shards serve, and waits until `stopped`
/// completes or a shard fails.
async fn supervise(
    options: &Options,
    context: &Context,
    threads: &mut Threads<Vec<String>>,
    further: oneshot::Receiver<Vec<Shard>>,
    first: oneshot::Receiver<Ready>,
    ready: impl FnOnce(Ready),
    stopped: impl Future<Output = ()>,
) -> Result<(), StartError> {
    // If the start fails it drops the sender, reports the error itself, and drops this future.
    let Ok(further) = further.await else { return std::future::pending().await };
    let count = further.len() as u32;
    let mut devices = Vec::new();
    for shard in further {
        let options = Options { listen: None, ..options.clone() };
        let context = context.clone();
        threads.spawn(format!("shard-{}", shard.id), async move |thread| {
            let serves = |server: &Rc<Server>, _| thread.ready(server.devices());
            start::run(
                &options,
                &context,
                &Transport::Tcp,
                async |_| shard.open(Transport::Tcp).await,
                serves,
                thread.stopped(),
            )
            .await
        })?;
    }
    for _ in 0..count {
        devices.extend(threads.next_ready().await?);
    }
    let serve = async {
        let Ok(first) = first.await else { return std::future::pending().await };
        ready(Ready { devices: [first.devices, devices].concat(), shards: 1 + count, ..first });
        stopped.await;
    };
    tokio::select! {
        () = serve => Ok(()),
        failed = threads.next_ready(), if count > 0 => failed.map(drop),
    }
}

/// The resources of a shard, to be moved to its thread.
struct Shard {
    id: ShardId,
    cluster: ClusterId,
    metadata: Arc<dyn Metadata>,
    access: Arc<Access>,
    stores: Stores,
    /// `None` if this is the only shard.
    siblings: Option<Siblings>,
}

/// The shards of a folder, in order.
async fn shards(Folder { metadata, cluster, stores }: Folder, access: &Arc<Access>) -> Result<Vec<Shard>, StartError> {
    let mut siblings = Siblings::of(cluster, &operations::tree(&*metadata).await?).into_iter();
    let are_several = stores.len() > 1;
    let shard = |(id, stores)| Shard {
        id,
        cluster,
        metadata: Arc::clone(&metadata),
        access: Arc::clone(access),
        stores,
        siblings: siblings.next().filter(|_| are_several),
    };
    Ok(stores.into_iter().map(shard).collect())
}

impl Shard {
    /// Reads the state that the shard's server starts from. Must run on the shard's thread.
    async fn open(self, transport: Transport) -> Result<Opened, StartError> {
        let Self { id, cluster, metadata, access, stores, siblings } = self;
        // Read the revision first: the watch delivers every change after it.
        let revision = server::revision(&*metadata).await.map_err(OperationError::Read)?;
        let tree = operations::tree(&*metadata).await?;
        let shard = operations::shard(&*metadata, id).await?;
        let is_view_complete = tree.replicas_of(id).all(|record| shard.view.members.contains(&record.replica));
        let uuid = Uuid::new_v4();
        let detect_micros = DEFAULT_DETECT_MS * 1000;
        let candidacy = Candidacy {
            position: shard.leaf,
            candidate: CandidateConfig { uuid, address: String::new(), is_first: true, is_alone: true, detect_micros },
            // Replicas in one process fail together, so they need no timeout, except to drop a replica whose folder was
            // lost from the view.
            replica_timeout: if is_view_complete { u64::MAX } else { limits::REPLICA_TIMEOUT_MICROS },
            linger_micros: 0,
            has_stale_file: false,
            standbys: Vec::new(),
        };
        Ok(Opened {
            name: operations::position(&*metadata, shard.leaf).await?.name,
            cluster,
            settings: settings_of(&*metadata, Some(id)).await?,
            deleted: operations::tombstones(&*metadata).await?,
            mode: match siblings {
                Some(siblings) => {
                    Mode::UpShard { peers: siblings.peers(shard.leaf, &tree, revision, &stores), siblings, transport }
                }
                None => Mode::Up { transport },
            },
            tree,
            metadata,
            access,
            stores,
            candidacy: Some(candidacy),
        })
    }
}

/// A single-process cluster on a background thread, for programs that embed the log and for tests. Dropping it stops
/// the cluster.
pub struct Embedded {
    ready: Ready,
    monitoring: Monitoring,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<thread::JoinHandle<Result<(), StartError>>>,
}

impl Embedded {
    /// The default settings for a cluster in `directory`, which is created if it does not exist.
    pub fn builder(directory: impl Into<PathBuf>) -> Builder {
        up::builder(Options::new(directory))
    }

    fn spawn(builder: Builder) -> Result<Self, StartError> {
        let monitoring = builder.monitoring();
        let (stop, stopped) = oneshot::channel();
        let (announce, ready) = std::sync::mpsc::channel();
        let failed = |error: std::io::Error| StartError::Thread(error.to_string());
        let body = move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(failed)?;
            // Both results can be ignored: the caller waits for `Ready`, and dropping the `Embedded` also means stop.
            runtime.block_on(builder.run(move |ready| _ = announce.send(ready), async { _ = stopped.await }))
        };
        let thread = thread::Builder::new().name("flexlog".to_owned()).spawn(body).map_err(failed)?;
        match ready.recv() {
            Ok(ready) => Ok(Self { ready, monitoring, stop: Some(stop), thread: Some(thread) }),
            Err(_) => match thread.join() {
                Ok(Err(error)) => Err(error),
                _ => Err(StartError::Thread("it ended before it was ready".to_owned())),
            },
        }
    }

    /// The cluster's address, connector and properties.
    #[must_use]
    pub fn ready(&self) -> &Ready {
        &self.ready
    }

    /// The readiness and the metrics of this cluster.
    #[must_use]
    pub fn monitoring(&self) -> Monitoring {
        self.monitoring.clone()
    }

    /// Stops the cluster, and waits until its files are closed.
    pub fn stop(self) {
        drop(self);
    }
}

impl Drop for Embedded {
    fn drop(&mut self) {
        if let Some(stop) = self.stop.take() {
            // The cluster may have stopped already.
            let _ = stop.send(());
        }
        if let Some(thread) = self.thread.take()
            && let Ok(Err(error)) = thread.join()
        {
            logging::error!(%error, "the embedded cluster stopped with an error");
        }
    }
}
