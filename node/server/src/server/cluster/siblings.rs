//! The other shards of a single-process cluster, each with a server on its own thread.
//!
//! The first shard's thread accepts all connections. If a connection's first request binds it to another shard
//! ([`Request::Bind`]), its socket moves to that shard's thread, so that no other thread is involved in its appends. On
//! any other connection, requests for other shards are relayed (`relay.rs`). The threads share only the metadata;
//! everything else passes through each thread's queue (`handover.rs`).

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use flexlog_net::{ClientConnection, ConnectError, in_process};
use flexlog_protocol::api::{Hello, Request, Role, Status};
use flexlog_protocol::{ClusterId, Position, ShardId};
use flexlog_tree_config::Revision;
use flexlog_tree_config::operations::Tree;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};
use uuid::Uuid;

use super::handover::{Directory, Handoff};
use super::peers::Peers;
use crate::links::{Dial, Links, Peer};
use crate::server::clients::access::Origin;
use crate::server::hello;
use crate::stores::Stores;

/// Timeout for collecting the other threads' statuses.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// The name of a shard's server, in the directory and in messages.
pub(crate) fn thread_name(shard: ShardId) -> String {
    format!("the thread of shard {shard}")
}

/// One shard's queue, and the directory of the queues of all shards.
pub(crate) struct Siblings {
    own: ShardId,
    hello: Hello,
    /// Kept outside the directory, so that routing a request takes no lock.
    shards: BTreeSet<ShardId>,
    directory: Arc<Directory>,
    /// Registered before any server starts, so that none finds another missing.
    handoffs: Cell<Option<mpsc::Receiver<Handoff>>>,
}

impl Siblings {
    /// One instance for each shard of the tree, in the tree's order.
    pub(crate) fn of(cluster: ClusterId, tree: &Tree) -> Vec<Self> {
        let directory = Arc::new(Directory::without_timeout());
        let shards = || tree.shards.iter().map(|record| record.shard);
        let siblings = |own| Self {
            own,
            hello: hello(cluster, Role::Node),
            shards: shards().collect(),
            directory: Arc::clone(&directory),
            handoffs: Cell::new(Some(directory.register(&thread_name(own)))),
        };
        shards().map(siblings).collect()
    }

    /// Takes this thread's queue, when its server starts.
    pub(crate) fn take_handoffs(&self) -> Option<mpsc::Receiver<Handoff>> {
        self.handoffs.take()
    }

    /// The shard of this thread.
    pub(crate) fn own(&self) -> ShardId {
        self.own
    }

    /// Whether a shard is on another thread.
    pub(crate) fn has(&self, shard: ShardId) -> bool {
        shard != self.own && self.shards.contains(&shard)
    }

    /// The other threads' positions as peers of `here`, each with its name as its address. `tree` must be at least as
    /// new as `revision`.
    pub(crate) fn peers(&self, here: Position, tree: &Tree, revision: Revision, stores: &Stores) -> Peers {
        let mut addresses = Vec::new();
        let mut threads = BTreeMap::new();
        for shard in &self.shards {
            let Some(leaf) = tree.shard(*shard).and_then(|record| tree.position(record.leaf)) else { continue };
            addresses.push((Peer::Position(leaf.position), leaf.name.clone()));
            threads.insert(leaf.name.clone(), thread_name(*shard));
        }
        let hello = self.hello.clone();
        let directory = Arc::clone(&self.directory);
        let dial: Dial = Box::new(move |address| {
            let thread = threads.get(&address).cloned();
            let directory = Arc::clone(&directory);
            let (near, far) = in_process::pair(&address, &hello);
            Box::pin(async move {
                match thread {
                    Some(thread) if directory.send(&thread, Handoff::Link(far)).await => Ok(near),
                    _ => Err(ConnectError::Unreachable { address, source: io::Error::other("its thread has ended") }),
                }
            })
        });
        let links = Links::new(Uuid::new_v4(), [Peer::Position(here)], addresses, dial);
        // A replica whose store did not open exists nowhere else, so never dial it.
        stores.damaged.iter().for_each(|damaged| links.forget(Peer::Replica(damaged.replica)));
        Peers::new(links, revision)
    }

    /// Opens a client connection to another shard's server.
    pub(crate) async fn connect(&self, shard: ShardId, origin: Origin) -> Option<ClientConnection> {
        self.directory.connect(&thread_name(shard), vec![Request::Bind { shard }], origin, &self.hello).await
    }

    /// Hands an item to a shard's thread. Returns `false` if that thread has ended, which means that the process is
    /// stopping.
    pub(crate) async fn hand_over(&self, shard: ShardId, handoff: Handoff) -> bool {
        self.directory.send(&thread_name(shard), handoff).await
    }

    /// The status of the whole process, given this thread's own.
    pub(crate) async fn status(&self, own: Status) -> Status {
        let deadline = Instant::now() + STATUS_TIMEOUT;
        let mut pending = Vec::new();
        for shard in self.shards.iter().copied().filter(|shard| self.has(*shard)) {
            let (answer, answered) = oneshot::channel();
            // A request that times out is dropped, and shows up below as unanswered.
            let _ = timeout_at(deadline, self.hand_over(shard, Handoff::Status(answer))).await;
            pending.push((shard, answered));
        }
        let mut all = BTreeMap::from([(self.own, own)]);
        let mut warnings = Vec::new();
        for (shard, answered) in pending {
            match timeout_at(deadline, answered).await {
                Ok(Ok(status)) => _ = all.insert(shard, status),
                _ => warnings.push(format!(
                    "the thread of shard {shard} did not answer within {} s: if that lasts, start the process again",
                    STATUS_TIMEOUT.as_secs()
                )),
            }
        }
        warnings.extend(all.values().flat_map(|status| status.warnings.clone()));
        // The shard in which a job fares worst stands for all.
        let mut jobs = Vec::from_iter(all.values().flat_map(|status| status.jobs.clone()));
        jobs.sort_by_key(|job| (job.name.clone(), std::cmp::Reverse((job.failures, job.success_ago_micros))));
        jobs.dedup_by(|next, first| next.name == first.name);
        Status { warnings, jobs, ..merged(all.into_values()) }
    }
}

/// Merges the threads' statuses into that of one process with one position, the root, which is what clients of every
/// release expect of a cluster without addresses. Every client has a connection to the first thread, so only those
/// connections are counted.
fn merged(mut all: impl Iterator<Item = Status>) -> Status {
    let mut whole = all.next().unwrap_or_default();
    for part in all {
        whole.appends += part.appends;
        whole.shards.extend(part.shards);
        if let Some((root, leaf)) = whole.position.as_mut().zip(part.position) {
            root.serving &= leaf.serving;
            root.awaited.extend(leaf.awaited);
            root.colors += leaf.colors;
            root.granted += leaf.granted;
            root.under_way += leaf.under_way;
            root.ignored += leaf.ignored;
        }
    }
    whole.links.clear();
    whole.tree.positions.truncate(1);
    whole.tree.shards.iter_mut().for_each(|place| place.leaf = Position(0));
    whole
}
