//! Putting a new replica in another one's place.

use flexlog_protocol::ReplicaId;

use super::{OperationError, read, tree, try_commit};
use crate::key::Key;
use crate::metadata::Metadata;
use crate::record::{ClusterRecord, ReplicaRecord, ShardRecord};
use crate::transaction::Transaction;

/// Puts the replica `new`, at these addresses and with a store that was never opened, in the place of `old`: the shard's
/// leaf takes it into the view, and puts `old` out of it. A replica that was replaced never comes back; neither does its number.
///
/// Done already, this changes nothing; so it may be called again after a commit in doubt.
///
/// # Errors
/// [`OperationError::Missing`] without `old`, [`OperationError::LastCopy`] where no other member is left that the new
/// one could copy from, [`OperationError::Taken`] where `new` is another shard's replica or was one
/// before; those of reading and committing.
pub async fn replace_replica(
    store: &dyn Metadata,
    old: ReplicaId,
    new: ReplicaId,
    addresses: Vec<String>,
) -> Result<ReplicaRecord, OperationError> {
    let (old_key, new_key) = (Key::Replica(old), Key::Replica(new));
    loop {
        // First: another replacement that comes after this is a conflict.
        let (cluster_version, facts): (_, ClusterRecord) = read(store, &Key::Cluster).await?;
        let known = tree(store).await?;
        match (known.replica(old), known.replica(new)) {
            (None, Some(record)) => return Ok(record.clone()),
            (None, None) => return Err(OperationError::Missing(old_key)),
            (Some(_), Some(_)) => return Err(OperationError::Taken(new)),
            (Some(_), None) => {}
        }
        let (old_version, gone): (_, ReplicaRecord) = read(store, &old_key).await?;
        // Numbers below were given to replicas before.
        if new < facts.next_replica {
            return Err(OperationError::Taken(new));
        }
        // The old replica is not to be found any more: another member must have its records.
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
