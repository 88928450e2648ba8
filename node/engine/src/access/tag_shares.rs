//! Each principal's share of a shard's tag slots: three quarters of what the others leave.
//!
//! The shard stores a tag's color but not its principal, so each process counts the new tags that it admits, and scales
//! the counts down when a color's tags are forgotten. It has not counted the tags from before its start, from a move,
//! or from appends that reached only other members. Those count for every principal that may append to their color.
//! Where that is more than one, a principal with few counted tags is still admitted, since it may have added none.

use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use flexlog_protocol::Color;
use flexlog_replica::Replica;
use flexlog_tree_config::access::{ANYONE, Policy, Role, Scope};

/// A principal may occupy this many slots for each one that stays free.
const SLOTS_PER_FREE_SLOT: usize = 3;
/// A principal may occupy one slot for this many free ones, even if tags of uncertain origin exceed its share.
const FREE_SLOTS_PER_SLOT_IN_DOUBT: usize = 32;
/// Interval between comparisons of the counts with the shard. An admitted append is assumed to be numbered by then.
const RECONCILE_EVERY: Duration = Duration::from_secs(1);

/// The tag slots of a shard.
pub trait TagSlots {
    fn free(&self) -> usize;
    fn occupied(&self) -> usize;
    fn occupied_by(&self, color: Color) -> usize;
}

impl TagSlots for Replica {
    fn free(&self) -> usize {
        self.max_tag_slots().saturating_sub(self.tag_slots())
    }

    fn occupied(&self) -> usize {
        self.tag_slots()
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

/// The slots of one principal.
#[derive(Default)]
struct Total {
    /// Counted for it, or in colors that have no other writer.
    certain: usize,
    /// Uncounted, in colors that have other writers too.
    possible: usize,
}

/// The tag slots that each principal occupies at one shard.
#[derive(Default)]
pub struct TagShares {
    colors: BTreeMap<Color, ColorCounts>,
    /// The principals that may append to a color, where they are known.
    writers: BTreeMap<Color, Vec<Arc<str>>>,
    totals: BTreeMap<Arc<str>, Total>,
    /// The slots that are in `totals`. All others may be anybody's.
    attributed: usize,
    /// The slots that are free once all admitted appends are numbered.
    free: usize,
    reconcile_at: Duration,
    last_admission: Duration,
}

impl TagShares {
    /// Learns who may append to these colors, given with their composed names, and forgets it for all others.
    pub fn set_writers(&mut self, slots: &impl TagSlots, policy: &Policy, colors: &[(Color, Arc<str>)]) {
        self.writers = colors.iter().map(|(color, _)| (*color, Vec::new())).collect();
        for (principal, grants) in &policy.grants {
            // Admins of all colors have no share.
            if grants.get(&Scope::ALL).is_some_and(|roles| roles.contains(&Role::Admin)) {
                continue;
            }
            let principal: Arc<str> = principal.as_str().into();
            let writable =
                grants.iter().filter(|(_, roles)| roles.contains(&Role::Append) || roles.contains(&Role::Admin));
            let scopes: Vec<_> = writable.map(|(scope, _)| scope).collect();
            for (color, _) in
                colors.iter().filter(|(_, name)| scopes.iter().any(|scope| scope.covers_as_partition(name)))
            {
                self.writers.entry(*color).or_default().push(Arc::clone(&principal));
            }
        }
        self.writers.retain(|_, writers| writers.iter().all(|writer| &**writer != ANYONE));
        self.sum_up(slots);
    }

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
        let free_before = self.free.min(slots.free());
        let in_flight = slots.free() - free_before;
        let unattributed = (slots.occupied() + in_flight).saturating_sub(self.attributed);
        let free = free_before.saturating_sub(new);
        let total = self.totals.entry(Arc::clone(principal)).or_default();
        let certain = total.certain + new;
        let is_within_share = certain + total.possible + unattributed <= SLOTS_PER_FREE_SLOT * free;
        if !is_within_share && certain > free / FREE_SLOTS_PER_SLOT_IN_DOUBT {
            return false;
        }
        total.certain = certain;
        self.attributed += new;
        let occupied = slots.occupied_by(color);
        let counts = self.colors.entry(color).or_default();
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
        self.colors.retain(|color, counts| {
            let occupied = slots.occupied_by(*color);
            let recent = mem::take(&mut counts.recent);
            let in_flight = if is_settled { 0 } else { recent.min(counts.expected.saturating_sub(occupied)) };
            let expected = occupied + in_flight;
            let counted: usize = counts.by_principal.values().sum();
            counts.expected = expected;
            self.free = self.free.saturating_sub(in_flight);
            counts.by_principal.retain(|_, count| {
                if counted > expected {
                    *count = (*count as u64 * expected as u64 / counted as u64) as usize;
                }
                *count > 0
            });
            !counts.by_principal.is_empty()
        });
        self.sum_up(slots);
    }

    fn sum_up(&mut self, slots: &impl TagSlots) {
        self.totals.clear();
        self.attributed = 0;
        for (principal, count) in self.colors.values().flat_map(|counts| &counts.by_principal) {
            self.totals.entry(Arc::clone(principal)).or_default().certain += count;
            self.attributed += count;
        }
        for (color, writers) in &self.writers {
            let counts = self.colors.get(color);
            let expected = counts.map_or(0, |counts| counts.expected).max(slots.occupied_by(*color));
            let uncounted = expected.saturating_sub(counts.map_or(0, |counts| counts.by_principal.values().sum()));
            self.attributed += uncounted;
            for writer in writers {
                let total = self.totals.entry(Arc::clone(writer)).or_default();
                if writers.len() == 1 {
                    total.certain += uncounted;
                } else {
                    total.possible += uncounted;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A shard of 4000 slots, with the name and the tags of each color.
    #[derive(Default)]
    struct Shard(Vec<(&'static str, usize)>);

    impl TagSlots for Shard {
        fn free(&self) -> usize {
            4000 - self.occupied()
        }

        fn occupied(&self) -> usize {
            self.0.iter().map(|(_, tags)| tags).sum()
        }

        fn occupied_by(&self, color: Color) -> usize {
            self.0[color.0 as usize].1
        }
    }

    impl Shard {
        /// Adds tags to a new color named after the principal, through the members in turn, until all refuse.
        fn fill(&mut self, members: &mut [TagShares], principal: &'static str) -> usize {
            let index = self.0.len();
            self.0.push((principal, 0));
            for turn in 0..4000 {
                let member = &mut members[turn % members.len()];
                let is_admitted = member.admit(Duration::ZERO, self, &principal.into(), Color(index as u64), 1);
                self.0[index].1 += usize::from(is_admitted);
            }
            self.0[index].1
        }

        /// A member that has just started. Each grant is a principal and the prefix that it may append to.
        fn restarted(&self, grants: [(&str, &str); 2]) -> [TagShares; 1] {
            let grants =
                grants.map(|(who, prefix)| (who.into(), [(Scope::prefix(prefix), [Role::Append].into())].into()));
            let colors: Vec<_> = (0..).zip(&self.0).map(|(id, (name, _))| (Color(id), (*name).into())).collect();
            let mut shares = TagShares::default();
            shares.set_writers(self, &Policy { grants: grants.into(), ..Policy::default() }, &colors);
            [shares]
        }
    }

    #[test]
    fn neither_other_members_nor_a_restart_enlarge_a_share() {
        let mut shard = Shard::default();
        assert_eq!(shard.fill(&mut <[TagShares; 3]>::default(), "greedy"), 3000);
        let mut member = shard.restarted([("greedy", "greedy"), ("modest", "modest")]);
        assert_eq!(["greedy", "modest"].map(|principal| shard.fill(&mut member, principal)), [0, 750]);
    }

    #[test]
    fn each_possible_owner_of_uncounted_tags_gets_a_few_slots() {
        for other in ["modest", ANYONE] {
            let mut shard = Shard(vec![("greedy", 3000)]);
            let mut member = shard.restarted([("greedy", "greedy"), (other, "")]);
            assert_eq!(["greedy", "modest"].map(|principal| shard.fill(&mut member, principal)), [30, 29]);
        }
    }
}
