//! Reads and changes the access policy in the metadata store.

use super::{Change, ChangeError, Policy};
use crate::key::{Key, Value};
use crate::metadata::{CommitError, Metadata, Revision, Versioned};
use crate::nodes::ROOT;
use crate::operations::{self, OperationError};
use crate::transaction::Transaction;

/// The policy with its version, if there is one.
async fn read(store: &dyn Metadata) -> Result<Option<(Revision, Policy)>, OperationError> {
    // Without this check, metadata that was lost would look like a cluster without rights.
    store.get(&Key::Cluster).await?.ok_or(OperationError::Missing(Key::Cluster))?;
    match store.get(&Key::Access).await? {
        None => Ok(None),
        Some(Versioned { version, value: Value::Access(policy) }) => Ok(Some((version, policy))),
        Some(_) => Err(OperationError::Misplaced(Key::Access)),
    }
}

/// Reads the policy. Its version is 0 if rights were never turned on.
///
/// # Errors
/// [`OperationError::Missing`] if there is no cluster record, or a read error.
pub async fn policy(store: &dyn Metadata) -> Result<Policy, OperationError> {
    Ok(read(store).await?.map(|(_, policy)| policy).unwrap_or_default())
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
    // Most changes are valid at any level, and need not read it.
    if change.check_level(0).is_err()
        && let Err(refusal) = change.check_level(operations::position(store, ROOT).await?.level())
    {
        return Ok(Err(refusal));
    }
    loop {
        let found = read(store).await?;
        let (version, before) = found.map(|(version, policy)| (Some(version), policy)).unwrap_or_default();
        let after = match before.changed(change, now) {
            Ok(after) if after != before => after,
            unchanged => return Ok(unchanged),
        };
        let transaction = Transaction { conditions: vec![(Key::Access, version)], ..Transaction::new() };
        match store.commit(transaction.put(Key::Access, after.clone())).await {
            Ok(_) => return Ok(Ok(after)),
            Err(CommitError::Conflict { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
}
