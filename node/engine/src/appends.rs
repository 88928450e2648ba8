//! Dispatches appends to the members that they address, when [`crate::admission`] allows it. If no space will be freed,
//! all members refuse an append alike.

use std::mem;
use std::sync::Arc;

use flexlog_protocol::ReplicaId;
use flexlog_protocol::api::{Answer, AppendRefusal, AppendRequest};
use flexlog_protocol::media::{LogStore, Room};
use flexlog_replica::{ConnId, Input, Replica};

use crate::admission::Capacity;
use crate::{Engine, Member, Message};

impl<S: LogStore> Engine<S> {
    pub(crate) fn append(&mut self, from: ConnId, request: &Arc<AppendRequest>) {
        // If it were held, it could be accepted after the server has learned that its color is deleted.
        if self.replicas().any(Replica::awaits_metadata) && !self.admission.holds(request.session) {
            return self.dispatch(from, request);
        }
        if self.room() == Room::None {
            for member in &mut self.members {
                // New space also unblocks a checkpoint that did not fit.
                member.checkpoint_blocked &= !member.store.look_for_room();
            }
        }
        let capacity = self.capacity();
        if self.admission.admit_or_hold(from, request, capacity) {
            self.announce_space(capacity.room);
            self.dispatch(from, request);
        } else if self.admission.is_overfull() {
            self.release();
        }
    }

    /// Whether so many appends of a connection are held that it should not be read.
    #[must_use]
    pub fn has_backlog(&self, conn: ConnId) -> bool {
        self.admission.exceeds_share(conn)
    }

    /// The bytes of the appends that wait for the stores.
    #[must_use]
    pub fn held_bytes(&self) -> usize {
        self.admission.held_bytes()
    }

    /// The space available for appends: the minimum over all members, since each must store every append.
    fn room(&self) -> Room {
        self.members.iter().map(Member::room).min().unwrap_or_default()
    }

    fn capacity(&self) -> Capacity {
        let mut capacity =
            Capacity { room: self.room(), sure_bytes: u64::MAX, sync_bytes: u64::MAX, small_sync_bytes: u64::MAX };
        for member in self.members.iter().filter(|member| member.takes_appends()) {
            capacity.sure_bytes = capacity.sure_bytes.min(member.store.sure_bytes());
            capacity.sync_bytes = capacity.sync_bytes.min(member.sync_limit.left(1));
            capacity.small_sync_bytes = capacity.small_sync_bytes.min(member.sync_limit.left(2));
        }
        capacity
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

    /// Dispatches the held appends that the stores can take now, and tells the members if others remain.
    pub(crate) fn release_held(&mut self) {
        // An append to members that were replaced reaches no store, and so causes no later run.
        while self.admission.is_holding() && self.room() != Room::Soon && self.release() && self.queue.is_empty() {
            self.admission.on_stored();
        }
        if self.admission.is_holding() {
            for member in &mut self.members {
                member.replica.on_backlog(self.now);
            }
        }
    }

    /// Returns whether it has dispatched anything.
    fn release(&mut self) -> bool {
        let capacity = self.capacity();
        self.announce_space(capacity.room);
        let released = self.admission.release(capacity);
        for (from, request) in &released {
            self.dispatch(*from, request);
        }
        !released.is_empty()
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
