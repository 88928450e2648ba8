//! The shards below a position that its children's reports leave out, and the colors that must wait for them.

use std::collections::{BTreeMap, BTreeSet};

use flexlog_protocol::peer::ColorEnd;
use flexlog_protocol::{Color, ShardId};
use rustc_hash::FxHashMap;

/// A child's answer to its parent's own seal.
#[derive(Debug)]
pub(super) struct Report {
    pub(super) nth: u32,
    pub(super) colors: Vec<ColorEnd>,
    pub(super) missing: BTreeSet<ShardId>,
}

#[derive(Debug, Default)]
pub(super) struct Missing {
    /// The missing shards, by child index. No set is empty.
    by_child: BTreeMap<usize, BTreeSet<ShardId>>,
    /// The shards of the colors in use while a shard is missing; `None` until the lookup is answered.
    placements: FxHashMap<Color, Option<Vec<ShardId>>>,
    /// Lookups that the caller has not taken yet.
    pub(super) lookups: Vec<Color>,
}

impl Missing {
    pub(super) fn is_empty(&self) -> bool {
        self.by_child.is_empty()
    }

    pub(super) fn shards(&self) -> BTreeSet<ShardId> {
        self.by_child.values().flatten().copied().collect()
    }

    /// Sets the shards that are missing at or below a child. Returns whether they have changed.
    pub(super) fn set(&mut self, child: usize, shards: BTreeSet<ShardId>) -> bool {
        let has_changed = self.by_child.remove(&child).unwrap_or_default() != shards;
        if !shards.is_empty() {
            self.by_child.insert(child, shards);
        }
        if self.is_empty() {
            *self = Self::default();
        }
        has_changed
    }

    pub(super) fn place(&mut self, color: Color, shards: Vec<ShardId>) {
        if let Some(placement) = self.placements.get_mut(&color) {
            *placement = Some(shards);
        }
    }

    pub(super) fn is_looking_up(&self, color: Color) -> bool {
        self.placements.get(&color) == Some(&None)
    }

    /// Whether the color is known to be on no missing shard. Starts a lookup if its shards are unknown.
    pub(super) fn is_unaffected(&mut self, color: Color) -> bool {
        if self.is_empty() {
            return true;
        }
        let placement = self.placements.entry(color).or_insert_with(|| {
            self.lookups.push(color);
            None
        });
        let Some(shards) = placement else { return false };
        !shards.is_empty() && !self.by_child.values().flatten().any(|missing| shards.contains(missing))
    }
}
