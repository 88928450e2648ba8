//! A sorted map from byte strings to numbers: a copy-on-write B+ tree with packed keys.
//!
//! No operation takes more than logarithmic time, so a table of millions of tags never stalls the engine: it grows by
//! one node at a time, and a clone shares all nodes. An entry takes its key's length and about 20 bytes.

use std::cmp::Ordering;
use std::sync::Arc;

use flexlog_protocol::SeqNum;

/// The most entries of a node.
const MAX_ENTRIES: usize = 64;
/// The most entries by which a node's allocations grow. Doubling would waste a third of the memory.
const GROWTH_ENTRIES: usize = 8;

/// A leaf, or an inner node with one entry for each child: a lower bound of its keys, which is ignored for the first
/// child, and its lowest value. No node is empty.
#[derive(Clone, Debug, Default)]
struct Node {
    keys: Vec<u8>,
    /// The offset in `keys` at which each key ends.
    ends: Vec<u16>,
    values: Vec<SeqNum>,
    children: Vec<Arc<Node>>,
}

impl Node {
    fn len(&self) -> usize {
        self.ends.len()
    }

    fn is_leaf(&self) -> bool {
        self.children.is_empty()
    }

    fn start(&self, at: usize) -> usize {
        if at == 0 { 0 } else { usize::from(self.ends[at - 1]) }
    }

    fn key(&self, at: usize) -> &[u8] {
        &self.keys[self.start(at)..usize::from(self.ends[at])]
    }

    fn lowest(&self) -> SeqNum {
        self.values.iter().copied().min().unwrap_or(SeqNum::MAX)
    }

    /// The index of `key`, or the one at which it would be inserted.
    fn search(&self, key: &[u8]) -> Result<usize, usize> {
        let (mut low, mut high) = (usize::from(!self.is_leaf()), self.len());
        while low < high {
            let middle = low.midpoint(high);
            match self.key(middle).cmp(key) {
                Ordering::Less => low = middle + 1,
                Ordering::Equal => return Ok(middle),
                Ordering::Greater => high = middle,
            }
        }
        Err(low)
    }

    fn child_for(&self, key: &[u8]) -> usize {
        self.search(key).unwrap_or_else(|next| next - 1)
    }

    fn insert_entry(&mut self, at: usize, key: &[u8], value: SeqNum) {
        let growth = self.len().clamp(1, GROWTH_ENTRIES);
        if self.len() == self.values.capacity() {
            self.ends.reserve_exact(growth);
            self.values.reserve_exact(growth);
        }
        let (start, old_len) = (self.start(at), self.keys.len());
        if old_len + key.len() > self.keys.capacity() {
            self.keys.reserve_exact(growth * key.len());
        }
        self.keys.extend_from_slice(key);
        self.keys.copy_within(start..old_len, start + key.len());
        self.keys[start..start + key.len()].copy_from_slice(key);
        self.ends.insert(at, start as u16);
        for end in &mut self.ends[at..] {
            *end += key.len() as u16;
        }
        self.values.insert(at, value);
    }

    fn remove_entry(&mut self, at: usize) -> SeqNum {
        let (start, len) = (self.start(at), self.key(at).len());
        self.keys.drain(start..start + len);
        self.ends.remove(at);
        for end in &mut self.ends[at..] {
            *end -= len as u16;
        }
        let value = self.values.remove(at);
        if self.values.capacity() > self.len() + GROWTH_ENTRIES {
            self.shrink();
        }
        value
    }

    fn shrink(&mut self) {
        self.keys.shrink_to_fit();
        self.ends.shrink_to_fit();
        self.values.shrink_to_fit();
    }

    fn remove_child(&mut self, at: usize) -> Arc<Self> {
        self.remove_entry(at);
        self.children.remove(at)
    }

    fn split_child(&mut self, at: usize) {
        let left = Arc::make_mut(&mut self.children[at]);
        let half = left.len() / 2;
        let start = left.start(half);
        let right = Self {
            keys: left.keys.split_off(start),
            ends: left.ends.drain(half..).map(|end| end - start as u16).collect(),
            values: left.values.split_off(half),
            children: left.children.split_off(half.min(left.children.len())),
        };
        left.shrink();
        let mut bound = right.key(0);
        if right.is_leaf() {
            // Short bounds keep the inner nodes in the processor's cache.
            let common = left.key(half - 1).iter().zip(bound).take_while(|(a, b)| a == b).count();
            bound = &bound[..=common];
        }
        self.values[at] = left.lowest();
        self.insert_entry(at + 1, bound, right.lowest());
        self.children.insert(at + 1, Arc::new(right));
    }

    /// Merges the child at `at` into the one before it, if both exist and are small.
    fn merge_if_small(&mut self, at: usize) {
        if at == 0 || at >= self.len() || self.children[at - 1].len() + self.children[at].len() > MAX_ENTRIES * 3 / 4 {
            return;
        }
        let bound = self.key(at).to_vec();
        let right = self.remove_child(at);
        let left = Arc::make_mut(&mut self.children[at - 1]);
        for (nth, value) in right.values.iter().enumerate() {
            let key = if nth == 0 && !right.is_leaf() { &bound } else { right.key(nth) };
            left.insert_entry(left.len(), key, *value);
        }
        left.children.extend_from_slice(&right.children);
        self.values[at - 1] = left.lowest();
    }

    /// See [`Table::put`]. The caller splits this node if it is too large, and removes it if it is empty.
    fn put(&mut self, key: &[u8], value: Option<SeqNum>) -> Option<SeqNum> {
        if self.is_leaf() {
            match (self.search(key), value) {
                (Ok(at), Some(value)) => return Some(std::mem::replace(&mut self.values[at], value)),
                (Ok(at), None) => return Some(self.remove_entry(at)),
                (Err(at), Some(value)) => self.insert_entry(at, key, value),
                (Err(_), None) => {}
            }
            return None;
        }
        let at = self.child_for(key);
        let child = Arc::make_mut(&mut self.children[at]);
        let previous = child.put(key, value);
        if previous == Some(self.values[at]) || value.is_some_and(|value| value < self.values[at]) {
            self.values[at] = child.lowest();
        }
        if child.len() > MAX_ENTRIES {
            self.split_child(at);
        } else if child.ends.is_empty() {
            self.remove_child(at);
        } else if value.is_none() {
            self.merge_if_small(at + 1);
            self.merge_if_small(at);
        }
        previous
    }

    /// Removes the first leaf below this inner node.
    fn pop_leaf(&mut self) -> Arc<Self> {
        if self.children[0].is_leaf() {
            return self.remove_child(0);
        }
        let child = Arc::make_mut(&mut self.children[0]);
        let leaf = child.pop_leaf();
        self.values[0] = child.lowest();
        if child.ends.is_empty() {
            self.remove_child(0);
        }
        leaf
    }
}

/// A sorted map from keys of up to 1,000 bytes to numbers.
#[derive(Clone, Debug, Default)]
pub(crate) struct Table {
    root: Option<Arc<Node>>,
    len: usize,
    key_bytes: usize,
}

impl Table {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The total length of the keys, with `overhead` more for each.
    pub(crate) fn bytes(&self, overhead: usize) -> usize {
        self.key_bytes + self.len * overhead
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<SeqNum> {
        let mut node = self.root.as_deref()?;
        while !node.is_leaf() {
            node = &node.children[node.child_for(key)];
        }
        Some(node.values[node.search(key).ok()?])
    }

    /// Sets or removes a key's value, and returns the previous one.
    pub(crate) fn put(&mut self, key: &[u8], value: Option<SeqNum>) -> Option<SeqNum> {
        let root = Arc::make_mut(self.root.get_or_insert_default());
        let previous = root.put(key, value);
        if root.len() > MAX_ENTRIES {
            let child = std::mem::take(root);
            root.insert_entry(0, &[], SeqNum::MIN);
            root.children.push(Arc::new(child));
            root.split_child(0);
        } else if root.children.len() == 1 || root.ends.is_empty() {
            self.root = root.children.pop();
        }
        let (added, removed) = (usize::from(value.is_some()), usize::from(previous.is_some()));
        self.len = self.len + added - removed;
        self.key_bytes = self.key_bytes + added * key.len() - removed * key.len();
        previous
    }

    /// Removes up to `count` of the first entries, in whole leaves.
    pub(crate) fn drop_first(&mut self, mut count: usize) {
        if count >= self.len {
            *self = Self::default();
        }
        while count >= MAX_ENTRIES
            && let Some(root) = &mut self.root
        {
            // More than a leaf's entries are left, so the root has children and keeps some.
            let leaf = Arc::make_mut(root).pop_leaf();
            count -= leaf.len();
            self.len -= leaf.len();
            self.key_bytes -= leaf.keys.len();
        }
    }

    /// The entries from the key `from` on whose values are at most `upto`, ascending. Nodes without one are skipped.
    pub(crate) fn scan<'a>(&'a self, from: &[u8], upto: SeqNum) -> Scan<'a> {
        let mut path = Vec::new();
        let mut next = self.root.as_deref();
        while let Some(node) = next.take() {
            if node.is_leaf() {
                path.push((node, node.search(from).unwrap_or_else(|at| at)));
            } else {
                let at = node.child_for(from);
                path.push((node, at + 1));
                next = Some(&node.children[at]);
            }
        }
        Scan { path, upto }
    }

    /// All entries, descending.
    pub(crate) fn descending(&self) -> impl Iterator<Item = (&[u8], SeqNum)> {
        let mut path = Vec::from_iter(self.root.as_deref().map(|root| (root, 0..root.len())));
        std::iter::from_fn(move || {
            loop {
                let &mut (node, ref mut rest) = path.last_mut()?;
                match rest.next_back() {
                    None => _ = path.pop(),
                    Some(at) if node.is_leaf() => return Some((node.key(at), node.values[at])),
                    Some(at) => path.push((&node.children[at], 0..node.children[at].len())),
                }
            }
        })
    }
}

/// See [`Table::scan`].
pub(crate) struct Scan<'a> {
    /// The nodes from the root down, each with the index of its next entry.
    path: Vec<(&'a Node, usize)>,
    upto: SeqNum,
}

impl<'a> Iterator for Scan<'a> {
    type Item = (&'a [u8], SeqNum);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            #[cfg(test)]
            VISITED.set(VISITED.get() + 1);
            let &mut (node, ref mut next) = self.path.last_mut()?;
            let at = std::mem::replace(next, *next + 1);
            match node.values.get(at) {
                None => _ = self.path.pop(),
                Some(value) if *value > self.upto => {}
                Some(value) if node.is_leaf() => return Some((node.key(at), *value)),
                Some(_) => self.path.push((&node.children[at], 0)),
            }
        }
    }
}

#[cfg(test)]
thread_local! {
    /// The number of entries that scans have visited.
    pub(crate) static VISITED: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn scatter(at: u64) -> u64 {
        let mixed = at.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        (mixed ^ mixed >> 31).wrapping_mul(0xbf58_476d_1ce4_e5b9) >> 20
    }

    /// The memory of the nodes that no clone shares, with 16 bytes for each allocation.
    fn own_memory(node: &Arc<Node>) -> usize {
        if Arc::strong_count(node) > 1 {
            return 0;
        }
        let lists = node.keys.capacity() + 2 * node.ends.capacity() + 8 * node.values.capacity();
        size_of::<Node>() + 6 * 16 + lists + node.children.iter().map(own_memory).sum::<usize>()
    }

    #[test]
    fn a_table_and_its_clones_behave_like_maps() {
        let (mut table, mut model) = (Table::default(), BTreeMap::new());
        let mut clones = Vec::new();
        for step in 0..60_000 {
            let key = (scatter(step) % 7000).to_string().trim_start_matches('0').as_bytes().to_vec();
            let is_set = step.is_multiple_of(30) == (15_000..45_000).contains(&step);
            let value = is_set.then(|| SeqNum::from_raw(scatter(!step) % 1000));
            let previous = if let Some(value) = value { model.insert(key.clone(), value) } else { model.remove(&key) };
            assert_eq!((table.get(&key), table.put(&key, value)), (previous, previous));
            if step.is_multiple_of(5000) {
                table.drop_first(200);
                assert!(model.len() - table.len() <= 200);
                while model.len() > table.len() {
                    model.pop_first();
                }
                clones.push((table.clone(), model.clone(), key));
            }
        }
        for (table, model, from) in clones {
            let all = model.iter().map(|(key, value)| (&key[..], *value));
            assert!(table.descending().eq(all.clone().rev()));
            assert_eq!(table.bytes(1), model.keys().map(|key| key.len() + 1).sum::<usize>());
            let upto = SeqNum::from_raw(20);
            assert!(table.scan(&from, upto).eq(all.filter(|(key, value)| *key >= &from[..] && *value <= upto)));
        }
    }

    #[test]
    fn memory_follows_the_entries_and_searches_and_clones_do_not() {
        for count in [2000, 20_000] {
            let key = |at| format!("{:064}", scatter(at)).into_bytes();
            let memory = |table: &Table| own_memory(table.root.as_ref().unwrap());
            let mut table = Table::default();
            for at in 0..count {
                table.put(&key(at), Some(SeqNum::from_raw(at)));
            }
            assert!(memory(&table) < 96 * table.len(), "{}", memory(&table));
            VISITED.set(0);
            assert_eq!(table.scan(&[], SeqNum::from_raw(0)).count(), 1);
            assert!(VISITED.get() < 5 * MAX_ENTRIES);
            let mut clone = table.clone();
            clone.put(&key(1), Some(SeqNum::MAX));
            assert!(memory(&clone) < 16_000);
            drop(clone);
            for at in count / 10..count {
                table.put(&key(at), None);
            }
            assert!(memory(&table) < 112 * table.len(), "{}", memory(&table));
        }
    }
}
