//! Replaces a replica with a new one.

use flexlog_protocol::ReplicaId;

use super::{OperationError, read, tree, try_commit};
use crate::key::Key;
use crate::metadata::Metadata;
use crate::record::{ClusterRecord, ReplicaRecord, ShardRecord};
use crate::transaction::Transaction;

/// Replaces the replica `old` with `new`, which has these addresses and an unopened store. The shard's leaf then adds
/// `new` to the view and removes `old`. A replaced replica never rejoins, and its id is never reused.
///
/// Idempotent, so it is safe to retry after a commit in doubt.
///
/// # Errors
/// [`OperationError::Missing`] if `old` does not exist, [`OperationError::LastCopy`] if no other member is left to copy
/// from, and [`OperationError::Taken`] if the id `new` is or was in use. Also read and commit errors.
pub async fn replace_replica(
    store: &dyn Metadata,
    old: ReplicaId,
    new: ReplicaId,
    addresses: Vec<String>,
) -> Result<ReplicaRecord, OperationError> {
    let (old_key, new_key) = (Key::Replica(old), Key::Replica(new));
    loop {
        // Read the cluster record first, so that any concurrent replacement causes a conflict.
        let (cluster_version, facts): (_, ClusterRecord) = read(store, &Key::Cluster).await?;
        let known = tree(store).await?;
        match (known.replica(old), known.replica(new)) {
            (None, Some(record)) => return Ok(record.clone()),
            (None, None) => return Err(OperationError::Missing(old_key)),
            (Some(_), Some(_)) => return Err(OperationError::Taken(new)),
            (Some(_), None) => {}
        }
        let (old_version, gone): (_, ReplicaRecord) = read(store, &old_key).await?;
        // Lower ids have already been allocated.
        if new < facts.next_replica {
            return Err(OperationError::Taken(new));
        }
        // The old replica becomes unreachable, so another member must have its records.
        let shard_key = Key::Shard(gone.shard);
        let (shard_version, shard): (_, ShardRecord) = read(store, &shard_key).await?;
        if !shard.view.members.iter().any(|member| *member != old && known.replica(*member).is_some()) {
            return Err(OperationError::LastCopy { replica: old, shard: gone.shard });
        }
        let record = ReplicaRecord::new(new, gone.shard, addresses.clone());
        let next_replica = ReplicaId(new.0.saturating_add(1));
        let transaction = Transaction::new()
            .when(old_key.clone(), old_version)
            .when(shard_key, shard_version)
            .when_absent(new_key.clone())
            .replace(Key::Cluster, cluster_version, ClusterRecord { next_replica, ..facts })
            .put(new_key.clone(), record.clone())
            .delete(old_key.clone());
        if try_commit(store, transaction).await? {
            return Ok(record);
        }
    }
}
