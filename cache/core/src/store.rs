//! Objects as of a stable vector, overlaid with the transactions that are not stable yet.
//!
//! The overlay is a patch for each name, so the cost of a write does not depend on the size of its object.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use crate::list::{self, Order};
use crate::object::Slot;
use crate::view::View;
use crate::{Name, Object, Op, Scope, Stamp, Write, reserved};

/// The effect of the unstable writes on one object.
#[derive(Debug, Default)]
pub(crate) struct Patch {
    /// These writes, applied to an empty object.
    pub(crate) added: Object,
    /// The puts that they replace.
    pub(crate) hidden: BTreeSet<Slot>,
    /// The stamps of the puts that they delete.
    pub(crate) deleted: BTreeSet<Stamp>,
    writes: usize,
}

/// The objects of a cache or a site.
#[derive(Debug, Default)]
pub struct ObjectMap {
    objects: BTreeMap<Name, Arc<Object>>,
    // With boxed values, these maps share their code with `objects` in the WebAssembly module.
    patches: BTreeMap<Name, Box<Patch>>,
    /// The order of each list that has items, with its patch applied.
    orders: BTreeMap<Name, Box<Order>>,
    bytes: usize,
}

/// The entries of a map whose names are within a scope.
fn within<'a, T>(map: &'a BTreeMap<Name, T>, scope: &Scope) -> impl Iterator<Item = (&'a Name, &'a T)> {
    let from = map.range::<str, _>((Bound::Included(scope.start()), Bound::Unbounded));
    from.take_while(|(name, _)| scope.contains(name.as_str()))
}

fn size_of_named(name: &Name, object: &Object) -> usize {
    object.size().saturating_add(name.as_str().len())
}

impl ObjectMap {
    /// A store of these stable objects, none of which may be empty.
    pub(crate) fn of(objects: Vec<(Name, Arc<Object>)>) -> Self {
        let bytes = objects.iter().fold(0usize, |sum, (name, object)| sum.wrapping_add(size_of_named(name, object)));
        let lists: Vec<Name> =
            objects.iter().filter(|(_, object)| object.has_reserved()).map(|(name, _)| name.clone()).collect();
        let mut store = Self { objects: objects.into_iter().collect(), bytes, ..Self::default() };
        lists.iter().for_each(|name| store.sort_list(name));
        store
    }

    /// The stable objects, by name.
    pub fn objects(&self) -> impl ExactSizeIterator<Item = (&Name, &Arc<Object>)> {
        self.objects.iter()
    }

    /// The stable objects within a scope.
    pub fn within(&self, scope: &Scope) -> impl Iterator<Item = (&Name, &Arc<Object>)> {
        within(&self.objects, scope)
    }

    /// A stable object, unless it is empty.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Arc<Object>> {
        self.objects.get(name)
    }

    /// The size of the stable objects.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn patch(&self, name: &str) -> Option<&Patch> {
        self.patches.get(name).map(Box::as_ref)
    }

    pub(crate) fn view(&self, name: &str) -> View<'_> {
        View { stable: self.get(name).map(Arc::as_ref), patch: self.patch(name), own: None }
    }

    pub(crate) fn order(&self, name: &str) -> &Order {
        self.orders.get(name).map_or(&list::EMPTY_ORDER, Box::as_ref)
    }

    fn sort_list(&mut self, name: &Name) {
        let order = self.view(name.as_str()).order();
        if order.0.is_empty() {
            self.orders.remove(name);
        } else {
            self.orders.insert(name.clone(), Box::new(order));
        }
    }

    /// Makes a change that concerns only this write's keys, and keeps the order of its list up to date.
    fn with_order_updated(&mut self, write: &Write, change: &mut dyn FnMut(&mut Self)) {
        let name = &write.name;
        let mut is_deletion = false;
        let mut places = Vec::new();
        for op in &write.ops {
            is_deletion |= op.deletes_puts();
            let Op::Put { table, key, .. } = op else { continue };
            if let Some(item) = reserved::item_key(*table, key).map(Arc::from) {
                places.push((self.view(name.as_str()).place(&item), item));
            }
        }
        change(self);
        if is_deletion {
            return self.sort_list(name);
        }
        for (old, item) in places {
            let new = self.view(name.as_str()).place(&item);
            if old != new {
                let mut order = self.orders.remove(name).unwrap_or_default();
                old.into_iter().for_each(|old| _ = order.remove(&old));
                new.into_iter().for_each(|new| order.insert(new));
                if !order.0.is_empty() {
                    self.orders.insert(name.clone(), order);
                }
            }
        }
    }

    pub(crate) fn patched(&self, scope: &Scope) -> impl Iterator<Item = &Name> {
        within(&self.patches, scope).map(|(name, _)| name)
    }

    /// The stable objects, to be saved. They are shared until they change.
    pub(crate) fn share(&self) -> Vec<(Name, Arc<Object>)> {
        self.objects.iter().map(|(name, object)| (name.clone(), object.clone())).collect()
    }

    pub(crate) fn put(&mut self, name: &Name, object: Arc<Object>) {
        if object.is_empty() {
            return self.remove(name);
        }
        self.bytes = self.bytes.wrapping_add(size_of_named(name, &object));
        let may_have_list = object.has_reserved() || self.orders.contains_key(name);
        let old = self.objects.insert(name.clone(), object);
        self.bytes = self.bytes.wrapping_sub(old.map_or(0, |old| size_of_named(name, &old)));
        if may_have_list {
            self.sort_list(name);
        }
    }

    pub(crate) fn remove(&mut self, name: &Name) {
        self.remove_object(name);
        self.sort_list(name);
    }

    fn remove_object(&mut self, name: &Name) {
        let old = self.objects.remove(name);
        self.bytes = self.bytes.wrapping_sub(old.map_or(0, |old| size_of_named(name, &old)));
    }

    /// Changes a stable object.
    pub(crate) fn change(&mut self, name: &Name, change: impl FnOnce(&mut Object)) {
        let object = Arc::make_mut(self.objects.entry(name.clone()).or_insert_with(|| {
            self.bytes = self.bytes.wrapping_add(size_of_named(name, &Object::default()));
            Arc::default()
        }));
        let before = object.size();
        change(object);
        self.bytes = self.bytes.wrapping_add(object.size()).wrapping_sub(before);
        if object.is_empty() {
            self.remove_object(name);
        }
    }

    /// Applies a stable write.
    pub(crate) fn apply(&mut self, stamp: Stamp, write: &Write) {
        self.with_order_updated(write, &mut |store| {
            store.change(&write.name, |object| write.ops.iter().for_each(|op| object.apply(stamp, op)));
        });
    }

    /// Adds an unstable write to its object's patch.
    pub(crate) fn push(&mut self, stamp: Stamp, write: &Write) {
        self.with_order_updated(write, &mut |store| store.add_to_patch(stamp, write));
    }

    fn add_to_patch(&mut self, stamp: Stamp, write: &Write) {
        let patch = self.patches.entry(write.name.clone()).or_default();
        patch.writes += 1;
        for op in &write.ops {
            patch.added.apply_keeping_orphans(stamp, op);
            if let Some(stamps) = reserved::deleted_stamps(op) {
                patch.deleted.extend(&stamps);
            } else if let Op::Put { table, key, seen, .. } = op {
                patch.hidden.extend(seen.iter().map(|seen| (*table, key.clone(), *seen)));
            }
        }
    }

    /// Removes a write from its patch, after it and its dependencies were applied to the stable object.
    pub(crate) fn retire(&mut self, stamp: Stamp, write: &Write) {
        self.with_order_updated(write, &mut |store| store.remove_from_patch(stamp, write));
    }

    fn remove_from_patch(&mut self, stamp: Stamp, write: &Write) {
        let Some(patch) = self.patches.get_mut(&write.name) else { return };
        patch.writes -= 1;
        if patch.writes == 0 {
            self.patches.remove(&write.name);
            return;
        }
        for op in &write.ops {
            patch.added.withdraw(stamp, op);
            if let Some(stamps) = reserved::deleted_stamps(op) {
                for stamp in &stamps {
                    patch.deleted.remove(stamp);
                }
            } else if let Op::Put { table, key, seen, .. } = op {
                for seen in seen {
                    patch.hidden.remove(&(*table, key.clone(), *seen));
                }
            }
        }
    }

    /// Removes all unstable writes.
    pub(crate) fn clear_overlay(&mut self) {
        std::mem::take(&mut self.patches).keys().for_each(|name| self.sort_list(name));
    }
}
