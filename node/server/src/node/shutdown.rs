//! Drains a node before it stops, so that no append waits for a timeout.
//!
//! ```text
//! hand over the metadata's leadership ─▶ hand over each position ─▶ leave each view
//! ```
//!
//! The leadership goes first, because the other steps write to the metadata. A step is skipped if the nodes that stay
//! cannot do without this one anyway, so a cluster whose nodes all stop together stops at once. Nothing is stored: a
//! leader takes a replica back when it reconnects.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use flexlog_protocol::Position;
use flexlog_protocol::address::split;
use flexlog_tree_config::fields::Stage;
use flexlog_tree_config::nodes::{self, Assignment, NodeState};
use flexlog_tree_config::operations::Tree;
use flexlog_tree_config::placement::Action;
use flexlog_tree_config::raft::Role;
use flexlog_tree_config::record::{ReplicaRecord, ShardRecord};
use tokio::time::sleep;

use super::LocalNode;
use super::poller::Poller;
use super::requests::Requests;
use super::supervisor::Membership;
use crate::logging;

/// Interval between polls of the other nodes, which may begin to stop too.
const POLL_EVERY: Duration = Duration::from_millis(100);
/// Interval between checks of the progress.
const CHECK_EVERY: Duration = Duration::from_millis(10);
/// How long a request may take to show in the metadata before it is repeated.
const REPEAT_AFTER: Duration = Duration::from_millis(500);

/// Returns when stopping this node would delay no append, or when nothing more can be done about that.
pub(super) async fn drain(node: &Rc<LocalNode>) {
    let begun = Instant::now();
    let mut poller = Poller::new(node, POLL_EVERY);
    poller.follow(&node.tree());
    while !poller.has_polled_all() {
        sleep(CHECK_EVERY).await;
    }
    let mut requests = Requests::new(node);
    let mut sent: Vec<(Action, Instant)> = Vec::new();
    let mut tried_successors = Vec::new();
    loop {
        let tree = node.tree();
        poller.follow(&tree);
        let mut staying = poller.states();
        staying.retain(|state| !state.is_stopping);
        if !metadata_can_change(node, &staying) {
            return logging::info!("stopping without a drain, because most metadata voters are down or stopping");
        }
        if let Some(successor) = next_successor(node, &staying, &tried_successors) {
            match node.host().hand_over(&successor).await {
                Ok(()) => logging::info!(successor, "handed over the leadership of the metadata"),
                Err(why) => logging::info!(successor, why, "cannot hand over the leadership of the metadata"),
            }
            tried_successors.push(successor);
            continue;
        }
        // The servers under this node's name may be those of another process.
        let is_member = Membership::of(node, &tree) == Membership::Member;
        let Some(steps) = Steps::next(&tree, &node.name, &staying).filter(|_| is_member) else {
            return logging::info!(ms = begun.elapsed().as_millis() as u64, "drained");
        };
        sent.retain(|(_, at)| at.elapsed() < REPEAT_AFTER);
        for step in steps {
            if !sent.iter().any(|(earlier, _)| is_repeat(earlier, &step)) {
                sent.push((step.clone(), Instant::now()));
                requests.send(step, &tree, log_step);
            }
        }
        sleep(CHECK_EVERY).await;
    }
}

fn log_step(_: &LocalNode, step: &Action, outcome: Result<bool, String>) {
    match outcome {
        Ok(true) => logging::info!("drain: {step}"),
        Ok(false) => logging::debug!("the drain skips an outdated step: {step}"),
        Err(why) => logging::info!(why, "the drain failed to {step}; retrying"),
    }
}

/// A second successor for the same position would cause a second pause.
fn is_repeat(earlier: &Action, step: &Action) -> bool {
    match (earlier, step) {
        (Action::MoveLeader { position: earlier, .. }, Action::MoveLeader { position, .. }) => earlier == position,
        _ => earlier == step,
    }
}

/// Whether most voters are this node or nodes that stay.
fn metadata_can_change(node: &LocalNode, staying: &[NodeState]) -> bool {
    let voters = node.voter.locator().voters();
    let is_there = |name: &String| *name == node.name || staying.iter().any(|state| state.node.name == *name);
    voters.iter().filter(|voter| is_there(&voter.name)).count() > voters.len() / 2
}

/// The next voter to offer the leadership to, if this node leads and the others are a majority.
fn next_successor(node: &LocalNode, staying: &[NodeState], tried: &[String]) -> Option<String> {
    let status = node.host().status();
    let mut others = status.voting.clone();
    others.retain(|name| staying.iter().any(|state| state.node.name == *name));
    if status.role != Role::Leader || others.len() <= status.voting.len() / 2 {
        return None;
    }
    others.into_iter().find(|name| !tried.contains(name))
}

/// Finds the requests that free one node of its positions and its places in views.
struct Steps<'a> {
    tree: &'a Tree,
    staying: &'a [NodeState],
    /// The number of positions that each node holds or is about to, by its address.
    held: BTreeMap<String, usize>,
    actions: Vec<Action>,
    is_done: bool,
}

impl<'a> Steps<'a> {
    /// The requests to send now, which may be none while it waits; `None` once the node is free to stop.
    fn next(tree: &'a Tree, name: &str, staying: &'a [NodeState]) -> Option<Vec<Action>> {
        let mut steps = Self { tree, staying, held: BTreeMap::new(), actions: Vec::new(), is_done: true };
        for holder in tree.positions.iter().filter_map(|record| record.holder.as_ref()) {
            *steps.held.entry(split(&holder.address).0.to_owned()).or_default() += 1;
        }
        for own in nodes::assignments(tree, name) {
            steps.free(&own);
        }
        (!steps.is_done).then_some(steps.actions)
    }

    fn free(&mut self, own: &Assignment) {
        let tree = self.tree;
        // Nothing waits for a position that has not joined its parent.
        let Some(record) = tree.position(own.position).filter(|record| record.stage() != Stage::Joining) else {
            return;
        };
        let holder = record.holder.as_ref().map(|holder| holder.address.as_str());
        match own.replica {
            Some((_, shard)) => tree.shard(shard).into_iter().for_each(|shard| self.leave(own, shard, holder)),
            None if holder == Some(own.address.as_str()) => {
                self.hand_over(own.position, &nodes::candidates(tree, own.position))
            }
            None => {}
        }
    }

    /// Whether the server at this address runs on a node that stays.
    fn stays(&self, address: &str) -> bool {
        let (node, server) = split(address);
        self.staying.iter().any(|state| state.node.address == node && state.running.iter().any(|name| name == server))
    }

    /// Hands a position to the candidate whose node holds the fewest, if any stays. Those in its zone come first.
    fn hand_over(&mut self, position: Position, candidates: &[String]) {
        let held = |address: &&String| self.held.get(split(address).0).copied().unwrap_or_default();
        let record = self.tree.position(position);
        let rank = |to: &&String| (record.is_some_and(|record| nodes::is_reserve(self.tree, record, to)), held(to));
        if let Some(to) = candidates.iter().filter(|address| self.stays(address)).min_by_key(rank) {
            *self.held.entry(split(to).0.to_owned()).or_default() += 1;
            self.actions.push(Action::MoveLeader { position, to: to.clone() });
            self.is_done = false;
        }
    }

    fn leave(&mut self, own: &Assignment, shard: &ShardRecord, leader: Option<&str>) {
        let is_member = |record: &ReplicaRecord| shard.view.members.contains(&record.replica);
        let is_own = |record: &ReplicaRecord| record.addresses.contains(&own.address);
        let stays = |record: &&ReplicaRecord| record.addresses.iter().any(|address| self.stays(address));
        let (staying, going): (Vec<_>, Vec<_>) = self.tree.replicas_of(shard.shard).partition(stays);
        let leads = leader == Some(own.address.as_str());
        let is_needed = leads || going.iter().any(|record| is_own(record) && is_member(record));
        if !is_needed || staying.len() < shard.min_view as usize {
            return;
        }
        self.is_done = false;
        let members = staying.into_iter().filter(|record| is_member(record));
        let members: Vec<String> = members.flat_map(|record| record.addresses.first().cloned()).collect();
        if members.len() < shard.min_view as usize {
            // Another replica is catching up, as after a restart just before this one.
            return;
        }
        match leader {
            Some(_) if leads => self.hand_over(shard.leaf, &members),
            Some(leader) => {
                // A leader drops a drained member only once all other replicas are in the view, or drained too.
                for record in going.into_iter().filter(|record| is_own(record) || !is_member(record)) {
                    let leader = leader.to_owned();
                    self.actions.push(Action::Drain { replica: record.replica, leader, is_drained: true });
                }
            }
            None => {}
        }
    }
}
