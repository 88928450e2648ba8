//! Records that are removed without a trim of their color: void, or trimmed under all of their tags.
//!
//! They pin no segment and do not move to SSD files. They stay readable until their segment is freed, because a learner
//! may still ask for them. Readers never see them, whichever members have them.

use flexlog_protocol::media::Device;
use flexlog_protocol::{Assign, Body, Color, SeqNum};

use super::ReplicaStore;
use crate::index::Loc;
use crate::layout::Kind;
use crate::offload::MovingRecord;
use crate::ssd::Removal;

impl<D: Device> ReplicaStore<D> {
    /// Applies the removals that are durable. Waiting ensures that a crash cannot revive a record that a move has
    /// omitted.
    pub(super) fn apply_removals(&mut self) {
        let durable = self.log.durable();
        while let Some((_, removal)) = self.pending_removals.pop_front_if(|(address, _)| *address <= durable) {
            if let Some(offload) = &mut self.offload {
                offload.remove(removal.clone());
            }
            match removal {
                Removal::Tag { color, tag, upto } => {
                    for number in self.index.trim_tag(color, &tag, upto) {
                        if !self.may_hide_damage(color, number) {
                            self.index.void(color, number, 1);
                            self.since.trims += 1;
                        }
                    }
                }
                Removal::Void { color, first, count } => {
                    self.index.void(color, first, count);
                    self.since.trims += 1;
                }
            }
        }
    }

    /// Whether a record may be the repair of one in an SSD file. It must then stay even if it is removed: the damaged
    /// copy has no readable tags, so readers would take it for a live record.
    fn may_hide_damage(&self, color: Color, number: SeqNum) -> bool {
        let is_repair = |loc: Loc| self.header_at(loc.entry()).is_none_or(|header| header.kind == Kind::Repaired);
        self.offload.as_ref().is_some_and(|offload| offload.tier.highest(color) >= Some(number))
            && self.index.find(color, number).is_some_and(is_repair)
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
