//! A compact map for many tags.
//!
//! A shard knows hundreds of thousands of mostly short tags, and an ordinary map of [`Tag`]s needs ten times their
//! size. Here their bytes are stored contiguously, and each tag adds 8 bytes for its location, about 8 for the hash
//! table, and its value.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher};

use crate::record::Tag;

/// Identifies a tag within one map, until the tag is removed.
pub type TagId = u32;

/// A map from tags to values that needs little more memory than the tags' bytes.
#[derive(Debug, Clone)]
pub struct TagMap<V> {
    /// The slots, indexed by tag id.
    slots: Chunks<Slot<V>>,
    /// Unused ids.
    free: Vec<TagId>,
    /// A hash table with linear probing, whose length is a power of two. Each entry is an id plus 1, or 0 if empty.
    table: Vec<u32>,
    /// The table before it last grew. It is not updated, and finds the ids below `unmoved` until they are in `table`.
    /// Moving all at once would stall the caller.
    old_table: Vec<u32>,
    unmoved: TagId,
    bytes: Chunks<u8>,
    /// The offsets of free ranges in `bytes`, by length.
    spare: BTreeMap<u8, Vec<u64>>,
}

#[derive(Debug, Clone)]
struct Slot<V> {
    /// The offset of the tag's bytes, with their length in the lowest 8 bits. [`FREE`] in an unused slot.
    place: u64,
    value: V,
}

const FREE: u64 = u64::MAX;
/// The number of ids that each insertion moves to a grown table.
const MOVES_PER_INSERT: TagId = 4;

impl<V> Default for TagMap<V> {
    fn default() -> Self {
        let (slots, bytes) = (Chunks::default(), Chunks::default());
        Self {
            slots,
            free: Vec::new(),
            table: Vec::new(),
            old_table: Vec::new(),
            unmoved: 0,
            bytes,
            spare: BTreeMap::new(),
        }
    }
}

fn hash(tag: &[u8]) -> usize {
    let mut hasher = DefaultHasher::new();
    hasher.write(tag);
    hasher.finish() as usize
}

/// A list that grows in chunks, since reallocating one large vector fragments the heap.
#[derive(Debug, Clone)]
struct Chunks<T>(Vec<Vec<T>>);

impl<T> Default for Chunks<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T> Chunks<T> {
    /// The number of items in a chunk of 64 KiB.
    const LEN: usize = (64 << 10) / size_of::<T>();

    fn get(&self, at: usize) -> Option<&T> {
        self.0.get(at / Self::LEN)?.get(at % Self::LEN)
    }

    fn get_mut(&mut self, at: usize) -> Option<&mut T> {
        self.0.get_mut(at / Self::LEN)?.get_mut(at % Self::LEN)
    }

    /// Appends `items` contiguously, and returns the index of the first. They must fit into one chunk.
    fn extend(&mut self, items: impl ExactSizeIterator<Item = T>) -> usize {
        if self.0.last().is_none_or(|last| last.len() + items.len() > Self::LEN) {
            // The first chunk starts small, since many maps have only a few tags.
            self.0.push(if self.0.is_empty() { Vec::new() } else { Vec::with_capacity(Self::LEN) });
        }
        let first = (self.0.len() - 1) * Self::LEN;
        let Some(last) = self.0.last_mut() else { return first };
        let at = first + last.len();
        last.extend(items);
        at
    }

    fn iter(&self) -> impl Iterator<Item = &T> {
        self.0.iter().flatten()
    }

    fn memory(&self) -> usize {
        // All later chunks are allocated whole.
        self.0.first().map_or(0, |first| first.capacity() + (self.0.len() - 1) * Self::LEN) * size_of::<T>()
    }
}

impl<V: Default> TagMap<V> {
    /// The number of tags.
    #[must_use]
    pub fn len(&self) -> usize {
        self.slots_len() - self.free.len()
    }

    fn slots_len(&self) -> usize {
        self.slots.0.last().map_or(0, |last| (self.slots.0.len() - 1) * Chunks::<Slot<V>>::LEN + last.len())
    }

    /// Whether the map has no tags.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn slot(&self, id: TagId) -> Option<&Slot<V>> {
        self.slots.get(id as usize).filter(|slot| slot.place != FREE)
    }

    /// The bytes of the tag with this id, without a copy; empty if there is none.
    #[must_use]
    pub fn bytes_of(&self, id: TagId) -> &[u8] {
        let place = self.slot(id).map_or(0, |slot| slot.place);
        let (at, len) = ((place >> 8) as usize, (place & 0xff) as usize);
        let chunk = self.bytes.0.get(at / Chunks::<u8>::LEN);
        chunk.and_then(|chunk| chunk.get(at % Chunks::<u8>::LEN..)?.get(..len)).unwrap_or_default()
    }

    /// Returns the table index at which a tag is or would be, and its id if it is present.
    fn seek(&self, table: &[u32], tag: &[u8]) -> (usize, Option<TagId>) {
        let Some(mask) = table.len().checked_sub(1) else { return (0, None) };
        let mut at = hash(tag) & mask;
        while let Some(id) = table[at].checked_sub(1) {
            if self.bytes_of(id) == tag && self.slot(id).is_some() {
                return (at, Some(id));
            }
            at = (at + 1) & mask;
        }
        (at, None)
    }

    /// Returns the id of `tag`, if it is present.
    #[must_use]
    pub fn find(&self, tag: &Tag) -> Option<TagId> {
        self.seek(&self.table, tag.as_bytes()).1.or_else(|| self.seek(&self.old_table, tag.as_bytes()).1)
    }

    /// Returns the value of the tag with this id.
    #[must_use]
    pub fn get(&self, id: TagId) -> Option<&V> {
        self.slot(id).map(|slot| &slot.value)
    }

    /// Like [`TagMap::get`], but mutable.
    pub fn get_mut(&mut self, id: TagId) -> Option<&mut V> {
        self.slots.get_mut(id as usize).filter(|slot| slot.place != FREE).map(|slot| &mut slot.value)
    }

    /// Returns the tag with this id.
    #[must_use]
    pub fn tag(&self, id: TagId) -> Option<Tag> {
        self.get(id).and_then(|_| Tag::new(self.bytes_of(id).to_vec()).ok())
    }

    /// Sets the value of `tag`, and returns the tag's id.
    pub fn insert(&mut self, tag: &Tag, value: V) -> TagId {
        if (self.len() + 1) * 4 > self.table.len() * 3 {
            self.grow();
        }
        self.move_some();
        let (at, found) = self.seek(&self.table, tag.as_bytes());
        let found = found.or_else(|| self.seek(&self.old_table, tag.as_bytes()).1);
        let id = found.unwrap_or_else(|| {
            let place = self.store(tag.as_bytes());
            let id = match self.free.pop() {
                Some(id) => id,
                None => self.slots.extend(std::iter::once(Slot { place, value: V::default() })) as TagId,
            };
            if let Some(slot) = self.slots.get_mut(id as usize) {
                slot.place = place;
            }
            self.table[at] = id + 1;
            id
        });
        if let Some(stored) = self.get_mut(id) {
            *stored = value;
        }
        id
    }

    fn store(&mut self, tag: &[u8]) -> u64 {
        // A tag has 64 bytes at the most.
        let len = tag.len() as u8;
        let at = match self.spare.get_mut(&len).and_then(Vec::pop) {
            Some(at) => {
                for (at, byte) in (at as usize..).zip(tag) {
                    if let Some(stored) = self.bytes.get_mut(at) {
                        *stored = *byte;
                    }
                }
                at
            }
            None => self.bytes.extend(tag.iter().copied()) as u64,
        };
        at << 8 | u64::from(len)
    }

    fn grow(&mut self) {
        let len = (self.table.len() * 2).max(4);
        debug_assert_eq!(self.unmoved, 0);
        self.old_table = std::mem::replace(&mut self.table, vec![0; len]);
        self.unmoved = self.slots_len() as TagId;
    }

    fn move_some(&mut self) {
        for _ in 0..self.unmoved.min(MOVES_PER_INSERT) {
            self.unmoved -= 1;
            if self.slot(self.unmoved).is_some() {
                let (at, _) = self.seek(&self.table, self.bytes_of(self.unmoved));
                self.table[at] = self.unmoved + 1;
            }
        }
        if self.unmoved == 0 {
            self.old_table = Vec::new();
        }
    }

    /// Removes the tag with this id, and returns its value.
    pub fn remove(&mut self, id: TagId) -> Option<V> {
        let (mut hole, _) = self.get(id).map(|_| self.seek(&self.table, self.bytes_of(id)))?;
        let mask = self.table.len() - 1;
        self.table[hole] = 0;
        // Shift the following entries back, so that probing still finds them.
        let mut at = (hole + 1) & mask;
        while let Some(next) = self.table[at].checked_sub(1) {
            let home = hash(self.bytes_of(next)) & mask;
            if (at.wrapping_sub(home) & mask) >= (at.wrapping_sub(hole) & mask) {
                self.table[hole] = next + 1;
                self.table[at] = 0;
                hole = at;
            }
            at = (at + 1) & mask;
        }
        let slot = self.slots.get_mut(id as usize)?;
        let (place, value) = (std::mem::replace(&mut slot.place, FREE), std::mem::take(&mut slot.value));
        self.spare.entry(place as u8).or_default().push(place >> 8);
        self.free.push(id);
        if self.is_empty() {
            *self = Self::default();
        }
        Some(value)
    }

    /// Iterates over all ids and values, in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = (TagId, &V)> {
        (0..).zip(self.slots.iter()).filter(|(_, slot)| slot.place != FREE).map(|(id, slot)| (id, &slot.value))
    }

    /// The range that contains the ids of all tags, for scanning the map in steps.
    #[must_use]
    pub fn ids(&self) -> std::ops::Range<TagId> {
        0..self.slots_len() as TagId
    }

    /// Whether the tag with this id starts with `prefix`.
    #[must_use]
    pub fn starts_with(&self, id: TagId, prefix: &str) -> bool {
        self.bytes_of(id).starts_with(prefix.as_bytes())
    }

    /// The approximate memory usage in bytes.
    #[must_use]
    pub fn memory(&self) -> usize {
        let spare: usize = self.spare.values().map(|places| places.capacity() * size_of::<u64>()).sum();
        let ids = (self.free.capacity() + self.table.capacity() + self.old_table.capacity()) * size_of::<u32>();
        self.slots.memory() + self.bytes.memory() + ids + spare
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn tag(name: &str) -> Tag {
        Tag::new(name.to_owned()).unwrap()
    }

    #[test]
    fn overhead_per_tag_is_below_48_bytes() {
        let mut map = TagMap::default();
        for at in 0..200_000_u64 {
            map.insert(&tag(&format!("order-{at:07}")), at);
        }
        let each = map.memory() / map.len();
        assert!(each < 13 + 48, "{each} bytes for each tag");
        for at in 0..200_000 {
            let id = map.find(&tag(&format!("order-{at:07}"))).unwrap();
            assert_eq!(map.remove(id), Some(at));
        }
        assert_eq!((map.len(), map.memory()), (0, 0));
    }

    #[test]
    fn an_insertion_moves_few_tags_to_a_grown_table() {
        for count in [3 << 8, 3 << 12] {
            let mut map = TagMap::default();
            for at in 0..=count {
                map.insert(&tag(&at.to_string()), ());
            }
            assert_eq!(map.table.iter().filter(|id| **id != 0).count(), 1 + MOVES_PER_INSERT as usize);
            assert!((0..=count).all(|at| map.find(&tag(&at.to_string())) == Some(at)));
        }
    }

    proptest! {
        #[test]
        fn behaves_like_a_btree_map(steps in proptest::collection::vec((0..3, "[ab]{0,5}", 0..100), 0..400)) {
            let (mut map, mut model) = (TagMap::default(), BTreeMap::new());
            for (operation, name, value) in steps {
                let name = tag(&name);
                if operation == 0 {
                    let removed = map.find(&name).and_then(|id| map.remove(id));
                    prop_assert_eq!(removed, model.remove(&name));
                } else {
                    let id = map.insert(&name, value);
                    prop_assert_eq!(map.tag(id), Some(name.clone()));
                    model.insert(name, value);
                }
                prop_assert_eq!(map.len(), model.len());
            }
            for (name, value) in &model {
                prop_assert_eq!(map.find(name).and_then(|id| map.get(id)), Some(value));
            }
            let all: BTreeMap<Tag, i32> = map.iter().map(|(id, value)| (map.tag(id).unwrap(), *value)).collect();
            prop_assert_eq!(all, model);
        }
    }
}
