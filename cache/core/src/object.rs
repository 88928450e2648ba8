//! The data types: operation-based CRDTs without tombstones. Operations commute if they are concurrent, and each is
//! applied once, after all that it saw.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use flexlog_planted::planted_bug;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::ids::hash;
use crate::limits::{MAX_OBJECT_BYTES, MAX_TXN_BYTES};
use crate::reserved::{self, Key};
use crate::{Name, Stamp};

/// JSON in its canonical form (RFC 8785), so that equal values are equal texts.
pub type Json = Arc<str>;

/// The overhead of an operation or an entry, and of an object.
pub(crate) const ENTRY_BYTES: usize = 48;
const OBJECT_BYTES: usize = 160;
/// A text is merged once it has this many updates or bytes, and has doubled since the last time.
const UPDATES_TO_COMPACT: usize = 64;
const BYTES_TO_COMPACT: usize = 1 << 20;

/// Shared bytes: a Yjs update in its first encoding.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Blob(pub Arc<[u8]>);

impl Blob {
    /// An update begins with the number of clients that it has insertions of.
    pub(crate) fn only_deletes(&self) -> bool {
        self.0.first() == Some(&0)
    }
}

impl Serialize for Blob {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for Blob {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        <&[u8]>::deserialize(deserializer).map(|bytes| Self(bytes.into()))
    }
}

/// The two types that have keys. A set is a map from its members to nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Table {
    /// Keys are [`Json`], and values are empty.
    Set,
    /// Keys are any text, and values are [`Json`].
    Map,
}

/// An operation on one of the types under a name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    /// Adds to the counter, which wraps.
    Count(i64),
    /// Raises the maximum.
    Raise(i64),
    /// Sets the register.
    Assign(Json),
    /// Changes one key of the set or the map.
    Put {
        /// The table.
        table: Table,
        /// The key.
        key: Arc<str>,
        /// The stamps of the puts that it saw and replaces.
        seen: Vec<Stamp>,
        /// The new value; `None` for a removal.
        value: Option<Json>,
    },
    /// Edits the text.
    Edit(Blob),
}

impl Op {
    pub(crate) fn size(&self) -> usize {
        ENTRY_BYTES
            + match self {
                Self::Count(_) | Self::Raise(_) => 0,
                Self::Assign(value) => value.len(),
                Self::Put { key, seen, value, .. } => {
                    key.len() + 24 * seen.len() + value.as_deref().map_or(0, str::len)
                }
                Self::Edit(update) => update.0.len(),
            }
    }
}

/// A transaction's operations on one name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Write {
    /// The name.
    pub name: Name,
    /// At most one for each type and key, except for edits.
    pub ops: Vec<Op>,
}

/// A transaction's writes, sorted by name.
pub type Writes = Arc<[Arc<Write>]>;

impl Write {
    /// The size in bytes that limits apply to; at least its encoded size.
    #[must_use]
    pub fn size(&self) -> usize {
        8 + self.name.as_str().len() + self.ops.iter().map(Op::size).sum::<usize>()
    }

    /// Its updates of the text.
    pub fn edits(&self) -> impl Iterator<Item = &Blob> {
        self.ops.iter().filter_map(|op| if let Op::Edit(update) = op { Some(update) } else { None })
    }
}

/// A put to a set or a map.
pub(crate) type Slot = (Table, Arc<str>, Stamp);

/// Everything under one name: a counter, a maximum, a register, a set, a map and a text, each of which may be empty.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Object {
    pub(crate) counter: i64,
    pub(crate) max: Option<i64>,
    pub(crate) register: Option<(Stamp, Json)>,
    /// The puts that were not replaced. Concurrent losers stay, since the winner may be removed.
    pub(crate) puts: BTreeMap<Slot, Json>,
    pub(crate) text: VecDeque<Blob>,
    /// The sum of the hashes of `puts` and of all edits ever: it depends neither on their order nor on compaction.
    digest: u64,
    put_bytes: usize,
    text_bytes: usize,
    /// `text_bytes` after the last compaction.
    compacted_bytes: usize,
}

/// The inputs of an object's hash.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Fingerprint {
    pub(crate) counter: i64,
    pub(crate) max: Option<i64>,
    pub(crate) register: Option<Stamp>,
    pub(crate) digest: u64,
}

impl Fingerprint {
    pub(crate) fn hash(&self, name: &Name) -> u64 {
        hash(&(name, self.counter, self.max, self.register, self.digest))
    }
}

impl Object {
    /// Applies an operation of the transaction with this stamp.
    pub fn apply(&mut self, stamp: Stamp, op: &Op) {
        let removed_items = self.apply_keeping_orphans(stamp, op);
        let item = if let Op::Put { table, key, .. } = op { reserved::item_key(*table, key) } else { None };
        // An item's id is never used again, so once it is removed, concurrent moves and updates can be dropped.
        for item in removed_items.into_iter().chain(item.map(Arc::from)) {
            if self.puts_to(Table::Set, &item).next().is_none() {
                for part in [reserved::POSITION, reserved::VALUE] {
                    let key = reserved::join(&item, part);
                    let orphans: Vec<Slot> = self.puts_to(Table::Set, &key).map(|(slot, _)| slot.clone()).collect();
                    orphans.iter().for_each(|slot| self.remove(slot));
                }
            }
        }
    }

    /// Applies an operation, but keeps the moves and updates of list items that this object lacks, as a patch must.
    /// Returns the keys of the items that a deletion has removed.
    pub(crate) fn apply_keeping_orphans(&mut self, stamp: Stamp, op: &Op) -> Vec<Arc<str>> {
        let mut removed_items = Vec::new();
        if let Some(stamps) = reserved::deleted_stamps(op) {
            let deleted: Vec<Slot> = self.puts.keys().filter(|slot| stamps.contains(&slot.2)).cloned().collect();
            for slot in deleted {
                match Key::of(slot.0, &slot.1) {
                    Key::Marker => continue,
                    Key::Item => removed_items.push(slot.1.clone()),
                    _ => {}
                }
                self.remove(&slot);
            }
        } else {
            self.apply_plain(stamp, op);
        }
        removed_items
    }

    fn apply_plain(&mut self, stamp: Stamp, op: &Op) {
        match op {
            Op::Count(by) => {
                planted_bug!(Saturate => return self.counter = self.counter.saturating_add(*by));
                self.counter = self.counter.wrapping_add(*by);
            }
            Op::Raise(to) => self.max = self.max.max(Some(*to)),
            Op::Assign(value) => {
                if self.register.as_ref().is_none_or(|(shown, _)| *shown <= stamp) {
                    self.register = Some((stamp, value.clone()));
                }
            }
            Op::Put { table, key, seen, value } => {
                seen.iter().for_each(|seen| self.remove(&(*table, key.clone(), *seen)));
                if let Some(value) = value {
                    self.insert((*table, key.clone(), stamp), value);
                }
                planted_bug!(MapKeepsWinner => if *table == Table::Map {
                    let hidden: Vec<Slot> = self.puts_to(*table, key).map(|(slot, _)| slot.clone()).collect();
                    hidden.iter().rev().skip(1).for_each(|slot| self.remove(slot));
                });
            }
            Op::Edit(update) => {
                self.digest = self.digest.wrapping_add(hash(&stamp));
                self.text_bytes = self.text_bytes.saturating_add(ENTRY_BYTES + update.0.len());
                self.text.push_back(update.clone());
            }
        }
    }

    /// Removes from a patch what would count twice once the stable object has the same operation.
    pub(crate) fn withdraw(&mut self, stamp: Stamp, op: &Op) {
        match op {
            Op::Count(by) => self.counter = self.counter.wrapping_sub(*by),
            Op::Raise(_) | Op::Assign(_) => {}
            Op::Put { table, key, .. } => self.remove(&(*table, key.clone(), stamp)),
            Op::Edit(update) => {
                if let Some(at) = self.text.iter().position(|other| Arc::ptr_eq(&other.0, &update.0)) {
                    self.text.remove(at);
                    self.text_bytes = self.text_bytes.saturating_sub(ENTRY_BYTES + update.0.len());
                }
            }
        }
    }

    fn insert(&mut self, slot: Slot, value: &Json) {
        let digest = hash(&slot);
        let key_bytes = ENTRY_BYTES + slot.1.len();
        self.put_bytes = self.put_bytes.saturating_add(key_bytes + value.len());
        match self.puts.insert(slot, value.clone()) {
            Some(old) => self.put_bytes = self.put_bytes.saturating_sub(key_bytes + old.len()),
            None => self.digest = self.digest.wrapping_add(digest),
        }
    }

    pub(crate) fn remove(&mut self, slot: &Slot) {
        if let Some(value) = self.puts.remove(slot) {
            self.digest = self.digest.wrapping_sub(hash(slot));
            self.put_bytes = self.put_bytes.saturating_sub(ENTRY_BYTES + slot.1.len() + value.len());
        }
    }

    /// The puts to a table, by key and stamp.
    pub fn puts_in(&self, table: Table) -> impl Iterator<Item = (&(Table, Arc<str>, Stamp), &Json)> {
        self.puts.range((table, Arc::default(), Stamp::MIN)..).take_while(move |(slot, _)| slot.0 == table)
    }

    pub(crate) fn puts_to(&self, table: Table, key: &Arc<str>) -> impl Iterator<Item = (&Slot, &Json)> {
        self.puts
            .range((table, key.clone(), Stamp::MIN)..)
            .take_while(move |(slot, _)| slot.0 == table && slot.1 == *key)
    }

    /// Whether it has any put to the set. Most objects have none, and this is cheaper than a search.
    fn has_set(&self) -> bool {
        self.puts.first_key_value().is_some_and(|(slot, _)| slot.0 == Table::Set)
    }

    /// The puts to the set from a key on.
    pub(crate) fn puts_from(&self, key: &str) -> impl Iterator<Item = (&Slot, &Json)> + use<'_> {
        let puts = self.has_set().then(|| self.puts.range((Table::Set, Arc::from(key), Stamp::MIN)..));
        puts.into_iter().flatten().take_while(|(slot, _)| slot.0 == Table::Set)
    }

    /// The stamps of the newest deletions of its text.
    pub(crate) fn text_deletions(&self) -> impl Iterator<Item = Stamp> {
        let markers = self.puts_from(reserved::TEXT_CLOCKS).take_while(|(slot, _)| &*slot.1 == reserved::TEXT_CLOCKS);
        markers.map(|(slot, _)| slot.2)
    }

    /// Whether it has markers of a deletion.
    pub(crate) fn has_markers(&self) -> bool {
        // List items sort between the counter's marker and the others.
        let is_marker =
            |from| self.puts_from(from).next().is_some_and(|(slot, _)| Key::of(slot.0, &slot.1) == Key::Marker);
        self.register.as_ref().is_some_and(|(_, value)| value.is_empty())
            || self.has_set() && (is_marker(reserved::COUNTER_OFFSET) || is_marker(reserved::MAX_RAISED))
    }

    /// Whether it has a list or markers of a deletion, which need the extended format.
    pub(crate) fn has_reserved(&self) -> bool {
        self.register.as_ref().is_some_and(|(_, value)| value.is_empty())
            || self.has_set() && self.puts_from(reserved::PREFIX).next().is_some()
    }

    pub(crate) fn fingerprint(&self) -> Fingerprint {
        let register = self.register.as_ref().map(|(stamp, _)| *stamp);
        Fingerprint { counter: self.counter, max: self.max, register, digest: self.digest }
    }

    /// Whether the text has updates that no merge has been tried on.
    pub(crate) fn has_unmerged_text(&self) -> bool {
        self.text_bytes > self.compacted_bytes
    }

    /// The updates that make up the text.
    pub fn updates(&self) -> impl Iterator<Item = &Blob> {
        self.text.iter()
    }

    /// Whether it equals an object that was never written. Such an object is not stored.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.counter == 0
            && self.max.is_none()
            && self.register.is_none()
            && self.puts.is_empty()
            && self.text.is_empty()
    }

    /// The size in bytes that limits apply to.
    #[must_use]
    pub fn size(&self) -> usize {
        let register = self.register.as_ref().map_or(0, |(_, value)| value.len());
        (OBJECT_BYTES + register).saturating_add(self.put_bytes).saturating_add(self.text_bytes)
    }

    /// A hash of the name and the contents, computed in constant time.
    #[must_use]
    pub fn hash(&self, name: &Name) -> u64 {
        self.fingerprint().hash(name)
    }

    /// Whether the text is worth compacting.
    #[must_use]
    pub fn wants_compaction(&self) -> bool {
        // A full text cannot double, and regains space only when its deletions are merged.
        let is_full = self.size().saturating_add(MAX_TXN_BYTES) > MAX_OBJECT_BYTES;
        let is_large = self.text.len() >= UPDATES_TO_COMPACT || self.text_bytes >= BYTES_TO_COMPACT;
        let has_doubled = self.text_bytes / 2 >= self.compacted_bytes;
        let has_deletion = is_full && self.text.back().is_some_and(Blob::only_deletes);
        self.text.len() > 1 && self.has_unmerged_text() && (is_large && has_doubled || has_deletion)
    }

    /// Replaces the text's first `count` updates with their merge. Without one, no merge is due until it has doubled.
    pub fn compact(&mut self, count: usize, merged: Option<Blob>) {
        let mut merged_count = count;
        if let Some(merged) = merged.filter(|_| count <= self.text.len()) {
            merged_count = 1;
            self.text.drain(..count);
            self.text.push_front(merged);
            self.text_bytes = self.text.iter().map(|update| ENTRY_BYTES + update.0.len()).sum();
        }
        self.compacted_bytes = self.text.iter().take(merged_count).map(|update| ENTRY_BYTES + update.0.len()).sum();
    }
}
