//! Links between processes. Every message is encoded, and goes through the production link machines
//! ([`flexlog_protocol::link`]). This file is their shell and their network: connections that open, go silent and
//! reopen, and partitions.
//!
//! A delivered message waits in a [`Stream::Link`] until its receiver takes it.

use std::collections::{BTreeMap, BTreeSet};

use flexlog_protocol::link::{Incoming, LinkFrame, Outgoing, Parcel, Via, Welcomed};
use flexlog_protocol::peer::{NodeMessage, Peer};
use flexlog_protocol::wire::decode_runs;
use uuid::Uuid;

use crate::bug::Bug;
use crate::invariants::Violation;
use crate::invariants::links::{Sent, broken};
use crate::machine::member_of;
use crate::net::{Cut, Endpoint, Packet, Sites, Stream};
use crate::shape::{place_of, position_of};
use crate::store::Engine;
use crate::world::{Action, World};

/// The links of a running process.
pub(crate) struct Links {
    pub(crate) process: Uuid,
    incoming: Incoming,
    outgoing: BTreeMap<Peer, Link>,
    forgotten: BTreeSet<Peer>,
    /// The addresses that it knows for the holders of positions, by place.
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
    Open(Endpoint, Via),
    /// Writes are lost, and the sender has not noticed.
    Silent,
}

impl Links {
    /// Drops the links to the peers that `is_kept` rejects, and like a server all later messages to them.
    pub(crate) fn retain(&mut self, is_kept: impl Fn(Peer) -> bool) {
        self.forgotten.retain(|peer| !is_kept(*peer));
        self.forgotten.extend(self.outgoing.extract_if(.., |peer, _| !is_kept(*peer)).map(|(peer, _)| peer));
    }
}

impl World {
    /// Makes a process connect to a peer, and stay connected.
    pub(crate) fn reach(&mut self, from: Endpoint, peer: Peer) {
        let stream = self.chooser.uuid();
        let Some(links) = self.links.get_mut(&from).filter(|links| !links.forgotten.contains(&peer)) else { return };
        let link = || Link { outgoing: Outgoing::new(stream), connection: Connection::None, sent: Sent::default() };
        links.outgoing.entry(peer).or_insert_with(link);
        if let Peer::Position(position) = peer {
            let place = place_of(position);
            links.located.entry(place).or_insert(self.metadata.addresses[place]);
        }
    }

    /// Where the process with these links believes a peer to be.
    fn address_of(&self, links: &Links, peer: Peer) -> Endpoint {
        match peer {
            Peer::Replica(replica) => Endpoint::Replica(member_of(replica)),
            Peer::Position(position) => self.endpoint_of(links.located[&place_of(position)]),
        }
    }

    /// Starts a process's links, with the current addresses of the holders of these places.
    pub(crate) fn start_links(&mut self, endpoint: Endpoint, places: impl IntoIterator<Item = usize>) -> Uuid {
        let process = self.chooser.uuid();
        let located = places.into_iter().map(|place| (place, self.metadata.addresses[place])).collect();
        let links = Links {
            process,
            incoming: Incoming::new(process),
            outgoing: BTreeMap::new(),
            forgotten: BTreeSet::new(),
            located,
        };
        self.links.insert(endpoint, links);
        process
    }

    /// Ends a process's links. Messages to it are lost, and a prefix of those from it may still arrive.
    pub(crate) fn end_links(&mut self, endpoint: Endpoint) {
        self.links.remove(&endpoint);
        self.silence(|_, to| to == endpoint);
        self.net.drop_streams(|stream| stream.receiver() == Some(endpoint));
        let is_its = |stream: &Stream| match *stream {
            Stream::Link { from, .. } => from == endpoint,
            Stream::Answer { member, .. } => Endpoint::Replica(member) == endpoint,
            _ => false,
        };
        for stream in self.net.streams().filter(is_its).collect::<Vec<_>>() {
            self.cut_anywhere(stream);
        }
    }

    /// Drops a random suffix of a stream.
    pub(crate) fn cut_anywhere(&mut self, stream: Stream) {
        let keep = self.chooser.below(self.net.packets(stream).count() as u64 + 1);
        self.net.cut(stream, keep as usize);
    }

    /// Whether a process runs and is not paused.
    pub(crate) fn runs(&self, endpoint: Endpoint) -> bool {
        let endpoint = if let Endpoint::Position(at) = endpoint { self.endpoint_of(at) } else { endpoint };
        let still_until = match endpoint {
            Endpoint::Replica(at) => self.machines[at].still_until,
            Endpoint::Position(at) => self.sequencers[at].still_until,
        };
        still_until <= self.history.event && self.links.contains_key(&endpoint)
    }

    /// Whether a request from one process to another is answered.
    pub(crate) fn answers(&self, from: Endpoint, to: Endpoint) -> bool {
        self.runs(to) && self.net.connects(self.net.site(from), self.net.site(to), self.history.event)
    }

    /// Adds the actions that links can take now.
    pub(crate) fn link_options(&self, options: &mut Vec<(Action, u64)>) {
        for (endpoint, links) in self.links.iter().filter(|(endpoint, _)| self.runs(**endpoint)) {
            for (peer, link) in &links.outgoing {
                match link.connection {
                    Connection::Silent => options.push((Action::HangUp(*endpoint, *peer), 4)),
                    Connection::None if self.answers(*endpoint, self.address_of(links, *peer)) => {
                        options.push((Action::Dial(*endpoint, *peer), 8));
                    }
                    _ => {}
                }
            }
            let has_moved = |(place, at): &(&usize, &usize)| self.metadata.addresses[**place] != **at;
            if self.net.follows_metadata(*endpoint, self.history.event) && !self.is_bug(Bug::HolderNotFollowed) {
                options
                    .extend(links.located.iter().filter(has_moved).map(|(at, _)| (Action::Locate(*endpoint, *at), 4)));
            }
        }
    }

    fn link(&mut self, from: Endpoint, peer: Peer) -> Option<&mut Link> {
        self.links.get_mut(&from)?.outgoing.get_mut(&peer)
    }

    fn tell(&mut self, endpoint: Endpoint, tell: impl FnOnce(&mut Engine)) -> Result<(), Violation> {
        match endpoint {
            Endpoint::Replica(at) => self.at_member(at, tell),
            Endpoint::Position(at) => self.at_position(at, tell),
        }
    }

    /// An engine sends a message.
    pub(crate) fn send(&mut self, from: Endpoint, message: NodeMessage) -> Result<(), Violation> {
        self.record(|| format!("         {from:?}: {message:?}"));
        let peer = message.addressee();
        self.reach(from, peer);
        let Some(link) = self.link(from, peer) else { return Ok(()) };
        link.outgoing.send_messages(std::slice::from_ref(&message)).map_err(broken)?;
        link.sent.sends(message);
        self.write(from, peer, false)
    }

    /// Writes a link's pending frames to its connection. `is_first`: the connection is new.
    fn write(&mut self, from: Endpoint, peer: Peer, is_first: bool) -> Result<(), Violation> {
        let is_hasty = self.is_bug(Bug::AckedWhenWritten);
        let Some(link) = self.link(from, peer) else { return Ok(()) };
        let mut frames = Vec::new();
        // Like a server's writer, it repeats that: one call takes about 1 MiB.
        let mut taken = None;
        while taken.replace(frames.len()) != Some(frames.len()) {
            link.outgoing.take(&mut frames);
        }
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

    fn receive(
        &mut self,
        to: Endpoint,
        via: Via,
        parcel: Parcel,
        is_first: bool,
    ) -> Result<Vec<NodeMessage>, Violation> {
        let times = match self.config.bug {
            Some(Bug::ResentParcelPassedOver) if is_first && parcel.seq > 0 => 0,
            Some(Bug::ResentParcelTakenTwice) if is_first && parcel.seq > 0 => 2,
            _ => 1,
        };
        let whole = self.links.get_mut(&to).map_or(Ok(None), |links| links.incoming.data(via, parcel));
        let mut messages = Vec::new();
        if let Some(bytes) = whole.map_err(broken)? {
            (0..times).try_for_each(|_| decode_runs(&bytes, &mut messages)).map_err(broken)?;
        }
        Ok(messages)
    }

    /// Connects a link, and opens its stream. The welcome may be lost.
    pub(crate) fn dial(&mut self, from: Endpoint, peer: Peer) -> Result<(), Violation> {
        let (process, to) = (self.links[&from].process, self.address_of(&self.links[&from], peer));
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
            if self.config.nodes {
                self.replica_connected(from, peer)?;
            }
            return self.tell(from, |engine| engine.reached(peer));
        }
        link.outgoing.restart(fresh);
        self.counts.lost_streams += 1;
        let is_told = match (from, peer) {
            (Endpoint::Position(_), Peer::Replica(_)) => !self.is_bug(Bug::LossNotTold),
            (Endpoint::Position(_), Peer::Position(_)) => !self.is_bug(Bug::PositionLossNotTold),
            (Endpoint::Replica(_), _) => true,
        };
        if is_told { self.tell(from, |engine| engine.replaced(peer)) } else { Ok(()) }
    }

    /// Closes a link's connection.
    pub(crate) fn hang_up(&mut self, from: Endpoint, peer: Peer) -> Result<(), Violation> {
        let Some(link) = self.link(from, peer) else { return Ok(()) };
        link.connection = Connection::None;
        link.outgoing.disconnected();
        // The connection may be refused, and the replica may be alive all the same.
        if let Peer::Replica(replica) = peer
            && self.kind.fast_path
            && !self.is_short()
            && self.chooser.one_in(2)
        {
            let now = self.now;
            self.tell(from, |engine| engine.suspect(now, replica))?;
        }
        self.tell(from, |engine| engine.unreached(peer))
    }

    /// Reports the new address of a position's holder to a process.
    pub(crate) fn locate(&mut self, endpoint: Endpoint, place: usize) -> Result<(), Violation> {
        let address = self.metadata.addresses[place];
        self.links.entry(endpoint).and_modify(|links| _ = links.located.insert(place, address));
        self.hang_up(endpoint, Peer::Position(position_of(place)))
    }

    /// The connections between these processes go silent.
    pub(crate) fn silence(&mut self, mut between: impl FnMut(Endpoint, Endpoint) -> bool) {
        for (from, links) in &mut self.links {
            for link in links.outgoing.values_mut() {
                if matches!(link.connection, Connection::Open(to, _) if between(*from, to)) {
                    link.connection = Connection::Silent;
                }
            }
        }
    }

    /// Silences one connection. Its receiver may also forget the stream, as it does after a decoding error.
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
        let place_of = |endpoint: Endpoint| match endpoint {
            Endpoint::Replica(at) => self.shape.shards[self.history.home(at)].place,
            Endpoint::Position(at) => self.sequencers[at].place,
        };
        self.endpoints()
            .filter(|endpoint| self.shape.above(place_of(*endpoint)).any(|at| at == place))
            .map(Endpoint::site)
            .sum()
    }

    fn endpoints(&self) -> impl Iterator<Item = Endpoint> + use<> {
        (0..self.machines.len()).map(Endpoint::Replica).chain((0..self.sequencers.len()).map(Endpoint::Position))
    }

    /// Cuts some processes off from the others, in one direction or both. Their connections may survive that.
    pub(crate) fn partition(&mut self) {
        let replicas: Sites = (0..self.machines.len()).map(|at| Endpoint::Replica(at).site()).sum();
        let replica = Endpoint::Replica(self.victim()).site();
        let place = self.any_place();
        let holder = self.address(place).site();
        let side = match self.chooser.below(if self.shape.is_tree() { 8 } else { 6 }) {
            0..=2 => replica,
            3 => holder,
            4 => replica | holder,
            5 => self.chooser.draw() & replicas,
            6 => self.sites_below(place),
            _ => self.chooser.draw(),
        };
        let until = self.history.event + self.chooser.between(20, 900 * self.kind.outages);
        let cuts = [Cut { from: side, to: !side, until }, Cut { from: !side, to: side, until }];
        self.net.cuts.retain(|cut| cut.until > self.history.event);
        self.net.cuts.extend(self.chooser.pick(&[&cuts[..1], &cuts[1..], &cuts, &cuts]));
        self.counts.partitions += 1;
        let is_broken: Sites = if self.chooser.one_in(2) { self.chooser.draw() } else { 0 };
        self.silence(|from, to| {
            cuts.iter().any(|cut| cut.separates(from.site(), to.site())) && from.site() & is_broken != 0
        });
    }
}
