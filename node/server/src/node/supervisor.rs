//! Starts and stops a node's hosted servers to match the metadata, and deletes the folders of retired replicas.
//!
//! A server that fails is started again after a growing delay, and never ends the process. If its store is missing,
//! older or damaged, the node reports the replica as lost, and the controller replaces it.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flexlog_protocol::ReplicaId;
use flexlog_protocol::backoff::Backoff;
use flexlog_storage_pm::inspect;
use flexlog_tree_config::nodes::recover::Recovery;
use flexlog_tree_config::nodes::{self, Assignment};
use flexlog_tree_config::operations::{self, Tree};
use tokio::sync::{Notify, watch};
use tokio::task::{spawn_blocking, spawn_local};
use tokio::time::{sleep, timeout};

use super::hosted::{HostedServer, StoreFault};
use super::{LocalNode, devdax, diverged};
use crate::archive::Archives;
use crate::error::StartError;
use crate::logging;
use crate::options::SsdPlace;
use crate::rollback::is_missing;
use crate::server::{Directory, is_unneeded};
use crate::stores::replica_folder;
use crate::threads::Threads;

/// The delay before a server that has failed is started again.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(15));
/// A server that has run this long is started again with the first delay.
const STABLE_AFTER: Duration = Duration::from_secs(30);
/// A store that keeps failing is lost once its delay has grown to this.
const UNUSABLE_BACKOFF: Duration = Duration::from_secs(5);
/// Interval between checks for folders to delete, and for changes of the node's identity.
const TIDY_EVERY: Duration = Duration::from_secs(1);

/// The hosted servers of a node.
#[derive(Default)]
pub(super) struct Supervisor {
    pub(super) directory: Arc<Directory>,
    /// The servers that are assigned or still stopping, by name.
    servers: RefCell<BTreeMap<String, Rc<Supervised>>>,
    /// Notified when a server has ended for good.
    ended: Notify,
    is_closed: Cell<bool>,
    /// Lost replicas whose servers have ended, until [`tidy`] has handled them. They may have no folder by which to
    /// find their SSD files and archived files.
    ended_lost: RefCell<BTreeSet<ReplicaId>>,
    /// The alarm about the [`diverged`] copies in the folder, if it has any.
    pub(super) alarm: RefCell<Option<String>>,
}

struct Supervised {
    assignment: Assignment,
    stop: watch::Sender<bool>,
    is_lost: Cell<bool>,
}

/// Whether the metadata lists this process as a node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Membership {
    Member,
    /// It runs no servers, for this reason.
    Excluded(String),
}

impl Membership {
    pub(super) fn of(node: &LocalNode, tree: &Tree) -> Self {
        match nodes::nodes(tree).into_iter().find(|record| record.name == node.name) {
            Some(record) if record.address == node.address => Self::Member,
            Some(_) => Self::Excluded("another process has taken this node's name: stop this one".to_owned()),
            None => Self::Excluded(
                "this node was removed from the cluster: stop it. It joins again if it is restarted".to_owned(),
            ),
        }
    }
}

impl Supervisor {
    /// The replicas whose stores are missing, older or damaged.
    pub(super) fn lost(&self) -> Vec<ReplicaId> {
        let servers = self.servers.borrow();
        let lost = servers.values().filter(|server| server.is_lost.get());
        lost.filter_map(|server| server.assignment.replica).map(|(replica, _)| replica).collect()
    }

    /// Stops all servers for good, and waits until their files are closed.
    pub(super) async fn stop_all(&self) {
        self.is_closed.set(true);
        self.servers.borrow().values().for_each(|server| _ = server.stop.send_replace(true));
        while !self.servers.borrow().is_empty() {
            self.ended.notified().await;
        }
    }

    fn has_replica(&self, replica: ReplicaId) -> bool {
        self.servers.borrow().values().any(|server| server.assignment.replica.is_some_and(|(id, _)| id == replica))
    }
}

/// Runs for the life of a node whose gateway has started.
pub(super) async fn run(node: Rc<LocalNode>) {
    let Some(gateway) = node.gateway() else { return };
    if let Err(error) = diverged::finish_renames(node.folder.path(), &node.options.storage.ssd) {
        logging::warn!(%error, "cannot give the SSD folder of a kept replica its `diverged-` name; rename it by hand");
    }
    spawn_local(tidy(Rc::clone(&node)));
    let supervisor = &node.supervisor;
    let mut changes = gateway.metadata_changes();
    let mut membership = Membership::Member;
    while !supervisor.is_closed.get() {
        let tree = node.tree();
        let before = std::mem::replace(&mut membership, Membership::of(&node, &tree));
        let assignments = match &membership {
            Membership::Member => nodes::assignments(&tree, &node.name),
            Membership::Excluded(why) => {
                if before != membership {
                    logging::warn!("{why}");
                }
                Vec::new()
            }
        };
        for server in supervisor.servers.borrow().values().filter(|it| !assignments.contains(&it.assignment)) {
            server.stop.send_replace(true);
        }
        for assignment in assignments {
            // A server that is still stopping is started again when it has ended.
            if !supervisor.servers.borrow().contains_key(&assignment.name) {
                let server = HostedServer::new(&node, Arc::clone(gateway.access()), assignment.clone());
                let name = assignment.name.clone();
                let state =
                    Rc::new(Supervised { assignment, stop: watch::Sender::new(false), is_lost: Cell::new(false) });
                supervisor.servers.borrow_mut().insert(name, Rc::clone(&state));
                spawn_local(supervise(Rc::clone(&node), server, state));
            }
        }
        tokio::select! {
            _ = changes.changed() => {}
            () = supervisor.ended.notified() => {}
        }
    }
}

/// Keeps one server running until it is told to stop.
async fn supervise(node: Rc<LocalNode>, server: HostedServer, state: Rc<Supervised>) {
    let name = &state.assignment.name;
    let mut failures = 0;
    let mut logged = String::new();
    while !*state.stop.borrow() {
        let started = Instant::now();
        let Err(error) = run_once(server.clone(), &state).await else { break };
        if started.elapsed() >= STABLE_AFTER {
            failures = 0;
            logged.clear();
        }
        let is_lost = match StoreFault::of(&error) {
            StoreFault::Lost => true,
            StoreFault::Unusable => BACKOFF.delay(failures) >= UNUSABLE_BACKOFF,
            StoreFault::None => state.is_lost.get(),
        };
        let why = error.to_string();
        if is_lost && !state.is_lost.replace(true) {
            logging::warn!(server = name, why, "this replica is lost; the cluster replaces it from another copy");
        } else if !is_lost && why != logged && !*state.stop.borrow() {
            logging::error!(server = name, why, "a server has failed, and is started again");
        }
        logged = why;
        // A lost store is tried again too, in case the operator has put it back.
        failures = if is_lost { u32::MAX } else { failures };
        let _ = timeout(BACKOFF.delay(failures), state.stop.subscribe().wait_for(|stop| *stop)).await;
        failures = failures.saturating_add(1);
    }
    if state.is_lost.get()
        && let Some((replica, _)) = state.assignment.replica
    {
        node.supervisor.ended_lost.borrow_mut().insert(replica);
    }
    node.supervisor.servers.borrow_mut().remove(name);
    node.supervisor.ended.notify_waiters();
}

/// Runs a server on a new thread until it fails or is told to stop.
async fn run_once(server: HostedServer, state: &Supervised) -> Result<(), StartError> {
    let mut thread = Threads::new(1);
    thread.spawn(server.assignment.name.clone(), async move |context| server.run(context).await)?;
    let mut stop = state.stop.subscribe();
    loop {
        tokio::select! {
            opened = thread.next_ready() => {
                opened?;
                state.is_lost.set(false);
            }
            () = async { drop(stop.wait_for(|stop| *stop).await) } => break,
        }
    }
    thread.join().await
}

/// Keeps the node's folder current: its identity, and no stores but those that are needed.
async fn tidy(node: Rc<LocalNode>) {
    let mut undeletable: BTreeSet<ReplicaId> = BTreeSet::new();
    let mut has_warned = false;
    loop {
        let tree = node.tree();
        node.lineage.observe(Some(Recovery::of(&tree).history().as_slice()));
        let updated = node.folder.update(|identity| {
            identity.voters = node.voter.locator().voters();
            identity.nodes = nodes::nodes(&tree).into_iter().map(|record| record.address).collect();
            identity.record_hosts(&node.options.listen);
        });
        if let Err(error) = &updated
            && !has_warned
        {
            logging::warn!(%error, "cannot record the addresses of the cluster; a restart will depend on --peers");
        }
        has_warned = updated.is_err();
        diverged::update_alarm(&node);
        let mut replicas = node.supervisor.ended_lost.borrow().clone();
        replicas.extend(node.folder.replicas());
        for replica in replicas {
            if !is_unused(&tree, &node.name, replica)
                || undeletable.contains(&replica)
                || node.supervisor.has_replica(replica)
            {
                continue;
            }
            // A kept copy needs its archived files.
            if diverged::has_replica(node.folder.path(), replica) {
                node.supervisor.ended_lost.borrow_mut().remove(&replica);
                continue;
            }
            if let Err(why) = delete_store(&node, replica).await {
                logging::warn!(%replica, why, "keeping the folder of an unknown replica; check it by hand");
                undeletable.insert(replica);
            }
        }
        sleep(TIDY_EVERY).await;
    }
}

/// Whether a folder of this node belongs to none of its replicas. Rolled-back metadata may give its id to another node.
fn is_unused(tree: &Tree, node: &str, replica: ReplicaId) -> bool {
    is_unneeded(tree, replica)
        || tree.replica(replica).and_then(|record| record.node()).is_some_and(|host| host != node)
}

/// Deletes the files of a replica if the metadata confirms that it is retired, and its shard that it has all its
/// commits. Succeeds if that cannot be asked now.
async fn delete_store(node: &LocalNode, replica: ReplicaId) -> Result<(), String> {
    let Ok(tree) = operations::tree(&*node.metadata).await else { return Ok(()) };
    if !is_unused(&tree, &node.name, replica) {
        return Ok(());
    }
    let folder = replica_folder(node.folder.path(), replica);
    if inspect::owner_of(&folder).is_ok_and(|owner| owner.is_some_and(|it| Some(it.cluster) != node.cluster_id())) {
        return Err("it belongs to another cluster".to_owned());
    }
    // It may also have acknowledged records whose commit it has not heard of.
    if Recovery::of(&tree).has_abandoned(replica) && !is_missing(&folder) && !node.supervisor.has_replica(replica) {
        let why = "the cluster was recovered without this replica";
        let kept = diverged::keep_replica(node.folder.path(), &node.options.storage.ssd, replica, why);
        return kept.map_err(|error| error.to_string());
    }
    let Some(is_diverged) = diverged::is_diverged(node, &tree, replica).await else { return Ok(()) };
    if node.supervisor.has_replica(replica) {
        return Ok(());
    }
    if is_diverged {
        let why = "its shard cannot confirm that it has all entries that this replica has committed";
        let kept = diverged::keep_replica(node.folder.path(), &node.options.storage.ssd, replica, why);
        return kept.map_err(|error| error.to_string());
    }
    if !nodes::is_retired(&tree, replica) {
        return Err("the metadata has never had it on this node, and may be an earlier copy".to_owned());
    }
    let ssd = match &node.options.storage.ssd {
        SsdPlace::In(parent) => Some(replica_folder(parent, replica)),
        SsdPlace::Beside | SsdPlace::Nowhere => None,
    };
    let archives = Archives::of(&node.options.storage).map_err(|error| error.to_string())?;
    let area = folder.join("area");
    // A folder may hold a copy of another replica's store, whose files are in use.
    let identity = inspect::identity_of(&folder).ok().flatten().filter(|(owner, _)| owner.replica == replica);
    // The operator may have moved the store to another volume, where it still needs them.
    if identity.is_none() && archives.is_some() {
        logging::warn!(%replica, "keeping the archived files of a missing store; see `flexlog cluster prune-archive`");
    }
    let devices = node.options.devdax.clone();
    // The replica's own folder goes last, so that a deletion that is interrupted is found again.
    let delete = move || {
        if let Some((archives, (owner, store))) = archives.zip(identity) {
            archives.delete_store(owner, store);
        }
        // Before the file `commit`, without which the rest of a store would be kept.
        devdax::release(&devices, &folder, identity.is_some())?;
        if area.is_file() {
            fs::remove_file(&area)?;
        }
        ssd.into_iter().chain([folder]).filter(|it| !is_missing(it)).try_for_each(fs::remove_dir_all)
    };
    spawn_blocking(delete).await.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
    node.supervisor.ended_lost.borrow_mut().remove(&replica);
    logging::info!(%replica, "deleted the folder of a retired replica");
    Ok(())
}
