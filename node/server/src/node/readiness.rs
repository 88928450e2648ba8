//! The node's own part of `/ready`. Its servers report the rest, such as a replica that is not in its view.
//!
//! Nothing here depends on whether other nodes are ready, so nodes never wait for each other in a circle.

use std::rc::Rc;
use std::time::Duration;

use flexlog_protocol::address::split;
use flexlog_tree_config::nodes::{self, Assignment};
use flexlog_tree_config::operations::Tree;
use futures::FutureExt as _;

use super::supervisor::Membership;
use super::{Event, LocalNode};
use crate::metrics::Finding;

/// Interval between updates, while the node is unready or the metadata changes.
const PUBLISH_EVERY: Duration = Duration::from_millis(200);
/// The further pause of a node that is ready.
const IDLE_PAUSE: Duration = Duration::from_millis(800);

/// Keeps the node's findings current, and announces when it is first ready.
pub(super) async fn report(node: Rc<LocalNode>) {
    let mut was_ready = false;
    loop {
        let changes = node.gateway().map(|gateway| gateway.metadata_changes());
        publish(&node);
        let is_ready = node.context.monitoring.update_readiness(needed_servers(&node.tree(), &node.name));
        if is_ready && !was_ready {
            was_ready = true;
            (node.on_event)(Event::Ready(node.bound));
        }
        tokio::time::sleep(PUBLISH_EVERY).await;
        if is_ready && let Some(mut changes) = changes {
            let _ = tokio::time::timeout(IDLE_PAUSE, changes.changed()).await;
        }
    }
}

pub(super) fn publish(node: &LocalNode) {
    let mut found = findings(node);
    found.extend(node.supervisor.alarm.borrow().clone().map(Finding::diverged));
    *node.context.monitoring.node().findings.lock() = found;
}

/// The node's servers, except for replicas whose shards have all their copies elsewhere. `None` if it has no replica
/// yet: a new node is unready while it copies its first ones.
fn needed_servers(tree: &Tree, node: &str) -> Option<Vec<String>> {
    let assignments = nodes::assignments(tree, node);
    let copies = nodes::settings(tree).replicas as usize;
    let is_needed = |own: &Assignment| {
        let Some((replica, shard)) = own.replica else { return true };
        tree.shard(shard).is_some_and(|it| it.view.members.iter().filter(|other| **other != replica).count() < copies)
    };
    let has_replica = assignments.iter().any(|own| own.replica.is_some());
    has_replica.then(|| assignments.into_iter().filter(is_needed).map(|own| own.name).collect())
}

/// Why a replica of the node is outside its view and does not copy, with the next step.
pub(super) fn hindrance(node: &LocalNode, tree: &Tree) -> Option<String> {
    nodes::assignments(tree, &node.name).iter().find_map(|own| {
        let (replica, shard) = own.replica?;
        if tree.shard(shard)?.view.members.contains(&replica) {
            return None;
        }
        let holder = tree.position(own.position)?.holder.as_ref().map(|holder| split(&holder.address).0);
        let leader = nodes::nodes(tree).into_iter().find(|other| Some(other.address.as_str()) == holder);
        match leader.filter(|leader| !node.reach.borrow().is_linked(&node.name, &leader.name)) {
            Some(leader) => Some(format!(
                "replica {replica} has no link to its leader on {}: check that node, and the network in both directions",
                leader.name
            )),
            None => Some(format!("replica {replica} {}", node.context.monitoring.hindrance(&own.name)?)),
        }
    })
}

/// Like all findings, these are public and name no path or address.
fn findings(node: &LocalNode) -> Vec<Finding> {
    if node.is_stopping() {
        return vec![Finding::unready("stopping", "it is shutting down")];
    }
    if node.cluster_id().is_none() {
        let detail = "it has no cluster yet, and waits for `flexlog cluster init`, or for a peer that has a cluster";
        return vec![Finding::unready("starting", detail)];
    }
    if node.gateway().is_none() {
        return vec![Finding::unready("starting", node.awaited())];
    }
    let tree = node.tree();
    if let Membership::Excluded(why) = Membership::of(node, &tree) {
        return vec![Finding::unready("stopping", why)];
    }
    let mut found = Vec::from_iter(node.reach.borrow().cut.map(|cut| Finding::unready("cut_off", cut.detail())));
    found.extend(node.reach.borrow().broken_link.as_deref().map(Finding::link_down));
    let running = node.supervisor.directory.running();
    let lost = node.supervisor.lost();
    for assignment in nodes::assignments(&tree, &node.name).iter().filter(|it| !running.contains(&it.name)) {
        found.push(match assignment.replica.filter(|(replica, _)| lost.contains(replica)) {
            Some((replica, _)) => Finding::unready(
                "storage_failed",
                format!("replica {replica} is lost, and is replaced as soon as another copy of its shard answers"),
            ),
            None if !node.context.monitoring.is_required(&assignment.name) => continue,
            None => Finding::unready("starting", format!("its server '{}' is starting", assignment.name)),
        });
    }
    if node.host().votes().now_or_never().is_none() {
        found.push(Finding::unready("starting", "it is joining the voters of the metadata"));
    }
    found
}
