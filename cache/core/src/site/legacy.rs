//! Translates updates for caches without lists and deletions. They see no lists, and the result of deletions.

use std::sync::Arc;

use crate::message::Update;
use crate::reserved::{self, Key};
use crate::view::View;
use crate::{Object, ObjectMap, Op, Table, Write};

/// The object as such a cache must have it in order to read the same values.
pub(super) fn plain_object(object: &Arc<Object>) -> Arc<Object> {
    if !object.has_reserved() {
        return object.clone();
    }
    let view = View { stable: Some(object), patch: None, own: None };
    let mut plain = Object::clone(object);
    plain.counter = view.counter();
    plain.max = view.max();
    plain.register.take_if(|(_, value)| value.is_empty());
    for (slot, _) in object.puts_from(reserved::PREFIX) {
        plain.remove(slot);
    }
    Arc::new(plain)
}

/// Whether such a cache cannot work out the result of an operation, and needs the whole object.
fn needs_object(op: &Op, object: Option<&Arc<Object>>) -> bool {
    match op {
        Op::Put { table, key, .. } => matches!(Key::of(*table, key), Key::Marker | Key::Delete),
        Op::Assign(value) if value.is_empty() => true,
        // It may have lost against a deletion.
        Op::Assign(_) => object.and_then(|object| object.register.as_ref()).is_some_and(|(_, value)| value.is_empty()),
        Op::Raise(_) => {
            object.is_some_and(|object| object.puts_to(Table::Set, &reserved::MAX_FLOOR.into()).next().is_some())
        }
        Op::Count(_) | Op::Edit(_) => false,
    }
}

/// `update.objects` must be sorted by name, and stays so.
pub(super) fn translate(update: &mut Update, store: &ObjectMap) {
    let known = update.objects.len();
    for (_, write) in &mut update.writes {
        let object = store.get(write.name.as_str());
        if write.ops.iter().any(|op| needs_object(op, object)) {
            update.objects.push((write.name.clone(), object.cloned().unwrap_or_default()));
        }
        // The write stays even without operations, since it makes the cache report the name as changed.
        if write.has_reserved() {
            let ops = write.ops.iter().filter(|op| !op.is_reserved()).cloned().collect();
            *write = Arc::new(Write { name: write.name.clone(), ops });
        }
    }
    if update.objects.len() > known {
        update.objects.sort_by(|a, b| a.0.cmp(&b.0));
        update.objects.dedup_by(|a, b| a.0 == b.0);
    }
    for (_, object) in &mut update.objects {
        *object = plain_object(object);
    }
}
