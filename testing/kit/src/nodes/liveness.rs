//! Checks liveness while a fault lasts: new clients append within a bound, and failovers stop.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::Nodes;
use crate::wait::{poll, until_within};
use crate::{http, outcome, text};

/// On an idle machine: the longest time for a new client's append, and from a fault to the last claim of a position.
const BOUND: Duration = Duration::from_secs(30);
/// Claims have stopped after this long without one. Placement hands leaders back to a node after half of it.
const QUIET: Duration = Duration::from_secs(10);
/// The pause between two rounds of appends.
const PAUSE: Duration = Duration::from_secs(1);

/// The colors on which a cluster's liveness is checked: one of each leaf, and as many of the root.
pub struct Liveness<'a> {
    nodes: &'a Nodes,
    colors: Vec<String>,
}

impl<'a> Liveness<'a> {
    /// Creates the colors, in a healthy cluster.
    pub fn new(nodes: &'a Nodes) -> Self {
        let mut colors = Vec::new();
        for shard in nodes.status().unwrap()["shards"].as_array().unwrap() {
            for owner in [shard["leaf"].as_str().unwrap(), "root"] {
                colors.push(nodes.create_color(&format!("liveness-{}-{owner}", colors.len()), owner));
            }
        }
        Self { nodes, colors }
    }

    /// Runs `inject`, and then new clients until the claims have stopped. Returns the most failovers of one position.
    #[track_caller]
    pub fn check(&self, inject: impl FnOnce()) -> u64 {
        let before = self.by_position("flexlog_failovers_total");
        inject();
        // An election, the claims and the recovery of the shards need many syncs in sequence.
        let bound = if self.nodes.are_all_disks_slow() { 2 * BOUND } else { BOUND };
        let bound = bound * self.nodes.slowness.div_ceil(3);
        let start = Instant::now();
        let mut epochs = self.by_position("flexlog_position_epoch");
        let mut last_claim = start;
        let mut longest = Duration::ZERO;
        let mut is_late = false;
        let _ = poll(Duration::MAX, PAUSE, || {
            let round_start = start.elapsed();
            let was_quiet = last_claim.elapsed() >= QUIET;
            longest = longest.max(self.append_to_all(bound));
            self.nodes.assert_running();
            let current = self.by_position("flexlog_position_epoch");
            if current == epochs {
                return was_quiet;
            }
            epochs = current;
            last_claim = Instant::now();
            is_late = round_start > bound;
            is_late
        });
        let mut failovers = self.by_position("flexlog_failovers_total");
        for (position, count) in &mut failovers {
            *count = count.saturating_sub(before.get(position).copied().unwrap_or(0));
        }
        assert!(!is_late, "positions are still claimed {bound:?} after the fault; failovers: {failovers:?}");
        eprintln!("the longest append took {longest:.1?}; failovers: {failovers:?}");
        failovers.into_values().max().expect("the nodes report their failovers")
    }

    /// Appends to all colors at once, each with a new process. Returns the time until the last has succeeded.
    fn append_to_all(&self, bound: Duration) -> Duration {
        let start = Instant::now();
        let timeout = format!("{}s", bound.as_secs());
        let append = |color: &str| {
            let result = outcome(self.nodes.command(&["append", color, "--timeout", &timeout]), "record\n");
            result.inspect_err(|error| eprintln!("an append to {color} failed: {}", error.trim_end()))
        };
        std::thread::scope(|scope| {
            for color in &self.colors {
                scope.spawn(move || until_within(bound, "a new client appends", || append(color)));
            }
        });
        let elapsed = start.elapsed();
        assert!(elapsed <= bound, "a new client's append took {elapsed:?}");
        elapsed
    }

    /// The sums of a metric over the running nodes.
    fn by_position(&self, metric: &str) -> BTreeMap<String, u64> {
        let mut sums = BTreeMap::new();
        for node in self.nodes.running() {
            for line in self.nodes.metrics_text(node).lines().filter(|line| line.starts_with(metric)) {
                let (_, rest) = line.split_once("position=\"").unwrap();
                let (position, _) = rest.split_once('"').unwrap();
                let (_, value) = line.rsplit_once(' ').unwrap();
                *sums.entry(position.to_owned()).or_default() += value.parse::<f64>().unwrap() as u64;
            }
        }
        sums
    }
}

impl Nodes {
    /// Creates a color once the metadata has a leader, and returns its name.
    pub fn create_color(&self, prefix: &str, owner: &str) -> String {
        let mut attempt = 0;
        self.wait_until("a color is created", || {
            // An attempt that failed may have created its color.
            attempt += 1;
            let color = format!("{prefix}-{attempt}");
            self.try_run(&["color", "create", &color, "--owner", owner]).map(|_| color)
        })
    }

    /// What a node answers at `/metrics`.
    pub fn metrics_text(&self, node: usize) -> String {
        let scrape = || http::request(&self.http(node), "GET /metrics", "", b"");
        text(&self.as_client(|| self.wait_until("the node's metrics", scrape)).body)
    }

    /// Waits until a node leads the metadata, and so runs the controller. Returns that node.
    pub fn wait_for_controller(&self) -> usize {
        let leads = |node: &usize| self.metrics_text(*node).contains("flexlog_placement_node_up{");
        self.wait_until("a node leads the metadata", || self.running().into_iter().find(leads))
    }
}
