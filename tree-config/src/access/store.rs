//! Reads and changes the access policy in the metadata store.

use super::{Change, ChangeError, Policy};
use crate::key::{Key, Value};
use crate::metadata::{CommitError, Metadata, Revision, Versioned};
use crate::operations::OperationError;
use crate::record::{ACCESS_FORMAT, ClusterRecord};
use crate::transaction::Transaction;

/// The cluster's record and the policy, if there is one, each with its version.
async fn read(store: &dyn Metadata) -> Result<((Revision, ClusterRecord), Option<(Revision, Policy)>), OperationError> {
    let Some(Versioned { version, value: Value::Cluster(cluster) }) = store.get(&Key::Cluster).await? else {
        return Err(OperationError::Missing(Key::Cluster));
    };
    // An older release may be serving the metadata, and would not understand the policy's key.
    let found = if cluster.format >= ACCESS_FORMAT { store.get(&Key::Access).await? } else { None };
    match found {
        None => Ok(((version, cluster), None)),
        Some(Versioned { version: at, value: Value::Access(policy) }) => Ok(((version, cluster), Some((at, policy)))),
        Some(_) => Err(OperationError::Misplaced(Key::Access)),
    }
}

/// Reads the policy. Its version is 0 if rights were never turned on.
///
/// # Errors
/// [`OperationError::Missing`] if there is no cluster record, or a read error.
pub async fn policy(store: &dyn Metadata) -> Result<Policy, OperationError> {
    Ok(read(store).await?.1.map(|(_, policy)| policy).unwrap_or_default())
}

/// Commits a change at `now`, in seconds since 1970. Returns the new policy, or the reason for refusing the change.
///
/// # Errors
/// As [`policy`], or a commit error.
pub async fn change(
    store: &dyn Metadata,
    change: &Change,
    now: u64,
) -> Result<Result<Policy, ChangeError>, OperationError> {
    loop {
        let ((cluster_version, cluster), found) = read(store).await?;
        let (version, before) = found.map(|(version, policy)| (Some(version), policy)).unwrap_or_default();
        let after = match before.changed(change, now) {
            Ok(after) if after != before => after,
            unchanged => return Ok(unchanged),
        };
        let is_marked = cluster.format >= ACCESS_FORMAT;
        let transaction = if is_marked {
            Transaction { conditions: vec![(Key::Access, version)], ..Transaction::new() }
                .put(Key::Access, after.clone())
        } else {
            // Commit the format first, so that an older release reports a newer format rather than a damaged record.
            let marked = ClusterRecord { format: ACCESS_FORMAT, ..cluster };
            Transaction::new().replace(Key::Cluster, cluster_version, marked)
        };
        match store.commit(transaction).await {
            Ok(_) if is_marked => return Ok(Ok(after)),
            Ok(_) | Err(CommitError::Conflict { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
}
