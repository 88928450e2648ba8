//! Finalizing a cluster, which ends the rollback to releases without compressed SSD files.
//!
//! The mark is in the root's record, so every server has it with its tree. It needs no format of its own: an older
//! program preserves it, and is refused by each store that has begun to compress.

use super::{OperationError, prepare, update};
use crate::features::LEVEL;
use crate::key::Key;
use crate::metadata::Metadata;
use crate::nodes::ROOT;
use crate::record::PositionRecord;

/// Marks the cluster as finalized, and returns the root's record. Idempotent.
///
/// # Errors
/// [`OperationError::Missing`] without a cluster; read and commit errors.
#[doc(hidden)]
pub async fn finalize(store: &dyn Metadata) -> Result<PositionRecord, OperationError> {
    // The first release must meet a newer format before a field that it cannot parse.
    prepare(store).await?;
    let mark = |root: PositionRecord| {
        let level = root.finalized_level().max(LEVEL);
        Ok(root.with_finalized(true).with_finalized_level(level))
    };
    update(store, Key::Position(ROOT), mark).await
}
