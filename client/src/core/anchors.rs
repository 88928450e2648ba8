//! Finds the anchor of a shard: the member in its leader's process, which learns of each commit one hop earlier.
//!
//! Only a client whose subscribers keep up with new records looks for it. Others gain nothing there, and stay spread
//! over the members. The anchor is the member that answers a ping as the holder of its position.

use rustc_hash::FxHashMap;

use flexlog_protocol::{ShardId, Time, address};

use super::nodes::{NodeId, Routing, To};

/// The number of live deliveries before a search, which a short subscription never reaches.
const MIN_DELIVERIES: u32 = 8;
/// The least time between two searches in a shard, in microseconds.
const SEARCH_MICROS: u64 = 10_000_000;

#[derive(Clone, Debug, Default)]
struct Search {
    deliveries: u32,
    next_at: Time,
    anchor: Option<NodeId>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Anchors {
    searches: FxHashMap<ShardId, Search>,
    /// The nodes that are yet to be pinged, each once.
    to_ping: Vec<NodeId>,
}

impl Anchors {
    /// Notes a delivery of new records from `node`. Returns the node that its stream should move to.
    pub(super) fn on_live_delivery(
        &mut self,
        now: Time,
        shard: ShardId,
        node: NodeId,
        routing: &mut Routing,
    ) -> Option<NodeId> {
        let search = self.searches.entry(shard).or_default();
        search.deliveries = search.deliveries.saturating_add(1);
        if let Some(anchor) = search.anchor.filter(|anchor| *anchor != node) {
            // The route leaves a member that fails.
            if routing.pick(To::Shard(shard)) == anchor && routing.nodes.is_up(anchor) {
                return Some(anchor);
            }
            search.anchor = None;
        }
        if search.deliveries < MIN_DELIVERIES || now < search.next_at {
            return None;
        }
        search.next_at = now.after(SEARCH_MICROS);
        // Only a member inside a node of `flexlog serve`, whose address names it, can be an anchor.
        let (_, server) = address::split(routing.nodes.address(node)?);
        let candidates = match search.anchor.take() {
            _ if server.is_empty() => Vec::new(),
            Some(anchor) => vec![anchor],
            None => routing.location(shard)?.lanes.iter().map(|lane| lane.node).collect(),
        };
        for candidate in candidates {
            routing.nodes.wake(candidate);
            if !self.to_ping.contains(&candidate) {
                self.to_ping.push(candidate);
            }
        }
        None
    }

    /// Whether a ping is to be sent to a node now.
    pub(super) fn take_ping(&mut self, node: NodeId) -> bool {
        self.to_ping.extract_if(.., |other| *other == node).count() > 0
    }

    /// Notes that `node` has answered a ping as a holder.
    pub(super) fn on_holder(&mut self, node: NodeId, routing: &mut Routing) {
        for (shard, search) in &mut self.searches {
            let is_member = routing.location(*shard).is_some_and(|it| it.lanes.iter().any(|lane| lane.node == node));
            if is_member && search.deliveries >= MIN_DELIVERIES {
                search.anchor = Some(node);
                // Reads go there too, so that they find every record that was delivered.
                routing.prefer(To::Shard(*shard), node);
            }
        }
    }
}
