//! The in-memory state of the metadata at one revision.

use std::collections::BTreeMap;
use std::ops::Bound;

use super::file::entry_bytes;
use crate::key::{Key, Kind, Value};
use crate::metadata::{Change, Changes, Page, Revision, Versioned};
use crate::transaction::Transaction;

#[derive(Debug)]
struct Entry {
    fact: Versioned,
    /// The entry's size in a snapshot.
    bytes: u64,
}

/// All records, with their total encoded size.
#[derive(Debug, Default)]
pub(in crate::stores) struct State {
    entries: BTreeMap<Key, Entry>,
    revision: Revision,
    live_bytes: u64,
}

impl State {
    /// An empty state at `revision`.
    pub(in crate::stores) fn at(revision: Revision) -> Self {
        Self { revision, ..Self::default() }
    }

    pub(in crate::stores) fn revision(&self) -> Revision {
        self.revision
    }

    pub(in crate::stores) fn len(&self) -> usize {
        self.entries.len()
    }

    /// The size of a snapshot of this state in bytes, excluding its header.
    pub(in crate::stores) fn live_bytes(&self) -> u64 {
        self.live_bytes
    }

    pub(in crate::stores) fn entries(&self) -> impl Iterator<Item = (&Key, Revision, &Value)> {
        self.entries.iter().map(|(key, entry)| (key, entry.fact.version, &entry.fact.value))
    }

    pub(in crate::stores) fn version(&self, key: &Key) -> Option<Revision> {
        self.entries.get(key).map(|entry| entry.fact.version)
    }

    pub(in crate::stores) fn get(&self, key: &Key) -> Option<Versioned> {
        self.entries.get(key).map(|entry| entry.fact.clone())
    }

    pub(in crate::stores) fn list(&self, kind: Kind, after: Option<&Key>, limit: usize) -> Page {
        let lowest = Key::lowest(kind);
        let from = match after {
            Some(after) if *after >= lowest => Bound::Excluded(after),
            _ => Bound::Included(&lowest),
        };
        let entries = self
            .entries
            .range((from, Bound::Unbounded))
            .take_while(|(key, _)| key.kind() == kind)
            .take(limit)
            .map(|(key, entry)| (key.clone(), entry.fact.clone()))
            .collect();
        Page { entries, revision: self.revision }
    }

    /// Inserts an entry from a snapshot, without advancing the revision.
    pub(in crate::stores) fn restore(&mut self, key: Key, version: Revision, value: Value) {
        let bytes = entry_bytes(&key, version, &value);
        self.live_bytes += bytes;
        if let Some(old) = self.entries.insert(key, Entry { fact: Versioned { version, value }, bytes }) {
            self.live_bytes -= old.bytes;
        }
    }

    /// Applies a transaction at the next revision. The caller has checked its conditions.
    pub(in crate::stores) fn apply(&mut self, transaction: Transaction) -> Changes {
        self.revision = self.revision.next();
        let mut changes = Vec::with_capacity(transaction.puts.len() + transaction.deletes.len());
        for (key, value) in transaction.puts {
            changes.push(Change { key: key.clone(), value: Some(value.clone()) });
            self.restore(key, self.revision, value);
        }
        for key in transaction.deletes {
            if let Some(old) = self.entries.remove(&key) {
                self.live_bytes -= old.bytes;
                changes.push(Change { key, value: None });
            }
        }
        Changes { revision: self.revision, changes }
    }
}
