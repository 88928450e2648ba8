//! The network, and the queues inside a process: ordered streams, with no order between them.
//!
//! A stream can be stalled for a while, and the streams of a process that has ended can be dropped. A partition delays
//! every stream between two sets of processes, in one direction or both.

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
pub(crate) enum Endpoint {
    Replica(usize),
    Position(usize),
}

/// A set of failure units, one bit each: endpoints, or in a run of nodes whole nodes.
pub(crate) type Sites = u64;

impl Endpoint {
    pub(crate) fn site(self) -> Sites {
        match self {
            Self::Replica(at) => 1 << at,
            Self::Position(at) => 1 << (32 + at),
        }
    }
}

/// A sender and a receiver. `at` is the process of a position, and `shard` one of its leaders; `None` is its standby
/// machine.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Stream {
    Link { from: Endpoint, to: Endpoint },
    ToSequencer { at: usize, shard: usize },
    FromSequencer { at: usize, shard: usize },
    ToMetadata { at: usize, shard: Option<usize> },
    FromMetadata { at: usize, shard: Option<usize> },
    Request { conn: ConnId, member: usize },
    Answer { member: usize, conn: ConnId },
}

impl Stream {
    /// The receiving process, if it is one of the cluster.
    pub(crate) fn receiver(self) -> Option<Endpoint> {
        match self {
            Self::Link { to, .. } => Some(to),
            Self::ToSequencer { at, .. } | Self::FromSequencer { at, .. } | Self::FromMetadata { at, .. } => {
                Some(Endpoint::Position(at))
            }
            Self::Request { member, .. } => Some(Endpoint::Replica(member)),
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
    /// The client has consumed its answers.
    Taken,
    Answer(Answer),
    /// A request to change a view from the first to the second; the next variant is its outcome.
    ChangeView(Incarnation, View, View),
    View(Incarnation, ViewOutcome),
    /// A standby machine's request to the metadata; the next variant is its answer.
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
    pub(crate) fn separates(&self, from: Sites, to: Sites) -> bool {
        self.from & from != 0 && self.to & to != 0
    }
}

/// All streams.
#[derive(Debug, Default)]
pub(crate) struct Net {
    /// Only streams that have packets.
    streams: BTreeMap<Stream, VecDeque<Packet>>,
    /// The event at which each stall ends.
    stalled: BTreeMap<Stream, u64>,
    pub(crate) cuts: Vec<Cut>,
    /// The metadata is unreachable until this event.
    pub(crate) away_until: u64,
    /// These processes learn of no change in the metadata until this event.
    pub(crate) lagging: (Sites, u64),
    /// In a run of nodes, the site of the node that each endpoint is on.
    pub(crate) sites: BTreeMap<Endpoint, Sites>,
    /// These sites reach each other, but neither the other sites nor the metadata.
    pub(crate) isolated: Sites,
    /// No other site and no client can connect to these sites.
    pub(crate) closed: Sites,
    /// The most messages that any stream from the cluster ever held. An audit sends a request for each record.
    pub(crate) longest: usize,
}

impl Net {
    pub(crate) fn push(&mut self, stream: Stream, packet: Packet) {
        let queue = self.streams.entry(stream).or_default();
        queue.push_back(packet);
        if !matches!(stream, Stream::Request { .. }) {
            self.longest = self.longest.max(queue.len());
        }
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
        let cut = move |stream: &Stream| match *stream {
            Stream::Link { from, to } => self.is_cut(from, to, event),
            Stream::ToMetadata { at, .. } | Stream::FromMetadata { at, .. } => self.is_isolated(Endpoint::Position(at)),
            Stream::Request { member, .. } | Stream::Answer { member, .. } => {
                self.closed != 0 && self.closed & self.site(Endpoint::Replica(member)) != 0
            }
            _ => false,
        };
        self.streams().filter(move |stream| !stalled(stream) && !away(stream) && !cut(stream))
    }

    /// Whether no stream is stalled, no process lags behind the metadata, and there is no partition.
    pub(crate) fn is_calm(&self, event: u64) -> bool {
        self.stalled.values().all(|until| *until <= event)
            && self.lagging.1 <= event
            && self.cuts.iter().all(|cut| cut.until <= event)
    }

    /// Whether a process learns of changes in the metadata now.
    pub(crate) fn follows_metadata(&self, endpoint: Endpoint, event: u64) -> bool {
        let (sites, until) = self.lagging;
        self.away_until <= event && (until <= event || sites & self.site(endpoint) == 0) && !self.is_isolated(endpoint)
    }

    pub(crate) fn site(&self, endpoint: Endpoint) -> Sites {
        self.sites.get(&endpoint).copied().unwrap_or_else(|| endpoint.site())
    }

    fn is_isolated(&self, endpoint: Endpoint) -> bool {
        self.isolated != 0 && self.isolated & self.site(endpoint) != 0
    }

    /// Whether a partition is in the way from one process to another.
    pub(crate) fn is_cut(&self, from: Endpoint, to: Endpoint, event: u64) -> bool {
        let is_partitioned = (self.isolated | self.closed) != 0 || self.cuts.iter().any(|cut| cut.until > event);
        is_partitioned && self.separates(self.site(from), self.site(to), event)
    }

    /// Whether a partition is in the way from one site to another.
    pub(crate) fn separates(&self, from: Sites, to: Sites, event: u64) -> bool {
        (self.closed & to != 0 && from != to) || self.drops_packets(from, to, event)
    }

    /// Whether one site can connect to another, and gets its answers.
    pub(crate) fn connects(&self, from: Sites, to: Sites, event: u64) -> bool {
        !self.separates(from, to, event) && !self.drops_packets(to, from, event)
    }

    fn drops_packets(&self, from: Sites, to: Sites, event: u64) -> bool {
        (self.isolated & from == 0) != (self.isolated & to == 0)
            || self.cuts.iter().any(|cut| cut.until > event && cut.separates(from, to))
    }

    /// The packets of a stream, oldest first.
    pub(crate) fn packets(&self, stream: Stream) -> impl Iterator<Item = &Packet> {
        self.streams.get(&stream).into_iter().flatten()
    }

    /// The messages that a link has delivered and its receiver has not taken.
    pub(crate) fn messages(&self, stream: Stream) -> impl Iterator<Item = &NodeMessage> {
        self.packets(stream).filter_map(|packet| if let Packet::Node(message) = packet { Some(message) } else { None })
    }

    /// The streams that have packets.
    pub(crate) fn streams(&self) -> impl Iterator<Item = Stream> + use<'_> {
        self.streams.keys().copied()
    }

    /// Stalls a stream until the event `until`.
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

    /// Drops all packets of the matching streams.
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
