//! The failure detector: which nodes are silent although a request waits for them.
//!
//! A node that froze, or whose machine vanished, does not close its connections, so a client could wait forever. A node
//! that is silent while a request waits is therefore pinged. If the answer is late, the node is *doubted*, and reads move
//! to others. If it does not come, the node is suspected, and its connection is closed. Bytes in flight extend that
//! timeout, since the ping may be queued after a large append on a slow link.

use rustc_hash::FxHashMap;

use flexlog_protocol::Time;

use super::nodes::{NodeId, Nodes};

/// How long a node may be silent before it is pinged, in microseconds. Between these bounds it is a part of the time
/// since the last request or answer, so that idle subscribers cost little.
const MIN_PING_MICROS: u64 = 100_000;
const PING_MICROS: u64 = 2_000_000;
const PINGS_PER_IDLE_TIME: u64 = 8;
/// A node is doubted if a ping takes this many microseconds, and this many times as long as the previous one.
const DOUBT_MICROS: u64 = 200_000;
const DOUBT_ROUND_TRIPS: u64 = 4;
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
    /// The time of its last request or answer other than a ping.
    active: Time,
    /// When the first read since its last answer was sent.
    asked: Option<Time>,
    /// When the unanswered ping was queued. The node may never read it.
    pinged: Option<Time>,
    /// The ping is yet to be sent.
    to_ping: bool,
    /// How long the last ping took, in microseconds.
    round_trip: u64,
}

/// A connected node that a request waits for.
pub(super) struct Awaited {
    pub node: NodeId,
    /// The bytes that may be in flight to it.
    pub bytes: u64,
    /// Whether reads wait there that another node could serve.
    pub has_movable_reads: bool,
}

#[derive(Clone, Debug, Default)]
pub(super) struct FailureDetector {
    nodes: FxHashMap<NodeId, Liveness>,
    /// When the next check is due, if any request waits then.
    pub check_at: Option<Time>,
}

impl FailureDetector {
    pub(super) fn heard(&mut self, now: Time, node: NodeId) {
        let liveness = self.nodes.entry(node).or_default();
        if let Some(pinged) = liveness.pinged.take() {
            liveness.round_trip = now.0.saturating_sub(pinged.0);
        }
        liveness.last = Some(now);
        liveness.asked = None;
        liveness.to_ping = false;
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

    /// Records a read or a delivery at a node that has alternatives.
    pub(super) fn note_reading(&mut self, now: Time, node: NodeId) {
        let liveness = self.nodes.entry(node).or_default();
        liveness.active = now;
        liveness.asked.get_or_insert(now);
        let soon = now.after(MIN_PING_MICROS);
        self.check_at = Some(self.check_at.map_or(soon, |at| at.min(soon)));
    }

    /// Whether a ping is to be sent to a node now.
    pub(super) fn take_ping(&mut self, node: NodeId) -> bool {
        self.nodes.get_mut(&node).is_some_and(|node| std::mem::take(&mut node.to_ping))
    }

    pub(super) fn is_due(&self, now: Time) -> bool {
        self.check_at.is_some_and(|at| at <= now)
    }

    /// Wakes the nodes to ping, and adds suspects to `silent`. Returns the nodes that are newly doubted.
    pub(super) fn check(
        &mut self,
        now: Time,
        awaited: Vec<Awaited>,
        nodes: &mut Nodes,
        silent: &mut Vec<NodeId>,
    ) -> Vec<NodeId> {
        let mut doubted = Vec::new();
        let check = |Awaited { node, bytes, has_movable_reads }| {
            let liveness = self.nodes.entry(node).or_default();
            let last = *liveness.last.get_or_insert(now);
            let idle = now.0.saturating_sub(liveness.active.0);
            let interval = if has_movable_reads {
                (idle / PINGS_PER_IDLE_TIME).clamp(MIN_PING_MICROS, PING_MICROS)
            } else {
                PING_MICROS
            };
            if liveness.pinged.is_none() {
                // A read that was just sent has not shown any silence yet.
                let grace = liveness.asked.unwrap_or(last).after(MIN_PING_MICROS).min(last.after(PING_MICROS));
                let ping_at = last.after(interval).max(grace);
                if now < ping_at {
                    return ping_at;
                }
                liveness.to_ping = true;
                nodes.wake(node);
            }
            let pinged = *liveness.pinged.get_or_insert(now);
            let more = (bytes.saturating_mul(1_000_000) / MIN_BANDWIDTH).min(MAX_EXTRA_MICROS);
            let suspect_at = pinged.after(ANSWER_MICROS).max(last.after(SILENCE_MICROS)).after(more);
            if suspect_at <= now {
                liveness.pinged = None;
                silent.push(node);
                return now.after(PING_MICROS);
            }
            // It may have answered by then, and be silent again.
            let mut next = suspect_at.min(now.after(interval));
            if has_movable_reads {
                let doubt_at = pinged.after(DOUBT_MICROS.max(DOUBT_ROUND_TRIPS * liveness.round_trip));
                if now < doubt_at {
                    next = next.min(doubt_at);
                } else if nodes.doubt(node) {
                    doubted.push(node);
                }
            }
            next
        };
        self.check_at = awaited.into_iter().map(check).min();
        doubted
    }
}
