//! Finalizing a cluster, which ends the rollback to releases without compressed SSD files.
//!
//! The mark is in the root's record, so every server has it with its tree. It needs no format of its own: an older
//! program preserves it, and is refused by each store that has begun to compress.

use super::{OperationError, Tree, prepare, update};
use crate::key::Key;
use crate::metadata::Metadata;
use crate::nodes::ROOT;
use crate::record::PositionRecord;

impl Tree {
    /// Whether the cluster was finalized, so that its replicas compress their SSD files.
    #[doc(hidden)]
    #[must_use]
    pub fn is_finalized(&self) -> bool {
        self.position(ROOT).is_some_and(PositionRecord::is_finalized)
    }
}

/// Marks the cluster as finalized, and returns the root's record. Idempotent.
///
/// # Errors
/// [`OperationError::Missing`] without a cluster; read and commit errors.
#[doc(hidden)]
pub async fn finalize(store: &dyn Metadata) -> Result<PositionRecord, OperationError> {
    // The first release must meet a newer format before a field that it cannot parse.
    prepare(store).await?;
    update(store, Key::Position(ROOT), |root: PositionRecord| Ok(root.with_finalized(true))).await
}
