//! The level of a cluster: the one gate for what the previous release cannot handle.
//!
//! A new cluster has [`LEVEL`]. An upgraded one keeps its level, and can be rolled back, until an operator
//! [finalizes](crate::operations::finalize) it. Code that writes a new format first checks [`Tree::level`]. A release
//! adds at most one level.

use crate::nodes::ROOT;
use crate::operations::Tree;
use crate::record::PositionRecord;

/// The level to which a start migrates an older cluster. The previous release supports it.
pub const BASE_LEVEL: u32 = 4;
/// The highest level that this program supports.
pub const LEVEL: u32 = 5;

const _: () = assert!(matches!(LEVEL - BASE_LEVEL, 0 | 1));

impl PositionRecord {
    /// The level in the root's record. Level 1 has only the flag.
    #[must_use]
    pub fn level(&self) -> u32 {
        self.finalized_level().max(self.is_finalized().into())
    }

    /// The root's record with at least this level.
    pub(crate) fn raised_to(self, level: u32) -> Self {
        let level = self.level().max(level);
        self.with_finalized(true).with_finalized_level(level)
    }
}

impl Tree {
    /// The cluster's level.
    #[must_use]
    pub fn level(&self) -> u32 {
        self.position(ROOT).map_or(0, PositionRecord::level)
    }
}
