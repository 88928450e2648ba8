//! One session that two clones of a client share, at the two members of a shard.
//!
//! A frozen or vanished client needs no step of its own: it takes no steps for a while, or never again.
//!
//! **Relies on** the shard model for the log: there is one leader at a time, and each member has a prefix of its log.

mod client;
mod leader;
mod member;
mod properties;
mod state;

use std::fmt;

use stateright::{Model, Property};

use self::state::{CLIENTS, Entry, Identity, MEMBERS, State};
use crate::fault::Fault;

/// How far the model goes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bounds {
    pub(crate) snapshot: Snapshot,
    /// The appends of each clone.
    pub(crate) appends: [usize; CLIENTS],
    pub(crate) disconnects: u8,
    pub(crate) restarts: u8,
    pub(crate) failovers: u8,
    /// Whether the session may be closed as idle, and a closed one evicted, at any moment.
    pub(crate) expires: bool,
    /// Whether low marks reach the members.
    pub(crate) low_marks: bool,
}

/// What the client was doing when it was cloned.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Snapshot {
    /// Only one member has the entry that opens its session.
    Opening,
    /// Its session is open, and it has no open append.
    Quiet,
    /// Its first append is in flight, so both clones inherit it.
    Appending,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Sessions {
    pub(crate) bounds: Bounds,
    pub(crate) fault: Option<Fault>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Action {
    Client(usize, client::Step),
    Member(usize, member::Step),
    Leader(leader::Step),
}

impl Model for Sessions {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let mut state = State::default();
        state.log.push(Entry::Open);
        state.members[0].accepted = 1;
        state.members[1].accepted = u8::from(self.bounds.snapshot != Snapshot::Opening);
        for appends in &mut state.clients {
            appends[0].sent_earlier = self.bounds.snapshot == Snapshot::Appending;
        }
        vec![state]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        for client in 0..CLIENTS {
            self.client_steps(state, client, |step| actions.push(Action::Client(client, step)));
        }
        for member in 0..MEMBERS {
            self.member_steps(state, member, |step| actions.push(Action::Member(member, step)));
        }
        self.leader_steps(state, |step| actions.push(Action::Leader(step)));
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = *state;
        match action {
            Action::Client(client, step) => self.step_client(&mut next, client, step),
            Action::Member(member, step) => self.step_member(&mut next, member, step),
            Action::Leader(step) => leader::step(&mut next, step),
        }
        next.retire();
        (next != *state).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        properties::within(self.bounds)
    }
}

impl Sessions {
    fn has(&self, fault: Fault) -> bool {
        self.fault == Some(fault)
    }

    fn identity(&self, client: usize, seq: usize) -> Identity {
        match (self.bounds.snapshot, seq) {
            (Snapshot::Appending, 0) => Identity::Inherited,
            _ => Identity::Of(client as u8),
        }
    }
}

impl fmt::Display for Bounds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { snapshot, appends: [first, second], disconnects, restarts, failovers, expires, low_marks } = *self;
        let snapshot = match snapshot {
            Snapshot::Opening => "opening",
            Snapshot::Quiet => "quiet",
            Snapshot::Appending => "appending",
        };
        let expires = if expires { ", expiry" } else { "" };
        let low_marks = if low_marks { "" } else { ", no low marks" };
        write!(
            f,
            "cloned while {snapshot}, {first} and {second} appends, {disconnects} lost connections, \
             {restarts} restarts, {failovers} failovers{expires}{low_marks}"
        )
    }
}
