//! Naming the processes that replicate the metadata.

use super::{OperationError, read};
use crate::key::Key;
use crate::metadata::{CommitError, Metadata};
use crate::record::{ClusterRecord, Voter};
use crate::transaction::Transaction;

/// Names as voters what `change` makes of the present ones, unless it gives none. Answers with those that are named then; the
/// metadata's leader sees to the rest. `change` may be given its own result, and must keep it.
///
/// # Errors
/// Those of reading and committing.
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
            // The first voters end the root's connections, and often this one before its answer.
            Err(CommitError::Conflict { .. } | CommitError::Unknown { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
}
