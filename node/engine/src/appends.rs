//! Dispatches appends to the members that they address, when [`crate::admission`] allows it. If no space will be freed,
//! all members refuse an append alike.

use std::mem;
use std::sync::Arc;

use flexlog_protocol::Time;
use flexlog_protocol::api::{Answer, AppendRefusal, AppendRequest};
use flexlog_protocol::media::{LogStore, Room};
use flexlog_replica::{ConnId, Input};

use crate::Member;
use crate::admission::{Admission, Capacity};
use crate::answers::Answers;
use crate::router::Router;

#[derive(Default)]
pub(crate) struct Intake {
    pub(crate) admission: Admission,
    /// The space for appends as last announced to the members.
    announced: Room,
}

impl Intake {
    pub(crate) fn append(
        &mut self,
        (from, request): (ConnId, &Arc<AppendRequest>),
        members: &mut [Member<impl LogStore>],
        router: &mut Router,
        answers: &mut Answers,
    ) {
        // If it were held, it could be accepted after the server has learned that its color is deleted.
        if members.iter().any(|member| member.replica.awaits_metadata()) && !self.admission.holds(request.session) {
            return dispatch(from, request, members, router, answers);
        }
        if room(members) == Room::None {
            for member in &mut *members {
                // New space also unblocks a checkpoint that did not fit.
                member.checkpoint_blocked &= !member.store.look_for_room();
            }
        }
        let capacity = capacity(members);
        if self.admission.admit_or_hold(from, request, capacity) {
            self.announce(capacity.room, members, router);
            dispatch(from, request, members, router, answers);
        } else if self.admission.is_overfull() {
            self.release(members, router, answers);
        }
    }

    pub(crate) fn announced(&self) -> Room {
        self.announced
    }

    /// Gives all members the same verdict on space, so that they refuse the same appends. An append that only some of
    /// them accepted would wait there for the others.
    pub(crate) fn announce<S>(&mut self, room: Room, members: &mut [Member<S>], router: &mut Router) {
        if mem::replace(&mut self.announced, room) != room {
            if room == Room::None {
                for member in members {
                    member.space_warning.make_due();
                }
            }
            router.tell_members(|| Input::Room(room));
        }
    }

    /// Dispatches the held appends that the stores can take now, and tells the members if others remain.
    pub(crate) fn release_held(
        &mut self,
        now: Time,
        members: &mut [Member<impl LogStore>],
        router: &mut Router,
        answers: &mut Answers,
    ) {
        // An append to members that were replaced reaches no store, and so causes no later run.
        while self.admission.is_holding()
            && room(members) != Room::Soon
            && self.release(members, router, answers)
            && router.queue.is_empty()
        {
            self.admission.on_stored();
        }
        if self.admission.is_holding() {
            for member in members {
                member.replica.on_backlog(now);
            }
        }
    }

    /// Returns whether it has dispatched anything.
    fn release(&mut self, members: &mut [Member<impl LogStore>], router: &mut Router, answers: &mut Answers) -> bool {
        let capacity = capacity(members);
        self.announce(capacity.room, members, router);
        let released = self.admission.release(capacity);
        for (from, request) in &released {
            dispatch(*from, request, members, router, answers);
        }
        !released.is_empty()
    }
}

/// The space available for appends: the minimum over all members, since each must store every append.
fn room(members: &[Member<impl LogStore>]) -> Room {
    members.iter().map(Member::room).min().unwrap_or_default()
}

fn capacity(members: &[Member<impl LogStore>]) -> Capacity {
    let mut capacity =
        Capacity { room: room(members), sure_bytes: u64::MAX, sync_bytes: u64::MAX, small_sync_bytes: u64::MAX };
    for member in members.iter().filter(|member| member.takes_appends()) {
        capacity.sure_bytes = capacity.sure_bytes.min(member.store.sure_bytes());
        capacity.sync_bytes = capacity.sync_bytes.min(member.sync_limit.left(1));
        capacity.small_sync_bytes = capacity.small_sync_bytes.min(member.sync_limit.left(2));
    }
    capacity
}

fn dispatch<S>(
    from: ConnId,
    request: &Arc<AppendRequest>,
    members: &[Member<S>],
    router: &mut Router,
    answers: &mut Answers,
) {
    for member in members.iter().filter(|member| request.members.contains(&member.id)) {
        router.tell_member(member.index, Input::Append { from, request: Arc::clone(request) });
    }
    // The request names a replica that was replaced: the refusal makes the client look up the current members.
    for &member in request.members.iter().filter(|id| members.iter().all(|member| member.id != **id)) {
        for append in &request.appends {
            let refusal = Answer::AppendRefused { token: append.token(), member, why: AppendRefusal::NotReady };
            answers.push(from, refusal, router);
        }
    }
}
