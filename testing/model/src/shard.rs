//! One shard: its leaf, its replicas and the metadata. Leaves are replaced while the old one goes on, members restart,
//! are dropped and come back as learners, changes of view stay in doubt.
//!
//! **Relies on** nothing but itself. **Promises** that every order of these steps within the bounds is looked at.
//!
//! The leaf owns the one color, so a complete token is numbered at once; the tree model covers how numbers come down a
//! tree. A record is its token. A stream carries what its sender has done so far: a leaf's log only grows at its end,
//! so the entries in flight are the part of it that a member has not taken yet, as long as any member follows that
//! leaf, dead or alive. A dead process is one that takes no more steps: every state is also one in which any process
//! just died. Reports, acknowledgements and confirmations count when they are sent; a delay of them is modelled as a
//! delay of the leaf's next step.

mod exchange;
mod properties;
mod state;
mod steps;

use std::fmt;

use stateright::{Model, Property};

use crate::fault::Fault;
use state::{Cas, Leaf, Member, Meta, Phase, REPLICAS, Set, State, View};

/// How far the model goes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Bounds {
    /// Members of the first view; replicas beyond these are there to be added.
    pub members: usize,
    /// Replicas in all, at most 4.
    pub replicas: usize,
    /// The fewest members that may form a view.
    pub min_view: u32,
    /// Leaf incarnations, the first included; at most 3.
    pub leaves: usize,
    /// Tokens, at most 3. Each may be sent to each member at any time, again and again.
    pub tokens: usize,
    /// Changes of view that any leaf may begin.
    pub changes: u8,
    /// Members that crash and come back.
    pub restarts: u8,
    /// Tail questions to leaves whose answer would be too low.
    pub asks: u8,
    /// Members that lose the end of their log, though it was durable. Fewer than `min_view` at a time, so that each view has one
    /// that did not.
    pub cuts: u8,
    /// The first so many replicas drop their staged records when they restart or learn. The others keep them.
    pub dropping: usize,
    /// A leaf that is still sealing may exchange silent members for a learner.
    pub exchanges: bool,
    /// The fast path: members report records before they sync them, and one member's report is enough for a number.
    pub fast: bool,
    /// How often a leaf may drop its state of the color, and load it from a member. A new leaf that starts without that
    /// state is like one that drops it at once.
    pub evictions: u8,
}

/// The model of one shard.
#[derive(Clone, Debug)]
pub struct Shard {
    /// How far it goes.
    pub bounds: Bounds,
    /// The rule that is broken on purpose.
    pub fault: Option<Fault>,
}

/// A step. Leaves are named by their epoch, members by letters in what is printed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    /// A member takes a token's record and persists it. On the fast path it only writes the record to its buffer.
    Stage { member: u8, token: u8 },
    /// A member syncs its buffered records before their entries arrive.
    Sync { member: u8 },
    /// A member takes the next entry of the leaf that it follows.
    Take { member: u8 },
    /// The next that a member has accepted becomes durable: an entry, or its fence, with which it reports.
    Persist { member: u8 },
    /// A member crashes and comes back with what is durable, following no leaf.
    Restart { member: u8 },
    /// A member comes back without the last entry of its log, and whatever it wrote behind that.
    Lose { member: u8 },
    /// A new leaf claims the position, and reads the view.
    Claim,
    /// A leaf's seal reaches a member, which takes nothing from older ones any more.
    Seal { leaf: u8, member: u8 },
    /// A leaf numbers a complete token.
    Assign { leaf: u8, token: u8 },
    /// A leaf asks the metadata to drop a member.
    Drop { leaf: u8, member: u8 },
    /// A leaf begins to add a member as a learner, which truncates what the leaf does not have.
    Learn { leaf: u8, member: u8 },
    /// A leaf asks the metadata to add the learner, which has everything.
    Add { leaf: u8 },
    /// A leaf that is still sealing asks the metadata for a view with the learner, which has its donor's log.
    Exchange { leaf: u8, members: Set },
    /// A leaf gives up an addition that it has not asked the metadata for.
    GiveUp { leaf: u8 },
    /// A change of view reaches the metadata.
    Change { leaf: u8 },
    /// A leaf learns what became of its change.
    Known { leaf: u8 },
    /// A client asks for the tail at a leaf that knows less than was acknowledged already.
    Ask { leaf: u8 },
    /// A member confirms that it follows the leaf.
    Confirm { leaf: u8, member: u8 },
    /// A leaf drops its state of the color.
    Evict { leaf: u8 },
    /// A leaf takes the color's end from a member that knows so many entries to be committed.
    Load { leaf: u8, member: u8, commit: u8 },
}

impl Model for Shard {
    type State = State;
    type Action = Action;

    /// The first leaf serves, and its `NewView` is on all members.
    fn init_states(&self) -> Vec<State> {
        let members = (0..self.bounds.members).fold(Set::default(), Set::with);
        let view = View { number: 1, members };
        let mut leaf = Leaf { phase: Phase::Serving, view, reported: members, commit: 1, ..Leaf::default() };
        leaf.log.push(state::Entry { leaf: 1, body: state::Body::NewView(view) });
        let mut all = [Member::default(); REPLICAS];
        for member in members.iter() {
            all[member] = Member { log: leaf.log, durable: 1, fence: 1, sealing: 1, follows: 1, ..Member::default() };
            leaf.acked[member] = 1;
        }
        let mut state = State { meta: Meta { epoch: 1, view }, members: all, ..State::default() };
        state.history.settled = leaf.log;
        state.leaves.push(leaf);
        vec![state]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        self.member_steps(state, actions);
        self.leaf_steps(state, actions);
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = *state;
        self.step(&mut next, action);
        next.look_at_short();
        self.retire(&mut next);
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        properties::all()
    }
}

impl Shard {
    fn has(&self, fault: Fault) -> bool {
        self.fault == Some(fault)
    }

    fn member_steps(&self, state: &State, actions: &mut Vec<Action>) {
        let Bounds { replicas, min_view, tokens, restarts, cuts, .. } = self.bounds;
        for (place, member) in state.members.iter().enumerate().take(replicas) {
            let name = place as u8;
            if state.meta.view.members.has(place) {
                // Tokens are alike: the first to be sent is token 0.
                let sent = state.history.sent;
                let new = (0..tokens).find(|token| !sent.has(*token));
                for token in sent.iter().chain(new) {
                    if !member.holds(token) && state::number_of(&member.log, token).is_none() {
                        actions.push(Action::Stage { member: name, token: token as u8 });
                    }
                }
            }
            if !member.buffered.is_empty() {
                actions.push(Action::Sync { member: name });
            }
            if member.follows > 0 && self.can_take(state, place) {
                actions.push(Action::Take { member: name });
            }
            if self.can_persist(state, place) {
                actions.push(Action::Persist { member: name });
            }
            if state.restarts < restarts && (member.follows > 0 || member.sealing > member.fence) {
                actions.push(Action::Restart { member: name });
            }
            let spares_one = state.meta.view.members.has(place) && state.short.with(place).len() < min_view;
            if state.cuts < cuts && spares_one && member.durable > 1 {
                actions.push(Action::Lose { member: name });
            }
        }
    }

    fn learner_steps(&self, state: &State, leaf: u8, actions: &mut Vec<Action>) {
        let outside = Set::below(self.bounds.replicas).minus(state.leaves[usize::from(leaf) - 1].view.members);
        for member in outside.iter().filter(|member| state.members[*member].sealing <= leaf) {
            actions.push(Action::Learn { leaf, member: member as u8 });
        }
    }

    fn loading_steps(&self, state: &State, leaf: u8, actions: &mut Vec<Action>) {
        let of = &state.leaves[usize::from(leaf) - 1];
        let Some(evicted_at) = of.evicted_at else {
            return actions.extend((state.evictions < self.bounds.evictions).then_some(Action::Evict { leaf }));
        };
        let least = if self.has(Fault::EndLoadedTooEarly) { 1 } else { evicted_at };
        for member in of.in_force().iter().filter(|member| state.members[*member].follows == leaf) {
            let commits = least..=of.commit.min(state.members[member].durable);
            actions.extend(commits.map(|commit| Action::Load { leaf, member: member as u8, commit }));
        }
    }

    fn leaf_steps(&self, state: &State, actions: &mut Vec<Action>) {
        let Bounds { min_view, leaves, tokens, changes, asks, .. } = self.bounds;
        if state.leaves.len() < leaves {
            actions.push(Action::Claim);
        }
        for (place, leaf) in state.leaves.iter().enumerate() {
            let name = place as u8 + 1;
            let follows = |member: &usize| state.members[*member].follows == name;
            if leaf.cas == Cas::Sent {
                actions.push(Action::Change { leaf: name });
            }
            if matches!(leaf.phase, Phase::Stopped) {
                continue;
            }
            if matches!(leaf.cas, Cas::Applied | Cas::Refused) || (leaf.cas == Cas::Sent && self.gives_up_doubt(leaf)) {
                actions.push(Action::Known { leaf: name });
            }
            // A leaf that does not lead any more can be refused only, and then stops: that cannot be observed.
            let leads = name == state.meta.epoch || self.has(Fault::StaleViewAccepted);
            let idle = leaf.wanted.is_empty() && leaf.adding.is_none() && leaf.cas == Cas::None;
            if idle && leads && state.changes < changes && !leaf.view.members.and(leaf.reported).is_empty() {
                let least = if self.has(Fault::NeededLogLeftOut) { 1 } else { min_view };
                for member in leaf.view.members.iter().filter(|_| leaf.view.members.len() > least) {
                    actions.push(Action::Drop { leaf: name, member: member as u8 });
                }
            }
            match leaf.phase {
                Phase::Sealing => {
                    for member in leaf.in_force().iter().filter(|member| state.members[*member].sealing < name) {
                        actions.push(Action::Seal { leaf: name, member: member as u8 });
                    }
                    self.exchange_steps(state, name, actions);
                }
                Phase::Recovering(_) | Phase::Stopped => {}
                Phase::Serving => {
                    let complete = |token: &usize| self.is_complete(state, leaf, *token);
                    let may_write = leaf.adding.is_none() && leaf.evicted_at.is_none();
                    for token in (0..tokens).filter(|_| may_write).filter(complete) {
                        actions.push(Action::Assign { leaf: name, token: token as u8 });
                    }
                    self.loading_steps(state, name, actions);
                    if idle && state.changes < changes {
                        self.learner_steps(state, name, actions);
                    }
                    if let Some(learner) = leaf.adding.filter(|_| leaf.cas == Cas::None) {
                        let acked = usize::from(leaf.acked[usize::from(learner)]);
                        if leads && (acked == leaf.log.len() || self.has(Fault::LearnerAddedEarly)) {
                            actions.push(Action::Add { leaf: name });
                        }
                        actions.push(Action::GiveUp { leaf: name });
                    }
                    match leaf.round {
                        // Any other answer is good, whichever members confirm it.
                        None if state.asks < asks && self.is_behind(state, place) => {
                            actions.push(Action::Ask { leaf: name })
                        }
                        None => {}
                        Some(round) => {
                            let silent = leaf.in_force().iter().filter(|member| !round.has(*member));
                            for member in silent.filter(follows) {
                                actions.push(Action::Confirm { leaf: name, member: member as u8 });
                            }
                        }
                    }
                }
            }
        }
    }
}

impl fmt::Display for Bounds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { members, replicas, min_view, leaves, tokens, changes, restarts, asks, cuts, dropping, .. } = *self;
        let cuts = if cuts > 0 { format!(", {cuts} logs that lose their end") } else { String::new() };
        let dropping = if dropping > 0 { format!(", {dropping} that drop staged records") } else { String::new() };
        let exchanges = if self.exchanges { ", exchange" } else { "" };
        let fast = if self.fast { ", fast path" } else { "" };
        let idle = if self.evictions > 0 { ", an idle color" } else { "" };
        write!(
            f,
            "{members} members of {replicas} replicas, views of {min_view} or more, {leaves} leaves, {tokens} tokens, \
             {changes} changes of view, {restarts} restarts, {asks} tail questions{cuts}{dropping}{exchanges}{fast}{idle}"
        )
    }
}
