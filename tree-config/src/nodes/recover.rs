//! Makes an exported copy of the metadata the start of a new history, after most voters were lost.
//!
//! The lost nodes may have continued beyond this copy, and may return. So the new history drops their replicas, skips
//! the epochs, views and replica ids that they may have used, and is marked with a [`Recovery`].

use std::collections::BTreeMap;

use flexlog_protocol::{Epoch, ReplicaId, ShardId, View, ViewNumber};
use serde::{Deserialize, Serialize};

use super::ROOT;
use super::draft::{Draft, edit};
use crate::key::Key;
use crate::metadata::Metadata;
use crate::operations::{self, OperationError, Tree};
use crate::record::{PositionRecord, ShardRecord};

/// How many epochs, views and replica ids are skipped.
const GAP: u32 = 10_000;

/// The nodes that remain, by name, each with the replicas whose stores it has.
pub type Survivors = BTreeMap<String, Vec<ReplicaId>>;

/// A cluster's latest recovery. The default stands for none.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Recovery {
    /// Higher than that of each earlier recovery.
    pub id: u64,
    /// The ids of the recoveries that led to the copy from which it continued, oldest first.
    pub ancestors: Vec<u64>,
    /// The replicas that survived.
    pub survivors: Vec<ReplicaId>,
    /// The id of the first replica that was added afterwards.
    pub next_replica: ReplicaId,
}

impl Recovery {
    /// The latest recovery of a tree's cluster.
    #[must_use]
    pub fn of(tree: &Tree) -> Self {
        tree.position(ROOT).map(PositionRecord::recovery).unwrap_or_default()
    }

    /// The ids of all recoveries up to this one, oldest first. A history continues those that are its prefixes.
    #[must_use]
    pub fn history(&self) -> Vec<u64> {
        self.ancestors.iter().copied().chain((self.id != 0).then_some(self.id)).collect()
    }

    /// Whether the cluster continued without this replica, whose store may therefore have records that it lacks.
    #[must_use]
    pub fn has_abandoned(&self, replica: ReplicaId) -> bool {
        replica < self.next_replica && !self.survivors.contains(&replica)
    }
}

/// What remains of a shard.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ShardPlan {
    /// The shard.
    pub shard: ShardId,
    /// The members of its next view; none if it has lost all replicas.
    pub replicas: Vec<ReplicaId>,
    /// Whether they were in the last view that the copy knows.
    pub in_view: bool,
}

fn surviving_replicas(tree: &Tree, survivors: &Survivors) -> Vec<ReplicaId> {
    let surviving = tree.replicas.iter().filter(|record| {
        record.node().and_then(|node| survivors.get(&node)).is_some_and(|stores| stores.contains(&record.replica))
    });
    surviving.map(|record| record.replica).collect()
}

/// Chooses the replicas from which each shard continues.
#[must_use]
pub fn plan(tree: &Tree, survivors: &Survivors) -> Vec<ShardPlan> {
    let surviving = surviving_replicas(tree, survivors);
    let plan_shard = |record: &ShardRecord| {
        let mut replicas = record.view.members.clone();
        replicas.retain(|member| surviving.contains(member));
        let in_view = !replicas.is_empty();
        if !in_view {
            // Logs outside the view may contradict each other. The oldest replica is least likely to be a partial copy.
            replicas.extend(tree.replicas_of(record.shard).map(|it| it.replica).find(|id| surviving.contains(id)));
        }
        ShardPlan { shard: record.shard, replicas, in_view }
    };
    tree.shards.iter().map(plan_shard).collect()
}

/// Carries out the [`plan`] in an export that the node `host` will serve. The lost nodes stay listed, so that they are
/// refilled when they return. `unix_secs` distinguishes recoveries that do not know of each other.
///
/// # Errors
/// Read and commit errors. The export must then be discarded.
pub async fn apply(
    store: &dyn Metadata,
    host: &str,
    survivors: &Survivors,
    unix_secs: u64,
) -> Result<(), OperationError> {
    let cluster = operations::cluster(store).await?.ok_or(OperationError::Missing(Key::Cluster))?;
    let tree = operations::tree(store).await?;
    let recovery = Recovery {
        id: unix_secs.max(Recovery::of(&tree).id + 1),
        ancestors: Recovery::of(&tree).history(),
        survivors: surviving_replicas(&tree, survivors),
        next_replica: ReplicaId(cluster.next_replica.0.saturating_add(GAP)),
    };
    // One shard at a time, since a transaction does not hold the replicas of all.
    for (record, plan) in tree.shards.iter().zip(plan(&tree, survivors)) {
        let view = View { number: ViewNumber(record.view.number.0.saturating_add(GAP)), members: plan.replicas };
        let change = |draft: &mut Draft| {
            shrink(draft, record.shard, &view, &recovery);
            Ok(())
        };
        edit(store, change).await?;
    }
    let mark = |draft: &mut Draft| {
        draft.cluster.next_epoch = Epoch(cluster.next_epoch.0.saturating_add(GAP));
        draft.cluster.next_replica = recovery.next_replica;
        for record in tree.positions.iter().filter(|record| !record.hosts().is_empty()) {
            draft.update_position(record.position, |record| record.with_hosts(vec![host.to_owned()]));
        }
        draft.update_position(ROOT, |root| root.with_recovery(recovery.clone()));
        Ok(())
    };
    edit(store, mark).await.map(drop)
}

fn shrink(draft: &mut Draft, shard: ShardId, view: &View, recovery: &Recovery) {
    for record in draft.tree.replicas.iter_mut().filter(|record| record.shard == shard) {
        *record = record.clone().with_may_be_ahead(true);
    }
    // Such a shard waits for one of its replicas, or to be given up.
    if view.members.is_empty() {
        return;
    }
    draft.tree.replicas.retain(|record| record.shard != shard || !recovery.has_abandoned(record.replica));
    if let Some(record) = draft.tree.shards.iter_mut().find(|record| record.shard == shard) {
        record.view = view.clone();
        record.min_view = record.min_view.min(view.members.len() as u32);
    }
}

/// Records that the metadata has all that a replica's store knows. Idempotent.
///
/// # Errors
/// Read and commit errors.
pub async fn mark_rebuilt(store: &dyn Metadata, replica: ReplicaId) -> Result<(), OperationError> {
    let change = |draft: &mut Draft| {
        if let Some(record) = draft.tree.replicas.iter_mut().find(|record| record.replica == replica) {
            *record = record.clone().with_may_be_ahead(false);
            // It has returned to a shard that waited for it.
            let mut recovery = Recovery::of(&draft.tree);
            if recovery.has_abandoned(replica) {
                recovery.survivors.push(replica);
                draft.update_position(ROOT, |root| root.with_recovery(recovery));
            }
        }
        Ok(())
    };
    edit(store, change).await.map(drop)
}
