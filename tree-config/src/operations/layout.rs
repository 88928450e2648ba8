//! Creates a cluster from its initial layout.

use std::collections::BTreeSet;

use flexlog_protocol::{ClusterId, Position, ReplicaId, ShardId};

use super::{OperationError, Tree, tree};
use crate::key::{Key, Value};
use crate::level::LEVEL;
use crate::metadata::{CommitError, Metadata};
use crate::record::{ClusterRecord, PositionRecord, ReplicaRecord, ShardRecord};
use crate::transaction::{MAX_OPERATIONS, Transaction};

/// The initial positions, shards and replicas of a cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Layout {
    /// The positions of the tree, including the root.
    pub positions: Vec<PositionRecord>,
    /// Its shards.
    pub shards: Vec<ShardRecord>,
    /// Its replicas.
    pub replicas: Vec<ReplicaRecord>,
}

impl Layout {
    /// A single-process layout: the root leads shard 1, which has the replicas 1 to `replicas`.
    #[must_use]
    pub fn single(replicas: u32, min_view: u32) -> Self {
        let (root, shard) = (Position(0), ShardId(1));
        let members: Vec<ReplicaId> = (1..=replicas).map(ReplicaId).collect();
        Self {
            positions: vec![PositionRecord::new(root, None, "root", "")],
            replicas: members.iter().map(|replica| ReplicaRecord::new(*replica, shard, Vec::new())).collect(),
            shards: vec![ShardRecord::new(shard, root, members, min_view)],
        }
    }

    /// All records, each under its key.
    fn records(&self) -> Vec<(Key, Value)> {
        let positions = self.positions.iter().map(|r| (Key::Position(r.position), r.clone().into()));
        let shards = self.shards.iter().map(|r| (Key::Shard(r.shard), r.clone().into()));
        let replicas = self.replicas.iter().map(|r| (Key::Replica(r.replica), r.clone().into()));
        positions.chain(shards).chain(replicas).collect()
    }

    /// Checks the references between records: parents lead to the root, leaves exist, and members are replicas of their
    /// shard.
    fn check(&self) -> Result<(), OperationError> {
        let wrong = |why: String| Err(OperationError::Layout(why));
        let position = |p: Position| self.positions.iter().find(|record| record.position == p);
        if position(Position(0)).is_none() {
            return wrong("there is no root, position 0".into());
        }
        let mut names = BTreeSet::new();
        for record in &self.positions {
            if !names.insert(&record.name) {
                return wrong(format!("two positions are called '{}'", record.name));
            }
            let mut at = record;
            for _ in 0..self.positions.len() {
                let Some(parent) = at.parent else { break };
                match position(parent) {
                    Some(above) => at = above,
                    None => return wrong(format!("position {}: its parent {parent} does not exist", at.position)),
                }
            }
            if at.parent.is_some() {
                return wrong(format!("position {} is not connected to the root", record.position));
            }
        }
        for shard in &self.shards {
            if position(shard.leaf).is_none() {
                return wrong(format!("shard {}: its leaf, position {}, does not exist", shard.shard, shard.leaf));
            }
            let is_ours = |m: &ReplicaId| self.replicas.iter().any(|r| r.replica == *m && r.shard == shard.shard);
            if let Some(member) = shard.view.members.iter().find(|m| !is_ours(m)) {
                return wrong(format!("shard {}: member {member} is not one of its replicas", shard.shard));
            }
        }
        match self.replicas.iter().find(|r| !self.shards.iter().any(|s| s.shard == r.shard)) {
            Some(stray) => wrong(format!("replica {}: there is no shard {}", stray.replica, stray.shard)),
            None => Ok(()),
        }
    }
}

/// Creates a cluster with this layout, at [`LEVEL`]. The cluster does not exist until all its records are written.
///
/// # Errors
/// [`OperationError::Layout`] for an inconsistent layout, and [`OperationError::BeingCreated`] if another process took
/// over the creation. A [`CommitError::Conflict`] on [`Key::Cluster`] if a cluster exists, which after a commit in
/// doubt means that it was created. Other commit errors.
pub async fn create_cluster(
    store: &dyn Metadata,
    id: ClusterId,
    layout: &Layout,
) -> Result<ClusterRecord, OperationError> {
    create_with_record(store, ClusterRecord::new(id), layout).await
}

/// Like [`create_cluster`], for a cluster whose record has more than an id.
pub(crate) async fn create_with_record(
    store: &dyn Metadata,
    cluster: ClusterRecord,
    layout: &Layout,
) -> Result<ClusterRecord, OperationError> {
    layout.check()?;
    let highest = layout.replicas.iter().map(|r| r.replica.0).max().unwrap_or(0);
    let next_replica = highest
        .checked_add(1)
        .map(ReplicaId)
        .ok_or_else(|| OperationError::Layout(format!("replica {highest}: the id is too large")))?;
    let cluster = ClusterRecord { next_replica, ..cluster };
    let mut layout = layout.clone();
    for root in layout.positions.iter_mut().filter(|record| record.parent.is_none()) {
        *root = root.clone().raised_to(LEVEL);
    }
    let records = layout.records();

    // Most layouts fit into one transaction. Every creation writes the root first, so if the root is absent, no earlier
    // attempt has left records.
    if records.len() < MAX_OPERATIONS {
        let all =
            Transaction { puts: records.clone(), ..Transaction::new().when_absent(Key::Cluster).when_absent(ROOT) };
        match store.commit(all.put(Key::Cluster, cluster.clone())).await {
            Err(CommitError::Conflict { key: ROOT }) => {}
            Err(error) => return Err(error.into()),
            Ok(_) => return Ok(cluster),
        }
    }
    create_in_parts(store, cluster, records).await
}

const ROOT: Key = Key::Position(Position(0));

/// Creates the cluster in several transactions. The root is written first, which fences any concurrent creator, because
/// all later writes are conditional on its version. The cluster record is written last, as the commit point.
async fn create_in_parts(
    store: &dyn Metadata,
    cluster: ClusterRecord,
    records: Vec<(Key, Value)>,
) -> Result<ClusterRecord, OperationError> {
    let (roots, others): (Vec<_>, Vec<_>) = records.into_iter().partition(|(key, _)| *key == ROOT);
    let root = store.commit(Transaction { puts: roots, ..Transaction::new().when_absent(Key::Cluster) }).await?;
    let ours = || Transaction::new().when_absent(Key::Cluster).when(ROOT, root);
    // Delete the records left by an interrupted creation.
    let Tree { positions, shards, replicas } = tree(store).await?;
    let mut left = Layout { positions, shards, replicas }.records();
    left.retain(|(key, _)| *key != ROOT && !others.iter().any(|(ours, _)| ours == key));
    let mut changes: Vec<(Key, Option<Value>)> = left.into_iter().map(|(key, _)| (key, None)).collect();
    changes.extend(others.iter().map(|(key, value)| (key.clone(), Some(value.clone()))));
    let parts = changes.chunks(MAX_OPERATIONS).map(|part| {
        part.iter().fold(ours(), |all, (key, value)| match value {
            Some(value) => all.put(key.clone(), value.clone()),
            None => all.delete(key.clone()),
        })
    });
    for part in parts.chain([ours().put(Key::Cluster, cluster.clone())]) {
        match store.commit(part).await {
            // An immediate retry would fence the other creator in turn, and could livelock.
            Err(CommitError::Conflict { key: ROOT }) => return Err(OperationError::BeingCreated),
            Err(error) => return Err(error.into()),
            Ok(_) => {}
        }
    }
    Ok(cluster)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_single_layout_is_consistent() {
        Layout::single(3, 2).check().unwrap();
    }

    #[test]
    fn inconsistent_layouts_are_refused() {
        let at = |p, parent: Option<u32>| PositionRecord::new(Position(p), parent.map(Position), &format!("p{p}"), "");
        let with = |change: &dyn Fn(&mut Layout)| {
            let mut layout = Layout::single(3, 2);
            change(&mut layout);
            match layout.check() {
                Err(OperationError::Layout(why)) => why,
                other => panic!("{other:?}"),
            }
        };
        assert!(with(&|l| l.positions.clear()).contains("no root"));
        assert!(with(&|l| l.positions.push(at(5, Some(4)))).contains("parent 4"));
        let looped = with(&|l| l.positions.extend([at(5, Some(4)), at(4, Some(5))]));
        assert!(looped.contains("is not connected"), "{looped}");
        assert!(
            with(&|l| l.positions.push(PositionRecord { name: "root".into(), ..at(5, Some(0)) })).contains("'root'")
        );
        assert!(with(&|l| l.shards[0].leaf = Position(9)).contains("leaf"));
        assert!(with(&|l| l.replicas[2].shard = ShardId(2)).contains("member 3"));
        assert!(with(&|l| l.shards.clear()).contains("no shard 1"));
    }
}
