//! Records that are removed without a trim of their color: void, compacted away, or trimmed under all of their tags.
//!
//! They pin no segment and do not move to SSD files. They stay readable until their segment is freed, because a learner
//! may still ask for them. Readers never see them, whichever members have them.

use flexlog_planted::planted_bug;
use flexlog_protocol::holes::NumberSet;
use flexlog_protocol::media::Device;
use flexlog_protocol::{Assign, Body, Color, SeqNum, limit, mark};

use super::ReplicaStore;
use crate::index::Loc;
use crate::layout::Kind;
use crate::offload::MovingRecord;
use crate::ssd::Removal;

/// The most records of the area that one step visits for [`Removal::Numbers`], while the engine waits.
const RECORDS_PER_STEP: usize = 4096;

impl<D: Device> ReplicaStore<D> {
    pub(super) fn has_durable_removal(&self) -> bool {
        self.pending_removals.front().is_some_and(|(address, _)| *address <= self.log.durable())
    }

    /// Applies the removals that are durable. Waiting ensures that a crash cannot revive a record that a move has
    /// omitted.
    pub(super) fn apply_removals(&mut self) {
        let durable = self.log.durable();
        let mut budget = limit!(RECORDS_PER_STEP);
        while let Some((address, removal)) = self.pending_removals.pop_front_if(|(address, _)| *address <= durable) {
            // The area comes first: records that move meanwhile are then found in their files.
            if let Removal::Numbers { color, numbers } = &removal
                && !self.remove_from_area(*color, numbers, &mut budget)
            {
                return self.pending_removals.push_front((address, removal));
            }
            if let Some(offload) = &mut self.offload {
                offload.remove(removal.clone());
            }
            match removal {
                Removal::Tag { color, tag, upto } => {
                    for number in self.index.trim_tag(color, &tag, upto) {
                        if !self.may_hide_damage(color, number) {
                            self.index.void(color, number, 1);
                            self.policy.since.trims += 1;
                        }
                    }
                }
                Removal::Numbers { .. } => {}
                Removal::Void { color, first, count } => {
                    self.index.void(color, first, count);
                    self.policy.since.trims += 1;
                }
            }
        }
    }

    /// Continues to mark the area's records among `numbers`. Returns whether the budget sufficed for all.
    fn remove_from_area(&mut self, color: Color, numbers: &NumberSet, budget: &mut usize) -> bool {
        let end = numbers.hull().end;
        let mut runs = numbers.probe();
        let mut from = std::mem::take(&mut self.removed_upto);
        while let Some(run) = runs.next_run(from)
            && let Some((number, loc)) = self.index.get(color).and_then(|index| index.first(from.max(run.start), end))
        {
            if *budget == 0 {
                mark!("a removal takes several steps");
                self.removed_upto = from;
                return false;
            }
            *budget -= 1;
            if runs.contains(number) && !loc.is_removed() {
                self.index.void(color, number, 1);
                self.policy.since.trims += 1;
            }
            from = number.above();
        }
        true
    }

    /// Whether a record may be the repair of one in an SSD file. It must then stay even if its tags are trimmed: the
    /// damaged copy has no readable tags, so readers would take it for a live record.
    fn may_hide_damage(&self, color: Color, number: SeqNum) -> bool {
        planted_bug!(RemovalUncoversDamage => return false);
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
