//! The colors that the shard has forgotten most recently.
//!
//! To the replicated state, a forgotten color looks like a new one. Servers refuse it, but an append may have passed
//! their check before, and would recreate the color. This set is not checkpointed, since such appends do not survive a
//! restart.

use flexlog_protocol::Color;
use rustc_hash::FxHashSet;

/// The minimum number of colors that are remembered. It covers several of the batches in which colors are forgotten.
const GENERATION_SIZE: usize = 1 << 14;

/// A bounded set of forgotten colors, which evicts the oldest.
#[derive(Debug, Default)]
pub(crate) struct Forgotten {
    newer: FxHashSet<Color>,
    older: FxHashSet<Color>,
    /// The number of forgotten colors and of installed snapshots, which may lack any color.
    pub(crate) events: u64,
}

impl Forgotten {
    pub(crate) fn insert(&mut self, color: Color) {
        if self.newer.len() >= GENERATION_SIZE {
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.insert(color);
        self.events += 1;
    }

    pub(crate) fn contains(&self, color: Color) -> bool {
        self.newer.contains(&color) || self.older.contains(&color)
    }
}
