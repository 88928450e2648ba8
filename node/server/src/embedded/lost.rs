//! Gives up a shard of a stopped single-process cluster, which does not start while a shard has no replica.

use std::path::Path;

use flexlog_protocol::{ClusterId, ShardId};
use flexlog_tree_config::operations::{self, OperationError};
use flexlog_tree_config::{Embedded as EmbeddedMetadata, Key};

use super::folder::{check_cluster, refuse_converted, refuse_node_folder};
use crate::error::StartError;
use crate::rollback::is_missing;
use crate::stores::replica_folder;

/// A shard whose replicas' folders are all gone. It locks the metadata, so the cluster cannot start meanwhile.
pub struct LostShard {
    metadata: EmbeddedMetadata,
    shard: ShardId,
    /// The cluster's id.
    pub cluster: ClusterId,
    /// The names of the colors that have a part on the shard.
    pub colors: Vec<String>,
}

impl LostShard {
    /// Checks that a shard of the cluster in `directory` can be given up. Changes nothing.
    ///
    /// # Errors
    /// The cluster is running, there is no such shard, or one of its replicas still has a folder.
    pub async fn open(directory: &Path, shard: ShardId) -> Result<Self, StartError> {
        let refused = |why: String| Err(StartError::Shards(format!("shard {shard} was not given up, because {why}")));
        let not_single = || refused(format!("{} is not a folder of `flexlog up`: check --dir", directory.display()));
        refuse_node_folder(directory)?;
        let folder = directory.join("metadata");
        if is_missing(&folder.join("journal")) {
            return not_single();
        }
        let metadata = EmbeddedMetadata::open(&folder)?;
        let cluster = operations::cluster(&metadata).await?.ok_or(OperationError::Missing(Key::Cluster))?;
        refuse_converted(directory, &cluster)?;
        let tree = operations::tree(&metadata).await?;
        if tree.replicas.iter().any(|record| !record.addresses.is_empty()) {
            return not_single();
        }
        check_cluster(directory, &metadata, cluster.id).await?;
        if tree.shard(shard).is_none() {
            return refused("there is no such shard: `flexlog up` names the lost one".to_owned());
        }
        let mut folders = tree.replicas_of(shard).map(|record| replica_folder(directory, record.replica));
        if let Some(path) = folders.find(|path| !is_missing(path)) {
            return refused(format!("{} exists: if its records are lost too, move it away first", path.display()));
        }
        let mut colors = operations::colors_on(&metadata, shard).await?;
        let transfers = cluster.transfers();
        colors.retain(|record| transfers.iter().all(|transfer| transfer.to != record.color));
        let colors = colors.iter().map(|record| record.name.to_string()).collect();
        Ok(Self { metadata, shard, cluster: cluster.id, colors })
    }

    /// Permanently deletes the shard's colors, and gives it empty replicas. After an error it may be repeated.
    ///
    /// # Errors
    /// The metadata cannot be written.
    pub async fn give_up(&self) -> Result<(), StartError> {
        Ok(operations::reset_shard(&self.metadata, self.shard).await?)
    }
}
