//! Finds a loop that would use one value of a signal again and again.
//!
//! A *turn* is what the function does with one answer. It follows from the turn that made the answered operation, so
//! concurrent branches have separate chains of turns. A function may read a signal again, and any number of branches
//! may wait for it. Within one chain, these show a loop:
//!
//! - a third wait for the name;
//! - a second wait, after which the function repeats an effect, a call or a change that it made between the two.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::Arc;

use flexlog_planted::planted_bug;

use crate::core::request::Request;

/// A second wait for a signal.
struct SecondWait {
    name: String,
    /// The positions since the first.
    between: Range<usize>,
}

struct Turn {
    parent: Option<usize>,
    /// Set from the second wait until the chain's next action.
    second_wait: Option<Arc<SecondWait>>,
}

struct Made {
    turn: usize,
    /// Of an effect, a call or a change: a hash of its kind and name.
    action: Option<u32>,
}

#[derive(Default)]
pub(super) struct SignalLoops {
    /// Those that have made an operation.
    turns: Vec<Turn>,
    /// By position.
    operations: Vec<Made>,
    /// The turn from which the current one follows.
    cause: Option<usize>,
    /// The current turn, once it has made an operation.
    current: Option<usize>,
    /// For each signal: the turns with an answered wait for it, and that wait's position.
    delivered: HashMap<String, BTreeMap<usize, usize>>,
}

impl SignalLoops {
    /// Whether the function has received this signal.
    pub fn has_delivered(&self, what: &str) -> bool {
        self.delivered.contains_key(what)
    }

    /// Whether the current turn may show a loop, so that a handler must not start its effects by itself.
    pub fn is_in_doubt(&self) -> bool {
        self.inherited().is_some()
    }

    fn inherited(&self) -> Option<&Arc<SecondWait>> {
        self.turns[self.cause?].second_wait.as_ref()
    }

    /// Begins the turn for the answer at this position.
    pub fn begin_turn(&mut self, position: u32) {
        self.cause = self.operations.get(position as usize).map(|made| made.turn);
        self.current = None;
    }

    pub fn on_signal(&mut self, position: u32, what: &str) {
        if let Some(made) = self.operations.get(position as usize) {
            self.delivered.entry(what.to_owned()).or_default().insert(made.turn, position as usize);
        }
    }

    /// Takes in the next operation. Returns the signal's name if that shows a loop.
    pub fn add(&mut self, request: &Request, what: &str) -> Option<String> {
        planted_bug!(RepeatsSignals => return None);
        let inherited = self.inherited().cloned();
        let turn = *self.current.get_or_insert(self.turns.len());
        if turn == self.turns.len() {
            self.turns.push(Turn { parent: self.cause, second_wait: inherited.clone() });
        }
        let is_action = request.is_change() || matches!(request, Request::Run { .. } | Request::Call { .. });
        // A loop may number its effects.
        let action = is_action.then(|| super::replay::fnv1a(&what.replace(|it: char| it.is_ascii_digit(), "")));
        let position = self.operations.len();
        self.operations.push(Made { turn, action });
        if let Request::Signal(name) = request {
            let first = self.earlier_wait(what, self.cause)?;
            if self.earlier_wait(what, self.turns[self.operations[first].turn].parent).is_some() {
                return Some(name.clone());
            }
            self.turns[turn].second_wait = Some(Arc::new(SecondWait { name: name.clone(), between: first..position }));
        } else if is_action && let Some(wait) = inherited {
            self.turns[turn].second_wait.take_if(|own| Arc::ptr_eq(own, &wait));
            if self.operations[wait.between.clone()].iter().any(|made| made.action == action) {
                return Some(wait.name.clone());
            }
        }
        None
    }

    /// The position of the last answered wait for a signal, in the chain that ends with this turn.
    fn earlier_wait(&self, what: &str, turn: Option<usize>) -> Option<usize> {
        let waits = self.delivered.get(what)?;
        let (oldest, _) = waits.first_key_value()?;
        let chain = std::iter::successors(turn, |turn| self.turns[*turn].parent);
        chain.take_while(|turn| turn >= oldest).find_map(|turn| waits.get(&turn).copied())
    }
}
