//! Tracks the faults that a node's own answer does not show: broken links, failovers, dropped replicas and slowness.

use std::collections::{BTreeMap, BTreeSet};

use flexlog_protocol::{Position, ReplicaId, Time};

use super::liveness::STABLE_AFTER;
use super::survey::{NodeIndex, NodeInfo, Survey};
use super::{Action, SECOND};

/// How long a link must be broken, a node silent, or a replica dropped, before positions move because of it.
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

/// What makes a node a worse leader than another. The lower value is better.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(super) struct Faults {
    /// The number of nodes that it cannot dial, or that cannot dial it. All count if it does not answer polls.
    broken_links: usize,
    /// Others report it as slow, or one of its replicas was dropped and stays out.
    pub(super) is_slow: bool,
}

#[derive(Debug, Default)]
pub(super) struct Disturbances {
    /// Since when each link is broken, by the names of its nodes. A silent node's name stands twice.
    broken_since: BTreeMap<[String; 2], Time>,
    breaks: BTreeMap<[String; 2], Breaks>,
    /// The name and the lasting faults of each node in the last survey.
    faults: Vec<(String, Faults)>,
    /// The nodes with a replica that was dropped while it ran, and has not returned yet.
    dropped: BTreeSet<NodeIndex>,
    /// The address of each position's holder, and of the server that was last asked to take over.
    holders: BTreeMap<Position, String>,
    requested: BTreeMap<Position, String>,
    /// The replicas that have been in their views, each with the last time, and the address of its leader then.
    joined: BTreeMap<ReplicaId, (Time, Option<String>)>,
    now: Time,
    calm_from: Time,
}

impl Disturbances {
    pub(super) fn observe(&mut self, now: Time, survey: &Survey) {
        self.now = now;
        let faults = |node: &NodeInfo| (node.record.name.clone(), Faults { broken_links: 0, is_slow: node.is_slow });
        self.faults = survey.nodes.iter().map(faults).collect();
        let found = [self.find_broken_links(survey), self.find_failovers(survey), self.find_dropped(survey)];
        if found.contains(&true) || survey.nodes.iter().any(|node| node.is_slow) {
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

    pub(super) fn faults(&self, node: NodeIndex) -> Faults {
        self.faults[node].1
    }

    /// Whether a node may soon count as slow.
    pub(super) fn has_dropped_replica(&self, node: NodeIndex) -> bool {
        self.dropped.contains(&node)
    }

    pub(super) fn faults_of(&self, name: &str) -> Option<Faults> {
        self.faults.iter().find(|(other, _)| other == name).map(|(_, faults)| *faults)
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
                self.faults[one].1.broken_links = survey.nodes.len();
            } else if is_credible {
                self.faults[one].1.broken_links += 1;
                self.faults[other].1.broken_links += 1;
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
        self.dropped.clear();
        for (shard, replica) in survey.shards.iter().flat_map(|shard| shard.kept().map(move |it| (shard, it))) {
            let leader = self.holders.get(&shard.record.leaf).cloned();
            let last_member =
                if replica.is_member { Some((self.now, leader.clone())) } else { known.get(&replica.id).cloned() };
            // A replica that stops has to catch up, which says nothing about its node.
            if let Some((at, dropped_by)) = last_member.filter(|_| replica.is_running) {
                self.dropped.extend((!replica.is_member).then_some(replica.node));
                // After a single hiccup it is back sooner. A leader that was replaced may have been at fault itself.
                self.faults[replica.node].1.is_slow |= at.after(BROKEN_AFTER) <= self.now && dropped_by == leader;
                self.joined.insert(replica.id, (at, dropped_by));
            }
        }
        !self.dropped.is_empty()
    }
}
