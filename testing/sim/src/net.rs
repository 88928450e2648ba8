//! The network, and the queues inside a process: streams that each keep their order, and no order between streams.
//!
//! A message is in the stream that it was put into until it is taken out; a stream can be stalled for a while, and all
//! that goes to or from someone who is gone can be dropped. A partition delays every stream between two sets of
//! processes, in one direction or both.

use std::collections::{BTreeMap, VecDeque};

use flexlog_engine::standby;
use flexlog_protocol::api::{Answer, Request};
use flexlog_protocol::peer::{FromParent, NodeMessage, ToParent};
use flexlog_protocol::{Incarnation, View};
use flexlog_replica::ConnId;
use flexlog_sequencer::ViewOutcome;
use uuid::Uuid;

/// The address of a process, by its index among the machines or the sequencers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Node {
    Replica(usize),
    Position(usize),
}

/// Some addresses, by their bits.
pub(crate) type Sites = u64;

impl Node {
    pub(crate) fn site(self) -> Sites {
        match self {
            Self::Replica(at) => 1 << at,
            Self::Position(at) => 1 << (32 + at),
        }
    }
}

/// From whom to whom. `at` is the process of a position, and `shard` one of its leaders; without one, its standby machine.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Stream {
    Link { from: Node, to: Node },
    ToSequencer { at: usize, shard: usize },
    FromSequencer { at: usize, shard: usize },
    ToMetadata { at: usize, shard: Option<usize> },
    FromMetadata { at: usize, shard: Option<usize> },
    Request { conn: ConnId, member: usize },
    Answer { member: usize, conn: ConnId },
}

impl Stream {
    /// The process of the cluster that takes from it.
    pub(crate) fn receiver(self) -> Option<Node> {
        match self {
            Self::Link { to, .. } => Some(to),
            Self::ToSequencer { at, .. } | Self::FromSequencer { at, .. } | Self::FromMetadata { at, .. } => {
                Some(Node::Position(at))
            }
            Self::Request { member, .. } => Some(Node::Replica(member)),
            Self::ToMetadata { .. } | Self::Answer { .. } => None,
        }
    }
}

/// A message.
#[derive(Clone, Debug)]
pub(crate) enum Packet {
    Node(NodeMessage),
    ToSequencer(ToParent),
    FromSequencer(FromParent),
    Request(Request),
    Disconnected,
    /// The client has taken what it was sent.
    Taken,
    Answer(Answer),
    /// A view is to be changed from the first to the second; and what became of that.
    ChangeView(Incarnation, View, View),
    View(Incarnation, ViewOutcome),
    /// What the standby machine of a process wants of the metadata; and the answer.
    FromStandby(Uuid, standby::Output),
    ToStandby(standby::Input),
}

/// A partition: nothing that goes from `from` to `to` arrives before the event `until`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cut {
    pub(crate) from: Sites,
    pub(crate) to: Sites,
    pub(crate) until: u64,
}

impl Cut {
    pub(crate) fn separates(&self, from: Node, to: Node) -> bool {
        self.from & from.site() != 0 && self.to & to.site() != 0
    }
}

/// All streams.
#[derive(Debug, Default)]
pub(crate) struct Net {
    /// None of them empty.
    streams: BTreeMap<Stream, VecDeque<Packet>>,
    /// Until which event.
    stalled: BTreeMap<Stream, u64>,
    pub(crate) cuts: Vec<Cut>,
    /// Metadata takes nothing before this event.
    pub(crate) away_until: u64,
    /// These processes hear of no change in the metadata before this event.
    pub(crate) lagging: (Sites, u64),
    /// The most messages that any stream ever held.
    pub(crate) longest: usize,
}

impl Net {
    pub(crate) fn push(&mut self, stream: Stream, packet: Packet) {
        let queue = self.streams.entry(stream).or_default();
        queue.push_back(packet);
        self.longest = self.longest.max(queue.len());
    }

    pub(crate) fn pop(&mut self, stream: Stream) -> Option<Packet> {
        let queue = self.streams.get_mut(&stream)?;
        let packet = queue.pop_front();
        if queue.is_empty() {
            self.streams.remove(&stream);
        }
        packet
    }

    /// The streams that have something to deliver at `event`.
    pub(crate) fn ready(&self, event: u64) -> impl Iterator<Item = Stream> + use<'_> {
        let stalled = move |stream: &Stream| self.stalled.get(stream).is_some_and(|until| *until > event);
        let away = move |stream: &Stream| matches!(stream, Stream::ToMetadata { .. }) && self.away_until > event;
        let cut = move |stream: &Stream| matches!(*stream, Stream::Link { from, to } if self.is_cut(from, to, event));
        self.streams().filter(move |stream| !stalled(stream) && !away(stream) && !cut(stream))
    }

    /// Whether nothing keeps processes from hearing each other.
    pub(crate) fn is_calm(&self, event: u64) -> bool {
        self.stalled.values().all(|until| *until <= event) && self.cuts.iter().all(|cut| cut.until <= event)
    }

    /// Whether a process hears what changes in the metadata.
    pub(crate) fn follows_metadata(&self, node: Node, event: u64) -> bool {
        let (sites, until) = self.lagging;
        self.away_until <= event && (sites & node.site() == 0 || until <= event)
    }

    /// Whether a partition is in the way from one process to another.
    pub(crate) fn is_cut(&self, from: Node, to: Node, event: u64) -> bool {
        self.cuts.iter().any(|cut| cut.until > event && cut.separates(from, to))
    }

    /// What is in a stream, the next to be delivered first.
    pub(crate) fn packets(&self, stream: Stream) -> impl Iterator<Item = &Packet> {
        self.streams.get(&stream).into_iter().flatten()
    }

    /// The messages that a link has delivered and its receiver has not taken.
    pub(crate) fn messages(&self, stream: Stream) -> impl Iterator<Item = &NodeMessage> {
        self.packets(stream).filter_map(|packet| if let Packet::Node(message) = packet { Some(message) } else { None })
    }

    /// The streams that have something in them.
    pub(crate) fn streams(&self) -> impl Iterator<Item = Stream> + use<'_> {
        self.streams.keys().copied()
    }

    /// Nothing comes out of `stream` before the event `until`.
    pub(crate) fn stall(&mut self, stream: Stream, until: u64) {
        self.stalled.insert(stream, until);
    }

    pub(crate) fn end_stalls(&mut self) {
        self.stalled.clear();
        self.cuts.clear();
        (self.away_until, self.lagging) = (0, (0, 0));
    }

    /// Keeps only the first `keep` messages of a stream.
    pub(crate) fn cut(&mut self, stream: Stream, keep: usize) {
        if let Some(queue) = self.streams.get_mut(&stream) {
            queue.truncate(keep);
            if queue.is_empty() {
                self.streams.remove(&stream);
            }
        }
    }

    /// Everything on the way is gone, of the streams that `gone` says.
    pub(crate) fn drop_streams(&mut self, gone: impl Fn(Stream) -> bool) {
        self.streams.retain(|stream, _| !gone(*stream));
        self.stalled.retain(|stream, _| !gone(*stream));
    }
}

#[cfg(test)]
mod tests {
    use flexlog_protocol::Color;

    use super::*;

    #[test]
    #[ignore = "long: builds the simulator again"]
    fn streams_keep_their_order_and_stall_alone() {
        let mut net = Net::default();
        let (a, b) = (Stream::ToSequencer { at: 1, shard: 0 }, Stream::ToSequencer { at: 2, shard: 0 });
        for batch in 1..=3 {
            net.push(a, Packet::ToSequencer(ToParent::Order { batch, color: Color(1), count: 1 }));
        }
        net.push(b, Packet::Disconnected);
        net.stall(a, 10);
        assert_eq!(net.ready(9).collect::<Vec<_>>(), [b]);
        assert_eq!(net.ready(10).collect::<Vec<_>>(), [a, b]);
        net.cut(a, 2);
        for expected in 1..=2 {
            let packet = net.pop(a);
            assert!(matches!(packet, Some(Packet::ToSequencer(ToParent::Order { batch, .. })) if batch == expected));
        }
        net.drop_streams(|stream| stream == b);
        assert!(net.pop(a).is_none() && net.ready(u64::MAX).next().is_none());
        assert_eq!(net.longest, 3);
    }
}
