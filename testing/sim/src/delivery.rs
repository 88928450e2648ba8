//! Takes packets out of their streams to the process, the metadata or the client that they are for.

use flexlog_protocol::api::{Answer, Failure, Request};
use flexlog_protocol::peer::{NodeMessage, Peer};
use flexlog_replica::ConnId;

use crate::bug::Bug;
use crate::invariants::Checked;
use crate::machine::member_of;
use crate::net::{Endpoint, Packet, Stream};
use crate::world::{Owner, World};

impl World {
    pub(crate) fn push(&mut self, stream: Stream, packet: Packet) {
        self.record(|| format!("         {stream:?}: {packet:?}"));
        self.net.push(stream, packet);
    }

    /// Takes the next packet out of a stream.
    pub(crate) fn deliver(&mut self, stream: Stream) -> Checked {
        let Some(packet) = self.net.pop(stream) else { return Ok(()) };
        match (stream, packet) {
            (Stream::Link { to: Endpoint::Replica(at), .. }, Packet::Node(mut message)) => {
                if let (Some(candidate), Peer::Position(_)) = (self.machines[at].candidate, message.addressee()) {
                    return self.deliver_to_position(candidate, message);
                }
                self.forge_copy(at, &mut message);
                self.at_member(at, |engine| engine.remote(message))
            }
            (Stream::Link { to: Endpoint::Position(at), .. }, Packet::Node(message)) => {
                self.deliver_to_position(at, message)
            }
            (Stream::ToSequencer { at, shard }, Packet::ToSequencer(message)) => {
                self.deliver_to_sequencer(at, shard, message)
            }
            (Stream::FromSequencer { at, shard }, Packet::FromSequencer(message)) => {
                self.deliver_from_sequencer(at, shard, message)
            }
            (Stream::ToMetadata { at, shard: Some(shard) }, Packet::ChangeView(by, from, to)) => {
                self.change_view(at, shard, by, from, to)
            }
            (Stream::FromMetadata { at, shard: Some(shard) }, Packet::View(by, outcome)) => {
                self.view_decided(at, shard, by, outcome)
            }
            (Stream::ToMetadata { at, .. }, Packet::FromStandby(uuid, asked)) => self.standby_asks(at, uuid, asked),
            (Stream::FromMetadata { at, .. }, Packet::ToStandby(answer)) => self.drive_standby(at, answer),
            (Stream::Request { conn, member }, Packet::Request(request)) => self.deliver_request(conn, member, request),
            (Stream::Request { conn, member }, Packet::Taken) => {
                self.at_member(member, |engine| engine.set_full(conn, false))
            }
            (Stream::Request { conn, member }, Packet::Disconnected) => {
                self.at_member(member, |engine| engine.disconnected(conn))
            }
            (Stream::Answer { conn, .. }, Packet::Answer(Answer::Closing { .. })) => {
                self.disconnect(conn);
                Ok(())
            }
            (Stream::Answer { conn, .. }, Packet::Answer(answer)) => self.deliver_answer(conn, answer),
            _ => Ok(()),
        }
    }

    fn deliver_to_position(&mut self, at: usize, message: NodeMessage) -> Checked {
        match message {
            NodeMessage::ToLeader { from, message, .. } => self.deliver_to_leader(at, member_of(from), message),
            NodeMessage::Up { message, .. } => self.deliver_up(at, message),
            NodeMessage::Down { message, .. } => self.deliver_down(at, message),
            NodeMessage::ToMember { .. } | NodeMessage::Peer { .. } => Ok(()),
        }
    }

    /// Whether a member runs. If not, a reader loses its connection; a client has other members, and goes on.
    fn arrives(&mut self, conn: ConnId, member: usize) -> bool {
        let is_up = self.member(member).is_some();
        if !is_up && matches!(self.conns.get(&conn), Some(Owner::Reader(_))) {
            self.disconnect(conn);
        }
        is_up
    }

    fn deliver_request(&mut self, conn: ConnId, member: usize, request: Request) -> Checked {
        self.record(|| format!("         {request:?}"));
        if !self.arrives(conn, member) {
            return Ok(());
        }
        if let Some(answer) = self.answered_by_node(&request).or_else(|| self.answered_wrongly(member, &request)) {
            self.push(Stream::Answer { member, conn }, Packet::Answer(answer));
            return Ok(());
        }
        let Some(request) = self.admit(conn, member, request)? else { return Ok(()) };
        self.trims_in_spite_of_snapshots(member);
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

    fn deliver_answer(&mut self, conn: ConnId, mut answer: Answer) -> Checked {
        if let Some(Owner::Application(at)) = self.conns.get(&conn) {
            return self.application_hears(*at, conn, answer);
        }
        // The others ask another member then, as they do where one is not ready.
        if let Answer::Failed { why: why @ Failure::StorageFailed(_), .. } = &mut answer {
            *why = Failure::NotReady(why.to_string());
        }
        match self.conns.get(&conn) {
            Some(Owner::Client(at)) => {
                let before = self.history.acknowledged;
                self.clients[*at].answer(answer, &mut self.history)?;
                if self.history.acknowledged > before && self.is_bug(Bug::ReportedAgain) {
                    self.report_again()?;
                }
                Ok(())
            }
            Some(Owner::Reader(at)) => match answer {
                Answer::Stable { id, stable } => self.readers[*at].hears_stable(id, &stable, &mut self.history),
                answer => self.readers[*at].answer(answer, &mut self.history),
            },
            Some(Owner::Initiator(at)) => self.initiators[*at].answer(&answer, &mut self.history),
            Some(Owner::Tool(at)) => {
                self.transfers.tools[*at].iter_mut().for_each(|tool| tool.hears(answer.clone()));
                Ok(())
            }
            Some(Owner::Application(_)) | None => Ok(()),
        }
    }
}
