//! The colors that the shard has forgotten most recently.
//!
//! To the replicated state, a forgotten color looks like a new one. Servers refuse it, but an append may have passed
//! their check before, and would bring the color back. This list is in no checkpoint: such appends end with the
//! process.

use flexlog_protocol::Color;
use rustc_hash::FxHashSet;

/// The fewest colors that are remembered: several of the batches in which they are forgotten.
const GENERATION: usize = 1 << 14;

/// A bounded set of forgotten colors, which evicts the oldest.
#[derive(Debug, Default)]
pub(crate) struct Forgotten {
    newer: FxHashSet<Color>,
    older: FxHashSet<Color>,
}

impl Forgotten {
    pub(crate) fn insert(&mut self, color: Color) {
        if self.newer.len() >= GENERATION {
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.insert(color);
    }

    pub(crate) fn contains(&self, color: Color) -> bool {
        self.newer.contains(&color) || self.older.contains(&color)
    }
}
