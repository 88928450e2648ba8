//! The controller: on the node that leads the metadata, it polls all nodes, runs the [`Planner`] and executes its
//! actions.
//!
//! It relies on every action being safe when it is stale or repeated, so it needs no lease and retries nothing. It
//! promises that a node which does not answer delays neither the polls of the others nor their actions.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use flexlog_protocol::Time;
use flexlog_tree_config::ClusterRecord;
use flexlog_tree_config::nodes::{self, Node};
use flexlog_tree_config::operations::{self, OperationError, Tree};
use flexlog_tree_config::placement::{self, Action, Observations, Planner};
use flexlog_tree_config::raft::Role;
use flexlog_tree_config::record::ReplicaRecord;
use flexlog_tree_config::topology::Topology;
use tokio::time::sleep;

use super::LocalNode;
use super::poller::Poller;
use super::requests::Requests;
use super::supervisor::Membership;
use crate::logging;
use crate::metrics::placement::Gauges;

/// Interval between two polls of a node, and between two plans.
const POLL_EVERY: Duration = Duration::from_millis(500);
/// The pause after a plan that had actions, since they often enable the next ones.
const BUSY_PAUSE: Duration = Duration::from_millis(100);
/// The pause after an attempt to hand over the metadata. One that fails holds back commits until its timeout.
const HANDOVER_PAUSE: Duration = Duration::from_secs(10);
/// Nodes restart, so a silent one is logged only after this time.
const WARN_AFTER: Duration = Duration::from_secs(5);

/// Runs the controller whenever this node leads the metadata.
pub(super) async fn run(node: Rc<LocalNode>) {
    loop {
        if leads(&node) {
            logging::info!("this node leads the metadata, and places the replicas");
            Controller::new(&node).run().await;
        }
        sleep(POLL_EVERY).await;
    }
}

fn leads(node: &LocalNode) -> bool {
    !node.is_stopping() && matches!(node.host().status().role, Role::Leader | Role::Single)
}

/// The state of one term as leader.
struct Controller<'a> {
    node: &'a Rc<LocalNode>,
    started: Instant,
    planner: Planner,
    poller: Poller,
    requests: Requests,
    /// The nodes that do not answer, each with the start of its silence, or `None` once that is logged.
    down: BTreeMap<String, Option<Instant>>,
    next_handover: Instant,
}

impl Drop for Controller<'_> {
    fn drop(&mut self) {
        self.node.context.monitoring.node().placement.set_gauges(None);
    }
}

impl<'a> Controller<'a> {
    fn new(node: &'a Rc<LocalNode>) -> Self {
        Self {
            node,
            started: Instant::now(),
            planner: Planner::new(),
            poller: Poller::new(node, POLL_EVERY),
            requests: Requests::new(node),
            down: BTreeMap::new(),
            next_handover: Instant::now(),
        }
    }

    async fn run(mut self) {
        self.poller.follow(&self.node.tree());
        sleep(BUSY_PAUSE).await;
        while leads(self.node) {
            let has_acted = self.round().await.unwrap_or_else(|error| {
                logging::info!(%error, "placement waits for the metadata");
                false
            });
            sleep(if has_acted { BUSY_PAUSE } else { POLL_EVERY }).await;
        }
    }

    /// Plans and executes once. Returns whether that changed the metadata or sent a request.
    async fn round(&mut self) -> Result<bool, OperationError> {
        // This read also stops a leader that has lost its majority from planning.
        let Some(cluster) = operations::cluster(&*self.node.metadata).await? else { return Ok(false) };
        let tree = self.node.tree();
        self.poller.follow(&tree);
        let seen = Observations::new(self.poller.states(), self.voting());
        self.log_reachability();
        if Membership::of(self.node, &tree) != Membership::Member {
            self.resign(&seen).await;
            if !leads(self.node) {
                return Ok(false);
            }
        }
        self.node.context.monitoring.node().placement.set_gauges(Some(self.gauges(&tree, &cluster, &seen)));

        let now = Time(self.started.elapsed().as_micros() as u64);
        let actions = self.planner.plan(now, &tree, &cluster, &seen);
        if let Some(successor) = self.planner.faster_voter(&self.node.name, &seen)
            && self.next_handover <= Instant::now()
        {
            let outcome = self.node.host().hand_over(successor).await;
            logging::info!(successor, ?outcome, "this node is slow, and hands the metadata to another voter");
            self.next_handover = Instant::now() + HANDOVER_PAUSE;
        }
        let mut has_acted = false;
        for action in actions {
            has_acted |= match action {
                Action::Drain { .. } | Action::MoveLeader { .. } => self.requests.send(action, &tree, record),
                _ => self.apply(&action).await,
            };
        }
        Ok(has_acted)
    }

    /// Hands the metadata's leadership to another voter. As long as this process leads, the one that has taken its name
    /// cannot take its vote.
    async fn resign(&self, seen: &Observations) {
        let answers = |name: &&String| **name != self.node.name && seen.nodes.contains_key(*name);
        for successor in seen.voting.iter().filter(answers) {
            if self.node.host().hand_over(successor).await.is_ok() {
                return logging::info!(successor, "this process is no longer a node, and has handed over the metadata");
            }
        }
    }

    fn voting(&self) -> Vec<String> {
        let status = self.node.host().status();
        if status.role == Role::Single { vec![self.node.name.clone()] } else { status.voting }
    }

    async fn apply(&self, action: &Action) -> bool {
        let outcome = placement::apply(&*self.node.metadata, action).await.map_err(|error| error.to_string());
        let is_done = outcome == Ok(true);
        record(self.node, action, outcome);
        is_done
    }

    fn log_reachability(&mut self) {
        let failures = self.poller.failures();
        for (node, _) in self.down.iter().filter(|(node, since)| since.is_none() && !failures.contains_key(*node)) {
            logging::info!(node, "a node answers again, or was removed");
        }
        self.down.retain(|node, _| failures.contains_key(node));
        for (node, why) in failures {
            let since = self.down.entry(node.clone()).or_insert_with(|| Some(Instant::now()));
            if since.take_if(|since| since.elapsed() >= WARN_AFTER).is_some() {
                logging::warn!(node, why, "a node does not answer: see `flexlog status`");
            }
        }
    }

    fn gauges(&self, tree: &Tree, cluster: &ClusterRecord, seen: &Observations) -> Gauges {
        let is_copying = |record: &&ReplicaRecord| {
            let state = record.node().and_then(|node| seen.nodes.get(&node));
            let is_running = state.is_some_and(|state| state.running.contains(&Topology::replica_name(record.replica)));
            let is_hindered = state.is_some_and(|state| state.hindrance.is_some());
            is_running
                && !is_hindered
                && tree.shard(record.shard).is_some_and(|shard| !shard.view.members.contains(&record.replica))
        };
        let is_up = |node: Node| {
            let is_up = !self.down.contains_key(&node.name);
            (node.name, is_up)
        };
        Gauges {
            nodes: nodes::nodes(tree).into_iter().map(is_up).collect(),
            slow: seen.slow_nodes(tree).into_keys().collect(),
            copying: tree.replicas.iter().filter(is_copying).count(),
            lost: seen.nodes.values().map(|state| state.lost.len()).sum(),
            blocked: placement::waiting(tree, cluster, seen).iter().filter(|wait| wait.is_blocked).count(),
            risks: placement::risks(tree, cluster, seen).len(),
        }
    }
}

/// Logs and counts an action. `Ok(false)` means that it was outdated.
fn record(node: &LocalNode, action: &Action, outcome: Result<bool, String>) {
    match &outcome {
        Ok(true) => logging::info!("placement: {action}"),
        Ok(false) => logging::debug!("placement skips an outdated step: {action}"),
        Err(why) => logging::warn!(why, "placement failed to {action}; it retries while that is needed"),
    }
    if outcome != Ok(false) {
        node.context.monitoring.node().placement.count_action(outcome.is_ok());
    }
}
