//! Each principal's share of a shard's tag slots: three quarters of what the others leave.
//!
//! The shard stores a tag's color but not its principal, so each process counts the new tags that it admits, and scales
//! the counts down when a color's tags are forgotten. Tags that it has not counted, as after a restart, count for
//! whoever appends to their color.

use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use flexlog_protocol::Color;
use flexlog_protocol::limits::MAX_TAG_TAILS;
use flexlog_replica::Replica;

/// A principal may occupy this many slots for each one that stays free.
const SLOTS_PER_FREE_SLOT: usize = 3;
/// Interval between comparisons of the counts with the shard. An admitted append is assumed to be numbered by then.
const RECONCILE_EVERY: Duration = Duration::from_secs(1);

/// The tag slots of a shard.
pub trait TagSlots {
    fn free(&self) -> usize;
    fn occupied_by(&self, color: Color) -> usize;
}

impl TagSlots for Replica {
    fn free(&self) -> usize {
        MAX_TAG_TAILS.saturating_sub(self.tag_slots())
    }

    fn occupied_by(&self, color: Color) -> usize {
        self.tag_slots_of(color)
    }
}

#[derive(Default)]
struct ColorCounts {
    by_principal: BTreeMap<Arc<str>, usize>,
    /// The slots that the color occupies once all admitted appends are numbered.
    expected: usize,
    /// The tags admitted since the last reconciliation.
    recent: usize,
}

/// The tag slots that each principal occupies at one shard.
#[derive(Default)]
pub struct TagShares {
    colors: BTreeMap<Color, ColorCounts>,
    totals: BTreeMap<Arc<str>, usize>,
    /// The slots that are free once all admitted appends are numbered.
    free: usize,
    reconcile_at: Duration,
    last_admission: Duration,
}

impl TagShares {
    /// Counts `new` tags of `color` for a principal, or returns false if they exceed its share.
    pub fn admit(
        &mut self,
        now: Duration,
        slots: &impl TagSlots,
        principal: &Arc<str>,
        color: Color,
        new: usize,
    ) -> bool {
        if now >= self.reconcile_at {
            self.reconcile(now, slots);
        }
        let occupied = slots.occupied_by(color);
        let counts = self.colors.entry(color).or_default();
        let uncounted = counts.expected.max(occupied).saturating_sub(counts.by_principal.values().sum());
        let total = self.totals.entry(Arc::clone(principal)).or_default();
        let free = self.free.min(slots.free()).saturating_sub(new);
        if *total + uncounted + new > SLOTS_PER_FREE_SLOT * free {
            return false;
        }
        *total += new;
        *counts.by_principal.entry(Arc::clone(principal)).or_default() += new;
        counts.expected = counts.expected.max(occupied) + new;
        counts.recent += new;
        self.free = free;
        self.last_admission = now;
        true
    }

    fn reconcile(&mut self, now: Duration, slots: &impl TagSlots) {
        let is_settled = now >= self.last_admission + RECONCILE_EVERY;
        self.reconcile_at = now + RECONCILE_EVERY;
        self.free = slots.free();
        self.totals.clear();
        self.colors.retain(|color, counts| {
            let occupied = slots.occupied_by(*color);
            let recent = mem::take(&mut counts.recent);
            let in_flight = if is_settled { 0 } else { recent.min(counts.expected.saturating_sub(occupied)) };
            let expected = occupied + in_flight;
            let counted: usize = counts.by_principal.values().sum();
            counts.expected = expected;
            self.free = self.free.saturating_sub(in_flight);
            counts.by_principal.retain(|principal, count| {
                if counted > expected {
                    *count = (*count as u64 * expected as u64 / counted as u64) as usize;
                }
                *self.totals.entry(Arc::clone(principal)).or_default() += *count;
                *count > 0
            });
            !counts.by_principal.is_empty()
        });
    }
}
