//! A metadata store in memory, which answers at once.

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use flexlog_tree_config::{CommitError, Key, Kind, Metadata, Page, ReadError, Revision, Transaction, Versioned, Watch};
use parking_lot::Mutex;

#[derive(Default)]
struct State {
    revision: Revision,
    records: BTreeMap<Key, Versioned>,
}

/// Clones share the records.
#[derive(Clone, Default)]
pub(crate) struct Memory(Arc<Mutex<State>>);

#[async_trait]
impl Metadata for Memory {
    fn describe(&self) -> String {
        "the simulated metadata".to_owned()
    }

    async fn get(&self, key: &Key) -> Result<Option<Versioned>, ReadError> {
        Ok(self.0.lock().records.get(key).cloned())
    }

    async fn list(&self, kind: Kind, after: Option<&Key>, limit: usize) -> Result<Page, ReadError> {
        let state = self.0.lock();
        let listed = state.records.iter().filter(|(key, _)| key.kind() == kind && Some(*key) > after);
        let entries = listed.take(limit).map(|(key, found)| (key.clone(), found.clone())).collect();
        Ok(Page { entries, revision: state.revision })
    }

    async fn commit(&self, transaction: Transaction) -> Result<Revision, CommitError> {
        transaction.check()?;
        let mut state = self.0.lock();
        for (key, version) in transaction.conditions {
            if state.records.get(&key).map(|found| found.version) != version {
                return Err(CommitError::Conflict { key });
            }
        }
        let version = state.revision.next();
        state.revision = version;
        state.records.extend(transaction.puts.into_iter().map(|(key, value)| (key, Versioned { version, value })));
        state.records.retain(|key, _| !transaction.deletes.contains(key));
        Ok(version)
    }

    async fn watch(&self, _: Revision) -> Result<Box<dyn Watch>, ReadError> {
        Err(ReadError::TooManyWatchers { what: self.describe(), limit: 0 })
    }
}
