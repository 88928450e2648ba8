//! Links between processes: every message is encoded, and goes through the link machines that a node runs
//! ([`flexlog_protocol::link`]). This file is their shell and their network: connections that are made, go silent and are
//! made again, and partitions.
//!
//! What a link has delivered waits in a [`Stream::Link`] until its receiver takes it.

use std::collections::BTreeMap;

use bytes::BytesMut;
use flexlog_protocol::link::{Incoming, LinkFrame, Outgoing, Parcel, Via, Welcomed};
use flexlog_protocol::peer::{NodeMessage, Peer};
use flexlog_protocol::wire::{decode_node_messages, encode_node_messages};
use uuid::Uuid;

use crate::bug::Bug;
use crate::invariants::Violation;
use crate::invariants::links::{Sent, broken};
use crate::machine::member_of;
use crate::net::{Cut, Node, Packet, Sites, Stream};
use crate::shape::{place_of, position_of};
use crate::store::Engine;
use crate::world::{Action, World};

/// The links of a process that runs.
pub(crate) struct Links {
    pub(crate) process: Uuid,
    incoming: Incoming,
    outgoing: BTreeMap<Peer, Link>,
    /// Where it takes the holders of the positions to be that it speaks to, by place.
    located: BTreeMap<usize, usize>,
}

/// One direction, to one peer.
struct Link {
    outgoing: Outgoing,
    connection: Connection,
    sent: Sent,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Connection {
    None,
    Open(Node, Via),
    /// What is written is lost, and the sender has not noticed.
    Silent,
}

impl Links {
    /// Has a connection to a peer made and kept.
    pub(crate) fn reach(&mut self, peer: Peer, stream: Uuid) {
        let link = || Link { outgoing: Outgoing::new(stream), connection: Connection::None, sent: Sent::default() };
        self.outgoing.entry(peer).or_insert_with(link);
    }

    fn address_of(&self, peer: Peer) -> Node {
        match peer {
            Peer::Replica(replica) => Node::Replica(member_of(replica)),
            Peer::Position(position) => Node::Position(self.located[&place_of(position)]),
        }
    }
}

impl World {
    /// A process starts, with the addresses that the metadata has of these places.
    pub(crate) fn start_links(&mut self, node: Node, places: impl IntoIterator<Item = usize>) -> Uuid {
        let process = self.chooser.uuid();
        let located = places.into_iter().map(|place| (place, self.metadata.addresses[place])).collect();
        let links = Links { process, incoming: Incoming::new(process), outgoing: BTreeMap::new(), located };
        self.links.insert(node, links);
        process
    }

    /// A process is gone: what was sent to it is lost, of what it sent some may still arrive.
    pub(crate) fn end_links(&mut self, node: Node) {
        self.links.remove(&node);
        self.silence(|_, to| to == node);
        self.net.drop_streams(|stream| stream.receiver() == Some(node));
        let is_its = |stream: &Stream| match *stream {
            Stream::Link { from, .. } => from == node,
            Stream::Answer { member, .. } => Node::Replica(member) == node,
            _ => false,
        };
        for stream in self.net.streams().filter(is_its).collect::<Vec<_>>() {
            self.cut_anywhere(stream);
        }
    }

    /// Of what is in a stream only the first part arrives.
    pub(crate) fn cut_anywhere(&mut self, stream: Stream) {
        let keep = self.chooser.below(self.net.packets(stream).count() as u64 + 1);
        self.net.cut(stream, keep as usize);
    }

    /// Whether a process runs, and does not stand still.
    pub(crate) fn runs(&self, node: Node) -> bool {
        let still_until = match node {
            Node::Replica(at) => self.machines[at].still_until,
            Node::Position(at) => self.sequencers[at].still_until,
        };
        still_until <= self.history.event && self.links.contains_key(&node)
    }

    /// Whether one process can ask another something and have its answer.
    pub(crate) fn answers(&self, from: Node, to: Node) -> bool {
        let event = self.history.event;
        self.runs(to) && !self.net.is_cut(from, to, event) && !self.net.is_cut(to, from, event)
    }

    /// What the links have to do.
    pub(crate) fn link_options(&self, options: &mut Vec<(Action, u64)>) {
        for (node, links) in self.links.iter().filter(|(node, _)| self.runs(**node)) {
            for (peer, link) in &links.outgoing {
                match link.connection {
                    Connection::Silent => options.push((Action::HangUp(*node, *peer), 4)),
                    Connection::None if self.answers(*node, links.address_of(*peer)) => {
                        options.push((Action::Dial(*node, *peer), 8));
                    }
                    _ => {}
                }
            }
            let has_moved = |(place, at): &(&usize, &usize)| self.metadata.addresses[**place] != **at;
            if self.net.follows_metadata(*node, self.history.event) && !self.is_bug(Bug::HolderNotFollowed) {
                options.extend(links.located.iter().filter(has_moved).map(|(at, _)| (Action::Locate(*node, *at), 4)));
            }
        }
    }

    fn link(&mut self, from: Node, peer: Peer) -> Option<&mut Link> {
        self.links.get_mut(&from)?.outgoing.get_mut(&peer)
    }

    fn tell(&mut self, node: Node, tell: impl FnOnce(&mut Engine)) -> Result<(), Violation> {
        match node {
            Node::Replica(at) => self.at_member(at, tell),
            Node::Position(at) => self.at_position(at, tell),
        }
    }

    /// An engine sends a message.
    pub(crate) fn send(&mut self, from: Node, message: NodeMessage) -> Result<(), Violation> {
        self.record(|| format!("         {from:?}: {message:?}"));
        let (peer, stream) = (message.addressee(), self.chooser.uuid());
        self.links.entry(from).and_modify(|links| links.reach(peer, stream));
        let Some(link) = self.link(from, peer) else { return Ok(()) };
        let write = |out: &mut BytesMut| _ = encode_node_messages(std::slice::from_ref(&message), out);
        link.outgoing.send(write).map_err(broken)?;
        link.sent.sends(message);
        self.write(from, peer, false)
    }

    /// Writes what a link has for its connection. `is_first`: on a new one.
    fn write(&mut self, from: Node, peer: Peer, is_first: bool) -> Result<(), Violation> {
        let is_hasty = self.is_bug(Bug::AckedWhenWritten);
        let Some(link) = self.link(from, peer) else { return Ok(()) };
        let mut frames = Vec::new();
        link.outgoing.take(&mut frames);
        if let Some(LinkFrame::Data(last)) = frames.last().filter(|_| is_hasty) {
            link.outgoing.acked(last.seq + 1).map_err(broken)?;
        }
        let Connection::Open(to, via) = link.connection else { return Ok(()) };
        for frame in frames {
            let LinkFrame::Data(parcel) = frame else { continue };
            for message in self.receive(to, via, parcel, is_first)? {
                self.link(from, peer).map_or(Ok(()), |link| link.sent.arrives(&message))?;
                self.net.push(Stream::Link { from, to }, Packet::Node(message));
            }
        }
        let is_acked = self.chooser.one_in(4) && self.answers(from, to);
        let ack = self.links.get_mut(&to).filter(|_| is_acked).and_then(|links| links.incoming.ack(via));
        let Some(link) = self.link(from, peer) else { return Ok(()) };
        if let Some(LinkFrame::Ack { upto }) = ack {
            link.outgoing.acked(upto).map_err(broken)?;
        }
        link.sent.all_arrived()
    }

    fn receive(&mut self, to: Node, via: Via, parcel: Parcel, is_first: bool) -> Result<Vec<NodeMessage>, Violation> {
        let times = match self.config.bug {
            Some(Bug::ResentParcelPassedOver) if is_first && parcel.seq > 0 => 0,
            Some(Bug::ResentParcelTakenTwice) if is_first && parcel.seq > 0 => 2,
            _ => 1,
        };
        let whole = self.links.get_mut(&to).map_or(Ok(None), |links| links.incoming.data(via, parcel));
        let mut messages = Vec::new();
        if let Some(bytes) = whole.map_err(broken)? {
            (0..times).try_for_each(|_| decode_node_messages(&bytes, &mut messages)).map_err(broken)?;
        }
        Ok(messages)
    }

    /// A link makes a connection, and opens its stream there. The welcome may be lost.
    pub(crate) fn dial(&mut self, from: Node, peer: Peer) -> Result<(), Violation> {
        let (process, to) = (self.links[&from].process, self.links[&from].address_of(peer));
        let (fresh, is_heard) = (self.chooser.uuid(), !self.config.faults || !self.chooser.one_in(8));
        let open = self.link(from, peer).map(|link| link.outgoing.open(process, &peer.to_string()));
        let (Some(LinkFrame::Open { stream, to: name, first, .. }), Some(there)) = (open, self.links.get_mut(&to))
        else {
            return Ok(());
        };
        let (via, welcome, _) = there.incoming.open(process, stream, &name, first).map_err(broken)?;
        let (LinkFrame::Welcome { process, next }, Some(link), true) = (welcome, self.link(from, peer), is_heard)
        else {
            return Ok(());
        };
        let welcomed = link.outgoing.welcomed(process, next);
        link.sent.welcomed(process, welcomed)?;
        if welcomed == Welcomed::Resumed {
            link.connection = Connection::Open(to, via);
            self.write(from, peer, true)?;
            return self.tell(from, |engine| engine.reached(peer));
        }
        link.outgoing.restart(fresh);
        self.counts.lost_streams += 1;
        let is_told = match (from, peer) {
            (Node::Position(_), Peer::Replica(_)) => !self.is_bug(Bug::LossNotTold),
            (Node::Position(_), Peer::Position(_)) => !self.is_bug(Bug::PositionLossNotTold),
            (Node::Replica(_), _) => true,
        };
        if is_told { self.tell(from, |engine| engine.replaced(peer)) } else { Ok(()) }
    }

    /// A link gives its connection up.
    pub(crate) fn hang_up(&mut self, from: Node, peer: Peer) -> Result<(), Violation> {
        let Some(link) = self.link(from, peer) else { return Ok(()) };
        link.connection = Connection::None;
        link.outgoing.disconnected();
        self.tell(from, |engine| engine.unreached(peer))
    }

    /// A process hears from the metadata that the holder of a position has another address.
    pub(crate) fn locate(&mut self, node: Node, place: usize) -> Result<(), Violation> {
        let address = self.metadata.addresses[place];
        self.links.entry(node).and_modify(|links| _ = links.located.insert(place, address));
        self.hang_up(node, Peer::Position(position_of(place)))
    }

    /// The connections between these processes go silent.
    pub(crate) fn silence(&mut self, mut between: impl FnMut(Node, Node) -> bool) {
        for (from, links) in &mut self.links {
            for link in links.outgoing.values_mut() {
                if matches!(link.connection, Connection::Open(to, _) if between(*from, to)) {
                    link.connection = Connection::Silent;
                }
            }
        }
    }

    /// One connection goes silent; and its receiver may forget the stream, as it does one that it cannot read.
    pub(crate) fn break_link(&mut self) {
        let all = self.links.iter().flat_map(|(from, links)| links.outgoing.keys().map(|peer| ((*from, *peer), 1)));
        let Some((from, peer)) = self.chooser.weighted(&all.collect::<Vec<_>>()) else { return };
        let forgets = !self.chooser.one_in(3);
        let Some(link) = self.link(from, peer) else { return };
        let Connection::Open(to, via) = link.connection else { return };
        link.connection = Connection::Silent;
        if forgets {
            link.sent.is_forgotten();
            self.links.entry(to).and_modify(|links| links.incoming.forget(via));
        }
    }

    /// The processes of a position and of all below it.
    pub(crate) fn sites_below(&self, place: usize) -> Sites {
        let place_of = |node: Node| match node {
            Node::Replica(at) => self.shape.shards[self.history.home(at)].place,
            Node::Position(at) => self.sequencers[at].place,
        };
        self.nodes().filter(|node| self.shape.above(place_of(*node)).any(|at| at == place)).map(Node::site).sum()
    }

    fn nodes(&self) -> impl Iterator<Item = Node> + use<> {
        (0..self.machines.len()).map(Node::Replica).chain((0..self.sequencers.len()).map(Node::Position))
    }

    /// Some processes are cut off from the others, in one direction or both. Their connections may outlast that.
    pub(crate) fn partition(&mut self) {
        let replicas: Sites = (0..self.machines.len()).map(|at| Node::Replica(at).site()).sum();
        let replica = Node::Replica(self.chooser.below(self.machines.len() as u64) as usize).site();
        let place = self.any_place();
        let holder = Node::Position(self.metadata.addresses[place]).site();
        let side = match self.chooser.below(if self.shape.is_tree() { 8 } else { 6 }) {
            0..=2 => replica,
            3 => holder,
            4 => replica | holder,
            5 => self.chooser.draw() & replicas,
            6 => self.sites_below(place),
            _ => self.chooser.draw(),
        };
        let until = self.history.event + self.chooser.between(20, 900);
        let cuts = [Cut { from: side, to: !side, until }, Cut { from: !side, to: side, until }];
        self.net.cuts.retain(|cut| cut.until > self.history.event);
        self.net.cuts.extend(self.chooser.pick(&[&cuts[..1], &cuts[1..], &cuts, &cuts]));
        self.counts.partitions += 1;
        let is_broken: Sites = if self.chooser.one_in(2) { self.chooser.draw() } else { 0 };
        self.silence(|from, to| cuts.iter().any(|cut| cut.separates(from, to)) && from.site() & is_broken != 0);
    }
}
