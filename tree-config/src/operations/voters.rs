//! Configures the processes that replicate the metadata.

use super::{OperationError, read};
use crate::key::Key;
use crate::metadata::{CommitError, Metadata};
use crate::record::{ClusterRecord, Voter};
use crate::transaction::Transaction;

/// Replaces the configured voters with the result of `change`, unless that is empty, and returns the resulting
/// configuration. The metadata leader then carries out the membership change. `change` must be idempotent, because a
/// retry may pass it its own result.
///
/// # Errors
/// Read and commit errors.
pub async fn set_voters(
    store: &dyn Metadata,
    change: impl Fn(&[Voter]) -> Vec<Voter>,
) -> Result<Vec<Voter>, OperationError> {
    loop {
        let (version, mut cluster): (_, ClusterRecord) = read(store, &Key::Cluster).await?;
        let present = cluster.voters();
        let wanted = change(&present);
        if wanted.is_empty() || wanted == present {
            return Ok(present);
        }
        cluster.set_voters(&wanted);
        match store.commit(Transaction::new().replace(Key::Cluster, version, cluster)).await {
            Ok(_) => return Ok(wanted),
            // Configuring the first voters closes the root's connections, often before this commit is answered.
            Err(CommitError::Conflict { .. } | CommitError::Unknown { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
}
