//! Appends that are durable before they have numbers (I14), and the two ways in which members drop staged records. Only with
//! [`Bounds::durable`](super::Bounds::durable).
//!
//! A client that was told sends nothing more: it may be dead. One that was not may give its append up.

use super::state::{Set, State, number_of, view_at};
use super::{Action, Shard};
use crate::fault::Fault;

impl Shard {
    pub(super) fn client_steps(&self, state: &State, actions: &mut Vec<Action>) {
        let history = &state.history;
        let is_open = |token: &usize| !history.given_up.has(*token) && number_of(&history.settled, *token).is_none();
        for token in history.sent.iter().filter(is_open) {
            let is_told = history.durable.has(token);
            if !is_told && self.staged_in(state, token).is_some() {
                actions.push(Action::Durable { token: token as u8 });
            }
            if !is_told || self.has(Fault::DurableGivenUp) {
                actions.push(Action::Abandon { token: token as u8 });
            }
        }
    }

    /// The members of a view that all have a token's record and know no later view. That view may be out of date.
    fn staged_in(&self, state: &State, token: usize) -> Option<Set> {
        let says = |member: usize| {
            let of = &state.members[member];
            let view = view_at(&of.log, of.log.len().checked_sub(1)?)?;
            let has_record = if self.has(Fault::DurableWhenBuffered) { of.holds(token) } else { of.records.has(token) };
            (of.follows > 0 && has_record && view.members.has(member)).then_some(view)
        };
        let mut views = (0..self.bounds.replicas).filter_map(says);
        let agreed = views.find(|view| {
            self.has(Fault::DurableByOne) || view.members.iter().all(|member| says(member) == Some(*view))
        });
        agreed.map(|view| view.members)
    }

    pub(super) fn tell_durable(&self, state: &mut State, token: usize) {
        state.history.durable = state.history.durable.with(token);
        state.history.holders[token] = self.staged_in(state, token).unwrap_or_default();
    }

    /// A member forgets the records of these tokens, unless its log numbers them.
    pub(super) fn drop_staged(&self, state: &mut State, member: usize, tokens: Set) {
        let of = &mut state.members[member];
        for token in tokens.iter().filter(|token| self.bounds.durable && number_of(&of.log, *token).is_none()) {
            of.records = of.records.without(token);
            of.buffered = of.buffered.without(token);
        }
    }
}

impl State {
    /// Whether a member can get a token's record: from its client, or by a pull from a member of the view.
    pub(super) fn can_get(&self, token: usize) -> bool {
        let is_sending = !self.history.durable.or(self.history.given_up).has(token);
        is_sending || self.meta.view.members.iter().any(|member| self.members[member].holds(token))
    }

    /// Holders that have left the view or lost the end of their log are none any more. Nor does a settled token need any.
    pub(super) fn look_at_holders(&mut self) {
        let whole = self.whole().fold(Set::default(), Set::with);
        for token in self.history.durable.iter() {
            let is_open = number_of(&self.history.settled, token).is_none();
            self.history.holders[token] = if is_open { self.history.holders[token].and(whole) } else { Set::default() };
        }
    }
}
