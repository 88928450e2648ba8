//! Gives up a shard that has lost all replicas, in a cluster of nodes. The shard stays, with new and empty replicas.

use flexlog_protocol::ShardId;

use super::draft::{Draft, edit};
use super::{nodes, settings};
use crate::key::Key;
use crate::metadata::Metadata;
use crate::operations::{OperationError, delete_colors_on};
use crate::record::ReplicaRecord;

/// Deletes every color that has a part on a shard, then replaces its replicas with empty ones on some of the nodes
/// named in `reachable`. After an error it may be repeated.
///
/// # Errors
/// [`OperationError::Shape`] if none of these nodes can take a replica; read and commit errors.
pub async fn reset_shard(store: &dyn Metadata, shard: ShardId, reachable: &[String]) -> Result<(), OperationError> {
    // Nothing is deleted if the shard cannot be reset afterwards.
    edit(store, |draft| replace_replicas(&mut draft.clone(), shard, reachable)).await?;
    delete_colors_on(store, shard).await?;
    edit(store, |draft| replace_replicas(draft, shard, reachable)).await.map(drop)
}

fn replace_replicas(draft: &mut Draft, shard: ShardId, reachable: &[String]) -> Result<(), OperationError> {
    draft.tree.replicas.retain(|record| record.shard != shard);
    let mut hosts = nodes(&draft.tree);
    hosts.retain(|node| !node.is_leaving && reachable.contains(&node.name));
    // The placement spreads them over zones afterwards.
    hosts.sort_by_cached_key(|node| {
        draft.tree.replicas.iter().filter(|record| record.node().as_ref() == Some(&node.name)).count()
    });
    hosts.truncate(settings(&draft.tree).replicas as usize);
    if hosts.is_empty() {
        return Err(OperationError::Shape(format!(
            "shard {shard} was not given up, because no node can take its new replicas: start or add a node first"
        )));
    }
    let found = draft.tree.shards.iter_mut().find(|record| record.shard == shard);
    let record = found.ok_or(OperationError::Missing(Key::Shard(shard)))?;
    // Clients accept only a later view.
    record.view.number.0 += 1;
    record.view.members.clear();
    record.min_view = hosts.len() as u32 / 2 + 1;
    for node in hosts {
        let replica = draft.cluster.next_replica;
        draft.cluster.next_replica.0 += 1;
        record.view.members.push(replica);
        draft.tree.replicas.push(ReplicaRecord::new(replica, shard, Vec::new()).with_node(Some(node.name)));
    }
    *record = record.clone().with_times_given_up(record.times_given_up() + 1);
    Ok(())
}
