//! Tracks the faults that a node's own answer does not show: broken links, failovers and dropped replicas.

use std::collections::{BTreeMap, BTreeSet};

use flexlog_protocol::{Position, ReplicaId, Time};

use super::liveness::STABLE_AFTER;
use super::survey::{NodeIndex, Survey};
use super::{Action, SECOND};

/// How long a link must be broken, or a node silent, before positions move because of it.
const BROKEN_AFTER: u64 = 3 * SECOND;

/// A link flaps once it has broken this often, each time within [`FLAP_MEMORY`] of healing.
const FLAPPING_BREAKS: u32 = 3;
const FLAP_MEMORY: u64 = 300 * SECOND;

/// The recent breaks of a link.
#[derive(Debug)]
struct Breaks {
    count: u32,
    last_seen: Time,
    /// The longest time for which it worked between two of them.
    longest_gap: u64,
}

impl Breaks {
    /// Records a break that has lasted from `since` to `now`. Returns until when the next one is expected.
    fn note(&mut self, since: Time, now: Time) -> Time {
        if since > self.last_seen {
            self.count = self.count.saturating_add(1);
            self.longest_gap = self.longest_gap.max(since.0 - self.last_seen.0);
        }
        self.last_seen = now;
        if self.count >= FLAPPING_BREAKS { now.after(2 * self.longest_gap) } else { now }
    }
}

#[derive(Debug, Default)]
pub(super) struct Disturbances {
    /// Since when each link is broken, by the names of its nodes. A silent node's name stands twice.
    broken_since: BTreeMap<[String; 2], Time>,
    breaks: BTreeMap<[String; 2], Breaks>,
    /// The lasting broken links of each node in the last survey.
    broken_links: Vec<usize>,
    /// The address of each position's holder, and of the server that was last asked to take over.
    holders: BTreeMap<Position, String>,
    requested: BTreeMap<Position, String>,
    /// The replicas that have been in their views.
    joined: BTreeSet<ReplicaId>,
    now: Time,
    calm_from: Time,
}

impl Disturbances {
    pub(super) fn observe(&mut self, now: Time, survey: &Survey) {
        self.now = now;
        let found = [self.find_broken_links(survey), self.find_failovers(survey), self.find_dropped(survey)];
        if found.contains(&true) {
            self.calm_from = self.calm_from.max(now.after(STABLE_AFTER));
        }
    }

    /// Remembers the planned handovers, which are not failovers.
    pub(super) fn expect(&mut self, actions: &[Action]) {
        for action in actions {
            if let Action::MoveLeader { position, to } = action {
                self.requested.insert(*position, to.clone());
            }
        }
    }

    /// The address of the server that was asked to take a position over, and has not yet.
    pub(super) fn successor(&self, position: Position) -> Option<&String> {
        self.requested.get(&position)
    }

    /// Whether a handover for the sake of balance might be undone by the fault that caused the imbalance.
    pub(super) fn are_recent(&self) -> bool {
        self.now < self.calm_from
    }

    /// The number of nodes that a node cannot dial, or that cannot dial it. All count if it does not answer polls.
    pub(super) fn broken_links(&self, node: NodeIndex) -> usize {
        self.broken_links[node]
    }

    fn find_broken_links(&mut self, survey: &Survey) -> bool {
        let mut links = BTreeSet::new();
        for (from, node) in survey.nodes.iter().enumerate() {
            let Some(state) = node.state else {
                links.insert([from, from]);
                continue;
            };
            for to in survey.indexes(state.unanswered.as_deref().unwrap_or_default()) {
                if to != from && survey.nodes[to].state.is_some() {
                    links.insert([from.min(to), from.max(to)]);
                }
            }
        }

        self.breaks.retain(|_, breaks| self.now < breaks.last_seen.after(FLAP_MEMORY));
        let known = std::mem::take(&mut self.broken_since);
        self.broken_links = vec![0; survey.nodes.len()];
        let mut has_found = false;
        for ends @ [one, other] in links {
            let names = ends.map(|node| survey.nodes[node].record.name.clone());
            let since = known.get(&names).copied().unwrap_or(self.now);
            self.broken_since.insert(names.clone(), since);
            // A report about a node that has just started may be from before that.
            let is_credible = ends.iter().all(|node| survey.nodes[*node].is_stable());
            has_found |= is_credible;
            if self.now < since.after(BROKEN_AFTER) {
                continue;
            }
            if one == other {
                self.broken_links[one] = survey.nodes.len();
            } else if is_credible {
                self.broken_links[one] += 1;
                self.broken_links[other] += 1;
                let first = Breaks { count: 1, last_seen: since, longest_gap: 0 };
                let expected_until = self.breaks.entry(names).or_insert(first).note(since, self.now);
                self.calm_from = self.calm_from.max(expected_until);
            }
        }
        has_found
    }

    fn find_failovers(&mut self, survey: &Survey) -> bool {
        let known = std::mem::take(&mut self.holders);
        let mut has_found = false;
        for record in &survey.tree.positions {
            let Some(holder) = &record.holder else { continue };
            if known.get(&record.position).is_some_and(|address| *address != holder.address) {
                has_found |= self.requested.remove(&record.position).as_ref() != Some(&holder.address);
            }
            self.holders.insert(record.position, holder.address.clone());
        }
        self.requested.retain(|position, _| self.holders.contains_key(position));
        has_found
    }

    fn find_dropped(&mut self, survey: &Survey) -> bool {
        let known = std::mem::take(&mut self.joined);
        let mut has_found = false;
        for replica in survey.shards.iter().flat_map(|shard| shard.kept()) {
            // A replica that stops has to catch up, which says nothing about its node.
            if replica.is_running && (replica.is_member || known.contains(&replica.id)) {
                self.joined.insert(replica.id);
                has_found |= !replica.is_member;
            }
        }
        has_found
    }
}
