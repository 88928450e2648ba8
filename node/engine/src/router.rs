//! Holds what the cores have sent or requested until it is handled: messages for local cores and for other processes,
//! slow operations, and events.

use std::collections::VecDeque;

use flexlog_protocol::media::Background;
use flexlog_protocol::peer::{LeaderEnvelope, NodeMessage, Peer, PeerMessage, ToLeader, ToMember};
use flexlog_protocol::{Incarnation, Position, ReplicaId, ShardId};
use flexlog_replica::Input;
use flexlog_sequencer::{self as leader, position as tree};

use crate::{Event, Mark, Message, SlowRead, StoreAt, Tracer};

#[derive(Default)]
pub(crate) struct Router {
    /// The local members, by index. All belong to one shard.
    local: Vec<(ReplicaId, ShardId)>,
    pub(crate) queue: VecDeque<Message>,
    /// Outgoing messages, in order for each destination process.
    remote: Vec<(Peer, Vec<NodeMessage>)>,
    pub(crate) reads: Vec<SlowRead>,
    pub(crate) work: Vec<(StoreAt, Background)>,
    pub(crate) events: Vec<Event>,
    pub(crate) tracer: Option<Tracer>,
}

impl Router {
    pub(crate) fn new(local: Vec<(ReplicaId, ShardId)>) -> Self {
        Self { local, ..Self::default() }
    }

    pub(crate) fn index_of(&self, replica: ReplicaId) -> Option<usize> {
        self.local.iter().position(|(id, _)| *id == replica)
    }

    pub(crate) fn tell_member(&mut self, index: usize, input: Input) {
        self.queue.push_back(Message::Member(index, input));
    }

    pub(crate) fn tell_members(&mut self, input: impl Fn() -> Input) {
        self.queue.extend((0..self.local.len()).map(|index| Message::Member(index, input())));
    }

    /// Like [`Self::tell_members`], ahead of all queued messages.
    pub(crate) fn tell_members_first(&mut self, input: impl Fn() -> Input) {
        for index in 0..self.local.len() {
            self.queue.push_front(Message::Member(index, input()));
        }
    }

    pub(crate) fn tell_leader(&mut self, shard: ShardId, input: leader::Input) {
        self.queue.push_back(Message::Leader(shard, input));
    }

    pub(crate) fn tell_sequencer(&mut self, input: tree::Input) {
        self.queue.push_back(Message::Sequencer(input));
    }

    /// Adds a message to the batch for its destination process.
    pub(crate) fn send(&mut self, message: NodeMessage) {
        let to = message.addressee();
        match self.remote.iter_mut().find(|(peer, _)| *peer == to) {
            Some((_, messages)) => messages.push(message),
            None => self.remote.push((to, vec![message])),
        }
    }

    pub(crate) fn remote(&mut self) -> impl Iterator<Item = (Peer, &mut Vec<NodeMessage>)> {
        self.remote.iter_mut().filter(|(_, messages)| !messages.is_empty()).map(|(peer, messages)| (*peer, messages))
    }

    pub(crate) fn send_to_member(&mut self, shard: ShardId, to: ReplicaId, message: LeaderEnvelope<ToMember>) {
        if has_entries(&message) {
            self.trace(Mark::Assigned);
        }
        match self.index_of(to) {
            Some(index) => self.tell_member(index, Input::Leader(message)),
            None => self.send(NodeMessage::ToMember { shard, to, message }),
        }
    }

    /// Sends a message of the member at `index`. `held` is the incarnation that this process holds.
    pub(crate) fn send_to_leader(
        &mut self,
        index: usize,
        held: Option<Incarnation>,
        message: LeaderEnvelope<ToLeader>,
    ) {
        match message.message {
            ToLeader::Persisted(_) => self.trace(Mark::Staged),
            ToLeader::Acked(_) => self.trace(Mark::Acked),
            _ => {}
        }
        let (from, shard) = self.local[index];
        // A server that has a member and only stands by for the leaf must reach the leader in another process.
        if held.is_some_and(|me| me.position == message.leader.position && me.epoch >= message.leader.epoch) {
            self.tell_leader(shard, leader::Input::Member { from, message });
        } else {
            self.send(NodeMessage::ToLeader { shard, from, message });
        }
    }

    pub(crate) fn send_to_peer(&mut self, from: ReplicaId, to: ReplicaId, message: PeerMessage) {
        if let Some(index) = self.index_of(to) {
            self.tell_member(index, Input::Peer { from, message });
        } else if let Some(&(_, shard)) = self.local.first() {
            self.send(NodeMessage::Peer { shard, from, to, message });
        }
    }

    /// Queues a message from a core of another process. `holds` tells whether a position is this process's.
    pub(crate) fn receive(&mut self, message: NodeMessage, holds: impl Fn(Position) -> bool) {
        match message {
            NodeMessage::ToMember { to, message, .. } => {
                if has_entries(&message) {
                    self.trace(Mark::Told);
                }
                if let Some(index) = self.index_of(to) {
                    self.tell_member(index, Input::Leader(message));
                }
            }
            NodeMessage::ToLeader { shard, from, message } => {
                if matches!(message.message, ToLeader::Persisted(_)) {
                    self.trace(Mark::Heard);
                }
                self.tell_leader(shard, leader::Input::Member { from, message });
            }
            NodeMessage::Peer { from, to, message, .. } => self.send_to_peer(from, to, message),
            NodeMessage::Up { to, message } if holds(to) => {
                self.tell_sequencer(tree::Input::Child { from: message.from.position, message });
            }
            NodeMessage::Down { to, message } if holds(to) => self.tell_sequencer(tree::Input::Parent(message)),
            // Sent to another position that had this address before.
            NodeMessage::Up { .. } | NodeMessage::Down { .. } => {}
        }
    }

    pub(crate) fn trace(&mut self, mark: Mark) {
        if let Some(tracer) = &mut self.tracer {
            tracer(mark);
        }
    }
}

fn has_entries(message: &LeaderEnvelope<ToMember>) -> bool {
    matches!(&message.message, ToMember::Entries { entries, .. } if !entries.is_empty())
}
