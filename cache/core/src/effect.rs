//! Operations as applications know them, for reporting what was changed or rolled back.

use crate::reserved::{self, Key};
use crate::{Blob, Op, Table};

/// The effect of an operation. Values are canonical JSON.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum Effect<'a> {
    /// Adds to the counter.
    Count(i64),
    /// Raises the maximum.
    Raise(i64),
    /// Sets the register.
    Assign(&'a str),
    /// Adds a member to the set, or removes it.
    Member { member: &'a str, is_added: bool },
    /// Puts a value under a key of the map, or removes the key.
    Entry { key: &'a str, value: Option<&'a str> },
    /// Inserts a list item.
    Insert { id: &'a str, value: &'a str },
    /// Moves a list item.
    Move { id: &'a str },
    /// Replaces a list item's value.
    Update { id: &'a str, value: &'a str },
    /// Removes a list item.
    Remove { id: &'a str },
    /// Applies a Yjs update to the text.
    Edit(&'a Blob),
    /// Deletes everything under the name.
    Delete,
}

impl<'a> Effect<'a> {
    fn of(op: &'a Op) -> Option<Self> {
        let (table, key, value) = match op {
            Op::Count(by) => return Some(Self::Count(*by)),
            Op::Raise(to) => return Some(Self::Raise(*to)),
            Op::Assign(value) => return Some(if value.is_empty() { Self::Delete } else { Self::Assign(value) }),
            Op::Edit(update) => return Some(Self::Edit(update)),
            Op::Put { table, key, value, .. } => (*table, &**key, value.as_deref()),
        };
        let id = reserved::item_key(table, key).and_then(|key| key.strip_prefix(reserved::ITEM)).unwrap_or_default();
        Some(match (Key::of(table, key), value) {
            (Key::Plain, _) if table == Table::Map => Self::Entry { key, value },
            (Key::Plain, _) => Self::Member { member: key, is_added: value.is_some() },
            (Key::Item, Some(placed)) => Self::Insert { id, value: placed.split_once(' ')?.1 },
            (Key::Item, None) => Self::Remove { id },
            (Key::ItemPosition, Some(_)) => Self::Move { id },
            (Key::ItemValue, Some(value)) => Self::Update { id, value },
            (Key::Marker, Some(value)) if key == reserved::MAX_RAISED => Self::Raise(value.parse().ok()?),
            (Key::Marker | Key::Delete, _) => Self::Delete,
            _ => return None,
        })
    }
}

impl crate::Write {
    /// The effects of this write. A deletion comes first, since it replaces the transaction's earlier operations.
    #[must_use]
    pub fn effects(&self) -> Vec<Effect<'_>> {
        let mut effects = Vec::new();
        // A deletion's first edit is its own, not the application's. That of an empty name has none.
        let mut skips_edit =
            self.ops.iter().any(Op::deletes_text) && self.edits().next().is_some_and(Blob::only_deletes);
        for effect in self.ops.iter().filter_map(Effect::of) {
            match effect {
                Effect::Delete if matches!(effects.first(), Some(Effect::Delete)) => {}
                Effect::Delete => effects.insert(0, effect),
                Effect::Edit(_) if skips_edit => skips_edit = false,
                _ => effects.push(effect),
            }
        }
        effects
    }
}

/// A part of an object that may have changed.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum ChangedKey {
    /// A member of the set, as canonical JSON.
    Member(std::sync::Arc<str>),
    /// A key of the map.
    Key(std::sync::Arc<str>),
    /// The id of a list item.
    Item(std::sync::Arc<str>),
}

impl ChangedKey {
    pub(crate) fn of(table: Table, key: &std::sync::Arc<str>) -> Option<Self> {
        match Key::of(table, key) {
            Key::Plain if table == Table::Map => Some(Self::Key(key.clone())),
            Key::Plain => Some(Self::Member(key.clone())),
            _ => Some(Self::Item(reserved::item_key(table, key)?.strip_prefix(reserved::ITEM)?.into())),
        }
    }
}
