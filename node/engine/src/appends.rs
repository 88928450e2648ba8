//! Admission of appends: each is dispatched to the members that it addresses, or held while a store is about to free
//! space (records are moving to SSD files, or a checkpoint is due). If no space will be freed, all members refuse the
//! append alike.

use std::mem;
use std::sync::Arc;

use flexlog_protocol::api::{AppendRefusal, AppendRequest};
use flexlog_protocol::internal::Answer;
use flexlog_protocol::media::{LogStore, Room};
use flexlog_protocol::{Append, ReplicaId, mark};
use flexlog_replica::ConnId;
use flexlog_replica::internal::Input;

use crate::internal::Message;
use crate::{Engine, Member};

/// The most bytes of appends held while a store frees space. The excess is dispatched, and may be refused temporarily.
const MAX_HELD_BYTES: usize = 64 << 20;
/// Upper bounds on the bytes that a store adds to an append, and to each of its records.
const APPEND_OVERHEAD: usize = 256;
const RECORD_OVERHEAD: usize = 16;

impl<S: LogStore> Engine<S> {
    pub(crate) fn append(&mut self, from: ConnId, request: &Arc<AppendRequest>) {
        if self.room() == Room::None {
            for member in &mut self.members {
                // New space also unblocks a checkpoint that did not fit.
                member.checkpoint_blocked &= !member.store.look_for_room();
            }
        }
        // Held appends go first, so that a session's appends stay in order.
        if self.room() == Room::Soon || !self.held.is_empty() || !self.fits(bytes_of(request)) {
            mark!("appends wait for space");
            self.held_bytes += bytes_of(request);
            self.held.push_back((from, Arc::clone(request)));
            if self.held_bytes > MAX_HELD_BYTES {
                self.release();
            }
        } else {
            self.announce_space(self.room());
            self.dispatch(from, request);
        }
    }

    /// The space available for appends: the minimum over all members, since each must store every append.
    fn room(&self) -> Room {
        self.members.iter().map(Member::room).min().unwrap_or_default()
    }

    /// Whether every member's store can take `bytes` on top of the appends already dispatched. An append that only some
    /// members stored could neither be numbered nor move to SSD files.
    fn fits(&self, bytes: usize) -> bool {
        let members = self.members.iter().filter(|member| member.takes_appends());
        let guaranteed = members.map(|member| member.store.sure_bytes()).min().unwrap_or(u64::MAX);
        (self.dispatched_bytes + bytes) as u64 <= guaranteed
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
        if !self.held.is_empty() && self.room() != Room::Soon {
            self.release();
        }
    }

    /// Dispatches as many held appends as fit before the stores are checked again, and at least one. While a store is
    /// still freeing space, members refuse them, so only the excess over [`MAX_HELD_BYTES`] is dispatched.
    fn release(&mut self) {
        let room = self.room();
        self.announce_space(room);
        let mut first = true;
        while let Some((from, request)) = self.held.pop_front() {
            self.held_bytes -= bytes_of(&request);
            if room == Room::Enough && !self.fits(bytes_of(&request)) {
                let (now, later) = self.split(&request, first);
                if !now.appends.is_empty() {
                    self.dispatch(from, &now);
                }
                if let Some(later) = later {
                    mark!("a request is split");
                    self.held_bytes += bytes_of(&later);
                    self.held.push_front((from, later));
                }
                return;
            }
            self.dispatch(from, &request);
            if room == Room::Soon && self.held_bytes <= MAX_HELD_BYTES {
                return;
            }
            first = false;
        }
    }

    /// Splits a request into the appends that fit now and the rest. With `at_least_one`, the first append always counts
    /// as fitting.
    fn split(&self, request: &AppendRequest, at_least_one: bool) -> (Arc<AppendRequest>, Option<Arc<AppendRequest>>) {
        let mut count = 0;
        let mut bytes = 0;
        for append in &request.appends {
            bytes += stored_bytes(append);
            if !(self.fits(bytes) || at_least_one && count == 0) {
                break;
            }
            count += 1;
        }
        let part = |appends: &[Arc<Append>]| {
            let AppendRequest { shard, session, low, members, .. } = request.clone();
            Arc::new(AppendRequest { shard, session, low, members, appends: appends.to_vec() })
        };
        let (now, later) = request.appends.split_at(count);
        (part(now), Some(later).filter(|later| !later.is_empty()).map(part))
    }

    fn dispatch(&mut self, from: ConnId, request: &Arc<AppendRequest>) {
        self.dispatched_bytes += bytes_of(request);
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

fn bytes_of(request: &AppendRequest) -> usize {
    request.appends.iter().map(|append| stored_bytes(append)).sum()
}

/// An upper bound on the bytes that a store writes for an append.
fn stored_bytes(append: &Append) -> usize {
    append.stored_len() + APPEND_OVERHEAD + append.records().len() * RECORD_OVERHEAD
}
