//! The in-memory state of the metadata at one revision.

use std::ops::Bound;

use flexlog_protocol::ShardId;
use imbl::OrdMap;

use super::file::entry_bytes;
use super::packed::{Packed, Writes};
use crate::key::{Key, Kind, Value};
use crate::metadata::{Changes, Page, Revision, Versioned};

#[derive(Clone, Debug)]
struct Entry {
    version: Revision,
    value: Packed,
}

impl Entry {
    fn unpack(&self) -> Versioned {
        Versioned { version: self.version, value: self.value.unpack() }
    }
}

/// All records. A clone takes constant time, and shares all that does not change afterwards.
#[derive(Clone, Debug, Default)]
pub struct State {
    entries: OrdMap<Key, Entry>,
    revision: Revision,
    live_bytes: u64,
}

impl State {
    /// An empty state at `revision`.
    #[must_use]
    pub fn at(revision: Revision) -> Self {
        Self { revision, ..Self::default() }
    }

    /// The revision of the last transaction.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.revision
    }

    pub(in crate::stores) fn len(&self) -> usize {
        self.entries.len()
    }

    /// The size of a snapshot of this state in bytes, excluding its header.
    pub(in crate::stores) fn live_bytes(&self) -> u64 {
        self.live_bytes
    }

    pub(in crate::stores) fn entries(&self) -> impl Iterator<Item = (&Key, Revision, &Packed)> {
        self.entries.iter().map(|(key, entry)| (key, entry.version, &entry.value))
    }

    pub(in crate::stores) fn version(&self, key: &Key) -> Option<Revision> {
        self.entries.get(key).map(|entry| entry.version)
    }

    /// See [`crate::Metadata::get`].
    #[must_use]
    pub fn get(&self, key: &Key) -> Option<Versioned> {
        self.entries.get(key).map(Entry::unpack)
    }

    /// See [`crate::Metadata::list`].
    #[must_use]
    pub fn list(&self, kind: Kind, after: Option<&Key>, limit: usize) -> Page {
        self.select(kind, after, limit, |_| true)
    }

    /// Like [`State::list`], but without the live colors that have only one shard, unless that is `shard`.
    #[must_use]
    pub fn list_for(&self, shard: Option<ShardId>, kind: Kind, after: Option<&Key>, limit: usize) -> Page {
        self.select(kind, after, limit, |value| value.only_shard().is_none_or(|only| Some(only) == shard))
    }

    fn select(&self, kind: Kind, after: Option<&Key>, limit: usize, wanted: impl Fn(&Packed) -> bool) -> Page {
        let lowest = Key::lowest(kind);
        let from = match after {
            Some(after) if *after >= lowest => Bound::Excluded(after),
            _ => Bound::Included(&lowest),
        };
        let entries = self
            .entries
            .range::<_, Key>((from, Bound::Unbounded))
            .take_while(|(key, _)| key.kind() == kind)
            .filter(|(_, entry)| wanted(&entry.value))
            .take(limit)
            .map(|(key, entry)| (key.clone(), entry.unpack()))
            .collect();
        Page { entries, revision: self.revision }
    }

    /// Inserts an entry from a snapshot or a listing, without advancing the revision.
    pub fn restore(&mut self, key: &Key, version: Revision, value: &Value) {
        self.set(key, Some(Entry { version, value: Packed::new(value) }));
    }

    /// Applies the changes that a watch has delivered.
    pub fn follow(&mut self, changes: &Changes) {
        self.write(changes.revision, writes_of(changes));
    }

    /// Applies a transaction whose conditions hold. Returns its writes, without the deletes of absent keys.
    pub(super) fn write(&mut self, revision: Revision, mut writes: Writes) -> Writes {
        self.revision = revision;
        writes.retain(|(key, value)| {
            self.set(key, value.clone().map(|value| Entry { version: revision, value })) || value.is_some()
        });
        writes
    }

    /// Returns whether the key was present.
    fn set(&mut self, key: &Key, entry: Option<Entry>) -> bool {
        let bytes = |entry: &Entry| entry_bytes(key, entry.version, &entry.value);
        self.live_bytes += entry.as_ref().map_or(0, bytes);
        let old = match entry {
            Some(entry) => self.entries.insert(key.clone(), entry),
            None => self.entries.remove(key),
        };
        self.live_bytes -= old.as_ref().map_or(0, bytes);
        old.is_some()
    }
}

pub(super) fn writes_of(changes: &Changes) -> Writes {
    changes.changes.iter().map(|change| (change.key.clone(), change.value.as_ref().map(Packed::new))).collect()
}
