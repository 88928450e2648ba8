//! A replica's file `commit`. It survives a kill, and after a power cut is as at its last sync.

use std::sync::Arc;

use flexlog_protocol::Time;
use flexlog_replica::history::{BYTES, History, Recorder};
use parking_lot::Mutex;

use crate::bug::Bug;

const SYNC_MICROS: u64 = 1_000_000;

#[derive(Default)]
pub(crate) struct CommitFile {
    cached: Arc<Mutex<Vec<u8>>>,
    durable: Vec<u8>,
    next_sync: Time,
}

impl CommitFile {
    /// Syncs and reads the file, as a server does before it starts a replica.
    pub(crate) fn open(&mut self) -> (History, Recorder) {
        self.cached.lock().resize(BYTES, 0);
        self.durable.clone_from(&self.cached.lock());
        let mut history = History::decode(&self.durable);
        if flexlog_planted::is_planted(Bug::RestartForgetsCommit) {
            history.terms.clear();
        }
        let cached = Arc::clone(&self.cached);
        (history, Recorder::new(move |at, bytes| cached.lock()[at..at + bytes.len()].copy_from_slice(bytes)))
    }

    /// Syncs the file once a second, as a server does.
    pub(crate) fn sync_if_due(&mut self, now: Time) {
        if self.next_sync <= now {
            self.next_sync = now.after(SYNC_MICROS);
            self.durable.clone_from(&self.cached.lock());
        }
    }

    pub(crate) fn power_cut(&mut self) {
        self.cached.lock().clone_from(&self.durable);
    }

    /// The file in a snapshot of the volume.
    pub(crate) fn copy(&self) -> Self {
        let durable = self.cached.lock().clone();
        Self { cached: Arc::new(Mutex::new(durable.clone())), durable, next_sync: self.next_sync }
    }
}
