//! The failure detector: which nodes are silent although a request waits for them.
//!
//! A node that froze, or whose machine vanished, does not close its connections, so a client could wait forever. A node
//! that is silent for [`PING_MICROS`] while a request waits is therefore pinged, and suspected if it does not answer.
//! Bytes in flight extend the timeout, since the ping may be queued after a large append on a slow link.

use rustc_hash::FxHashMap;

use flexlog_protocol::Time;

use super::nodes::{NodeId, Nodes};

/// How long a node may be silent before it is pinged, in microseconds.
const PING_MICROS: u64 = 2_000_000;
/// How long it may take to answer the ping, in microseconds.
const ANSWER_MICROS: u64 = 3_000_000;
/// The lowest assumed bandwidth, in bytes per second.
const MIN_BANDWIDTH: u64 = 128 << 10;
/// The most that bytes in flight extend the timeout, in microseconds.
const MAX_EXTRA_MICROS: u64 = 30_000_000;

/// How long a node may be silent in total while a request waits for it, in microseconds.
pub const SILENCE_MICROS: u64 = PING_MICROS + ANSWER_MICROS;

/// The liveness of a node on its current connection.
#[derive(Clone, Copy, Default, Debug)]
struct Liveness {
    /// When it answered last, or was first sent a request.
    last: Option<Time>,
    /// When the unanswered ping was queued. The node may never read it.
    pinged: Option<Time>,
    /// The ping is yet to be sent.
    to_ping: bool,
}

#[derive(Clone, Debug, Default)]
pub(super) struct FailureDetector {
    nodes: FxHashMap<NodeId, Liveness>,
    /// When the next check is due, if any request waits then.
    pub check_at: Option<Time>,
}

impl FailureDetector {
    pub(super) fn heard(&mut self, now: Time, node: NodeId) {
        self.nodes.insert(node, Liveness { last: Some(now), ..Liveness::default() });
    }

    pub(super) fn disconnected(&mut self, node: NodeId) {
        self.nodes.remove(&node);
    }

    pub(super) fn sent(&mut self, now: Time, node: NodeId) {
        self.nodes.entry(node).or_default().last.get_or_insert(now);
        // A check that is long overdue was for requests that have ended.
        if self.check_at.is_none_or(|at| at.after(PING_MICROS) < now) {
            self.check_at = Some(now.after(PING_MICROS));
        }
    }

    /// Whether a ping is to be sent to a node now.
    pub(super) fn take_ping(&mut self, node: NodeId) -> bool {
        self.nodes.get_mut(&node).is_some_and(|node| std::mem::take(&mut node.to_ping))
    }

    pub(super) fn is_due(&self, now: Time) -> bool {
        self.check_at.is_some_and(|at| at <= now)
    }

    /// Checks the connected nodes that a request waits for, each with the bytes that may be in flight to it. Wakes the
    /// nodes to ping, and adds suspects to `silent`.
    pub(super) fn check(
        &mut self,
        now: Time,
        awaited: Vec<(NodeId, u64)>,
        nodes: &mut Nodes,
        silent: &mut Vec<NodeId>,
    ) {
        let check = |(node, bytes): (NodeId, u64)| {
            let liveness = self.nodes.entry(node).or_default();
            let more = (bytes.saturating_mul(1_000_000) / MIN_BANDWIDTH).min(MAX_EXTRA_MICROS);
            let next = match liveness.pinged {
                Some(at) => at.after(ANSWER_MICROS + more),
                None => liveness.last.get_or_insert(now).after(PING_MICROS),
            };
            if next > now {
                return next;
            }
            if liveness.pinged.take().is_some() {
                silent.push(node);
            } else {
                (liveness.pinged, liveness.to_ping) = (Some(now), true);
                nodes.wake(node);
            }
            // It may have answered by then, and be silent again.
            now.after(PING_MICROS)
        };
        self.check_at = awaited.into_iter().map(check).min();
    }
}
