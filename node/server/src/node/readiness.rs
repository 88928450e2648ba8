//! The node's own part of `/ready`. Its servers report the rest, such as a replica that is not in its view.
//!
//! Nothing here depends on whether other nodes are ready, so nodes never wait for each other in a circle.

use std::rc::Rc;
use std::time::Duration;

use flexlog_tree_config::nodes;
use futures::FutureExt as _;

use super::supervisor::Membership;
use super::{Event, LocalNode};
use crate::metrics::{self, Finding};

/// Interval between updates.
const PUBLISH_EVERY: Duration = Duration::from_millis(200);

/// Keeps the node's findings current, and announces when it is first ready.
pub(super) async fn report(node: Rc<LocalNode>) {
    let mut was_ready = false;
    loop {
        publish(&node);
        if !was_ready && metrics::is_ready() {
            was_ready = true;
            (node.on_event)(Event::Ready(node.bound));
        }
        tokio::time::sleep(PUBLISH_EVERY).await;
    }
}

pub(super) fn publish(node: &LocalNode) {
    metrics::set_node_findings(findings(node));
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
        return vec![Finding::unready("starting", node.awaited.borrow().clone())];
    }
    let tree = node.tree();
    if let Membership::Excluded(why) = Membership::of(node, &tree) {
        return vec![Finding::unready("stopping", why)];
    }
    let mut found = Vec::new();
    let running = node.supervisor.directory.running();
    let lost = node.supervisor.lost();
    for assignment in nodes::assignments(&tree, &node.name).iter().filter(|it| !running.contains(&it.name)) {
        found.push(match assignment.replica.filter(|(replica, _)| lost.contains(replica)) {
            Some((replica, _)) => Finding::unready(
                "storage_failed",
                format!("replica {replica} is lost, and is replaced as soon as another copy of its shard answers"),
            ),
            None => Finding::unready("starting", format!("its server '{}' is starting", assignment.name)),
        });
    }
    if node.host().votes().now_or_never().is_none() {
        found.push(Finding::unready("starting", "it is joining the voters of the metadata"));
    }
    found
}
