//! The `revision` of topology files, which lets a cluster refuse a file that is older than its current one.

use super::{OperationError, update};
use crate::key::Key;
use crate::metadata::Metadata;
use crate::record::ClusterRecord;
use crate::topology::Topology;

/// Checks that the cluster has not had a file with a higher revision, or with the same revision and more shards.
///
/// # Errors
/// [`OperationError::Shape`] if the file is stale.
pub fn check_file_revision(cluster: &ClusterRecord, topology: &Topology) -> Result<(), OperationError> {
    let Some(current) = cluster.file_revision().filter(|current| Some(*current) > topology.revision()) else {
        return check_file_shards(cluster, topology);
    };
    let found = topology.revision().map_or("no revision".to_owned(), |revision| format!("revision {revision}"));
    Err(OperationError::Shape(format!(
        "{} is stale: it has {found}, and the cluster's current file has revision {current}. Use that file, or give \
         this one a higher `revision` to return to it",
        topology.file.display()
    )))
}

/// Two edits of one file can get the same revision. The second must not remove a shard that the first has added.
fn check_file_shards(cluster: &ClusterRecord, topology: &Topology) -> Result<(), OperationError> {
    let missing = cluster.file_shards().into_iter().find(|id| topology.shards().iter().all(|shard| shard.id != *id));
    match missing {
        Some(shard) if cluster.file_revision() == topology.revision() => Err(OperationError::Shape(format!(
            "{} is stale: it lacks shard {shard}, which the cluster's current file has under the same revision. Use \
             that file, or give this one a higher `revision` to remove the shard",
            topology.file.display()
        ))),
        _ => Ok(()),
    }
}

/// Records the file's revision, if it has one. Idempotent.
///
/// # Errors
/// The errors of [`check_file_revision`], and read and commit errors.
pub async fn record_file_revision(store: &dyn Metadata, topology: &Topology) -> Result<(), OperationError> {
    let change = |cluster: ClusterRecord| {
        check_file_revision(&cluster, topology)?;
        if topology.revision().is_none() {
            return Ok(cluster);
        }
        let shards = topology.shards().iter().map(|shard| shard.id).collect();
        Ok(cluster.with_file_revision(topology.revision()).with_file_shards(shards))
    };
    update(store, Key::Cluster, change).await.map(drop)
}
