//! One client's pipelined appends to one color, on their way to the log: members stage, report, pull and drop them.
//!
//! **Relies on** the shard model for the log: there is one leader at a time, and a view changes in one step.

mod properties;
mod state;
mod steps;

use std::fmt;

use stateright::{Model, Property};

use self::state::{REPLICAS, State};
use crate::fault::Fault;
use crate::words::Set;

/// The member in the leader's process.
const ANCHOR: usize = 0;

/// How far the model goes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bounds {
    /// At most 3. All are in the first view.
    pub(crate) replicas: usize,
    /// At most 3.
    pub(crate) appends: usize,
    /// Refusals, restarts, lost log ends, departures from the view and failovers, together.
    pub(crate) failures: u8,
    /// The anchor's report is enough for a number.
    pub(crate) fast: bool,
    /// A replica may also keep its staged appends, or in a restart the synced ones.
    pub(crate) may_keep: bool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Staging {
    pub(crate) bounds: Bounds,
    pub(crate) fault: Option<Fault>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Action {
    /// An append reaches a replica.
    Send { member: usize, seq: usize },
    /// Likewise, but the replica has no space for it.
    Refuse { member: usize, seq: usize },
    /// The leader gets a member's report of one append.
    Report { member: usize, seq: usize },
    /// The leader gets a restarted member's report of all its appends.
    Resync { member: usize },
    /// A member stages a peer's copy.
    Pull { member: usize, seq: usize },
    /// The leader writes an entry.
    Assign { seq: usize },
    /// A member persists the next entry.
    Accept { member: usize },
    /// A replica restarts with its staged appends below `kept`.
    Restart { member: usize, kept: usize },
    /// A member restarts without its last entry, and all that it wrote later.
    Lose { member: usize },
    /// A member is dropped from the view. Its connection stays up.
    Leave { member: usize },
    /// A replica becomes a learner, copies the log and joins.
    Rejoin { member: usize, keeps: bool },
    /// A new leader recovers from the members.
    Failover,
    /// A failover that the leader asks for, because no member has the records of an entry.
    Reclaim,
}

impl Model for Staging {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State { view: Set::below(self.bounds.replicas), ..State::default() }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        self.server_steps(state, |action| actions.push(action));
        for member in 0..self.bounds.replicas {
            actions.extend(self.sendable(state, member).map(|seq| Action::Send { member, seq }));
            if state.view.has(member) {
                // A request for a pull may be arbitrarily old, so any append may arrive from any replica.
                let can_pull = |seq: &usize| self.can_pull(state, member, *seq, Set::below(REPLICAS));
                actions.extend((0..self.bounds.appends).filter(can_pull).map(|seq| Action::Pull { member, seq }));
            } else if (0..state.log).all(|seq| state.is_held(seq)) {
                actions.push(Action::Rejoin { member, keeps: false });
                if self.bounds.may_keep {
                    actions.push(Action::Rejoin { member, keeps: true });
                }
            }
        }
        if state.failures < self.bounds.failures {
            self.failure_steps(state, actions);
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = *state;
        self.step(&mut next, action);
        next.advance_commit();
        (next != *state).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        properties::all()
    }
}

impl Staging {
    fn has(&self, fault: Fault) -> bool {
        self.fault == Some(fault)
    }

    /// The first refused and the first unsent append. The client sends no probes, like that of the first release.
    fn sendable(&self, state: &State, member: usize) -> impl Iterator<Item = usize> + use<> {
        let lane = state.lanes[member];
        lane.refused.iter().take(1).chain((lane.unsent..self.bounds.appends).take(1))
    }

    /// The steps that the leader and the members of the view are certain to take.
    fn server_steps(&self, state: &State, mut offer: impl FnMut(Action)) {
        for member in state.view.iter() {
            if state.unsynced.has(member) {
                offer(Action::Resync { member });
                continue;
            }
            let replica = state.replicas[member];
            let is_reported = |seq: usize| state.reported[member].has(seq);
            if let Some(seq) = replica.staged.iter().find(|seq| !is_reported(*seq)) {
                offer(Action::Report { member, seq });
            }
            if replica.log < state.log && replica.staged.has(replica.log) {
                offer(Action::Accept { member });
            }
            for seq in 0..self.bounds.appends {
                let is_wanted = seq < state.log || !is_reported(seq) && !state.holders(seq).is_empty();
                if is_wanted && self.can_pull(state, member, seq, state.view) {
                    offer(Action::Pull { member, seq });
                }
            }
        }
        // The leader skips an append that no member is known to have.
        if let Some(seq) = (state.log..self.bounds.appends).find(|seq| !state.holders(*seq).is_empty()) {
            let holders = state.holders(seq);
            if holders == state.view || self.bounds.fast && holders.has(ANCHOR) && seq == state.log {
                offer(Action::Assign { seq });
            }
        }
        let is_blocked = (state.longest_log()..state.log).any(|seq| state.holders(seq).is_empty());
        if is_blocked && !self.has(Fault::LostRecordAwaited) {
            offer(Action::Reclaim);
        }
    }

    /// Whether a replica stages an answer of one of `peers`. The peer names its previous append, which the replica
    /// must have.
    fn can_pull(&self, state: &State, member: usize, seq: usize, peers: Set) -> bool {
        let own = state.replicas[member].held();
        let is_in_order = |previous: usize| match self.fault {
            Some(Fault::PullsUnordered) => true,
            Some(Fault::PullsOrderedByRequests) => own.or(state.reported[member]).has(previous),
            _ => own.has(previous),
        };
        let mut sources = peers.iter().map(|peer| state.replicas[peer].held()).filter(|held| held.has(seq));
        !own.has(seq) && sources.any(|held| held.and(Set::below(seq)).iter().last().is_none_or(is_in_order))
    }

    fn failure_steps(&self, state: &State, actions: &mut Vec<Action>) {
        actions.push(Action::Failover);
        for (member, replica) in state.replicas.iter().enumerate().take(self.bounds.replicas) {
            for seq in self.sendable(state, member).filter(|seq| !replica.held().has(*seq)) {
                actions.push(Action::Refuse { member, seq });
            }
            actions.push(Action::Restart { member, kept: 0 });
            if self.bounds.may_keep {
                actions.extend(replica.staged.iter().map(|seq| Action::Restart { member, kept: seq + 1 }));
            }
            if state.view.has(member) && state.view.len() > 1 {
                actions.push(Action::Leave { member });
                if replica.log > 0 {
                    actions.push(Action::Lose { member });
                }
            }
        }
    }
}

impl fmt::Display for Bounds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { replicas, appends, failures, fast, may_keep } = *self;
        let fast = if fast { ", fast path" } else { "" };
        let may_keep = if may_keep { ", staged appends may be kept" } else { "" };
        write!(f, "{replicas} replicas, {appends} appends, {failures} failures{fast}{may_keep}")
    }
}
