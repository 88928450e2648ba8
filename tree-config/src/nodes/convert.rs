//! Converts the metadata of a single-process cluster into that of a cluster with one node.

use super::draft::{Draft, edit};
use super::{MAX_REPLICAS, Node, ROOT, Settings, candidates, nodes};
use crate::key::Key;
use crate::metadata::Metadata;
use crate::operations::{OperationError, Tree, read, tree};
use crate::record::{ClusterRecord, NODES_FORMAT, Voter};
use crate::transaction::Transaction;

/// Whether these are the records of a single-process cluster, or of one whose conversion has begun.
#[must_use]
pub fn is_convertible(tree: &Tree) -> bool {
    match nodes(tree).len() {
        0 => tree.replicas.iter().all(|record| record.addresses.is_empty()),
        1 => true,
        _ => false,
    }
}

/// Makes `node` the only node and voter of a stopped single-process cluster, and assigns it all replicas. Colors, views
/// and epochs do not change.
///
/// The first commit raises the format, so that no single-process cluster starts from a partial conversion. After an
/// interruption it must be repeated.
///
/// # Errors
/// [`OperationError::Shape`] if the node is invalid, or the cluster has several processes; read and commit errors.
pub async fn convert(store: &dyn Metadata, node: &Node) -> Result<(), OperationError> {
    node.check()?;
    if !is_convertible(&tree(store).await?) {
        return Err(OperationError::Shape("only the cluster of a `flexlog up` can be converted".to_owned()));
    }
    // This commit adds no field: the first release takes a last line that it cannot parse for a torn one, and drops it.
    let (version, cluster): (_, ClusterRecord) = read(store, &Key::Cluster).await?;
    let cluster = ClusterRecord { format: NODES_FORMAT, ..cluster };
    store.commit(Transaction::new().replace(Key::Cluster, version, cluster)).await?;
    let assign = |draft: &mut Draft| {
        assign_all(draft, node);
        Ok(())
    };
    edit(store, assign).await.map(drop)
}

fn assign_all(draft: &mut Draft, node: &Node) {
    // A cluster that was given more replicas than the default keeps them as nodes join.
    let replicas = draft.tree.shards.iter().map(|record| draft.tree.replicas_of(record.shard).count()).max();
    let replicas = u32::try_from(replicas.unwrap_or(0)).unwrap_or(MAX_REPLICAS);
    let defaults = Settings::default();
    let settings = Settings { replicas: replicas.clamp(defaults.replicas, MAX_REPLICAS), ..defaults };
    draft.update_position(ROOT, |root| root.with_settings(settings));
    draft.set_nodes(vec![node.clone()]);
    draft.cluster.set_voters(&[Voter { name: node.name.clone(), address: node.address.clone() }]);
    for record in &mut draft.tree.replicas {
        *record = record.clone().with_node(Some(node.name.clone()));
    }
    // To the candidates, the last holder then looks like an earlier process of the first one.
    for index in 0..draft.tree.positions.len() {
        let first = candidates(&draft.tree, draft.tree.positions[index].position).into_iter().next();
        if let Some((holder, address)) = draft.tree.positions[index].holder.as_mut().zip(first) {
            holder.address = address;
        }
    }
}
