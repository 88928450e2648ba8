//! Keys, values, versions, and a domain's map of them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::{Bound, Deref};
use std::sync::Arc;

use imbl::OrdMap;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// What an entry of a map takes in memory beside its key and value.
pub(crate) const ENTRY_BYTES: usize = 128;

/// The name of a value. Those that begin with `~` are the system's.
pub type Key = Arc<str>;
/// Some keys.
pub type Keys = BTreeSet<Key>;
/// What a run has read: the version of each key.
pub type Versions = BTreeMap<Key, Place>;
/// What a run has written; `None` deletes.
pub type Writes = BTreeMap<Key, Option<Value>>;

/// Where a record stands, counted from the domain's first, in whichever color that is. A value's version is the place of the
/// record that decided it, so no version is ever used for two values of a key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Place(pub u64);

impl Place {
    /// The version of a key that has no value.
    pub const ABSENT: Self = Self(0);

    pub(crate) fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

/// Bytes that are cheap to clone.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Value(Arc<[u8]>);

impl Deref for Value {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl From<&[u8]> for Value {
    fn from(bytes: &[u8]) -> Self {
        Self(bytes.into())
    }
}

impl From<Vec<u8>> for Value {
    fn from(bytes: Vec<u8>) -> Self {
        Self(bytes.into())
    }
}

impl fmt::Debug for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown = &self[..self.len().min(200)];
        write!(f, "\"{}\"{}", shown.escape_ascii(), if shown.len() < self.len() { "…" } else { "" })
    }
}

impl Serialize for Value {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self)
    }
}

impl<'de> Deserialize<'de> for Value {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        <&[u8]>::deserialize(deserializer).map(Self::from)
    }
}

/// What a key has. By default, nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Versioned {
    /// [`Place::ABSENT`] without a value.
    pub version: Place,
    /// `None`: never written, or deleted.
    pub value: Option<Value>,
}

impl Versioned {
    /// What a write that was decided at `version` leaves.
    #[must_use]
    pub fn written(value: Option<Value>, version: Place) -> Self {
        Self { version: if value.is_some() { version } else { Place::ABSENT }, value }
    }
}

pub(crate) fn bytes_of(key: &str, value: Option<&Value>) -> usize {
    key.len() + value.map_or(0, |value| value.len())
}

pub(crate) fn bytes_of_writes(writes: &Writes) -> usize {
    writes.iter().map(|(key, value)| bytes_of(key, value.as_ref())).sum()
}

/// The values of a domain. A clone is a snapshot, and takes constant time.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Data {
    values: OrdMap<Key, Versioned>,
    bytes: u64,
}

impl Data {
    /// What a key has.
    #[must_use]
    pub fn get(&self, key: &str) -> Versioned {
        self.values.get(key).cloned().unwrap_or_default()
    }

    /// How many keys have a value.
    #[must_use]
    pub fn keys(&self) -> usize {
        self.values.len()
    }

    /// About what it takes in memory.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The keys above `key`, in order.
    pub fn above(&self, key: Bound<Key>) -> impl Iterator<Item = (&Key, &Versioned)> {
        self.values.range((key, Bound::Unbounded))
    }

    pub(crate) fn set(&mut self, key: Key, to: Versioned) {
        self.bytes = self.bytes + weight(&key, to.value.as_ref()) - self.weight(&key);
        if to.value.is_some() {
            self.values.insert(key, to);
        } else {
            self.values.remove(&key);
        }
    }

    /// The values of those keys that fit into `room`, which is left with the rest.
    pub(crate) fn within(&self, keys: impl Iterator<Item = Key>, room: &mut usize) -> Vec<(Key, Versioned)> {
        let fitting = keys.filter_map(|key| {
            let held = self.get(&key);
            *room = room.checked_sub(bytes_of(&key, held.value.as_ref()))?;
            Some((key, held))
        });
        fitting.collect()
    }

    pub(crate) fn has_versions(&self, versions: &Versions) -> bool {
        versions.iter().all(|(key, version)| self.get(key).version == *version)
    }

    pub(crate) fn grows_by(&self, writes: &Writes) -> bool {
        let after: u64 = writes.iter().map(|(key, value)| weight(key, value.as_ref())).sum();
        after > writes.keys().map(|key| self.weight(key)).sum()
    }

    fn weight(&self, key: &str) -> u64 {
        weight(key, self.values.get(key).and_then(|held| held.value.as_ref()))
    }
}

fn weight(key: &str, value: Option<&Value>) -> u64 {
    value.map_or(0, |value| (ENTRY_BYTES + key.len() + value.len()) as u64)
}
