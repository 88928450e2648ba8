//! An index of readers by the color that they wait for.

use std::collections::BTreeSet;

use flexlog_protocol::Color;
use rustc_hash::FxHashMap;

/// The keys of the readers of each color, in ascending order. Colors without readers have no entry.
#[derive(Debug, Default)]
pub(crate) struct ByColor<K>(FxHashMap<Color, BTreeSet<K>>);

impl<K: Copy + Ord> ByColor<K> {
    pub(super) fn add(&mut self, color: Color, key: K) {
        self.0.entry(color).or_default().insert(key);
    }

    pub(super) fn remove(&mut self, color: Color, key: K) {
        let Some(keys) = self.0.get_mut(&color) else { return };
        keys.remove(&key);
        if keys.is_empty() {
            self.0.remove(&color);
        }
    }

    pub(super) fn has(&self, color: Color) -> bool {
        self.0.contains_key(&color)
    }

    pub(crate) fn get(&self, color: Color) -> Vec<K> {
        self.0.get(&color).into_iter().flatten().copied().collect()
    }

    pub(crate) fn colors(&self) -> impl Iterator<Item = Color> {
        self.0.keys().copied()
    }
}
