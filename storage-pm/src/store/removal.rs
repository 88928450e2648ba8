//! Records that are removed without a trim of their color: void, or trimmed under all of their tags.
//!
//! They pin no segment and do not move to SSD files. They stay readable until their segment is freed, because a learner
//! may still ask for them. Readers never see them, whichever members have them.

use flexlog_protocol::media::Device;
#[cfg(doc)]
use flexlog_protocol::media::LogStore;
use flexlog_protocol::{Assign, Body, Color, SeqNum, Tag};

use super::ReplicaStore;
use crate::offload::MovingRecord;

/// A request to remove records.
#[derive(Clone, Debug)]
pub(super) enum Removal {
    /// A trim of one tag ([`LogStore::trim_tag`]).
    Tag { color: Color, tag: Tag, upto: SeqNum },
    /// An append that is void ([`LogStore::void`]).
    Void { color: Color, first: SeqNum, count: u32 },
}

impl<D: Device> ReplicaStore<D> {
    /// Applies the removals that are durable. Waiting ensures that a crash cannot revive a record that a move has
    /// omitted.
    pub(super) fn apply_removals(&mut self) {
        let durable = self.log.durable();
        while let Some((_, removal)) = self.pending_removals.pop_front_if(|(address, _)| *address <= durable) {
            match removal {
                Removal::Tag { color, tag, upto } => {
                    self.since.trims += u64::from(self.index.trim_tag(color, &tag, upto));
                }
                Removal::Void { color, first, count } => {
                    self.index.void(color, first, count);
                    self.since.trims += 1;
                }
            }
        }
    }

    /// Drops a segment's removed records from the index. The segment must have no others.
    pub(super) fn forget_removed(&mut self, removed: &[MovingRecord]) {
        for &MovingRecord { color, number, loc } in removed {
            debug_assert!(loc.is_removed(), "{color}/{number} is in a segment that is being freed");
            self.index.forget(color, number, loc);
        }
    }

    /// For each `Assign`, whether it numbers an append that may be removed without a trim. Empty if no staged append
    /// has marks.
    #[inline]
    pub(super) fn marked_assigns(&self, body: &Body) -> Vec<bool> {
        match body {
            Body::Assign(assigns) if !self.marked.is_empty() => {
                let is_marked = |assign: &Assign| assign.each().any(|(token, _)| self.marked.contains_key(&token));
                assigns.iter().map(is_marked).collect()
            }
            _ => Vec::new(),
        }
    }
}
