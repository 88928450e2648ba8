//! What an edge has heard of a domain's values. It need not be current, so it takes what it is told, newer or not: a deleted key has
//! the lowest version.

use std::collections::BTreeMap;

use crate::data::{ENTRY_BYTES, Key, Place, Versioned, bytes_of};

/// Bounded in bytes. What was not used for the longest time goes first.
#[derive(Debug, Default)]
pub(super) struct Cache {
    /// With the count of its last use.
    values: BTreeMap<Key, (Versioned, u64)>,
    by_use: BTreeMap<u64, Key>,
    uses: u64,
    bytes: usize,
    most_bytes: usize,
}

fn weight(key: &str, held: &Versioned) -> usize {
    2 * ENTRY_BYTES + bytes_of(key, held.value.as_ref())
}

impl Cache {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn get(&mut self, key: &str) -> Option<Versioned> {
        let (held, used) = self.values.get_mut(key)?;
        let key = self.by_use.remove(used)?;
        self.uses += 1;
        *used = self.uses;
        self.by_use.insert(self.uses, key);
        Some(held.clone())
    }

    pub(super) fn version(&self, key: &str) -> Option<Place> {
        self.values.get(key).map(|(held, _)| held.version)
    }

    /// Replaces the value of a key that it has. That is no use of the key, so others' writes keep nothing in the cache.
    pub(super) fn refresh(&mut self, key: &str, held: Versioned) {
        let Some((had, _)) = self.values.get_mut(key) else { return };
        self.bytes = self.bytes - weight(key, had) + weight(key, &held);
        *had = held;
        self.resize(self.most_bytes);
    }

    pub(super) fn put(&mut self, key: Key, held: Versioned) {
        self.remove(&key);
        self.uses += 1;
        self.bytes += weight(&key, &held);
        self.by_use.insert(self.uses, key.clone());
        self.values.insert(key, (held, self.uses));
        self.resize(self.most_bytes);
    }

    pub(super) fn resize(&mut self, most_bytes: usize) {
        self.most_bytes = most_bytes;
        while self.bytes > most_bytes
            && let Some((_, oldest)) = self.by_use.pop_first()
        {
            self.remove(&oldest);
        }
    }

    pub(super) fn clear(&mut self) {
        *self = Self { most_bytes: self.most_bytes, ..Self::default() };
    }

    fn remove(&mut self, key: &str) {
        if let Some((held, used)) = self.values.remove(key) {
            self.by_use.remove(&used);
            self.bytes -= weight(key, &held);
        }
    }
}
