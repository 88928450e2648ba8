//! The exchange of a member during recovery: a replica copies the longest sealed log, and replaces silent members.

use super::state::{Cas, Leaf, Set, State};
use super::{Action, Shard};

impl Shard {
    /// The steps of a leaf that is still sealing.
    pub(super) fn exchange_steps(&self, state: &State, name: u8, actions: &mut Vec<Action>) {
        let leaf = &state.leaves[usize::from(name) - 1];
        if !self.bounds.exchanges || leaf.cas != Cas::None || leaf.sealed().is_empty() {
            return;
        }
        if let Some(learner) = leaf.adding {
            let learner = usize::from(learner);
            let members = self.exchanged(leaf, learner);
            if name == state.meta.epoch && leaf.acked[learner] == leaf.copy_end && !members.covers(leaf.view.members) {
                actions.push(Action::Exchange { leaf: name, members });
            }
            actions.push(Action::GiveUp { leaf: name });
        } else if state.changes < self.bounds.changes {
            self.learner_steps(state, name, actions);
        }
    }

    /// The sealed members, the learner, and as many silent members as `min_view` requires.
    fn exchanged(&self, leaf: &Leaf, learner: usize) -> Set {
        let members = leaf.sealed().with(learner);
        let silent = leaf.view.members.iter().filter(|member| !members.has(*member));
        silent.take(self.bounds.min_view.saturating_sub(members.len()) as usize).fold(members, Set::with)
    }
}
