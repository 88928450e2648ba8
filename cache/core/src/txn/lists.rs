//! A transaction's operations on lists.

use std::sync::Arc;

use super::Txn;
use crate::list::{self, Author, Item, ListPosition, Order, Overlay};
use crate::reserved::{self, Key};
use crate::{Json, Stop, Table};

impl Txn<'_> {
    /// Runs a function on the list's order. The name must have been read.
    fn with_order<R>(&self, name: &str, read: impl FnOnce(&Overlay, &Order) -> R) -> R {
        match self.draft.changes.get(name) {
            Some(own) if own.is_deletion => read(&own.order, &list::EMPTY_ORDER),
            Some(own) => read(&own.order, self.source.store().order(name)),
            None => read(&Overlay::default(), self.source.store().order(name)),
        }
    }

    fn place_at(&self, name: &str, index: usize) -> Option<ListPosition> {
        self.with_order(name, |overlay, base| overlay.get(base, index).cloned())
    }

    fn place_of(&mut self, name: &str, id: &str) -> Result<Option<ListPosition>, Stop> {
        let key = reserved::join(reserved::ITEM, id);
        Ok(self.read(name)?.place(&key).filter(|_| Key::of(Table::Set, &key) == Key::Item))
    }

    fn item_in(&self, name: &str, index: usize) -> Option<Item> {
        let key = self.place_at(name, index)?.key;
        Some(Item { id: key.strip_prefix(reserved::ITEM)?.to_owned(), value: self.view(name).item_value(&key)? })
    }

    /// The number of items in the list.
    pub fn length(&mut self, name: &str) -> Result<usize, Stop> {
        self.read(name)?;
        Ok(self.with_order(name, Overlay::len))
    }

    /// The list's items, in order.
    pub fn items(&mut self, name: &str) -> Result<Vec<Item>, Stop> {
        Ok((0..self.length(name)?).filter_map(|index| self.item_in(name, index)).collect())
    }

    /// The item at an index, in logarithmic time.
    pub fn item(&mut self, name: &str, index: usize) -> Result<Option<Item>, Stop> {
        self.read(name)?;
        Ok(self.item_in(name, index))
    }

    /// The index of the item with this id.
    pub fn index_of(&mut self, name: &str, id: &str) -> Result<Option<usize>, Stop> {
        let place = self.place_of(name, id)?;
        Ok(place.map(|place| self.with_order(name, |overlay, base| overlay.rank(base, &place))))
    }

    /// Inserts an item so that it has this index, at most the list's length, and returns its id.
    pub fn insert(&mut self, name: &str, index: usize, value: &str) -> Result<String, Stop> {
        check_index(name, index, self.length(name)?)?;
        self.write(name)?;
        let (mut placed, author) = self.position_at(name, index, None)?;
        placed.push(' ');
        placed.push_str(value);
        let id = author.item_id();
        let place = ListPosition { value: placed.into(), key: reserved::join(reserved::ITEM, &id) };
        self.put_key(name, Table::Set, place.key.clone(), Some(place.value.clone()))?;
        self.write(name)?.order.replace(None, Some(place));
        Ok(id)
    }

    /// Moves an item so that it has this index, below the list's length. Returns whether the item is in the list.
    pub fn move_item(&mut self, name: &str, id: &str, index: usize) -> Result<bool, Stop> {
        let Some(old) = self.place_of(name, id)? else { return Ok(false) };
        check_index(name, index, self.length(name)?.saturating_sub(1))?;
        let key = old.key.clone();
        let old_index = self.with_order(name, |overlay, base| overlay.rank(base, &old));
        let value = Json::from(self.position_at(name, index, Some(old_index))?.0);
        self.put_part(name, &key, reserved::POSITION, value.clone())?;
        self.write(name)?.order.replace(Some(old), Some(ListPosition { value, key }));
        Ok(true)
    }

    /// Replaces an item's value. Returns whether the item is in the list.
    pub fn update_item(&mut self, name: &str, id: &str, value: Json) -> Result<bool, Stop> {
        let Some(place) = self.place_of(name, id)? else { return Ok(false) };
        self.put_part(name, &place.key, reserved::VALUE, value).map(|()| true)
    }

    /// Removes an item, whatever others do to it concurrently. Returns whether it was in the list.
    pub fn remove_item(&mut self, name: &str, id: &str) -> Result<bool, Stop> {
        let Some(place) = self.place_of(name, id)? else { return Ok(false) };
        for part in ["", reserved::POSITION, reserved::VALUE] {
            self.put_key(name, Table::Set, reserved::join(&place.key, part), None)?;
        }
        self.write(name)?.order.replace(Some(place), None);
        Ok(true)
    }

    /// A new position for this index in the list without the item at the index `moved`.
    fn position_at(&mut self, name: &str, index: usize, moved: Option<usize>) -> Result<(String, Author), Stop> {
        self.draft.serials += 1;
        let mut author = self.source.author();
        author.serial += self.draft.serials;
        let neighbour =
            |index: usize| self.place_at(name, index + usize::from(moved.is_some_and(|moved| moved <= index)));
        let left = index.checked_sub(1).and_then(neighbour);
        let right = neighbour(index);
        let [left, right] = [&left, &right].map(|place| place.as_ref().map_or("", ListPosition::position));
        let position = list::between(left, right, author);
        if position.len() > list::MAX_POSITION_BYTES {
            return Err(Stop::Invalid(format!(
                "the list '{name}' was split too often at index {index}: move each item to the end, in order, and try \
                 again"
            )));
        }
        Ok((position, author))
    }

    /// The put also names the item's insert as seen, so that it is rolled back if the insert is refused.
    fn put_part(&mut self, name: &str, item: &Arc<str>, part: &str, value: Json) -> Result<(), Stop> {
        let inserted = self.view(name).puts_to(Table::Set, item).first().map(|(slot, _)| slot.2);
        let seen = self.put_key(name, Table::Set, reserved::join(item, part), Some(value))?;
        seen.extend(inserted.filter(|inserted| !seen.contains(inserted)));
        Ok(())
    }
}

fn check_index(name: &str, index: usize, highest: usize) -> Result<(), Stop> {
    if index > highest {
        return Err(Stop::Invalid(format!("index {index} is outside the list '{name}': give 0 to {highest}")));
    }
    Ok(())
}
