//! The records that carry a site's presences to the other sites. Any of them may be lost.
//!
//! ```text
//! record = format (1 byte, 1)  postcard of `Batch`
//! ```

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use super::rooms::{Change, Rooms};
use crate::{Millis, Name, SiteId, frame};

const FORMAT: u8 = 1;
const RECORD_BYTES: usize = 128 << 10;
const MIN_RECORD_INTERVAL: Millis = 20;
/// The rate of all records.
const BYTES_PER_MILLI: usize = 2 << 10;
/// Unchanged states are repeated at this interval, or as often as the rate below allows.
const MIN_REPEAT_INTERVAL: Millis = 3000;
const REPEAT_BYTES_PER_MILLI: usize = 128;
/// A relayed state lasts for this many intervals.
const LIFETIME_INTERVALS: Millis = 4;
const MAX_QUEUED: usize = 1 << 15;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Batch {
    pub(super) site: SiteId,
    /// How long the states last unless they are repeated.
    pub(super) lifetime: Millis,
    pub(super) changes: Vec<Change>,
}

impl Batch {
    pub(super) fn decode(record: &[u8]) -> Option<Self> {
        frame::decode(record.strip_prefix(&[FORMAT])?)
    }
}

/// The changes that wait for a record: the newest of each presence, the longest waiting first.
#[derive(Debug, Default)]
pub(super) struct Relay {
    order: VecDeque<(Name, u64)>,
    newest: BTreeMap<(Name, u64), Change>,
    send_at: Millis,
}

impl Relay {
    pub(super) fn is_full(&self) -> bool {
        self.order.len() >= MAX_QUEUED
    }

    /// If the queue is full, a state stays due in [`Rooms`], and an end is left to the expiry at the other sites.
    pub(super) fn push(&mut self, change: &Change) {
        let key = (change.name.clone(), change.id);
        if let Some(queued) = self.newest.get_mut(&key) {
            queued.clone_from(change);
        } else if !self.is_full() {
            self.order.push_back(key.clone());
            self.newest.insert(key, change.clone());
        }
    }

    pub(super) fn next_record(&mut self, now: Millis, site: SiteId, rooms: &mut Rooms) -> Option<Vec<u8>> {
        if now < self.send_at || self.order.is_empty() {
            return None;
        }
        let interval = MIN_REPEAT_INTERVAL.max((rooms.local_bytes / REPEAT_BYTES_PER_MILLI) as Millis);
        let mut changes = Vec::new();
        let mut bytes = 0;
        while bytes < RECORD_BYTES
            && let Some(change) = self.order.pop_front().and_then(|key| self.newest.remove(&key))
        {
            bytes += change.size();
            rooms.repeat_at(&change, now + interval);
            changes.push(change);
        }
        self.send_at = now + MIN_RECORD_INTERVAL.max((bytes / BYTES_PER_MILLI) as Millis);
        Some(frame::encode(&(FORMAT, Batch { site, lifetime: LIFETIME_INTERVALS * interval, changes })))
    }
}
