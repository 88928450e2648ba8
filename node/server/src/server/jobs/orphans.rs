//! Finds the archived objects that no replica owns, for the status, and deletes them on request.
//!
//! The metadata decides, so a replica that is stopped, unreachable or joining keeps its objects. A store is registered
//! before its first upload, the archive is listed before the metadata is read, and ids are never reused. A node may
//! still keep a store that the metadata has dropped (I24), so every node must also answer that it does not.

use std::cell::{OnceCell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{io, thread};

use flexlog_admin::control::Control;
use flexlog_admin::orphans::{NodeStores, Orphan, Orphans};
use flexlog_engine::jobs::{Job, JobError, Scope};
use flexlog_protocol::api::Failure;
use flexlog_protocol::backoff::Backoff;
use flexlog_protocol::{ClusterId, ReplicaId, StoreId, ViewNumber};
use flexlog_storage_pm::Owner;
use flexlog_tree_config::nodes::recover::Recovery;
use flexlog_tree_config::nodes::{self, Node};
use flexlog_tree_config::operations::{self, Tree};
use flexlog_tree_config::record::{ReplicaRecord, ShardRecord, StoreState};
use futures::future::join_all;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::SharedHost;
use crate::archive::Archives;
use crate::options::Options;
use crate::server::colors::catalog::Catalog;
use crate::server::colors::operations::failure;
use crate::server::mode::Mode;

/// The pause between two searches. After a change of the replicas it starts at the minimum, and doubles.
const PAUSE: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(600));
const NODE_TIMEOUT: Duration = Duration::from_secs(4);
/// The most objects that one request deletes.
const MAX_DELETED: usize = 2048;
/// The most stores that the status names.
const MAX_NAMED: usize = 3;

type Store = (ReplicaId, StoreId);
/// The replicas, the numbers of the views, and the number of nodes.
type Membership = (Vec<ReplicaRecord>, Vec<ViewNumber>, usize);

/// Whether no shard can depend on a replica's store. A retired replica's shard is unknown, so all must be complete.
pub(crate) fn is_unneeded(tree: &Tree, replica: ReplicaId) -> bool {
    let is_complete = |shard: &ShardRecord| {
        let members = &shard.view.members;
        let listed = members.iter().filter(|member| tree.replica(**member).is_some()).count();
        let is_given_up = tree.replicas_of(shard.shard).next().is_none();
        is_given_up || (!members.contains(&replica) && listed >= shard.min_view as usize)
    };
    tree.replica(replica).is_none() && tree.shards.iter().all(is_complete)
}

/// Whether the metadata rules out that a store serves again. An id that it has not assigned means that it is outdated.
fn is_dropped(tree: &Tree, next_replica: ReplicaId, (replica, store): Store) -> bool {
    match tree.replica(replica) {
        Some(record) => matches!(record.store, StoreState::Opened { store: registered, .. } if registered != store),
        None => replica < next_replica && is_unneeded(tree, replica),
    }
}

/// The part that searches the archive while this server holds the root.
pub(crate) struct OrphanFinder {
    address: Option<String>,
    /// Opened on first use, since most servers never hold the root.
    archives: OnceCell<Result<Arc<Archives>, String>>,
    cluster: ClusterId,
    catalog: Rc<Catalog>,
    mode: Rc<Mode>,
    warning: RefCell<Option<String>>,
}

impl OrphanFinder {
    pub(crate) fn new(options: &Options, cluster: ClusterId, catalog: &Rc<Catalog>, mode: &Rc<Mode>) -> Self {
        let (catalog, mode) = (Rc::clone(catalog), Rc::clone(mode));
        let (archives, warning) = Default::default();
        Self { address: options.archive.clone(), archives, cluster, catalog, mode, warning }
    }

    /// The result of the last search, if it calls for the operator.
    pub(crate) fn warning(&self) -> Option<String> {
        self.warning.borrow().clone()
    }

    /// The parts of the tree on which ownership depends.
    fn membership(&self) -> Membership {
        let tree = self.catalog.tree();
        let views: Vec<_> = tree.shards.iter().map(|shard| shard.view.number).collect();
        (tree.replicas.clone(), views, nodes::nodes(&tree).len())
    }

    /// Lists the orphans, and updates the warning.
    pub(crate) async fn search(&self) -> Result<Orphans, Failure> {
        let cluster = self.cluster;
        let listed = self.in_archive(move |archives| archives.list_stores(cluster, None)).await?;
        let mut stores = listed.into_keys().collect();
        let (recovery, obstacle) = self.retain_orphans(&mut stores).await?;
        // A node may have deleted a store's objects, and then its folder, since the first listing.
        let describe = move |archives: &Archives| {
            let mut orphans = Vec::new();
            for only in stores {
                for ((replica, store), objects) in archives.list_stores(cluster, Some(only))? {
                    orphans.push(Orphan {
                        replica,
                        store,
                        address: archives.describe_store(Owner { cluster, replica }, store),
                        objects: objects.len() as u64,
                        bytes: objects.iter().map(|object| object.len).sum(),
                        abandoned: recovery.has_abandoned(replica),
                    });
                }
            }
            Ok(orphans)
        };
        let orphans = Orphans { stores: self.in_archive(describe).await?, obstacle };
        self.warning.replace((!orphans.stores.is_empty()).then(|| warning_of(&orphans)));
        Ok(orphans)
    }

    /// Deletes some objects of an orphan, and returns whether none are left.
    pub(crate) async fn delete(&self, store: Store) -> Result<bool, Failure> {
        let mut stores = vec![store];
        let (_, obstacle) = self.retain_orphans(&mut stores).await?;
        let in_use = || "it may be in use. `flexlog status` lists the replicas".to_owned();
        if let Some(why) = obstacle.or(stores.is_empty().then(in_use)) {
            return Err(Failure::Metadata(format!("the objects of replica {} are kept: {why}", store.0)));
        }
        let cluster = self.cluster;
        let delete = move |archives: &Archives| {
            let objects = archives.list_stores(cluster, Some(store))?.remove(&store).unwrap_or_default();
            archives.delete(&objects[..objects.len().min(MAX_DELETED)])?;
            Ok(objects.len() <= MAX_DELETED)
        };
        self.in_archive(delete).await
    }

    /// Removes the stores that have an owner. Returns the cluster's last recovery, and why the others must stay too.
    async fn retain_orphans(&self, stores: &mut Vec<Store>) -> Result<(Recovery, Option<String>), Failure> {
        // In this order, so that a replica that is added in between does not look retired.
        let cluster = operations::cluster(self.catalog.metadata()).await.map_err(failure)?;
        let tree = operations::tree(self.catalog.metadata()).await.map_err(failure)?;
        let next_replica = cluster.map(|cluster| cluster.next_replica).unwrap_or_default();
        stores.retain(|store| is_dropped(&tree, next_replica, *store));

        let recovery = Recovery::of(&tree);
        let nodes = if stores.is_empty() { Vec::new() } else { nodes::nodes(&tree) };
        let answers = join_all(nodes.iter().map(|node| self.stores_of(node, &recovery))).await;
        let mut obstacle = None;
        for (Node { name, .. }, answer) in nodes.iter().zip(answers) {
            let Some(NodeStores { running, idle, .. }) = answer else {
                obstacle = Some(format!(
                    "node '{name}' does not answer, and may keep a copy that needs them. \
                     Start or upgrade it, or run `flexlog node remove {name}`"
                ));
                continue;
            };
            // A running replica that the metadata lists has the registered store.
            let is_kept = |id| idle.contains(&id) || running.contains(&id) && tree.replica(id).is_none();
            stores.retain(|(replica, _)| !is_kept(*replica));
        }
        Ok((recovery, obstacle))
    }

    /// `None` unless this very node answers, with the same history of the metadata.
    async fn stores_of(&self, node: &Node, recovery: &Recovery) -> Option<NodeStores> {
        let ask = async { self.mode.dialer()?.connect(&node.address).await?.control(&Control::Stores).await.ok() };
        let stores: NodeStores = timeout(NODE_TIMEOUT, ask).await.ok()??;
        let state = &stores.state;
        let is_expected = state.node.name == node.name
            && state.cluster == Some(self.cluster)
            && state.recoveries.as_ref().is_none_or(|history| *history == recovery.history());
        is_expected.then_some(stores)
    }

    /// Runs a job on a thread of its own, for which a stopping server does not wait.
    async fn in_archive<T: Send + 'static>(
        &self,
        job: impl FnOnce(&Archives) -> io::Result<T> + Send + 'static,
    ) -> Result<T, Failure> {
        let archives = self.archives.get_or_init(|| {
            let address = self.address.as_ref().ok_or("the root's holder has no archive: give every node --archive")?;
            Archives::open_for_server(address).map(Arc::new).map_err(|error| error.to_string())
        });
        let archives = archives.clone().map_err(Failure::Metadata)?;
        let (sender, result) = oneshot::channel();
        let run = async {
            thread::Builder::new().name("orphans".to_owned()).spawn(move || drop(sender.send(job(&archives))))?;
            result.await.map_err(io::Error::other)?
        };
        run.await.map_err(|error: io::Error| Failure::Metadata(format!("the archive: {error}")))
    }
}

/// The job that keeps the warning current.
#[derive(Default)]
pub(super) struct OrphanSearch {
    known: Option<Membership>,
    /// The searches since that has changed.
    searches: u32,
    due: Option<Instant>,
}

impl Job<SharedHost> for OrphanSearch {
    const NAME: &'static str = "archive-orphans";
    const SCOPE: Scope = Scope::Root;
    const RETRY: Backoff = Backoff::new(PAUSE.first, Duration::from_secs(60));

    async fn turn(&mut self, host: &SharedHost) -> Result<Duration, JobError> {
        if host.orphans.address.is_none() {
            return Ok(PAUSE.max);
        }
        let current = Some(host.orphans.membership());
        if self.known != current {
            self.known = current;
            self.searches = 0;
            self.due = self.due.map(|due| due.min(Instant::now() + PAUSE.first));
        }
        if self.due.is_none_or(|due| due <= Instant::now()) {
            host.orphans.search().await.map_err(|why| format!("cannot search the archive: {why}"))?;
            self.due = Some(Instant::now() + PAUSE.delay(self.searches));
            self.searches += 1;
        }
        Ok(PAUSE.first / 2)
    }
}

fn warning_of(Orphans { stores, obstacle }: &Orphans) -> String {
    let mut named = Vec::from_iter(stores.iter().take(MAX_NAMED).map(Orphan::to_string)).join(", ");
    if stores.len() > MAX_NAMED {
        named += &format!(" and {} more", stores.len() - MAX_NAMED);
    }
    let delay = obstacle.as_ref().map(|why| format!(", but not yet: {why}")).unwrap_or_default();
    format!("no replica owns the archived objects in {named}. `flexlog cluster prune-archive` deletes them{delay}")
}

#[cfg(test)]
mod tests {
    use flexlog_protocol::{Position, ShardId, View};
    use uuid::Uuid;

    use super::*;

    #[test]
    fn only_retired_and_superseded_stores_are_dropped() {
        let [own, other] = [1, 2].map(|id| StoreId(Uuid::from_u128(id)));
        let replica = |id, store| ReplicaRecord {
            replica: ReplicaId(id),
            shard: ShardId(1),
            addresses: Vec::new(),
            store,
            more: Default::default(),
        };
        let view = View { number: ViewNumber(1), members: vec![ReplicaId(2), ReplicaId(3)] };
        // 1 is retired, 2 is replaced but in the view, 3 is a member, 4 is outside the view, 5 joins, 6 is unknown.
        let opened = StoreState::Opened { store: own, n: 1 };
        let mut tree = Tree {
            positions: Vec::new(),
            shards: vec![ShardRecord {
                shard: ShardId(1),
                leaf: Position(0),
                view,
                min_view: 1,
                more: Default::default(),
            }],
            replicas: vec![replica(3, opened), replica(4, opened), replica(5, StoreState::Fresh)],
        };
        let dropped = |tree: &Tree, store| {
            Vec::from_iter((1..=6).filter(|id| is_dropped(tree, ReplicaId(6), (ReplicaId(*id), store))))
        };
        assert_eq!(dropped(&tree, own), [1]);
        assert_eq!(dropped(&tree, other), [1, 3, 4]);
        tree.shards[0].min_view = 2;
        assert!(dropped(&tree, own).is_empty(), "the shard lacks copies");
    }
}
