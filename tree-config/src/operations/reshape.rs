//! Idempotent changes to the tree of a running cluster.

use flexlog_protocol::{Position, ReplicaId, ShardId};

use super::{OperationError, list, read, tree, try_commit, update};
use crate::fields::Stage;
use crate::key::{Key, Kind};
use crate::metadata::Metadata;
use crate::record::{ClusterRecord, ColorRecord, PositionRecord, ReplicaRecord, ShardRecord};
use crate::topology::Topology;
use crate::transaction::{MAX_OPERATIONS, Transaction};

/// Allows processes to start from a topology file that differs from the metadata.
///
/// # Errors
/// Read and commit errors.
pub async fn allow_other_files(store: &dyn Metadata) -> Result<(), OperationError> {
    update(store, Key::Cluster, |cluster: ClusterRecord| Ok(cluster.with_reshaped(true))).await.map(drop)
}

/// The shards that were removed.
///
/// # Errors
/// Read errors.
pub async fn removed_shards(store: &dyn Metadata) -> Result<Vec<ShardId>, OperationError> {
    let removed = list(store, Kind::Shard, |record: &ShardRecord| record.stage() == Stage::Removed).await?;
    Ok(removed.into_iter().map(|record| record.shard).collect())
}

/// Adds the sequencers, shards and replicas that only the topology has, in one transaction. Sequencers and shards are
/// joining.
///
/// # Errors
/// [`OperationError::Shape`] if there are too many, or an id is taken; those of reading and committing.
pub async fn add_missing(store: &dyn Metadata, topology: &Topology) -> Result<(), OperationError> {
    loop {
        let (version, mut cluster): (_, ClusterRecord) = read(store, &Key::Cluster).await?;
        let (mut known, mut transaction) = (tree(store).await?, Transaction::new());
        let all = list(store, Kind::Position, |_: &PositionRecord| true).await?;
        let mut sequencers: Vec<_> = topology.sequencers().iter().collect();
        sequencers.retain(|sequencer| known.position_named(&sequencer.name).is_none());
        sequencers.sort_by_key(|sequencer| topology.depth(&sequencer.name));
        for (id, new) in (all.last().map_or(0, |last| last.position.0 + 1)..).map(Position).zip(sequencers) {
            let parent = new.parent.as_ref().and_then(|name| known.position_named(name)).map(|it| it.position);
            let record = PositionRecord::new(id, parent, &new.name, &new.address).with_stage(Stage::Joining);
            known.take(&record.clone().into());
            transaction = transaction.put(Key::Position(id), record);
        }
        let first_free = cluster.next_replica;
        for shard in topology.shards() {
            for new in shard.replicas.iter().filter(|replica| known.replica(replica.id).is_none()) {
                if new.id < first_free {
                    return Err(OperationError::Taken(new.id));
                }
                cluster.next_replica = cluster.next_replica.max(ReplicaId(new.id.0.saturating_add(1)));
                let record = ReplicaRecord::new(new.id, shard.id, vec![new.address.clone()]);
                transaction = transaction.put(Key::Replica(new.id), record);
            }
            if let Some(leaf) = known.position_named(&shard.leaf).filter(|_| known.shard(shard.id).is_none()) {
                if store.get(&Key::Shard(shard.id)).await?.is_some() {
                    return Err(OperationError::Shape(format!("shard {} was removed: choose another id", shard.id)));
                }
                let members = shard.replicas.iter().map(|replica| replica.id).collect();
                let record = ShardRecord::new(shard.id, leaf.position, members, shard.min_view);
                transaction = transaction.put(Key::Shard(shard.id), record.with_stage(Stage::Joining));
            }
        }
        if transaction.puts.len() >= MAX_OPERATIONS {
            let most = MAX_OPERATIONS - 1;
            return Err(OperationError::Shape(format!("add at most {most} sequencers, shards and replicas at a time")));
        }
        if transaction.puts.is_empty() || try_commit(store, transaction.replace(Key::Cluster, version, cluster)).await?
        {
            return Ok(());
        }
    }
}

/// Sets a shard's stage. Only an active shard gets new colors. Removing a shard also removes its replicas.
///
/// # Errors
/// [`OperationError::Shape`] on removing a shard that has colors; those of reading and committing.
pub async fn set_shard_stage(store: &dyn Metadata, shard: ShardId, stage: Stage) -> Result<(), OperationError> {
    let key = Key::Shard(shard);
    loop {
        let (version, record): (_, ShardRecord) = read(store, &key).await?;
        if [stage, Stage::Removed].contains(&record.stage()) {
            return Ok(());
        }
        let mut transaction = Transaction::new();
        if stage == Stage::Removed {
            let colors = colors_on(store, shard).await?;
            if record.stage() == Stage::Active || !colors.is_empty() {
                return Err(OperationError::Shape(format!("shard {shard} is in use again: run the command again")));
            }
            transaction.deletes = tree(store).await?.replicas_of(shard).map(|it| Key::Replica(it.replica)).collect();
        }
        // Rewriting the cluster's record makes a concurrent color creation retry and see the stage.
        let (cluster_version, cluster): (_, ClusterRecord) = read(store, &Key::Cluster).await?;
        let transaction = transaction.replace(Key::Cluster, cluster_version, cluster);
        if try_commit(store, transaction.replace(key.clone(), version, record.with_stage(stage))).await? {
            return Ok(());
        }
    }
}

/// Sets a position's stage.
///
/// # Errors
/// [`OperationError::Shape`] on removing a position that has shards or children; those of reading and committing.
pub async fn set_position_stage(store: &dyn Metadata, position: Position, stage: Stage) -> Result<(), OperationError> {
    let known = tree(store).await?;
    let is_used = known.shards.iter().any(|shard| shard.leaf == position)
        || known.positions.iter().any(|other| other.parent == Some(position));
    let staged = |record: PositionRecord| match record.stage() {
        Stage::Removed => Ok(record),
        _ if stage == Stage::Removed && is_used => {
            Err(OperationError::Shape(format!("sequencer '{}' is in use again: run the command again", record.name)))
        }
        _ => Ok(record.with_stage(stage)),
    };
    update(store, Key::Position(position), staged).await.map(drop)
}

/// The most removed standbys that a position's record remembers.
const MAX_REMOVED_STANDBYS: usize = 32;

/// Sets the addresses of a position's standbys. Those that it no longer has do not take over.
///
/// # Errors
/// Read and commit errors.
pub async fn set_standbys(store: &dyn Metadata, position: Position, all: &[String]) -> Result<(), OperationError> {
    let changed = |record: PositionRecord| {
        let mut removed = record.removed_standbys();
        removed.extend(record.standbys().unwrap_or_default());
        removed.retain(|address| !all.contains(address));
        removed.drain(..removed.len().saturating_sub(MAX_REMOVED_STANDBYS));
        Ok(record.with_standbys(Some(all.to_vec())).with_removed_standbys(removed))
    };
    update(store, Key::Position(position), changed).await.map(drop)
}

/// Sets the minimum size of a shard's view. Returns `false` if the current view is smaller.
///
/// # Errors
/// Read and commit errors.
pub async fn set_min_view(store: &dyn Metadata, shard: ShardId, min_view: u32) -> Result<bool, OperationError> {
    let changed = |record: ShardRecord| {
        Ok(if record.view.members.len() >= min_view as usize { ShardRecord { min_view, ..record } } else { record })
    };
    Ok(update(store, Key::Shard(shard), changed).await?.min_view == min_view)
}

/// Removes a replica permanently. Returns `false`, and keeps it, if it is in its shard's view.
///
/// # Errors
/// Read and commit errors.
pub async fn remove_replica(store: &dyn Metadata, replica: ReplicaId) -> Result<bool, OperationError> {
    loop {
        let Some((_, record)) = super::find::<ReplicaRecord>(store, &Key::Replica(replica)).await? else {
            return Ok(true);
        };
        let (version, shard): (_, ShardRecord) = read(store, &Key::Shard(record.shard)).await?;
        if shard.view.members.contains(&replica) {
            return Ok(false);
        }
        let transaction = Transaction::new().when(Key::Shard(record.shard), version).delete(Key::Replica(replica));
        if try_commit(store, transaction).await? {
            return Ok(true);
        }
    }
}

/// The colors on a shard, including the targets of moves and restores.
///
/// # Errors
/// Read errors.
pub async fn colors_on(store: &dyn Metadata, shard: ShardId) -> Result<Vec<ColorRecord>, OperationError> {
    list(store, Kind::Color, |record: &ColorRecord| !record.is_tombstone() && record.shards.contains(&shard)).await
}
