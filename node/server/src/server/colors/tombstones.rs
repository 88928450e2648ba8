//! A server's index of the tombstones in the metadata, by id and by name.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};

use flexlog_protocol::{Color, Position};
use flexlog_tree_config::{ColorName, ColorRecord};
use rustc_hash::FxHashMap;

#[derive(Clone, Copy)]
enum Tombstone {
    Moved,
    /// A collision of hashes only makes a new color start at a higher number.
    Deleted {
        name_hash: u64,
        /// Whether its shards were found not to serve it.
        is_checked: bool,
    },
}

/// The tombstones of all shards.
#[derive(Default)]
pub(crate) struct Tombstones {
    by_id: FxHashMap<Color, Tombstone>,
    /// The deleted colors, by the hash of their name.
    by_name: BTreeSet<(u64, Color)>,
    hasher: RandomState,
}

impl Tombstones {
    fn hash(&self, name: &ColorName) -> u64 {
        self.hasher.hash_one(name.composed().as_str())
    }

    pub(crate) fn colors(&self) -> impl ExactSizeIterator<Item = Color> {
        self.by_id.keys().copied()
    }

    /// Whether a color was deleted rather than moved.
    pub(crate) fn is_deleted(&self, color: Color) -> bool {
        matches!(self.by_id.get(&color), Some(Tombstone::Deleted { .. }))
    }

    pub(crate) fn is_moved(&self, color: Color) -> bool {
        matches!(self.by_id.get(&color), Some(Tombstone::Moved))
    }

    /// The deleted colors of this name.
    pub(crate) fn named(&self, name: &ColorName) -> impl Iterator<Item = Color> {
        let hash = self.hash(name);
        self.by_name.range((hash, Color(0))..=(hash, Color(u64::MAX))).map(|(_, color)| *color)
    }

    /// The deleted colors of this name that a shard may still serve.
    pub(crate) fn unchecked(&self, name: &ColorName) -> Vec<Color> {
        self.named(name).filter(|color| self.is_unchecked(*color)).collect()
    }

    pub(crate) fn is_unchecked(&self, color: Color) -> bool {
        matches!(self.by_id.get(&color), Some(Tombstone::Deleted { is_checked: false, .. }))
    }

    pub(crate) fn mark_checked(&mut self, color: Color) {
        if let Some(Tombstone::Deleted { is_checked, .. }) = self.by_id.get_mut(&color) {
            *is_checked = true;
        }
    }

    /// The owners of the deleted colors of this name.
    pub(crate) fn owners_of(&self, name: &ColorName) -> Vec<Position> {
        Vec::from_iter(self.named(name).map(Color::owner).collect::<BTreeSet<_>>())
    }

    /// Returns whether the tombstone is new, or turns a moved color into a deleted one.
    pub(crate) fn insert(&mut self, record: &ColorRecord) -> bool {
        if self.is_deleted(record.color) || record.moved_to().is_some() && self.by_id.contains_key(&record.color) {
            return false;
        }
        if record.moved_to().is_some() {
            self.by_id.insert(record.color, Tombstone::Moved);
        } else {
            let name_hash = self.hash(&record.name);
            self.by_name.insert((name_hash, record.color));
            self.by_id.insert(record.color, Tombstone::Deleted { name_hash, is_checked: false });
        }
        true
    }

    pub(crate) fn remove(&mut self, color: Color) {
        if let Some(Tombstone::Deleted { name_hash, .. }) = self.by_id.remove(&color) {
            self.by_name.remove(&(name_hash, color));
        }
    }
}
