//! Bounds the appends that one sync of a store writes by the time that its disk needs for them.

use flexlog_protocol::batch_limit::{BatchLimit, Bounds};
use flexlog_protocol::{Time, limit};

const BOUNDS: Bounds = Bounds {
    min_bytes: 128 << 10,
    initial_bytes: 1 << 20,
    max_bytes: 32 << 20,
    target_micros: 50_000,
    small_batches: 8,
};
/// The simulator replaces this limit, since its stores are smaller than the lowest real one.
const MAX_SYNC_BYTES: u64 = BOUNDS.max_bytes;

pub(crate) struct SyncLimit {
    limit: BatchLimit,
    /// The bytes of the appends that were staged since the last sync began.
    unsynced: u64,
    /// Those that it covers, and its start.
    syncing: (u64, Time),
}

impl SyncLimit {
    pub(crate) fn new() -> Self {
        Self { limit: BatchLimit::new(BOUNDS), unsynced: 0, syncing: (0, Time(0)) }
    }

    pub(crate) fn on_staged(&mut self, bytes: usize) {
        self.unsynced += bytes as u64;
    }

    pub(crate) fn on_sync_started(&mut self, now: Time) {
        self.syncing = (std::mem::take(&mut self.unsynced), now);
    }

    pub(crate) fn on_synced(&mut self, now: Time) {
        let (bytes, began) = self.syncing;
        self.limit.on_batch(bytes, now.0.saturating_sub(began.0));
    }

    /// The bytes that may be staged before the next sync, if it may write `times` its limit.
    pub(crate) fn left(&self, times: u64) -> u64 {
        (times * self.limit.bytes().min(limit!(MAX_SYNC_BYTES))).saturating_sub(self.unsynced)
    }
}
