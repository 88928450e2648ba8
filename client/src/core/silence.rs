//! Which nodes are silent although something waits for them.
//!
//! A node that froze, or whose machine vanished, closes no connection, and a client that waits for news would do so for ever. So
//! a node that something waits for and that says nothing for [`PING_MICROS`] is asked whether it is there, and one that
//! does not answer that is named. What is on its way to it comes first: a large append over a slow line takes its time.

use flexlog_protocol::Time;

use super::nodes::NodeId;

/// How long a node may say nothing before it is asked whether it is there, in microseconds.
const PING_MICROS: u64 = 2_000_000;
/// How long it may take to answer that.
const ANSWER_MICROS: u64 = 3_000_000;
/// Bytes a second that a line carries at least.
const SLOWEST_LINE: u64 = 128 << 10;
/// What is on its way gives a node at most so much more time, in microseconds.
const MAX_MICROS: u64 = 30_000_000;

/// How long a node may say nothing at all while something waits for it, in microseconds.
pub const SILENCE_MICROS: u64 = PING_MICROS + ANSWER_MICROS;

/// What is known of the words of one node.
#[derive(Clone, Copy, Default, Debug)]
struct Words {
    /// When it said something last, or was first asked for something by this connection.
    last: Option<Time>,
    /// Since when it is to say whether it is there. It may not even take that question.
    pinged: Option<Time>,
    /// The question is yet to be sent.
    to_ping: bool,
}

/// The nodes as they are heard.
#[derive(Debug, Default)]
pub(super) struct Silence {
    nodes: Vec<Words>,
    /// When to look again, if anything waits for anybody then.
    look_at: Option<Time>,
}

impl Silence {
    fn words(&mut self, node: NodeId) -> &mut Words {
        let index = node.0 as usize;
        if self.nodes.len() <= index {
            self.nodes.resize(index + 1, Words::default());
        }
        &mut self.nodes[index]
    }

    /// A node said something.
    pub(super) fn heard(&mut self, now: Time, node: NodeId) {
        *self.words(node) = Words { last: Some(now), ..Words::default() };
    }

    /// The connection to a node is gone.
    pub(super) fn disconnected(&mut self, node: NodeId) {
        *self.words(node) = Words::default();
    }

    /// Something was sent to a node.
    pub(super) fn sent(&mut self, now: Time, node: NodeId) {
        self.words(node).last.get_or_insert(now);
        // One that is long past was for what nobody waited for any more.
        if self.look_at.is_none_or(|at| at.after(PING_MICROS) < now) {
            self.look_at = Some(now.after(PING_MICROS));
        }
    }

    /// Whether a node is to be asked now whether it is there.
    pub(super) fn take_ping(&mut self, node: NodeId) -> bool {
        std::mem::take(&mut self.words(node).to_ping)
    }

    pub(super) fn is_due(&self, now: Time) -> bool {
        self.look_at.is_some_and(|at| at <= now)
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        self.look_at
    }

    /// Looks at the nodes that are connected and that something waits for, each with the bytes that may be on their way to
    /// it. Those to ask whether they are there go to `ping`, the silent ones to `silent`.
    pub(super) fn look(
        &mut self,
        now: Time,
        waited_for: impl Iterator<Item = (NodeId, u64)>,
        ping: &mut Vec<NodeId>,
        silent: &mut Vec<NodeId>,
    ) {
        self.look_at = None;
        for (node, bytes) in waited_for {
            let words = self.words(node);
            let more = (bytes.saturating_mul(1_000_000) / SLOWEST_LINE).min(MAX_MICROS);
            let mut next = match words.pinged {
                Some(at) => at.after(ANSWER_MICROS + more),
                None => words.last.get_or_insert(now).after(PING_MICROS),
            };
            if next <= now {
                match words.pinged.take() {
                    Some(_) => silent.push(node),
                    None => {
                        (words.pinged, words.to_ping) = (Some(now), true);
                        ping.push(node);
                    }
                }
                // It may have answered by then, and be silent again.
                next = now.after(PING_MICROS);
            }
            self.look_at = Some(self.look_at.map_or(next, |at| at.min(next)));
        }
    }
}
