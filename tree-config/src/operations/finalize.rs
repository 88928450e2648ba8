//! Finalizing a cluster, which ends the rollback to releases without compressed SSD files.
//!
//! The mark is in the root's record, so every server has it with its tree. It needs no format of its own: an older
//! program preserves it, and is refused by each store that has begun to compress.

use super::{OperationError, Tree, prepare, update};
use crate::key::Key;
use crate::metadata::Metadata;
use crate::nodes::ROOT;
use crate::record::PositionRecord;

/// Rises with each release whose data or messages the one before cannot handle. Level 2 has the tag journal, and
/// level 3 the removal of records.
const LEVEL: u32 = 3;

impl Tree {
    /// Whether the cluster was finalized by this release or a later one, so that no older program runs in it.
    #[doc(hidden)]
    #[must_use]
    pub fn allows_removal(&self) -> bool {
        self.position(ROOT).is_some_and(|root| root.finalized_level() >= 3)
    }

    /// Whether the cluster was finalized by a program with the tag journal.
    #[doc(hidden)]
    #[must_use]
    pub fn is_fully_finalized(&self) -> bool {
        self.position(ROOT).is_some_and(|root| root.finalized_level() >= 2)
    }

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
    let mark = |root: PositionRecord| {
        let level = root.finalized_level().max(LEVEL);
        Ok(root.with_finalized(true).with_finalized_level(level))
    };
    update(store, Key::Position(ROOT), mark).await
}
