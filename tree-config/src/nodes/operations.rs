//! Creates a cluster of nodes, and changes its list of nodes and its settings.

use flexlog_protocol::ClusterId;

use super::draft::{Draft, edit};
use super::{MAX_NODES, Node, ROOT, Settings, nodes};
use crate::metadata::Metadata;
use crate::operations::{Layout, OperationError, Tree, create_with_record};
use crate::placement;
use crate::record::{ClusterRecord, NODES_FORMAT, PositionRecord};

/// The records of a new cluster: its nodes, its voters, which include `founder`, and a balanced, active tree.
///
/// # Errors
/// [`OperationError::Shape`] for invalid nodes or settings.
pub fn first_records(
    id: ClusterId,
    founder: &str,
    nodes: &[Node],
    settings: Settings,
) -> Result<(ClusterRecord, Tree), OperationError> {
    settings.check()?;
    check_count(nodes.len())?;
    for (index, node) in nodes.iter().enumerate() {
        node.check()?;
        if nodes[..index].iter().any(|other| other.name == node.name) {
            return Err(OperationError::Shape(format!(
                "two nodes are called '{}': give each its own --name",
                node.name
            )));
        }
    }
    if nodes.iter().all(|node| node.name != founder) {
        return Err(OperationError::Shape(format!("node '{founder}' is not among the peers: add it to --peers")));
    }
    let cluster = ClusterRecord { format: NODES_FORMAT, ..ClusterRecord::new(id) };
    let root = PositionRecord::new(ROOT, None, "root", "").with_settings(settings);
    let mut draft = Draft::new(cluster, Tree { positions: vec![root], ..Tree::default() });
    draft.set_nodes(nodes.iter().map(|node| Node { is_leaving: false, ..node.clone() }).collect());
    placement::place_first(&mut draft, founder);
    draft.derive_addresses();
    Ok((draft.cluster, draft.tree))
}

/// Creates a cluster with the [`first_records`]. It does not exist until all of them are written.
///
/// # Errors
/// Those of [`first_records`] and of [`crate::operations::create_cluster`].
pub async fn create_cluster(
    store: &dyn Metadata,
    id: ClusterId,
    founder: &str,
    nodes: &[Node],
    settings: Settings,
) -> Result<(), OperationError> {
    let (cluster, Tree { positions, shards, replicas }) = first_records(id, founder, nodes, settings)?;
    create_with_record(store, cluster, &Layout { positions, shards, replicas }).await.map(drop)
}

/// Adds a node, or updates it and every address that derives from it. A leaving node stays leaving. Idempotent.
///
/// # Errors
/// [`OperationError::Shape`] if the node is invalid, or the cluster is full or has no nodes; read and commit errors.
pub async fn register(store: &dyn Metadata, node: &Node) -> Result<(), OperationError> {
    node.check()?;
    let change = |draft: &mut Draft| {
        let mut all = require_nodes(draft)?;
        match all.iter_mut().find(|known| known.name == node.name) {
            Some(known) => *known = Node { is_leaving: known.is_leaving, ..node.clone() },
            None => all.push(Node { is_leaving: false, ..node.clone() }),
        }
        check_count(all.len())?;
        draft.set_nodes(all);
        Ok(())
    };
    edit(store, change).await.map(drop)
}

/// Starts or cancels the removal of a node. Idempotent.
///
/// # Errors
/// [`OperationError::Shape`] if there is no such node, or no other would stay; read and commit errors.
pub async fn set_leaving(store: &dyn Metadata, name: &str, is_leaving: bool) -> Result<(), OperationError> {
    let change = |draft: &mut Draft| {
        let mut all = require_nodes(draft)?;
        let unknown = || format!("there is no node '{}': `flexlog node ls` lists them", name.escape_debug());
        let node = all.iter_mut().find(|node| node.name == name).ok_or_else(|| OperationError::Shape(unknown()))?;
        node.is_leaving = is_leaving;
        if all.iter().all(|node| node.is_leaving) {
            return Err(OperationError::Shape(format!("node '{name}' is the last one that stays: add others first")));
        }
        draft.set_nodes(all);
        Ok(())
    };
    edit(store, change).await.map(drop)
}

/// Replaces the cluster's settings. Idempotent.
///
/// # Errors
/// [`OperationError::Shape`] if they are invalid, or the cluster has no nodes; read and commit errors.
pub async fn set_settings(store: &dyn Metadata, settings: Settings) -> Result<(), OperationError> {
    settings.check()?;
    let change = |draft: &mut Draft| {
        require_nodes(draft)?;
        draft.update_position(ROOT, |root| root.with_settings(settings));
        Ok(())
    };
    edit(store, change).await.map(drop)
}

fn require_nodes(draft: &Draft) -> Result<Vec<Node>, OperationError> {
    let all = nodes(&draft.tree);
    if all.is_empty() {
        let why =
            "this cluster has no nodes, because `flexlog serve` does not run it: change its topology file instead";
        return Err(OperationError::Shape(why.to_owned()));
    }
    Ok(all)
}

fn check_count(count: usize) -> Result<(), OperationError> {
    if count > MAX_NODES {
        return Err(OperationError::Shape(format!(
            "a cluster has at most {MAX_NODES} nodes, not {count}: use fewer, or remove one with `flexlog node remove`"
        )));
    }
    Ok(())
}
