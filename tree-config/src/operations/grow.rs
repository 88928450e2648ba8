//! Adds shards to a single-process cluster while it is not serving.
//!
//! The root leads shard 1, as in [`Layout::single`](super::Layout::single). Each additional shard N has its own leaf
//! below the root: position N - 1, named `shard-N`. A color id encodes its owner, so a metadata rebuild must derive the
//! same positions.

use flexlog_protocol::{Position, ReplicaId, ShardId};

use super::{OperationError, read, tree};
use crate::key::Key;
use crate::metadata::Metadata;
use crate::record::{ClusterRecord, PositionRecord, ReplicaRecord, ShardRecord};
use crate::transaction::Transaction;

fn leaf_of(shard: ShardId) -> Position {
    Position(shard.0.saturating_sub(1))
}

/// Adds a shard, its leaf and its replicas in one transaction. The replicas start with unopened stores.
///
/// # Errors
/// A conflict if any of them already exists; read and commit errors.
pub async fn add_shard(
    store: &dyn Metadata,
    shard: ShardId,
    members: &[ReplicaId],
    min_view: u32,
) -> Result<(), OperationError> {
    let (version, cluster): (_, ClusterRecord) = read(store, &Key::Cluster).await?;
    let above = members.iter().map(|member| ReplicaId(member.0.saturating_add(1)));
    let next_replica = above.fold(cluster.next_replica, ReplicaId::max);
    let leaf = leaf_of(shard);
    let mut transaction = Transaction::new()
        .put(Key::Position(leaf), PositionRecord::new(leaf, Some(Position(0)), &format!("shard-{shard}"), ""))
        .put(Key::Shard(shard), ShardRecord::new(shard, leaf, members.to_vec(), min_view));
    for member in members {
        transaction = transaction.put(Key::Replica(*member), ReplicaRecord::new(*member, shard, Vec::new()));
    }
    transaction.conditions = transaction.puts.iter().map(|(key, _)| (key.clone(), None)).collect();
    let cluster = ClusterRecord { next_replica, ..cluster };
    store.commit(transaction.replace(Key::Cluster, version, cluster)).await?;
    Ok(())
}

/// Undoes an [`add_shard`]. The cluster must not have served since, or a color could have been placed on the shard.
///
/// # Errors
/// Read and commit errors.
pub async fn remove_shard(store: &dyn Metadata, shard: ShardId) -> Result<(), OperationError> {
    let tree = tree(store).await?;
    let replicas = tree.replicas_of(shard).map(|record| Key::Replica(record.replica));
    let deletes = replicas.chain([Key::Shard(shard), Key::Position(leaf_of(shard))]).collect();
    store.commit(Transaction { deletes, ..Transaction::new() }).await?;
    Ok(())
}
