//! Deleting everything under a name.

use super::{Change, Txn};
use crate::view::{View, clock_sum};
use crate::{Blob, Json, Stop, Table, reserved, yjs};

impl Txn<'_> {
    /// Deletes everything under a name that this transaction sees. Concurrent writes survive, with the exceptions that
    /// `docs/develop/cache.md` lists.
    pub fn delete(&mut self, name: &str) -> Result<(), Stop> {
        self.read(name)?;
        self.write(name)?;
        let view = View { own: None, ..self.view(name) };
        let mut change = Change { is_deletion: true, ..Change::default() };
        change.deleted.extend(view.slots().map(|slot| slot.2));
        change.assign = view.register().map(|_| Json::default());
        let mut markers = Vec::new();
        if view.counter() != 0 {
            markers.push((reserved::COUNTER_OFFSET, Some(view.sum())));
        }
        if view.max().is_some() {
            markers.extend([(reserved::MAX_FLOOR, view.highest()), (reserved::MAX_RAISED, None)]);
        }
        if view.has_text() {
            let clocks = view.clocks();
            let text: Vec<Blob> = view.updates().cloned().collect();
            change.edits.push(yjs::deletion(&text, &clocks));
            markers.push((reserved::TEXT_CLOCKS, Some(clock_sum(&clocks))));
        } else if view.is_empty() {
            // Another cache may be typing the first words of a text here. Only the marker tells it of the deletion.
            markers.push((reserved::TEXT_CLOCKS, Some(clock_sum(&view.clocks()))));
        }
        *self.write(name)? = change;
        markers.into_iter().try_for_each(|(key, value)| self.put_marker(name, key, value))
    }

    pub(super) fn put_marker(&mut self, name: &str, key: &str, value: Option<i64>) -> Result<(), Stop> {
        self.put_key(name, Table::Set, key.into(), value.map(|value| value.to_string().into())).map(drop)
    }
}
