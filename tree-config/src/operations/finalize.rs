//! Raises a cluster's [level](crate::level). That is in the root's record, so every server has it with its tree.

use super::{OperationError, update};
use crate::key::Key;
use crate::metadata::Metadata;
use crate::nodes::ROOT;
use crate::record::{CLUSTER_FORMAT, ClusterRecord, PositionRecord};

/// Raises the cluster to at least [`CLUSTER_FORMAT`] and `level`, and returns the root's record. It writes nothing that
/// is there already, so it is safe to repeat.
///
/// # Errors
/// [`OperationError::Missing`] without a cluster; read and commit errors.
pub async fn finalize(store: &dyn Metadata, level: u32) -> Result<PositionRecord, OperationError> {
    // The format has its own commit: a program that cannot parse the level would drop a last line with both as torn.
    let raised = |cluster: ClusterRecord| Ok(ClusterRecord { format: cluster.format.max(CLUSTER_FORMAT), ..cluster });
    update(store, Key::Cluster, raised).await?;
    update(store, Key::Position(ROOT), |root: PositionRecord| Ok(root.raised_to(level))).await
}
