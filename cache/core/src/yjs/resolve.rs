//! Finds the items that Yjs deletes implicitly: overwritten values of maps, and the contents of deleted types.
//!
//! An update lists the deletions that its author knew of. The others come from concurrent edits. Finding them needs
//! each item's parent and the last value of each key, but not the order of any sequence.

use std::collections::BTreeMap;

use super::read::{Id, Kind, Parent, Struct};

/// Where an item ends up in a document that has applied all the updates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ItemLocation {
    /// Nowhere yet: something that it depends on is missing.
    Pending,
    /// In no type, so Yjs garbage-collects it on arrival.
    Orphan,
    /// In a sequence. The index is that of the parent type's item, or `None` for a root type.
    Sequence(Option<usize>),
    /// In a map, as one of the values of the entry with this index.
    Entry(Option<usize>, usize),
}

/// Marks the implicitly deleted structs as [`Kind::Deleted`] or [`Kind::Collected`], and returns each one's place.
///
/// The structs are sorted by id, do not overlap, and are split wherever another has its origin.
pub(super) fn resolve(structs: &mut [Struct<'_>]) -> Vec<ItemLocation> {
    let order = integration_order(structs);
    let places = find_places(structs, &order);
    delete_overwritten(structs, &places);
    // A parent comes before its children in this order.
    for index in order {
        let is_collected = match places[index] {
            ItemLocation::Sequence(parent) | ItemLocation::Entry(parent, _) => {
                parent.is_some_and(|parent| structs[parent].kind != Kind::Type)
            }
            ItemLocation::Orphan | ItemLocation::Pending => true,
        };
        if is_collected {
            structs[index].kind = Kind::Collected;
        }
    }
    places
}

/// The index of the struct that contains an id.
fn find(structs: &[Struct<'_>], id: Id) -> Option<usize> {
    let index = structs.partition_point(|item| item.id <= id).checked_sub(1)?;
    (id < structs[index].end()).then_some(index)
}

/// The indexes of the structs that Yjs can integrate, each after all that it depends on.
fn integration_order(structs: &[Struct<'_>]) -> Vec<usize> {
    // For each struct, how many dependencies are not integrated yet. A missing one is never counted down.
    let mut waits_for = vec![0u8; structs.len()];
    let mut edges = Vec::new();
    for (index, item) in structs.iter().enumerate() {
        let previous = item.id.clock.checked_sub(1).map(|clock| Id { clock, ..item.id });
        for id in item.dependencies().into_iter().chain([previous]).flatten() {
            waits_for[index] += 1;
            edges.extend(find(structs, id).map(|dependency| (dependency, index)));
        }
    }
    edges.sort_unstable();

    let mut order: Vec<usize> = (0..structs.len()).filter(|index| waits_for[*index] == 0).collect();
    let mut next = 0;
    while let Some(&integrated) = order.get(next) {
        next += 1;
        let first = edges.partition_point(|(dependency, _)| *dependency < integrated);
        for &(_, dependent) in edges[first..].iter().take_while(|(dependency, _)| *dependency == integrated) {
            waits_for[dependent] -= 1;
            if waits_for[dependent] == 0 {
                order.push(dependent);
            }
        }
    }
    order
}

fn find_places(structs: &[Struct<'_>], order: &[usize]) -> Vec<ItemLocation> {
    let mut places = vec![ItemLocation::Pending; structs.len()];
    let mut entries = BTreeMap::new();
    for &index in order {
        let item = &structs[index];
        let place_of = |id: Option<Id>| find(structs, id?).map(|origin| places[origin]);
        places[index] = match (item.parent, place_of(item.origin), place_of(item.right_origin)) {
            (Some(parent), ..) => {
                let parent_index = if let Parent::Type(id) = parent { find(structs, id) } else { None };
                match item.key {
                    None => ItemLocation::Sequence(parent_index),
                    Some(key) => {
                        let count = entries.len();
                        ItemLocation::Entry(parent_index, *entries.entry((parent, key)).or_insert(count))
                    }
                }
            }
            (None, _, Some(ItemLocation::Orphan)) | (None, None, None) => ItemLocation::Orphan,
            (None, Some(place), _) | (None, None, Some(place)) => place,
        };
    }
    places
}

/// Deletes all values of each entry but the one that Yjs shows.
///
/// A value's origin is the value that it replaced, so the values of an entry form a tree. Yjs orders siblings by client
/// id and shows the last value in that order: the leaf at the end of the path through the highest client ids.
fn delete_overwritten(structs: &mut [Struct<'_>], places: &[ItemLocation]) {
    #[derive(Clone, Copy, Default)]
    struct Entry {
        /// The value without an origin that has the highest client id, and in the end the value that is shown.
        winner: Option<usize>,
        /// Not written by `Y.Map`, so the order may be another, and nothing is deleted.
        is_irregular: bool,
    }
    let values = || {
        let entry_of = |(index, place): (usize, &ItemLocation)| match place {
            ItemLocation::Entry(_, entry) => Some((index, *entry)),
            _ => None,
        };
        places.iter().enumerate().filter_map(entry_of)
    };
    let count = values().map(|(_, entry)| entry + 1).max().unwrap_or(0);
    let mut entries = vec![Entry::default(); count];
    let mut last_child = vec![None; structs.len()];
    // The structs are sorted by client id, so each sibling replaces the one before.
    for (index, entry) in values() {
        let (item, entry) = (&structs[index], &mut entries[entry]);
        let sibling = match item.origin.and_then(|origin| find(structs, origin)) {
            Some(origin) => last_child[origin].replace(index),
            None => entry.winner.replace(index),
        };
        let is_tie = sibling.is_some_and(|sibling| structs[sibling].id.client == item.id.client);
        entry.is_irregular |= is_tie || item.right_origin.is_some() || item.kind == Kind::String;
    }
    for entry in &mut entries {
        while let Some(child) = entry.winner.and_then(|winner| last_child[winner]) {
            entry.winner = Some(child);
        }
    }
    for (index, entry) in values() {
        if !entries[entry].is_irregular && entries[entry].winner != Some(index) {
            structs[index].kind = Kind::Deleted;
        }
    }
}
