//! Routes the cores' outputs: messages to the local queue or to another process's batch, reads and writes to the
//! member's store.

use std::mem;
use std::sync::Arc;

use flexlog_protocol::media::LogStore;
use flexlog_protocol::peer::{LeaderEnvelope, NodeMessage, Peer, PeerMessage, ToLeader, ToMember};
use flexlog_protocol::{ReplicaId, ShardId};
use flexlog_replica::Input;
use flexlog_sequencer::{ShardLeader, StopReason, position as tree};

use crate::members::discard;
use crate::position::{PositionCores, with_advice};
use crate::{Engine, Event, Mark, Message};

impl<S: LogStore> Engine<S> {
    pub(crate) fn route_sequencer(&mut self) {
        use tree::Output;
        let Some(cores) = &self.cores else { return };
        for output in self.sequencer_out.drain(..) {
            match output {
                Output::Child { to, message } => push_remote(&mut self.remote, NodeMessage::Down { to, message }),
                Output::Shard { to, message } => {
                    self.queue.push_back(Message::Leader(to, flexlog_sequencer::Input::Parent(message)));
                }
                Output::Parent(message) => {
                    if let Some(to) = cores.config.parent {
                        push_remote(&mut self.remote, NodeMessage::Up { to, message });
                    }
                }
                Output::Serving => {}
                Output::EpochFull => self.events.push(Event::ClaimAgain),
            }
        }
        self.check_serving();
    }

    pub(crate) fn route_leader(&mut self, shard: ShardId) {
        use flexlog_sequencer::Output;
        let mut outputs = mem::take(&mut self.leader_out);
        for output in outputs.drain(..) {
            match output {
                Output::Member { to, message } => self.send_to_member(shard, to, message),
                Output::Parent(message) => {
                    self.queue.push_back(Message::Sequencer(tree::Input::Shard { from: shard, message }));
                }
                Output::Serving => {}
                Output::ChangeView { from, to } => {
                    if let Some(by) = self.cores.as_ref().and_then(PositionCores::incarnation) {
                        self.events.push(Event::ChangeView { by, shard, from, to });
                    }
                }
                Output::ClaimAgain => self.events.push(Event::ClaimAgain),
                Output::Stopped(StopReason::Deposed) => self.events.push(Event::Deposed),
                Output::Stopped(reason) => self.stopped = Some(format!("shard {shard}: {}", with_advice(reason))),
            }
        }
        self.leader_out = outputs;
        let leader = self.cores.as_mut().and_then(|cores| cores.leader_mut(shard));
        for why in leader.map(ShardLeader::take_unfit).unwrap_or_default() {
            tracing::warn!(%shard, "{why}. The shard continues without this replica until it has caught up");
        }
        self.skip_if_unrecoverable(shard);
        self.check_serving();
    }

    fn check_serving(&mut self) {
        if !self.serving && self.cores.as_ref().is_some_and(PositionCores::serves) {
            self.serving = true;
            self.events.push(Event::Serving);
        }
    }

    fn send_to_member(&mut self, shard: ShardId, to: ReplicaId, message: LeaderEnvelope<ToMember>) {
        if has_entries(&message) {
            self.trace(Mark::Assigned);
        }
        match self.members.iter().position(|member| member.id == to) {
            Some(index) => self.queue.push_back(Message::Member(index, Input::Leader(message))),
            None => push_remote(&mut self.remote, NodeMessage::ToMember { shard, to, message }),
        }
    }

    fn send_to_leader(&mut self, shard: ShardId, from: ReplicaId, message: LeaderEnvelope<ToLeader>) {
        match message.message {
            ToLeader::Persisted(_) => self.trace(Mark::Staged),
            ToLeader::Acked(_) => self.trace(Mark::Acked),
            _ => {}
        }
        // A server that has a member and only stands by for the leaf must reach the leader in another process.
        let held = self.cores.as_ref().and_then(PositionCores::incarnation);
        if held.is_some_and(|me| me.position == message.leader.position && me.epoch >= message.leader.epoch) {
            self.queue.push_back(Message::Leader(shard, flexlog_sequencer::Input::Member { from, message }));
        } else {
            push_remote(&mut self.remote, NodeMessage::ToLeader { shard, from, message });
        }
    }

    pub(crate) fn route_member(&mut self, index: usize) {
        use flexlog_replica::Output;
        let member = &mut self.members[index];
        if let Some(recorder) = &mut member.recorder {
            member.replica.record_history(recorder);
        }
        let from = member.id;
        let mut outputs = mem::take(&mut self.member_out);
        for output in outputs.drain(..) {
            match output {
                Output::Persist(write) => self.write(index, write),
                Output::Journal(write) => match self.members[index].store.journal() {
                    Some(journal) => journal.write_journal(write),
                    None => self.fail(
                        index,
                        "its tags are in a journal, which this store cannot write: give it its SSD folder",
                    ),
                },
                Output::ReadPages(pages) => {
                    let reader = self.members[index].store.journal().map(|journal| journal.pages());
                    self.reads.extend(reader.map(|reader| crate::SlowRead::of_pages(index, reader, pages)));
                }
                Output::PageDamaged(why) => {
                    tracing::error!(replica = %from, why, "a page of tags is damaged: see `flexlog status`");
                }
                Output::Fetch(fetch) => self.fetch(index, fetch),
                Output::Scan(fetch) => self.scan(index, fetch),
                Output::Summarize { query, fallback } => self.summarize(index, query, *fallback),
                Output::FetchStaged { token, to } => {
                    let message = match self.members[index].store.read_staged(token) {
                        Ok(Some(append)) => PeerMessage::Pulled(Arc::new(append)),
                        Ok(None) => PeerMessage::NotHere { token },
                        Err(error) => {
                            tracing::error!(%error, %token, "cannot read a staged record");
                            PeerMessage::NotHere { token }
                        }
                    };
                    self.send_to_peer(from, to, message);
                }
                Output::StartRefill { donor, copy, upto, ranges } => {
                    self.start_refill(index, donor, copy, upto, ranges)
                }
                Output::Refill { from, copy, message } => self.on_refill(index, from, copy, message),
                Output::Void { .. } => discard(&mut self.members[index].store, output),
                Output::Trim { .. } | Output::TrimTag { .. } | Output::Remove { .. } | Output::DropStaged(_) => {
                    if let Output::Trim { color, .. } | Output::TrimTag { color, .. } = output {
                        self.growth.on_trimmed(color);
                    }
                    discard(&mut self.members[index].store, output);
                    self.members[index].checkpoint_blocked = false;
                }
                Output::ToLeader(message) => self.send_to_leader(self.members[index].replica.shard(), from, message),
                Output::ToPeer { to, message } => self.send_to_peer(from, to, message),
                Output::Answer { to, answer } => self.answer_from(index, to, answer),
                Output::Damaged(damage) => {
                    // Only a narrow color's range is known to have no gaps.
                    let numbers = damage.end.to_raw() - damage.number.to_raw();
                    let records = if damage.color.is_wide() { 1 } else { numbers };
                    self.members[index].damaged += records;
                    tracing::warn!(
                        replica = %from, why = damage.why, records,
                        "found a damaged record; fetching it from another replica"
                    );
                }
                Output::Lost(damage) => {
                    self.members[index].lost += 1;
                    tracing::error!(
                        replica = %from, why = damage.why, "no replica has an intact copy of this record; restore it from a backup"
                    );
                }
                Output::Stopped(why) => {
                    tracing::error!(replica = %from, why, "a replica stopped");
                    self.members[index].failed.get_or_insert(why);
                }
            }
        }
        self.member_out = outputs;
    }

    pub(crate) fn send_to_peer(&mut self, from: ReplicaId, to: ReplicaId, message: PeerMessage) {
        match self.members.iter().position(|member| member.id == to) {
            Some(index) => self.queue.push_back(Message::Member(index, Input::Peer { from, message })),
            None => {
                // Only members send to members, and all members of an engine belong to one shard.
                let Some(shard) = self.members.first().map(|member| member.replica.shard()) else { return };
                push_remote(&mut self.remote, NodeMessage::Peer { shard, from, to, message });
            }
        }
    }
}

/// Adds a message to the batch for its destination process.
fn push_remote(remote: &mut Vec<(Peer, Vec<NodeMessage>)>, message: NodeMessage) {
    let to = message.addressee();
    match remote.iter_mut().find(|(peer, _)| *peer == to) {
        Some((_, messages)) => messages.push(message),
        None => remote.push((to, vec![message])),
    }
}

pub(crate) fn has_entries(message: &LeaderEnvelope<ToMember>) -> bool {
    matches!(&message.message, ToMember::Entries { entries, .. } if !entries.is_empty())
}
