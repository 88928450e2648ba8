//! Dispatches appends to the members that they address, when [`crate::admission`] allows it. If no space will be freed,
//! all members refuse an append alike.

use std::mem;
use std::sync::Arc;

use flexlog_protocol::ReplicaId;
use flexlog_protocol::api::{AppendRefusal, AppendRequest};
use flexlog_protocol::internal::Answer;
use flexlog_protocol::media::{LogStore, Room};
use flexlog_replica::ConnId;
use flexlog_replica::internal::Input;

use crate::internal::Message;
use crate::{Engine, Member};

impl<S: LogStore> Engine<S> {
    pub(crate) fn append(&mut self, from: ConnId, request: &Arc<AppendRequest>) {
        if self.room() == Room::None {
            for member in &mut self.members {
                // New space also unblocks a checkpoint that did not fit.
                member.checkpoint_blocked &= !member.store.look_for_room();
            }
        }
        let room = self.room();
        if self.admission.admit_or_hold(from, request, room, self.sure_bytes()) {
            self.announce_space(room);
            self.dispatch(from, request);
        } else if self.admission.is_overfull() {
            self.release();
        }
    }

    /// The space available for appends: the minimum over all members, since each must store every append.
    fn room(&self) -> Room {
        self.members.iter().map(Member::room).min().unwrap_or_default()
    }

    /// The bytes that every member's store can certainly take.
    fn sure_bytes(&self) -> u64 {
        let members = self.members.iter().filter(|member| member.takes_appends());
        members.map(|member| member.store.sure_bytes()).min().unwrap_or(u64::MAX)
    }

    /// Gives all members the same verdict on space, so that they refuse the same appends. An append that only some of
    /// them accepted would wait there for the others.
    pub(crate) fn announce_space(&mut self, room: Room) {
        if mem::replace(&mut self.announced_space, room) != room {
            if room == Room::None {
                self.members.iter_mut().for_each(|member| member.space_warning.make_due());
            }
            self.broadcast(|| Input::Room(room));
        }
    }

    /// Dispatches held appends, unless a store is still freeing space.
    pub(crate) fn release_held(&mut self) {
        if self.admission.is_holding() && self.room() != Room::Soon {
            self.release();
        }
    }

    fn release(&mut self) {
        let room = self.room();
        self.announce_space(room);
        for (from, request) in self.admission.release(room, self.sure_bytes()) {
            self.dispatch(from, &request);
        }
    }

    fn dispatch(&mut self, from: ConnId, request: &Arc<AppendRequest>) {
        for (index, member) in self.members.iter().enumerate() {
            if request.members.contains(&member.id) {
                let input = Input::Append { from, request: Arc::clone(request) };
                self.queue.push_back(Message::Member(index, input));
            }
        }
        // The request names a replica that was replaced: the refusal makes the client look up the current members.
        let is_local = |id: &ReplicaId| self.members.iter().any(|member| member.id == *id);
        let replaced: Vec<ReplicaId> = request.members.iter().copied().filter(|id| !is_local(id)).collect();
        for member in replaced {
            for append in &request.appends {
                let token = append.token();
                let why = AppendRefusal::NotReady;
                self.answer(from, Answer::AppendRefused { token, member, why });
            }
        }
    }
}
