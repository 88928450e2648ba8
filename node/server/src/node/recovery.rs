//! `flexlog cluster recover`: continues a cluster from the newest remaining copy of its metadata.
//!
//! ```text
//! metadata ──export, edit──▶ metadata.new ──rename──▶ metadata.recovered ──next start──▶ metadata
//! ```
//!
//! A crash before the rename changes nothing, and after it the next start completes the recovery. No store is changed,
//! and the former copy is kept. The other nodes follow by their [lineage](super::lineage).

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fmt::Display;
use std::path::Path;
use std::rc::Rc;

use bytes::Bytes;
use flexlog_admin::control::Control;
use flexlog_admin::recovery::{Assessment, Plan, RecoveryOperation};
use flexlog_protocol::ReplicaId;
use flexlog_protocol::api::Failure;
use flexlog_tree_config::access::AccessMode;
use flexlog_tree_config::nodes::recover::{self, Recovery, Survivors};
use flexlog_tree_config::operations::{self, Tree};
use flexlog_tree_config::raft::{self, Role};
use flexlog_tree_config::record::ShardRecord;
use flexlog_tree_config::{Embedded, Key, Value, nodes};
use futures::future::{join_all, try_join_all};
use serde::{Deserialize, Serialize};
use tokio::task::{spawn_blocking, spawn_local};
use tokio::time::timeout;

use super::folder::Folder;
use super::lineage::Conflict;
use super::voter::{remove_folder, rename};
use super::{DESCRIBE_TIMEOUT, LocalNode, founding, sole_voter};
use crate::access::caller::{Action, Caller, Credential};
use crate::access::{secret, unix_now};
use crate::error::StartError;
use crate::logging;
use crate::rollback::is_missing;
use crate::server::reply;
use crate::stores::replica_folder;

const CURRENT: &str = "metadata";
const STAGING: &str = "metadata.new";
const RECOVERED: &str = "metadata.recovered";

/// What a node's folder holds.
#[derive(Serialize, Deserialize)]
struct Inventory {
    name: String,
    address: String,
    stores: Vec<ReplicaId>,
    /// The number of recoveries in its copy of the metadata, and that copy's last log entry.
    copy: Option<(usize, (u64, u64, u64))>,
    votes: bool,
}

impl Inventory {
    /// `None` if the node has not joined with this folder.
    fn of(node: &LocalNode) -> Option<Self> {
        node.folder.identity().cluster?;
        let status = node.host().status();
        let last_entry = (status.role != Role::Empty).then(|| node.host().last_entry().unwrap_or_default());
        let lost = node.supervisor.lost();
        let mut stores = node.folder.replicas();
        stores.retain(|id| !lost.contains(id) && !is_missing(&replica_folder(node.folder.path(), *id).join("area")));
        Some(Self {
            name: node.name.clone(),
            address: node.address.clone(),
            stores,
            copy: node.lineage.own().map(|history| history.len()).zip(last_entry),
            votes: !matches!(status.role, Role::Empty | Role::Learner),
        })
    }
}

/// Whether a node without a gateway takes these operations from a client. It goes by the rights in its own copy.
pub(super) fn admits(node: &LocalNode, credential: &Credential) -> bool {
    match node.host().newest(&Key::Access) {
        Some(Value::Access(policy)) if policy.is_on => {
            Caller::new(&policy, credential, unix_now(), secret::fingerprint).may(Action::Manage, "")
        }
        _ => !node.options.needs_proof() && node.options.access != Some(AccessMode::Rights),
    }
}

/// Executes an operation whose sender may do so.
pub(super) async fn operate(node: &Rc<LocalNode>, operation: RecoveryOperation) -> Result<Bytes, Failure> {
    let confirmed = match operation {
        RecoveryOperation::Inventory => return reply(Inventory::of(node)),
        RecoveryOperation::Assess => None,
        RecoveryOperation::Execute(plan) => Some(*plan),
    };
    // A task of its own, because a client that disconnects must not interrupt it between two steps.
    reply(spawn_local(assess(Rc::clone(node), confirmed)).await.map_err(refusal)??)
}

fn refusal(why: impl Display) -> Failure {
    Failure::Metadata(format!("the cluster was not recovered: {why}"))
}

async fn assess(node: Rc<LocalNode>, confirmed: Option<Plan>) -> Result<Assessment, Failure> {
    let leader = async { timeout(DESCRIBE_TIMEOUT, operations::tree(&*node.metadata)).await.ok()?.ok() };
    if let Some(tree) = leader.await {
        return Ok(progress(&node, &tree).await);
    }
    let inventories = inventories(&node).await?;
    // All survivors choose the same copy, so concurrent requests cause one recovery.
    let copies = inventories.iter().filter(|it| it.copy.is_some());
    let newest = copies.max_by_key(|it| (it.copy, Reverse(&it.name))).ok_or_else(|| {
        refusal(
            "no node that answers has a copy of the metadata. Start a voter, or restore a backup into a new cluster",
        )
    })?;
    if newest.name != node.name {
        return Ok(Assessment::Elsewhere(newest.address.clone()));
    }

    let _founding = node.founding.lock().await;
    let voters = match node.host().newest(&Key::Cluster) {
        Some(Value::Cluster(cluster)) if !node.lineage.is_ended() && !node.host().is_single() => cluster.voters(),
        _ => return Err(Failure::NotReady(format!("'{}' is restarting", node.name))),
    };
    let answering = inventories.iter().filter(|it| it.votes && voters.iter().any(|voter| voter.name == it.name));
    let answering: BTreeSet<String> = answering.map(|it| it.name.clone()).collect();
    // A sole voter is a majority, but waits for a peer after a restart.
    let is_stranded = sole_voter::withholds_metadata(&node)
        && node.peers().len() > 1
        && inventories.iter().all(|it| it.name == node.name);
    if answering.len() > voters.len() / 2 && !is_stranded {
        return Ok(Assessment::HasMajority(answering.into_iter().collect()));
    }

    let survivors: Survivors = inventories.into_iter().map(|it| (it.name, it.stores)).collect();
    let staging = node.folder.path().join(STAGING);
    remove_folder(&staging).map_err(refusal)?;
    let planned = plan_and_execute(&node, &staging, &survivors, confirmed).await;
    remove_folder(&staging).map_err(refusal)?;
    planned.map(|plan| Assessment::Possible(Box::new(plan)))
}

/// Asks all nodes that this one knows of. One that has several addresses is listed for each.
async fn inventories(node: &LocalNode) -> Result<Vec<Inventory>, Failure> {
    let mut addresses = BTreeSet::from_iter(node.peers());
    addresses.extend(node.folder.identity().nodes);
    addresses.extend(node.voter.locator().voters().into_iter().map(|voter| voter.address));
    addresses.remove(&node.address);
    let others = try_join_all(addresses.iter().map(|address| inventory_at(node, address))).await?;
    Ok(others.into_iter().flatten().chain(Inventory::of(node)).collect())
}

async fn inventory_at(node: &LocalNode, address: &str) -> Result<Option<Inventory>, Failure> {
    let state = node.describe(address).await.ok();
    let Some(state) = state.filter(|state| state.cluster == Some(node.connector.cluster())) else { return Ok(None) };
    if let Err(conflict @ Conflict::Separate) = node.lineage.check(&state) {
        return Err(refusal(format!("{address}: {conflict}")));
    }
    let ask = async {
        let other = node.connect_to(address).await?;
        let operation = Control::Recovery(RecoveryOperation::Inventory);
        other.control::<Option<Inventory>>(&operation).await.map_err(|error| error.to_string())
    };
    let answer = timeout(DESCRIBE_TIMEOUT, ask).await.unwrap_or_else(|_| Err("no answer in time".to_owned()));
    answer.map_err(|why| refusal(format!("{address} runs, but does not list its copies ({why}). Update or stop it")))
}

/// Plans from an export in `staging`, and carries the plan out if it is the confirmed one.
async fn plan_and_execute(
    node: &LocalNode,
    staging: &Path,
    survivors: &Survivors,
    confirmed: Option<Plan>,
) -> Result<Plan, Failure> {
    let from = [node.folder.path().join(CURRENT)];
    let to = staging.to_owned();
    let export = spawn_blocking(move || raft::export(&from, &to).and_then(|_| Embedded::open(&to)));
    let store = export.await.map_err(refusal)?.map_err(refusal)?;
    let tree = operations::tree(&store).await.map_err(refusal)?;
    let plan = Plan {
        cluster: node.connector.cluster(),
        node: node.name.clone(),
        previous: Recovery::of(&tree).id,
        lost: nodes::nodes(&tree).into_iter().filter(|other| !survivors.contains_key(&other.name)).collect(),
        shards: recover::plan(&tree, survivors),
    };
    if confirmed.as_ref() == Some(&plan) {
        recover::apply(&store, &node.name, survivors, unix_now()).await.map_err(refusal)?;
        drop(store);
        rename(staging, &node.folder.path().join(RECOVERED)).map_err(refusal)?;
        logging::warn!(?plan, "an operator recovers the cluster from this node's metadata: the node restarts");
        node.lineage.end();
    }
    Ok(plan)
}

async fn progress(node: &LocalNode, tree: &Tree) -> Assessment {
    let recovery = Recovery::of(tree);
    let mut is_complete = false;
    if node.gateway().is_some()
        && let Ok(cluster) = node.cluster().await
    {
        let serves = async |shard: &ShardRecord| {
            let holder = tree.position(shard.leaf)?.holder.as_ref()?;
            Some(founding::status_at(&cluster, &holder.address).await?.position?.serving)
        };
        let surviving =
            tree.shards.iter().filter(|it| it.view.members.iter().any(|id| recovery.survivors.contains(id)));
        is_complete = join_all(surviving.map(serves)).await.into_iter().all(|serves| serves == Some(true));
    }
    let has_sole_voter = node.voter.locator().voters().len() <= 1;
    Assessment::Serving { recovery: recovery.id, has_sole_voter, is_complete }
}

/// Puts recovered metadata in place, if the folder has any. The voter must not be open.
pub(super) fn install(folder: &Folder) -> Result<(), StartError> {
    let recovered = folder.path().join(RECOVERED);
    if is_missing(&recovered) {
        return Ok(());
    }
    // The former voters may return, and must not be asked for the metadata.
    folder.update(|identity| identity.voters.clear())?;
    retire_copy(folder)?;
    rename(&recovered, &folder.path().join(CURRENT))
}

/// Moves the copy of an earlier history out of the way. It is kept, since only it may have the names of some colors.
pub(super) fn retire_copy(folder: &Folder) -> Result<(), StartError> {
    let current = folder.path().join(CURRENT);
    let mut names = (1..u32::MAX).map(|number| current.with_extension(format!("before-recovery-{number}")));
    match names.find(|name| !name.exists()) {
        Some(free) if !is_missing(&current) => rename(&current, &free),
        _ => Ok(()),
    }
}
