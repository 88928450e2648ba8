//! Reads one name through three layers: the stable object, the unstable writes, and a transaction's own writes.

use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::sync::Arc;

use crate::list::{ListPosition, Order};
use crate::object::Slot;
use crate::reserved::{self, Key};
use crate::store::Patch;
use crate::txn::Change;
use crate::{Blob, Json, Object, Stamp, Table, yjs};

#[derive(Clone, Copy)]
pub(crate) struct View<'a> {
    pub(crate) stable: Option<&'a Object>,
    pub(crate) patch: Option<&'a Patch>,
    pub(crate) own: Option<&'a Change>,
}

impl<'a> View<'a> {
    fn objects(&self) -> impl Iterator<Item = &'a Object> + use<'a> {
        self.stable.into_iter().chain(self.patch.map(|patch| &patch.added))
    }

    fn is_visible(&self, slot: &Slot) -> bool {
        let is_deleted = |stamps: &BTreeSet<Stamp>| stamps.contains(&slot.2) && Key::of(slot.0, &slot.1) != Key::Marker;
        let is_hidden = self.patch.is_some_and(|patch| patch.hidden.contains(slot) || is_deleted(&patch.deleted));
        !is_hidden && !self.own.is_some_and(|own| is_deleted(&own.deleted))
    }

    /// The visible puts to a key, without the transaction's own.
    pub(crate) fn puts_to(&self, table: Table, key: &Arc<str>) -> Vec<(&'a Slot, &'a Json)> {
        let mut puts = Vec::new();
        for object in self.objects() {
            puts.extend(object.puts_to(table, key).filter(|(slot, _)| self.is_visible(slot)));
        }
        puts
    }

    pub(crate) fn get(&self, table: Table, key: &Arc<str>) -> Option<&'a Json> {
        match self.own.and_then(|own| own.puts.get(&(table, key.clone()))) {
            Some((_, value)) => value.as_ref(),
            None => self.puts_to(table, key).into_iter().max_by_key(|(slot, _)| slot.2).map(|(_, value)| value),
        }
    }

    /// Whether any part was ever deleted, as far as that leaves a marker.
    pub(crate) fn has_markers(&self) -> bool {
        self.own.is_some_and(|own| own.is_deletion) || self.objects().any(Object::has_markers)
    }

    /// The highest of a marker's concurrent values.
    pub(crate) fn marker(&self, key: &str) -> Option<i64> {
        if !self.has_markers() {
            return None;
        }
        let key = Arc::from(key);
        match self.own.and_then(|own| own.puts.get(&(Table::Set, Arc::clone(&key)))) {
            Some((_, value)) => value.as_ref()?.parse().ok(),
            None => self.puts_to(Table::Set, &key).into_iter().filter_map(|(_, value)| value.parse().ok()).max(),
        }
    }

    /// The sum of all additions, deleted ones too.
    pub(crate) fn sum(&self) -> i64 {
        self.objects().fold(self.own.map_or(0, |own| own.count), |sum, object| sum.wrapping_add(object.counter))
    }

    pub(crate) fn counter(&self) -> i64 {
        self.sum().wrapping_sub(self.marker(reserved::COUNTER_OFFSET).unwrap_or(0))
    }

    /// The highest value of all `Raise` operations, deleted ones too.
    pub(crate) fn highest(&self) -> Option<i64> {
        self.objects().fold(self.own.and_then(|own| own.raise), |max, object| max.max(object.max))
    }

    pub(crate) fn max(&self) -> Option<i64> {
        let highest = self.highest();
        let above_floor = if highest > self.marker(reserved::MAX_FLOOR) { highest } else { None };
        above_floor.max(self.marker(reserved::MAX_RAISED))
    }

    pub(crate) fn register(&self) -> Option<&'a Json> {
        let highest = self.objects().filter_map(|object| object.register.as_ref()).max_by_key(|(stamp, _)| stamp);
        let value = self.own.and_then(|own| own.assign.as_ref()).or(highest.map(|(_, value)| value));
        value.filter(|value| !value.is_empty())
    }

    pub(crate) fn entries(&self, table: Table) -> Vec<(Arc<str>, Json)> {
        let is_plain = |key: &str| Key::of(table, key) == Key::Plain;
        let mut entries = Vec::new();
        for object in self.objects() {
            let mut layer = Vec::new();
            for (slot, value) in object.puts_in(table).take_while(|(slot, _)| is_plain(&slot.1)) {
                if self.is_visible(slot) {
                    layer.push(Candidate { key: &slot.1, stamp: &slot.2, value: Some(value) });
                }
            }
            entries = merge(&entries, &layer);
        }
        if let Some(own) = self.own {
            let mut layer = Vec::new();
            for ((of, key), (_, value)) in &own.puts {
                if *of == table && is_plain(key) {
                    layer.push(Candidate { key, stamp: &Stamp::MAX, value: value.as_ref() });
                }
            }
            entries = merge(&entries, &layer);
        }
        entries.iter().filter_map(|entry| Some((entry.key.clone(), entry.value?.clone()))).collect()
    }

    /// The position of a list item; `None` if it is not in the list.
    pub(crate) fn place(&self, key: &Arc<str>) -> Option<ListPosition> {
        let inserted = self.get(Table::Set, key)?;
        let moved = self.get(Table::Set, &reserved::join(key, reserved::POSITION));
        Some(ListPosition { value: moved.unwrap_or(inserted).clone(), key: key.clone() })
    }

    pub(crate) fn item_value(&self, key: &Arc<str>) -> Option<Json> {
        let (_, inserted) = self.get(Table::Set, key)?.split_once(' ')?;
        let updated = self.get(Table::Set, &reserved::join(key, reserved::VALUE));
        Some(updated.map_or_else(|| inserted.into(), Arc::clone))
    }

    /// Sorts the list, without the transaction's own items.
    pub(crate) fn order(&self) -> Order {
        let mut places = Vec::new();
        for object in self.objects() {
            let items = object.puts_from(reserved::ITEM).filter(|(slot, _)| Key::of(slot.0, &slot.1) == Key::Item);
            places.extend(items.filter_map(|(slot, _)| self.place(&slot.1)));
        }
        // A heap adds much less code to the WebAssembly module than `sort` does.
        let mut places = BinaryHeap::from(places).into_sorted_vec();
        places.dedup();
        Order(places.into())
    }

    pub(crate) fn updates(&self) -> impl Iterator<Item = &'a Blob> + use<'a> {
        self.objects().flat_map(Object::updates).chain(self.own.into_iter().flat_map(|own| &own.edits))
    }

    /// The text's Yjs state vector: the next clock of each client.
    pub(crate) fn clocks(&self) -> BTreeMap<u64, u64> {
        let mut clocks = BTreeMap::new();
        for update in self.updates() {
            yjs::clock_ends(&update.0, &mut |client, end| {
                let clock = clocks.entry(client).or_insert(end);
                *clock = end.max(*clock);
            });
        }
        clocks
    }

    pub(crate) fn has_text(&self) -> bool {
        match self.marker(reserved::TEXT_CLOCKS) {
            Some(deleted) => clock_sum(&self.clocks()) != deleted,
            None => self.updates().next().is_some(),
        }
    }

    /// The visible members, entries and list parts, without the transaction's own.
    pub(crate) fn slots(&self) -> impl Iterator<Item = &'a Slot> {
        let slots = self.objects().flat_map(|object| object.puts.keys());
        slots.filter(|slot| Key::of(slot.0, &slot.1) != Key::Marker && self.is_visible(slot))
    }

    pub(crate) fn is_empty(&self) -> bool {
        let is_content = |table: Table, key: &Arc<str>| {
            matches!(Key::of(table, key), Key::Plain | Key::Item) && self.get(table, key).is_some()
        };
        self.counter() == 0
            && self.max().is_none()
            && self.register().is_none()
            && !self.has_text()
            && !self.own.is_some_and(|own| own.puts.keys().any(|(table, key)| is_content(*table, key)))
            && !self.slots().any(|slot| is_content(slot.0, &slot.1))
    }
}

/// The value of a deleted text's marker.
pub(crate) fn clock_sum(clocks: &BTreeMap<u64, u64>) -> i64 {
    clocks.values().fold(0i64, |sum, clock| sum.wrapping_add_unsigned(*clock))
}

/// A put to a key, or the transaction's own removal of it.
#[derive(Clone, Copy)]
struct Candidate<'a> {
    key: &'a Arc<str>,
    stamp: &'a Stamp,
    value: Option<&'a Json>,
}

/// Merges two sequences that are sorted by key, and keeps the candidate with the highest stamp of each key.
fn merge<'a>(mut lower: &[Candidate<'a>], mut upper: &[Candidate<'a>]) -> Vec<Candidate<'a>> {
    let mut merged: Vec<Candidate<'a>> = Vec::with_capacity(lower.len() + upper.len());
    loop {
        let is_lower_next = lower.first().is_some_and(|next| upper.first().is_none_or(|other| next.key <= other.key));
        let next = if is_lower_next { lower.split_off_first() } else { upper.split_off_first() };
        let Some(next) = next else { return merged };
        match merged.last_mut() {
            Some(last) if last.key == next.key && last.stamp <= next.stamp => *last = *next,
            Some(last) if last.key == next.key => {}
            _ => merged.push(*next),
        }
    }
}
