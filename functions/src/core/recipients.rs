//! The journals of the calls to which this worker has lately sent signals or messages.
//!
//! A sender needs to know what its recipient already has. With the journal at hand, it reads only the records since the
//! last sender. Senders to one call take turns.

use std::collections::BTreeMap;
use std::sync::Arc;

use flexlog_planted::planted_bug;
use futures::lock::{Mutex, OwnedMutexGuard};

use super::calling::AFTER;
use super::engine::Engine;
use super::journal::Journal;
use super::record::Id;

/// Beyond either limit, all journals that are not in use are dropped.
const MAX_CALLS: usize = 4096;
const MAX_BYTES: usize = 64 << 20;

struct Kept {
    journal: Arc<Mutex<Option<Journal>>>,
    bytes: usize,
}

#[derive(Default)]
pub(super) struct Recipients {
    calls: BTreeMap<Id, Kept>,
    bytes: usize,
}

impl Recipients {
    fn journal_of(&mut self, id: Id) -> Arc<Mutex<Option<Journal>>> {
        let kept = self.calls.entry(id).or_insert_with(|| Kept { journal: Arc::default(), bytes: 0 });
        let journal = Arc::clone(&kept.journal);
        if self.calls.len() > MAX_CALLS || self.bytes > MAX_BYTES {
            self.calls.retain(|_, kept| Arc::strong_count(&kept.journal) > 1);
            self.bytes = self.calls.values().map(|kept| kept.bytes).sum();
        }
        journal
    }

    fn set_bytes(&mut self, id: Id, bytes: usize) {
        if let Some(kept) = self.calls.get_mut(&id) {
            self.bytes = self.bytes - kept.bytes + bytes;
            kept.bytes = bytes;
        }
    }
}

/// One sender's turn with a call's journal.
pub(super) struct Reader {
    engine: Arc<Engine>,
    id: Id,
    journal: OwnedMutexGuard<Option<Journal>>,
}

impl Reader {
    pub async fn open(engine: &Arc<Engine>, id: Id) -> Self {
        let journal = engine.state.lock().recipients.journal_of(id);
        Self { engine: Arc::clone(engine), id, journal: journal.lock_owned().await }
    }

    /// The journal as of now, without its operations. `None`: the call has ended, or is unknown.
    pub async fn read(&mut self) -> Option<&mut Journal> {
        let mut known = self.journal.take();
        planted_bug!(LoadsForEachMessage => known = None);
        let is_current = match &mut known {
            // After an end, another call may have begun with the same id.
            Some(journal) => journal.refresh().await && journal.ended.is_none() && !journal.is_lost,
            None => false,
        };
        if !is_current {
            known = Journal::load(&self.engine, self.id).await.filter(|journal| journal.ended.is_none());
        }
        let mut bytes = 0;
        if let Some(journal) = &mut known {
            journal.body.forget_operations(journal.head.init.function == AFTER);
            bytes = journal.body.inbox.weight() + journal.body.signal_bytes();
        }
        self.engine.state.lock().recipients.set_bytes(self.id, bytes);
        *self.journal = known;
        self.journal.as_mut()
    }
}
