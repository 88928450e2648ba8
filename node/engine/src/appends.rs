//! Appends on their way to the members of this process: one by one to each that they are for, or, while some store is about
//! to have room again (records move to SSD files, or a checkpoint gives space back), not yet. Where none will come every member
//! refuses them alike.

use std::mem;
use std::sync::Arc;

use flexlog_protocol::api::{Answer, AppendRefusal, AppendRequest};
use flexlog_protocol::media::{LogStore, Room};
use flexlog_protocol::{Append, ReplicaId};
use flexlog_replica::{ConnId, Input};

use crate::{Engine, Member, Message};

/// The most bytes of appends that wait for room in a store; more are passed on, and may be refused for now.
const MAX_HELD_BYTES: usize = 64 << 20;
/// The most that a store writes beside an append's bytes: for the append, and for each of its records.
const APPEND_OVERHEAD: usize = 256;
const RECORD_OVERHEAD: usize = 16;

impl<S: LogStore> Engine<S> {
    pub(crate) fn append(&mut self, from: ConnId, request: &Arc<AppendRequest>) {
        if self.room() == Room::None {
            for member in &mut self.members {
                // A checkpoint that had no room has some too.
                member.checkpoint_blocked &= !member.store.look_for_room();
            }
        }
        // Those that wait go first, so that a session's appends arrive in their order.
        if self.room() == Room::Soon || !self.held.is_empty() || !self.fits(bytes_of(request)) {
            self.held_bytes += bytes_of(request);
            self.held.push_back((from, Arc::clone(request)));
            if self.held_bytes > MAX_HELD_BYTES {
                self.release();
            }
        } else {
            self.tell_room(self.room());
            self.pass_on(from, request);
        }
    }

    /// What room there is for appends: an append needs some at every member.
    fn room(&self) -> Room {
        self.members.iter().map(Member::room).min().unwrap_or_default()
    }

    /// Whether every member's store has room for so many bytes besides those that were passed on. What only some of them took
    /// could neither get a number nor move to SSD files.
    fn fits(&self, bytes: usize) -> bool {
        let members = self.members.iter().filter(|member| member.failed.is_none() && !member.replica.is_outside());
        let sure = members.map(|member| member.store.sure_bytes()).min().unwrap_or(u64::MAX);
        (self.passed_bytes + bytes) as u64 <= sure
    }

    /// Members are to refuse alike what there is no room for: what only some of them take would wait there for the others.
    pub(crate) fn tell_room(&mut self, room: Room) {
        if mem::replace(&mut self.told_room, room) != room {
            if room == Room::None {
                self.members.iter_mut().for_each(|member| member.told.is_due());
            }
            self.tell_members(|| Input::Room(room));
        }
    }

    /// Passes on appends that wait, if they need not any more.
    pub(crate) fn release_held(&mut self) {
        if !self.held.is_empty() && self.room() != Room::Soon {
            self.release();
        }
    }

    /// Passes on appends that wait: as many as there is room for before the stores are looked at again, and one at least. Where
    /// members refuse them it is as many as cannot wait.
    fn release(&mut self) {
        let room = self.room();
        self.tell_room(room);
        let mut first = true;
        while let Some((from, request)) = self.held.pop_front() {
            self.held_bytes -= bytes_of(&request);
            if room == Room::Enough && !self.fits(bytes_of(&request)) {
                let (now, later) = self.split(&request, first);
                if !now.appends.is_empty() {
                    self.pass_on(from, &now);
                }
                if let Some(later) = later {
                    self.held_bytes += bytes_of(&later);
                    self.held.push_front((from, later));
                }
                return;
            }
            self.pass_on(from, &request);
            if room == Room::Soon && self.held_bytes <= MAX_HELD_BYTES {
                return;
            }
            first = false;
        }
    }

    /// A request in two: the appends that there is room for now, with the first in any case if `one` says so, and the others.
    fn split(&self, request: &AppendRequest, one: bool) -> (Arc<AppendRequest>, Option<Arc<AppendRequest>>) {
        let (mut count, mut bytes) = (0, 0);
        for append in &request.appends {
            bytes += stored_bytes(append);
            if !(self.fits(bytes) || one && count == 0) {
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

    fn pass_on(&mut self, from: ConnId, request: &Arc<AppendRequest>) {
        self.passed_bytes += bytes_of(request);
        for (at, member) in self.members.iter().enumerate() {
            if request.members.contains(&member.id) {
                let input = Input::Append { from, request: Arc::clone(request) };
                self.queue.push_back(Message::Member(at, input));
            }
        }
        // One that was replaced: its client is to look up who is there now.
        let is_here = |id: &ReplicaId| self.members.iter().any(|member| member.id == *id);
        let gone: Vec<ReplicaId> = request.members.iter().copied().filter(|id| !is_here(id)).collect();
        for member in gone {
            for append in &request.appends {
                let (token, why) = (append.token(), AppendRefusal::NotReady);
                self.answer(from, Answer::AppendRefused { token, member, why });
            }
        }
    }
}

fn bytes_of(request: &AppendRequest) -> usize {
    request.appends.iter().map(|append| stored_bytes(append)).sum()
}

/// No less than what a store writes for an append.
fn stored_bytes(append: &Append) -> usize {
    append.stored_len() + APPEND_OVERHEAD + append.records().len() * RECORD_OVERHEAD
}
