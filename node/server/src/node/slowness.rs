//! Finds the nodes that answer this one's polls later than the others do.
//!
//! A shard's leader cannot tell that its own node is slow, since all members then seem equally late. Other shards expose
//! that node only if they exist and are busy.

use std::collections::BTreeMap;

use flexlog_protocol::Time;
use flexlog_protocol::lateness::{Lateness, MIN_FREE_MICROS, MIN_LIMIT_MICROS, Peak};

/// The most that one poll adds, so that a single hiccup makes no node slow.
const MAX_OVERDUE_MICROS: u64 = MIN_LIMIT_MICROS / 3;

#[derive(Default)]
pub(super) struct SlowNodes {
    nodes: BTreeMap<String, Polled>,
    /// The longest recent time in which half of the nodes have answered.
    usual: Peak<10_000_000>,
}

#[derive(Default)]
struct Polled {
    lateness: Lateness,
    /// From when its lateness reaches the limit until it has drained.
    is_slow: bool,
}

impl SlowNodes {
    /// Takes the microseconds that each node has needed for one round of polls. Those that did not answer are left out.
    pub(super) fn observe(&mut self, now: Time, times: &BTreeMap<String, u64>) {
        self.nodes.retain(|name, _| times.contains_key(name));
        let mut sorted = Vec::from_iter(times.values().copied());
        sorted.sort_unstable();
        let Some(&median) = sorted.get(sorted.len().saturating_sub(1) / 2) else { return };
        self.usual.note(now, median);
        // Polls are few, so their peak says less than that of a leader's entries.
        let free = median + MIN_FREE_MICROS.max(2 * self.usual.micros());
        for (name, micros) in times {
            let node = self.nodes.entry(name.clone()).or_default();
            node.lateness.add(now, micros.saturating_sub(free).min(MAX_OVERDUE_MICROS), MIN_LIMIT_MICROS);
            let lateness = node.lateness.micros(now);
            node.is_slow = lateness >= MIN_LIMIT_MICROS || node.is_slow && lateness > 0;
        }
    }

    /// Whether more frequent polls would show sooner whether a node is slow.
    pub(super) fn is_in_doubt(&self, now: Time) -> bool {
        let is_clear = |node: &Polled| match node.lateness.micros(now) {
            0 => true,
            micros => node.is_slow && micros >= MIN_LIMIT_MICROS / 10 * 9,
        };
        !self.nodes.values().all(is_clear)
    }

    pub(super) fn names(&self) -> Vec<String> {
        self.nodes.iter().filter(|(_, node)| node.is_slow).map(|(name, _)| name.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The slow nodes after rounds that are 200 ms apart, in which `a` and `b` need these milliseconds.
    fn slow_after(rounds: impl IntoIterator<Item = [u64; 2]>) -> Vec<String> {
        let mut nodes = SlowNodes::default();
        for (round, [a, b]) in (0..).zip(rounds) {
            nodes.observe(Time(round * 200_000), &BTreeMap::from([("a".into(), a * 1000), ("b".into(), b * 1000)]));
        }
        nodes.names()
    }

    #[test]
    fn a_node_is_slow_while_it_alone_is_late_again_and_again() {
        assert_eq!(slow_after([[1, 100]; 4]), ["b"]);
        assert_eq!(slow_after([[150, 1], [1, 1], [1, 1], [1, 1], [1, 1]].repeat(6)), ["a"]);
        assert_eq!(slow_after([[1, 100]; 4].into_iter().chain([[1, 1]; 50])), ["b"]);
        assert_eq!(slow_after([[1, 100]; 4].into_iter().chain([[1, 1]; 70])), [""; 0]);
    }

    #[test]
    fn neither_one_hiccup_nor_a_common_delay_makes_a_node_slow() {
        assert_eq!(slow_after([[1, 1], [1, 900]]), [""; 0]);
        assert_eq!(slow_after([[100, 250], [200, 90]].repeat(50)), [""; 0]);
    }
}
