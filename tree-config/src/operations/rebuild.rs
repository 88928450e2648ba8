//! Rebuilds lost metadata from the replicas' state, when its newest copy is gone.
//!
//! Each operation changes nothing if nothing is missing, and is safe to repeat after a commit in doubt.

use flexlog_protocol::limits::MAX_COLORS;
use flexlog_protocol::{Color, ReplicaId, ShardId, StoreId, View};

use super::{OperationError, find, read, try_commit, update};
use crate::key::Key;
use crate::metadata::Metadata;
use crate::name::ColorName;
use crate::record::{ClusterRecord, ColorRecord, ReplicaRecord, ShardRecord, StoreState};
use crate::transaction::Transaction;

/// Accepts a replica's store that was opened more often (`opened` times) than the metadata records.
///
/// # Errors
/// A read or the commit failed.
pub async fn trust_store(
    store: &dyn Metadata,
    replica: ReplicaId,
    id: StoreId,
    opened: u64,
) -> Result<(), OperationError> {
    let trusted = move |record: ReplicaRecord| {
        let known = match record.store {
            StoreState::Fresh => 0,
            StoreState::Opened { store, n } | StoreState::Opening { store, n, .. } if store == id => n,
            // A different store is never accepted.
            StoreState::Opened { .. } | StoreState::Opening { .. } => return Ok(record),
        };
        let store = if known < opened { StoreState::Opened { store: id, n: opened } } else { record.store };
        Ok(ReplicaRecord { store, ..record })
    };
    update(store, Key::Replica(replica), trusted).await.map(drop)
}

/// Adopts the view from a shard's log, if it is newer.
///
/// # Errors
/// A read or the commit failed.
pub async fn trust_view(store: &dyn Metadata, shard: ShardId, view: &View) -> Result<(), OperationError> {
    let trusted = |record: ShardRecord| {
        Ok(if record.view.number < view.number { ShardRecord { view: view.clone(), ..record } } else { record })
    };
    update(store, Key::Shard(shard), trusted).await.map(drop)
}

/// Names a color `lost-ID` if a shard has its records and the metadata lacks it.
///
/// # Errors
/// A read or the commit failed.
pub async fn name_lost_color(store: &dyn Metadata, color: Color, shard: ShardId) -> Result<(), OperationError> {
    let key = Key::Color(color);
    loop {
        let (cluster_version, cluster): (_, ClusterRecord) = read(store, &Key::Cluster).await?;
        let mut transaction = Transaction::new().when(Key::Cluster, cluster_version);
        let record = match find::<ColorRecord>(store, &key).await? {
            Some((_, record)) if record.shards.contains(&shard) => return Ok(()),
            // A wide color that another shard has already added.
            Some((version, mut record)) => {
                transaction = transaction.when(key.clone(), version);
                record.shards.push(shard);
                record.shards.sort_unstable();
                ColorRecord { width: record.width + 1, ..record }
            }
            None => {
                let name = ColorName::new(format!("lost-{color}"))
                    .map_err(|error| OperationError::Layout(error.to_string()))?;
                let named = Key::ColorName(name.clone());
                transaction = transaction.when_absent(key.clone()).when_absent(named.clone()).put(named, color);
                ColorRecord::new(color, name, vec![shard])
            }
        };
        // Future ids must not repeat this one.
        let counted = Color((color.serial() - 1) % MAX_COLORS as u64 + 2);
        let cluster = ClusterRecord { next_color: cluster.next_color.max(counted), ..cluster };
        if try_commit(store, transaction.put(key.clone(), record).put(Key::Cluster, cluster)).await? {
            return Ok(());
        }
    }
}
