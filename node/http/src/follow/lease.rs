//! A follower's reservation of memory. It expires, so that followers take turns when memory is scarce.

use std::time::{Duration, Instant};

use flexlog_protocol::limits::MAX_RECORD_BYTES;

use crate::share::{Reservation, Share};

/// How long a follower keeps its reservation while others wait.
pub(super) const TERM: Duration = Duration::from_millis(250);
/// A subscription's small window at one shard, and the record by which a replica may exceed it.
const SHARD_BYTES: usize = super::window::SMALL_BYTES + MAX_RECORD_BYTES;
/// The largest record in JSON.
const ENCODED_BYTES: usize = 2 * MAX_RECORD_BYTES;

pub(super) struct Lease {
    share: Share,
    /// The size of a full reservation.
    bytes: usize,
    taken: Option<Reservation>,
    /// When the reservation was first used.
    since: Option<Instant>,
}

impl Lease {
    /// An empty reservation for following a color of `width` shards.
    pub(super) fn new(share: &Share, width: usize) -> Self {
        let bytes = (width * SHARD_BYTES + ENCODED_BYTES).min(share.limit());
        Self { share: share.clone(), bytes, taken: None, since: None }
    }

    /// Takes or extends the reservation without waiting. On failure only `unsent` bytes of it remain.
    pub(super) fn renew(&mut self, unsent: usize) -> bool {
        if let Some(taken) = &mut self.taken {
            if taken.amount() == self.bytes && self.since.get_or_insert_with(Instant::now).elapsed() < TERM {
                return true;
            }
            // Waiting followers get what is released before it can be taken again.
            taken.shrink_to(unsent);
        }
        self.since = Some(Instant::now());
        self.share.grow(&mut self.taken, self.bytes).is_ok()
    }

    /// Waits for a full reservation, in arrival order.
    pub(super) async fn acquire(&mut self) {
        self.release();
        self.taken = self.share.wait_for(self.bytes).await;
    }

    pub(super) fn release(&mut self) {
        self.taken = None;
        self.since = None;
    }
}
