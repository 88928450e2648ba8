//! Lists and deletions are puts to the set under keys that begin with `~`. No JSON text does, so these keys never
//! collide with members, and they sort after all of them.
//!
//! | key | value | meaning |
//! |---|---|---|
//! | `~c` | integer | the counter's sum when it was deleted; subtracted on reading |
//! | `~x` | integer | the maximum when it was deleted; values up to it are hidden |
//! | `~m` | integer | a value up to `~x` to which the maximum was raised after its deletion |
//! | `~t` | integer | the sum of the text's Yjs clocks when it was deleted; also left by deleting an empty name |
//! | `~d` + times | none | not stored: removes all members, entries and items with certain stamps |
//! | `~l` + id | position, space, JSON | a list item as it was inserted |
//! | `~l` + id + `.p` | position | where the item was moved |
//! | `~l` + id + `.v` | JSON | the item's new value |
//!
//! A deleted register has the empty value.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::{Op, RunId, Stamp, Table, Write};

pub(crate) const PREFIX: &str = "~";
pub(crate) const COUNTER_OFFSET: &str = "~c";
pub(crate) const MAX_FLOOR: &str = "~x";
pub(crate) const MAX_RAISED: &str = "~m";
pub(crate) const TEXT_CLOCKS: &str = "~t";
pub(crate) const ITEM: &str = "~l";
pub(crate) const POSITION: &str = ".p";
pub(crate) const VALUE: &str = ".v";
const DELETE: &str = "~d";

/// The meaning of a put's key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Key {
    /// A member of the set, or a key of the map.
    Plain,
    Marker,
    Delete,
    Item,
    ItemPosition,
    ItemValue,
    Unknown,
}

impl Key {
    pub(crate) fn of(table: Table, key: &str) -> Self {
        if table == Table::Map || !key.starts_with(PREFIX) {
            return Self::Plain;
        }
        if let Some(item) = key.strip_prefix(ITEM) {
            return match item.trim_start_matches(|letter: char| letter.is_ascii_alphanumeric()) {
                "" => Self::Item,
                POSITION => Self::ItemPosition,
                VALUE => Self::ItemValue,
                _ => Self::Unknown,
            };
        }
        match key {
            COUNTER_OFFSET | MAX_FLOOR | MAX_RAISED | TEXT_CLOCKS => Self::Marker,
            _ if key.starts_with(DELETE) => Self::Delete,
            _ => Self::Unknown,
        }
    }
}

/// The key of the list item that a key belongs to.
pub(crate) fn item_key(table: Table, key: &str) -> Option<&str> {
    match Key::of(table, key) {
        Key::Item => Some(key),
        Key::ItemPosition | Key::ItemValue => key.get(..key.len() - POSITION.len()),
        _ => None,
    }
}

pub(crate) fn join(first: &str, second: &str) -> Arc<str> {
    let mut text = String::from(first);
    text.push_str(second);
    text.into()
}

impl Op {
    /// Whether this operation belongs to a list or a deletion.
    pub(crate) fn is_reserved(&self) -> bool {
        match self {
            Self::Assign(value) => value.is_empty(),
            Self::Put { table, key, .. } => Key::of(*table, key) != Key::Plain,
            _ => false,
        }
    }

    /// Whether this is the part of a deletion that removes members, entries and list items.
    pub(crate) fn deletes_puts(&self) -> bool {
        matches!(self, Self::Put { table: Table::Set, key, .. } if key.starts_with(DELETE))
    }

    /// Whether this is the part of a deletion that marks the text as deleted.
    pub(crate) fn deletes_text(&self) -> bool {
        matches!(self, Self::Put { table: Table::Set, key, value: Some(_), .. } if &**key == TEXT_CLOCKS)
    }
}

impl Write {
    pub(crate) fn has_reserved(&self) -> bool {
        self.ops.iter().any(Op::is_reserved)
    }
}

/// The operation that removes all puts with these stamps. `seen` has the first stamp of each run, and the key the
/// distances to its later ones, so that a transaction takes about one byte.
///
/// A distance is written in digits of five bits, the lowest first: from `P` where more follow, and from `0` for the
/// last. A comma ends a run.
pub(crate) fn deletion(stamps: &BTreeSet<Stamp>) -> Op {
    let mut runs: BTreeMap<RunId, u64> = BTreeMap::new();
    let mut encoded: Vec<(u64, String)> = Vec::new();
    let mut seen = Vec::new();
    for stamp in stamps {
        let index = *runs.entry(stamp.run).or_insert(seen.len() as u64) as usize;
        let Some((last, digits)) = encoded.get_mut(index) else {
            seen.push(*stamp);
            encoded.push((stamp.time, String::new()));
            continue;
        };
        let mut distance = stamp.time - std::mem::replace(last, stamp.time);
        while distance >= 32 {
            digits.push(char::from(b'P' + (distance % 32) as u8));
            distance /= 32;
        }
        digits.push(char::from(b'0' + distance as u8));
    }
    let mut key = String::from(DELETE);
    for (_, digits) in encoded {
        key.push_str(&digits);
        key.push(',');
    }
    Op::Put { table: Table::Set, key: key.into(), seen, value: None }
}

/// The stamps of a [`deletion`]; `None` for any other operation.
pub(crate) fn deleted_stamps(op: &Op) -> Option<BTreeSet<Stamp>> {
    let Op::Put { table: Table::Set, key, seen, .. } = op else { return None };
    let mut digits = key.strip_prefix(DELETE)?.bytes();
    let mut stamps = BTreeSet::new();
    for mut stamp in seen.iter().copied() {
        stamps.insert(stamp);
        let mut shift = 0;
        loop {
            let digit = match digits.next()? {
                b',' => break,
                digit @ b'0'..b'p' => digit - b'0',
                _ => return None,
            };
            stamp.time = stamp.time.checked_add(u64::from(digit % 32).checked_shl(shift)?)?;
            shift += 5;
            if digit < 32 {
                stamps.insert(stamp);
                shift = 0;
            }
        }
    }
    digits.next().is_none().then_some(stamps)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deletion_names_exactly_its_stamps() {
        let times = [0, 1, 32, 33, 1057, 1 << 40, u64::MAX];
        let stamps = times.into_iter().flat_map(|time| (0..=time % 3).map(move |run| (time, run as u8)));
        let stamps: BTreeSet<Stamp> = stamps.map(|(time, run)| Stamp { time, run: RunId([run; 12]) }).collect();
        assert_eq!(deleted_stamps(&deletion(&stamps)), Some(stamps));
    }
}
