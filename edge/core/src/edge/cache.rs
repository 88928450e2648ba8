//! An edge's copy of a domain's values. It need not be current or complete, since the leader validates every run. So it
//! accepts any version, newer or not, and answers a listing with the keys that it happens to have.

use std::collections::BTreeMap;
use std::ops::Bound;

use crate::data::{ENTRY_BYTES, Key, Keys, Place, Versioned, bytes_of};
use crate::listing::{self, Scan};
use crate::reserved::{EXPIRY, RANGE};

/// How many of the ranges that start nearest below a pushed key are checked for it.
const NEAREST_RANGES: usize = 4;

/// Bounded in bytes; the least recently used entry is evicted first.
#[derive(Debug, Default)]
pub(super) struct Cache {
    /// Each entry with the number of its last use. An entry under `~range/` marks a range that was listed.
    values: BTreeMap<Key, (Versioned, u64)>,
    /// The keys that have a value, so that a listing does not step over those that are known to be absent.
    present: Keys,
    by_use: BTreeMap<u64, Key>,
    uses: u64,
    bytes: usize,
    capacity: usize,
}

fn entry_size(key: &str, entry: &Versioned) -> usize {
    2 * ENTRY_BYTES + bytes_of(key, entry.value.as_ref())
}

impl Cache {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn get(&mut self, key: &str) -> Option<Versioned> {
        let Some(scan) = Scan::from_key(key) else { return self.use_entry(key) };
        let keys = scan.walk(|interval| self.present.range::<str, _>(interval));
        let page = scan.take_page(keys.filter_map(|key| Some((key, &self.values.get(key)?.0))));
        for (key, _) in &page {
            self.use_entry(key);
        }
        Some(listing::encode_page(&page))
    }

    fn use_entry(&mut self, key: &str) -> Option<Versioned> {
        let (entry, used) = self.values.get_mut(key)?;
        let key = self.by_use.remove(used)?;
        self.uses += 1;
        *used = self.uses;
        self.by_use.insert(self.uses, key);
        Some(entry.clone())
    }

    pub(super) fn version(&self, key: &str) -> Option<Place> {
        self.values.get(key).map(|(entry, _)| entry.version)
    }

    /// Stores a pushed value, if the key is cached or lies in a listed range. Replacing a value is not a use of its
    /// key, so other edges' writes keep nothing in the cache.
    pub(super) fn refresh(&mut self, key: Key, entry: Versioned) {
        match self.values.get(&key) {
            Some((_, used)) => self.store(key, entry, *used),
            None if entry.value.is_some() && self.is_listed(&key) => self.put(key, entry),
            None => {}
        }
    }

    fn is_listed(&self, key: &str) -> bool {
        let end = format!("{RANGE}{key}\x01");
        let ranges = self.values.range::<str, _>((Bound::Included(RANGE), Bound::Excluded(end.as_str())));
        ranges.rev().take(NEAREST_RANGES).filter_map(|(range, _)| Scan::from_key(range)).any(|scan| scan.contains(key))
    }

    /// Stores a value or a page.
    pub(super) fn put(&mut self, key: Key, entry: Versioned) {
        if let Some(scan) = Scan::from_key(&key) {
            let page = entry.value.and_then(|page| listing::decode_page(&page));
            return self.put_page(&scan, page.unwrap_or_default());
        }
        // Only the leader decides what has expired.
        if !key.starts_with(EXPIRY) {
            self.put_entry(key, entry);
        }
    }

    fn put_page(&mut self, scan: &Scan, page: Vec<(Key, Versioned)>) {
        let covered = scan.covered_by(&page);
        let stale: Vec<Key> = covered.walk(|interval| self.present.range::<str, _>(interval)).cloned().collect();
        stale.iter().for_each(|key| self.remove(key));
        page.into_iter().for_each(|(key, entry)| self.put_entry(key, entry));
        self.put_entry(covered.key(), Versioned::default());
    }

    fn put_entry(&mut self, key: Key, entry: Versioned) {
        self.uses += 1;
        self.store(key, entry, self.uses);
    }

    fn store(&mut self, key: Key, entry: Versioned, used: u64) {
        let is_present = entry.value.is_some();
        self.bytes += entry_size(&key, &entry);
        let old = self.values.insert(key.clone(), (entry, used));
        let was_present = old.as_ref().is_some_and(|(old, _)| old.value.is_some());
        if is_present && !was_present {
            self.present.insert(key.clone());
        } else if was_present && !is_present {
            self.present.remove(&key);
        }
        if let Some((old, old_use)) = old {
            self.bytes -= entry_size(&key, &old);
            self.by_use.remove(&old_use);
        }
        self.by_use.insert(used, key);
        self.resize(self.capacity);
    }

    pub(super) fn resize(&mut self, capacity: usize) {
        self.capacity = capacity;
        while self.bytes > capacity
            && let Some((_, oldest)) = self.by_use.pop_first()
        {
            self.remove(&oldest);
        }
    }

    pub(super) fn clear(&mut self) {
        *self = Self { capacity: self.capacity, ..Self::default() };
    }

    fn remove(&mut self, key: &str) {
        if let Some((entry, used)) = self.values.remove(key) {
            self.by_use.remove(&used);
            self.present.remove(key);
            self.bytes -= entry_size(key, &entry);
        }
    }
}
