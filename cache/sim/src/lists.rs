//! Lists and deletions in the workload. The model treats them as puts to the set under keys that begin with `#`.

use std::sync::Arc;

use flexlog_cache_core::{Json, Stop, Table, Txn};

use crate::DriverBug;
use crate::commits::CommitSet;
use crate::model::{COUNTER_OFFSET, Effect, INSERTED, UPDATED};
use crate::users::NAMES;
use crate::world::World;

/// An operation that is turned into effects as it runs. Indexes are taken modulo the list's length.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Action {
    Insert { index: usize },
    Move { from: usize, to: usize },
    Update { index: usize },
    Remove { index: usize },
    Delete,
}

fn put(prefix: &str, id: &str, value: Option<Json>) -> Effect {
    Effect::Put(Table::Set, format!("{prefix}{id}").into(), value)
}

impl World {
    pub(crate) fn draw_actions(&mut self) -> Vec<(usize, Action)> {
        let rng = &mut self.rng;
        let mut actions = Vec::new();
        if rng.percent(20) {
            actions.push((rng.pick(&self.plan.names), Action::Delete));
        }
        for _ in 0..rng.pick(&[0, 1, 1, 2, 4]) {
            let (index, to) = (rng.below(840), rng.below(840));
            let action = match rng.below(7) {
                0 | 1 => Action::Move { from: index, to },
                2 => Action::Update { index },
                3 => Action::Remove { index },
                _ => Action::Insert { index },
            };
            actions.push((rng.pick(&self.plan.names), action));
        }
        actions
    }

    /// Runs a commition where the commits `shown` show, and returns its effects. A deletion must come first.
    pub(crate) fn run_action(
        &mut self,
        txn: &mut Txn<'_>,
        shown: CommitSet,
        place: usize,
        action: Action,
    ) -> Result<Vec<Effect>, Stop> {
        let name = NAMES[place];
        let mut ids: Vec<String> = txn.items(name)?.into_iter().map(|item| item.id).collect();
        let length = ids.len();
        let value = Json::from(self.rng.below(1000).to_string());
        let effects = match action {
            Action::Delete => return self.delete(txn, shown, place),
            Action::Insert { index } => {
                let id = txn.insert(name, index % (length + 1), &value)?;
                ids.insert(index % (length + 1), id.clone());
                vec![put(INSERTED, &id, Some(value))]
            }
            _ if length == 0 => Vec::new(),
            Action::Move { from, to } if self.is_planted(DriverBug::MoveByReinserting) => {
                txn.remove_item(name, &ids[from % length])?;
                return txn.insert(name, to % length, &value).map(|_| Vec::new());
            }
            Action::Move { from, to } => {
                let id = ids.remove(from % length);
                txn.move_item(name, &id, to % length)?;
                ids.insert(to % length, id);
                // The model has no positions, but must know that this commit writes the name.
                vec![Effect::Count(0)]
            }
            Action::Update { index } => {
                txn.update_item(name, &ids[index % length], value.clone())?;
                vec![put(UPDATED, &ids[index % length], Some(value))]
            }
            Action::Remove { index } => {
                let id = ids.remove(index % length);
                txn.remove_item(name, &id)?;
                vec![put(INSERTED, &id, None)]
            }
        };
        assert!(txn.items(name)?.iter().map(|item| &item.id).eq(&ids), "{action:?} has another result");
        Ok(effects)
    }

    fn delete(&mut self, txn: &mut Txn<'_>, shown: CommitSet, place: usize) -> Result<Vec<Effect>, Stop> {
        let before = self.model.value(place, shown);
        if self.is_planted(DriverBug::DeleteBySubtracting) && before.is_only_counter() {
            txn.count(NAMES[place], before.counter.wrapping_neg())?;
        } else {
            txn.delete(NAMES[place])?;
        }
        let mut effects = self.deletion_effects(shown, place);
        // Deleting an empty name leaves a marker, so the model must know that this commit writes the name.
        effects.push(Effect::Count(0));
        Ok(effects)
    }

    /// The effects of deleting a name where the commits `shown` are visible.
    pub(crate) fn deletion_effects(&mut self, shown: CommitSet, place: usize) -> Vec<Effect> {
        let before = self.model.value(place, shown);
        let keys = self.model.puts(place, shown).into_keys().filter(|(_, key, _)| &**key != COUNTER_OFFSET);
        let mut effects: Vec<Effect> = keys.map(|(table, key, _)| Effect::Put(table, key, None)).collect();
        if before.counter != 0 {
            effects.push(put(COUNTER_OFFSET, "", Some(self.model.sum(place, shown).to_string().into())));
        }
        if before.register.is_some() {
            effects.push(Effect::Assign(Arc::default()));
        }
        effects
    }
}
