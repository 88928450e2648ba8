//! Takes packets out of their streams to the process, the metadata or the client that they are for.

use flexlog_protocol::Record;
use flexlog_protocol::api::{Answer, Failure, Request};
use flexlog_protocol::peer::{NodeMessage, PeerMessage};
use flexlog_replica::{ConnId, CopyPurpose};

use crate::bug::Bug;
use crate::forged;
use crate::invariants::Violation;
use crate::machine::replica_id;
use crate::net::{Packet, Stream};
use crate::shape::shard_id;
use crate::world::{Owner, World};

impl World {
    pub(crate) fn push(&mut self, stream: Stream, packet: Packet) {
        self.record(|| format!("         {stream:?}: {packet:?}"));
        self.net.push(stream, packet);
    }

    /// Takes the next packet out of a stream.
    pub(crate) fn deliver(&mut self, stream: Stream) -> Result<(), Violation> {
        let Some(packet) = self.net.pop(stream) else { return Ok(()) };
        match (stream, packet) {
            (Stream::ToMember { member, .. }, Packet::ToMember(message)) => {
                let (shard, to) = (shard_id(self.history.home(member)), replica_id(member));
                self.at_member(member, |engine| engine.remote(NodeMessage::ToMember { shard, to, message }))
            }
            (Stream::Peer { from, to }, Packet::Peer(message)) => self.deliver_to_peer(from, to, message),
            (Stream::ToLeaf { member, leaf }, Packet::ToLeaf(of)) => self.deliver_to_leaf(member, leaf, of),
            (Stream::ToCounter { leaf, shard }, Packet::ToCounter(message)) => {
                self.deliver_to_counter(leaf, shard, message)
            }
            (Stream::FromCounter { leaf, shard }, Packet::FromCounter(message)) => {
                self.deliver_from_counter(leaf, shard, message)
            }
            (Stream::Up { to, .. }, Packet::Up(message)) => self.deliver_up(to, message),
            (Stream::Down { to, .. }, Packet::Down(message)) => self.deliver_down(to, message),
            (Stream::ToMetadata { .. }, packet @ Packet::ChangeView { .. }) => self.change_view(stream, packet),
            (Stream::FromMetadata { leaf, shard }, Packet::View(outcome)) => self.view_decided(leaf, shard, outcome),
            (Stream::Request { conn, member }, Packet::Request(request)) => self.deliver_request(conn, member, request),
            (Stream::Request { conn, member }, Packet::Taken) => {
                self.at_member(member, |engine| engine.set_full(conn, false))
            }
            (Stream::Request { conn, member }, Packet::Disconnected) => {
                self.at_member(member, |engine| engine.disconnected(conn))
            }
            (Stream::Answer { conn, .. }, Packet::Answer(answer)) => self.deliver_answer(conn, answer),
            _ => Ok(()),
        }
    }

    fn deliver_to_peer(&mut self, from: usize, at: usize, mut message: PeerMessage) -> Result<(), Violation> {
        if self.is_bug(Bug::MendsWithOtherBytes)
            && let PeerMessage::Copied { copy, records, .. } = &mut message
            && CopyPurpose::of(*copy) == CopyPurpose::Repair
            && let Ok(other) = Record::new("another")
        {
            records.iter_mut().for_each(|(_, record)| *record = other.clone());
        }
        if let PeerMessage::CopyState { same, piece, whole: true, .. } = &mut message {
            if self.is_bug(Bug::LearnerLosesLasts) {
                *piece = forged::without_lasts(piece);
            } else if self.is_bug(Bug::LastsNotTakenBack) {
                *piece = forged::with_lasts(piece, &self.history.ledgers[at].lasts_above(*same));
            }
        }
        let (shard, from, to) = (shard_id(self.history.home(at)), replica_id(from), replica_id(at));
        self.at_member(at, |engine| engine.remote(NodeMessage::Peer { shard, from, to, message }))
    }

    fn deliver_request(&mut self, conn: ConnId, member: usize, request: Request) -> Result<(), Violation> {
        self.record(|| format!("         {request:?}"));
        if self.member(member).is_none() {
            // Nobody is there to talk to. A client has other members, and goes on.
            if matches!(self.conns.get(&conn), Some(Owner::Reader(_))) {
                self.disconnect(conn);
            }
            return Ok(());
        }
        if let Some(answer) = self.answered_by_node(&request).or_else(|| self.answered_wrongly(member, &request)) {
            self.push(Stream::Answer { member, conn }, Packet::Answer(answer));
            return Ok(());
        }
        // Some clients take nothing for a while after they have asked for more.
        let is_full = request.awaited().is_some_and(|id| id % 13 == 5);
        if is_full {
            self.push(Stream::Request { conn, member }, Packet::Taken);
        }
        self.at_member(member, |engine| {
            if is_full {
                engine.set_full(conn, true);
            }
            engine.request(conn, request);
        })
    }

    fn deliver_answer(&mut self, conn: ConnId, mut answer: Answer) -> Result<(), Violation> {
        if let Some(Owner::Application(at)) = self.conns.get(&conn) {
            return self.application_hears(*at, conn, answer);
        }
        // The others ask another member then, as they do where one is not ready.
        if let Answer::Failed { why: why @ Failure::StorageFailed(_), .. } = &mut answer
            && self.ever_broken
        {
            *why = Failure::NotReady(why.to_string());
        }
        match self.conns.get(&conn) {
            Some(Owner::Client(at)) => {
                let before = self.history.acknowledged;
                let broken = self.ever_broken;
                self.clients[*at].answer(answer, broken, &mut self.history)?;
                if self.history.acknowledged > before && self.is_bug(Bug::ReportedAgain) {
                    self.report_again();
                }
                Ok(())
            }
            Some(Owner::Reader(at)) => self.readers[*at].answer(answer, &mut self.history),
            Some(Owner::Initiator(at)) => self.initiators[*at].answer(&answer, &mut self.history),
            Some(Owner::Application(_)) | None => Ok(()),
        }
    }
}
