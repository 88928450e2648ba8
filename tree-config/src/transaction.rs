//! Atomic, conditional updates of a metadata store.

#[cfg(test)]
mod largest;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::key::{Key, Value};
use crate::metadata::Revision;
use crate::record::RecordError;

/// The maximum number of conditions, and of changes, in a transaction: etcd's default limit, minus one that the backend
/// adds.
pub const MAX_OPERATIONS: usize = 127;

/// A set of changes that is applied atomically, and only if every condition holds.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Transaction {
    /// The required version of each key, or `None` if the key must be absent. Keys must be unique.
    pub conditions: Vec<(Key, Option<Revision>)>,
    /// The values to insert or overwrite. Keys must be unique across `puts` and `deletes`.
    pub puts: Vec<(Key, Value)>,
    /// The keys to delete. Absent keys are ignored.
    pub deletes: Vec<Key>,
}

/// Why a transaction is invalid.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum TransactionError {
    /// The transaction has no changes.
    #[error("the transaction changes nothing")]
    Empty,
    /// The transaction has too many conditions or changes.
    #[error(
        "the transaction has {conditions} conditions and {changes} changes, but the limit is {MAX_OPERATIONS} each: \
         split it"
    )]
    TooLarge {
        /// The number of conditions.
        conditions: usize,
        /// The number of changes.
        changes: usize,
    },
    /// Two conditions, or two changes, have the same key.
    #[error("the transaction names {0} twice")]
    Twice(Key),
    /// A value does not match its key.
    #[error("the transaction puts a mismatched record under {0}")]
    Misplaced(Key),
    /// A record is invalid.
    #[error("{key} cannot be stored: {why}")]
    Record {
        /// The record's key.
        key: Key,
        /// The validation failure.
        why: RecordError,
    },
}

impl Transaction {
    /// Creates an empty transaction.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds the condition that `key` is still at `version`.
    #[must_use]
    pub fn when(mut self, key: Key, version: Revision) -> Self {
        self.conditions.push((key, Some(version)));
        self
    }

    /// Adds the condition that `key` is absent.
    #[must_use]
    pub fn when_absent(mut self, key: Key) -> Self {
        self.conditions.push((key, None));
        self
    }

    /// Stores `value` under `key`.
    #[must_use]
    pub fn put(mut self, key: Key, value: impl Into<Value>) -> Self {
        self.puts.push((key, value.into()));
        self
    }

    /// Stores `value` under `key`, on condition that the key is still at `version`.
    #[must_use]
    pub fn replace(self, key: Key, version: Revision, value: impl Into<Value>) -> Self {
        self.when(key.clone(), version).put(key, value)
    }

    /// Deletes `key`.
    #[must_use]
    pub fn delete(mut self, key: Key) -> Self {
        self.deletes.push(key);
        self
    }

    /// Validates the size, the keys and each record. Every backend MUST call this before it evaluates the conditions.
    ///
    /// # Errors
    /// The first validation failure. No part of an invalid transaction may be applied.
    pub fn check(&self) -> Result<(), TransactionError> {
        let (conditions, changes) = (self.conditions.len(), self.puts.len() + self.deletes.len());
        if changes == 0 {
            return Err(TransactionError::Empty);
        }
        if conditions > MAX_OPERATIONS || changes > MAX_OPERATIONS {
            return Err(TransactionError::TooLarge { conditions, changes });
        }
        let mut seen = BTreeSet::new();
        if let Some((key, _)) = self.conditions.iter().find(|(key, _)| !seen.insert(key)) {
            return Err(TransactionError::Twice(key.clone()));
        }
        seen.clear();
        let mut changed = self.puts.iter().map(|(key, _)| key).chain(&self.deletes);
        if let Some(key) = changed.find(|key| !seen.insert(key)) {
            return Err(TransactionError::Twice(key.clone()));
        }
        for (key, value) in &self.puts {
            if !value.belongs_under(key) {
                return Err(TransactionError::Misplaced(key.clone()));
            }
            value.check().map_err(|why| TransactionError::Record { key: key.clone(), why })?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use flexlog_protocol::{Color, Position};

    use super::*;
    use crate::name::ColorName;
    use crate::record::PositionRecord;

    fn name(i: usize) -> Key {
        Key::ColorName(ColorName::new(format!("n{i}")).unwrap())
    }

    #[test]
    fn size_is_bounded_on_both_sides() {
        assert_eq!(Transaction::new().when_absent(name(0)).check(), Err(TransactionError::Empty));
        let puts = |n| (0..n).fold(Transaction::new(), |t, i| t.put(name(i), Color(1)));
        assert_eq!(puts(127).check(), Ok(()));
        assert_eq!(puts(128).check(), Err(TransactionError::TooLarge { conditions: 0, changes: 128 }));
        let whens = |n| (0..n).fold(puts(1), |t, i| t.when_absent(name(i)));
        assert_eq!(whens(127).check(), Ok(()));
        assert_eq!(whens(128).check(), Err(TransactionError::TooLarge { conditions: 128, changes: 1 }));
    }

    #[test]
    fn duplicate_keys_are_refused() {
        let twice = Err(TransactionError::Twice(name(0)));
        let one = Transaction::new().put(name(0), Color(1));
        assert_eq!(one.clone().put(name(0), Color(2)).check(), twice);
        assert_eq!(one.clone().delete(name(0)).check(), twice);
        assert_eq!(one.clone().when_absent(name(0)).when(name(0), Revision(1)).check(), twice);
        assert_eq!(one.when_absent(name(0)).check(), Ok(()));
    }

    #[test]
    fn records_must_be_valid_and_match_their_keys() {
        let root = PositionRecord::new(Position(0), None, "a", "");
        let key = Key::Position(Position(1));
        let misplaced = Transaction::new().put(key.clone(), root.clone());
        assert_eq!(misplaced.check(), Err(TransactionError::Misplaced(key.clone())));
        let orphan = Transaction::new().put(key.clone(), PositionRecord { position: Position(1), ..root });
        assert_eq!(orphan.check(), Err(TransactionError::Record { key, why: RecordError::Root(Position(1)) }));
    }
}
