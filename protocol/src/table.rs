//! A sorted map of byte strings for millions of small entries: a copy-on-write B+ tree of prefix-compressed blocks.
//!
//! No operation takes more than logarithmic time, so a large table never stalls its thread: it grows by one node at a
//! time, and a clone shares all nodes. An entry takes about six bytes more than its value and what distinguishes its
//! key. Blocks have the same form in memory and on disk, so a table is loaded without a search for each key.

mod block;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::marker::PhantomData;
use std::sync::Arc;

pub use block::{Block, Builder};

use crate::{limit, visit};

/// The most children of an inner node.
const MAX_CHILDREN: usize = 64;

/// Orders the values of a table, so that a [scan](Table::scan) can skip those above some rank.
pub trait Rank: Clone + Debug + Default {
    fn rank(value: &[u8]) -> u64;
}

impl Rank for () {
    fn rank(_: &[u8]) -> u64 {
        0
    }
}

/// No node in a table is empty.
#[derive(Clone, Debug)]
enum Node {
    Leaf(Block),
    Inner(Box<Inner>),
}

#[derive(Clone, Debug, Default)]
struct Inner {
    /// For each child a lower bound of its keys, which is ignored for the first.
    bounds: Vec<u8>,
    children: Vec<Child>,
}

#[derive(Clone, Debug)]
struct Child {
    /// The offset in [`Inner::bounds`] at which its bound ends.
    end: usize,
    /// The lowest rank below it.
    lowest: u64,
    node: Arc<Node>,
}

impl Node {
    fn lowest<R: Rank>(&self) -> u64 {
        let lowest = match self {
            Self::Leaf(block) => block.values().map(R::rank).min(),
            Self::Inner(inner) => inner.children.iter().map(|child| child.lowest).min(),
        };
        lowest.unwrap_or(u64::MAX)
    }

    fn children(&self) -> impl Iterator<Item = &Arc<Self>> {
        let children = if let Self::Inner(inner) = self { &inner.children[..] } else { &[] };
        children.iter().map(|child| &child.node)
    }

    fn len(&self) -> usize {
        match self {
            Self::Leaf(block) => block.len(),
            Self::Inner(inner) => inner.children.len(),
        }
    }

    /// The share of a full node that it takes, in quarters.
    fn quarters(&self) -> usize {
        match self {
            Self::Leaf(block) => block.quarters(),
            Self::Inner(inner) => 4 * inner.children.len() / limit!(MAX_CHILDREN).max(4),
        }
    }

    fn is_too_large(&self) -> bool {
        self.quarters() > 4 && self.len() > 1
    }

    /// The bytes of its entries, if it is a leaf.
    fn leaf_bytes(&self) -> usize {
        if let Self::Leaf(block) = self { block.as_bytes().len() } else { 0 }
    }

    fn ceiling(&self, key: &[u8]) -> Option<&[u8]> {
        match self {
            Self::Leaf(block) => block.ceiling(key),
            Self::Inner(inner) => inner.children[inner.child_for(key)..].iter().find_map(|it| it.node.ceiling(key)),
        }
    }

    /// The caller splits this node if it is too large, and removes it if it is empty.
    fn put<R: Rank, T>(&mut self, put: &mut Put<'_, T, impl FnMut(&[u8]) -> T>) {
        let inner = match self {
            Self::Inner(inner) => inner,
            Self::Leaf(block) => {
                *put.bytes -= block.as_bytes().len();
                block
                    .put(put.key, put.value, |previous| put.previous = Some((R::rank(previous), (put.read)(previous))));
                *put.bytes += block.as_bytes().len();
                return;
            }
        };
        let at = inner.child_for(put.key);
        let Child { lowest, node, .. } = &mut inner.children[at];
        let node = Arc::make_mut(node);
        node.put::<R, T>(put);
        match put.value.map(R::rank) {
            Some(rank) if rank <= *lowest => *lowest = rank,
            _ if put.previous.as_ref().is_some_and(|(rank, _)| rank == lowest) => *lowest = node.lowest::<R>(),
            _ => {}
        }
        if node.is_too_large() {
            inner.split_child::<R>(at, put.bytes);
        } else if node.len() == 0 {
            inner.remove(at);
        } else if put.value.is_none() {
            inner.merge_if_small(at + 1, put.bytes);
            inner.merge_if_small(at, put.bytes);
        }
    }
}

/// A change on its way to a leaf.
struct Put<'a, T, F> {
    key: &'a [u8],
    value: Option<&'a [u8]>,
    read: F,
    /// The rank of the previous value, and what `read` made of it.
    previous: Option<(u64, T)>,
    bytes: &'a mut usize,
}

impl Inner {
    fn start(&self, at: usize) -> usize {
        at.checked_sub(1).map_or(0, |before| self.children[before].end)
    }

    fn bound(&self, at: usize) -> &[u8] {
        &self.bounds[self.start(at)..self.children[at].end]
    }

    #[inline]
    fn child_for(&self, key: &[u8]) -> usize {
        let (mut low, mut high) = (1, self.children.len());
        while low < high {
            let middle = low.midpoint(high);
            if self.bound(middle) <= key { low = middle + 1 } else { high = middle }
        }
        low - 1
    }

    fn insert(&mut self, at: usize, bound: &[u8], lowest: u64, node: Arc<Node>) {
        let start = self.start(at);
        self.bounds.splice(start..start, bound.iter().copied());
        self.children.insert(at, Child { end: start, lowest, node });
        self.children[at..].iter_mut().for_each(|child| child.end += bound.len());
    }

    fn remove(&mut self, at: usize) -> Child {
        let len = self.bounds.drain(self.start(at)..self.children[at].end).len();
        self.children[at..].iter_mut().for_each(|child| child.end -= len);
        self.children.remove(at)
    }

    fn push_children(&mut self, from: &Self, first: usize, first_bound: &[u8]) {
        for (at, child) in from.children.iter().enumerate().skip(first) {
            let bound = if at == first { first_bound } else { from.bound(at) };
            self.insert(self.children.len(), bound, child.lowest, Arc::clone(&child.node));
        }
    }

    fn split_child<R: Rank>(&mut self, at: usize, bytes: &mut usize) {
        let left = Arc::make_mut(&mut self.children[at].node);
        *bytes -= left.leaf_bytes();
        let (bound, right) = match left {
            Node::Leaf(block) => {
                let (bound, right) = block.split();
                (bound, Node::Leaf(right))
            }
            Node::Inner(inner) => {
                let (half, mut right) = (inner.children.len() / 2, Self::default());
                let bound = inner.bound(half).to_vec();
                right.push_children(inner, half, &[]);
                inner.bounds.truncate(inner.start(half));
                inner.bounds.shrink_to_fit();
                inner.children.truncate(half);
                inner.children.shrink_to_fit();
                (bound, Node::Inner(right.into()))
            }
        };
        *bytes += left.leaf_bytes() + right.leaf_bytes();
        self.children[at].lowest = left.lowest::<R>();
        self.insert(at + 1, &bound, right.lowest::<R>(), Arc::new(right));
    }

    /// Merges the child at `at` into the one before it, if both exist and are small.
    fn merge_if_small(&mut self, at: usize, bytes: &mut usize) {
        let Some([left, right]) = at.checked_sub(1).and_then(|before| self.children.get(before..=at)) else { return };
        if left.node.quarters() + right.node.quarters() > 2 {
            return;
        }
        let bound = self.bound(at).to_vec();
        let right = self.remove(at);
        let left = &mut self.children[at - 1];
        left.lowest = left.lowest.min(right.lowest);
        *bytes -= left.node.leaf_bytes() + right.node.leaf_bytes();
        match (Arc::make_mut(&mut left.node), &*right.node) {
            (Node::Leaf(left), Node::Leaf(right)) => left.append(right),
            (Node::Inner(left), Node::Inner(right)) => left.push_children(right, 0, &bound),
            _ => unreachable!("all leaves have the same depth"),
        }
        *bytes += left.node.leaf_bytes();
    }

    /// Adds a leaf after all others.
    fn push_leaf<R: Rank>(&mut self, bound: &[u8], lowest: u64, leaf: Arc<Node>) {
        let at = self.children.len() - 1;
        let last = &mut self.children[at];
        let Node::Inner(inner) = Arc::make_mut(&mut last.node) else { return self.insert(at + 1, bound, lowest, leaf) };
        inner.push_leaf::<R>(bound, lowest, leaf);
        last.lowest = last.lowest.min(lowest);
        if last.node.is_too_large() {
            self.split_child::<R>(at, &mut 0);
        }
    }
}

/// A sorted map of byte strings.
#[derive(Clone, Debug, Default)]
pub struct Table<R = ()> {
    root: Option<Arc<Node>>,
    len: usize,
    bytes: usize,
    rank: PhantomData<R>,
}

impl<R: Rank> Table<R> {
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The length of its blocks.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<&[u8]> {
        let mut node = self.root.as_deref()?;
        loop {
            match node {
                Node::Leaf(block) => return block.get(key),
                Node::Inner(inner) => node = &inner.children[inner.child_for(key)].node,
            }
        }
    }

    /// The value of the first key at or above `key`.
    #[must_use]
    pub fn ceiling(&self, key: &[u8]) -> Option<&[u8]> {
        self.root.as_ref()?.ceiling(key)
    }

    /// Sets or removes a key's value. Returns what `read` makes of the previous one.
    pub fn put<T>(&mut self, key: &[u8], value: Option<&[u8]>, read: impl FnMut(&[u8]) -> T) -> Option<T> {
        visit!(1);
        let root = Arc::make_mut(self.root.get_or_insert_with(|| Node::Leaf(Block::default()).into()));
        let mut put = Put { key, value, read, previous: None, bytes: &mut self.bytes };
        root.put::<R, T>(&mut put);
        let previous = put.previous.map(|(_, previous)| previous);
        self.len = self.len + usize::from(value.is_some()) - usize::from(previous.is_some());
        self.balance_root();
        previous
    }

    /// Returns whether the key was present.
    pub fn insert(&mut self, key: &[u8], value: &[u8]) -> bool {
        self.put(key, Some(value), |_| ()).is_some()
    }

    /// Returns whether the key was present.
    pub fn remove(&mut self, key: &[u8]) -> bool {
        self.put(key, None, |_| ()).is_some()
    }

    fn balance_root(&mut self) {
        match self.root.as_deref() {
            Some(root) if root.is_too_large() => {
                let mut inner = self.lift_root();
                inner.split_child::<R>(0, &mut self.bytes);
                self.root = Some(Node::Inner(inner).into());
            }
            Some(root) if root.len() == 0 => self.root = None,
            Some(Node::Inner(inner)) if inner.children.len() == 1 => {
                self.root = Some(Arc::clone(&inner.children[0].node));
            }
            _ => {}
        }
    }

    /// Takes the root, as the only child of a new node.
    fn lift_root(&mut self) -> Box<Inner> {
        let child = self.root.take().map(|node| Child { end: 0, lowest: node.lowest::<R>(), node });
        Box::new(Inner { bounds: Vec::new(), children: Vec::from_iter(child) })
    }

    /// Adds a block whose keys are above all others. Returns false, and changes nothing, if they are not.
    #[must_use]
    pub fn push(&mut self, block: Block) -> bool {
        let mut last = Vec::new();
        let mut node = self.root.as_deref();
        while let Some(Node::Inner(inner)) = node {
            node = inner.children.last().map(|child| &*child.node);
        }
        if let Some(Node::Leaf(leaf)) = node {
            let mut at = 0;
            while leaf.step(&mut at, &mut last).is_some() {}
            if *block.first_key() <= *last {
                return false;
            }
        }
        visit!(block.len());
        self.len += block.len();
        self.bytes += block.as_bytes().len();
        let first = block.first_key();
        let bound = first[..first.len().min(block::common_len(&last, first) + 1)].to_vec();
        let leaf = Arc::new(Node::Leaf(block));
        let lowest = leaf.lowest::<R>();
        match self.root.as_mut().map(Arc::make_mut) {
            None => self.root = Some(leaf),
            Some(Node::Inner(root)) => root.push_leaf::<R>(&bound, lowest, leaf),
            Some(Node::Leaf(_)) => {
                let mut root = self.lift_root();
                root.push_leaf::<R>(&bound, lowest, leaf);
                self.root = Some(Node::Inner(root).into());
            }
        }
        self.balance_root();
        true
    }

    /// Passes the keys whose values differ in `other` to `visit`, ascending. Nodes that both share are skipped.
    pub fn diff(&self, other: &Self, mut visit: impl FnMut(&[u8])) {
        let [mut own, mut theirs] = unshared_leaves([&self.root, &other.root]).map(|leaves| {
            let path = leaves.into_iter().rev().map(|leaf| (Arc::clone(leaf), 0)).collect();
            Scan::<R> { path, key: Vec::new(), upto: u64::MAX, end: None, rank: PhantomData }
        });
        let mut next = theirs.next_entry();
        while let Some((key, value)) = own.next_entry() {
            while let Some((lower, _)) = next.filter(|(other, _)| *other < key) {
                visit(lower);
                next = theirs.next_entry();
            }
            if next != Some((key, value)) {
                visit(key);
            }
            if next.is_some_and(|(other, _)| other == key) {
                next = theirs.next_entry();
            }
        }
        while let Some((key, _)) = next {
            visit(key);
            next = theirs.next_entry();
        }
    }

    /// The entries from the key `from` on, ascending.
    #[must_use]
    pub fn iter_from(&self, from: &[u8]) -> Scan<R> {
        self.scan(from, u64::MAX)
    }

    /// Like [`Self::iter_from`], but only those whose rank is at most `upto`. Nodes without one are skipped.
    #[must_use]
    pub fn scan(&self, from: &[u8], upto: u64) -> Scan<R> {
        let mut path = Vec::new();
        let mut next = self.root.as_ref();
        while let Some(node) = next.take() {
            let at = match &**node {
                Node::Leaf(block) => block.offset_of(from),
                Node::Inner(inner) => {
                    let at = inner.child_for(from);
                    next = Some(&inner.children[at].node);
                    at + 1
                }
            };
            path.push((Arc::clone(node), at));
        }
        Scan { path, key: from.to_vec(), upto, end: None, rank: PhantomData }
    }
}

/// Tables that are no longer used. Dropping a large one at once would stall its thread.
#[derive(Debug, Default)]
pub struct Garbage(Vec<Arc<Node>>);

impl Garbage {
    pub fn add<R>(&mut self, table: Table<R>) {
        self.0.extend(table.root);
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Frees up to this many nodes.
    pub fn free(&mut self, nodes: usize) {
        for _ in 0..nodes {
            match self.0.pop().map(Arc::into_inner) {
                Some(Some(Node::Inner(inner))) => self.0.extend(inner.children.into_iter().map(|child| child.node)),
                Some(_) => {}
                None => return,
            }
        }
    }
}

/// The leaves of each tree that the other lacks, in order.
fn unshared_leaves(roots: [&Option<Arc<Node>>; 2]) -> [Vec<&Arc<Node>>; 2] {
    let mut rows = roots.map(Vec::from_iter);
    loop {
        let addresses = rows.each_ref().map(|row| BTreeSet::from_iter(row.iter().map(|node| Arc::as_ptr(node))));
        for (row, others) in rows.iter_mut().zip(addresses.iter().rev()) {
            row.retain(|node| !others.contains(&Arc::as_ptr(node)));
        }
        let height =
            |row: &[&Arc<Node>]| std::iter::successors(row.first().copied(), |it| it.children().next()).count();
        let highest = height(&rows[0]).max(height(&rows[1]));
        if highest <= 1 {
            return rows;
        }
        for row in rows.iter_mut().filter(|row| height(row) == highest) {
            *row = row.iter().flat_map(|node| node.children()).collect();
        }
    }
}

/// A pass over the entries that a table had when it began.
#[derive(Debug)]
pub struct Scan<R = ()> {
    /// The nodes from the root down, each with the index of its next child or the offset of its next entry.
    path: Vec<(Arc<Node>, usize)>,
    key: Vec<u8>,
    upto: u64,
    /// A prefix that ends the pass once keys lack it.
    end: Option<Box<[u8]>>,
    rank: PhantomData<R>,
}

impl<R: Rank> Scan<R> {
    /// Ends the pass at the first key that lacks a prefix of the key that it began from.
    #[must_use]
    pub fn within(self, prefix: &[u8]) -> Self {
        Self { end: Some(prefix.into()), ..self }
    }

    /// The next key and its value.
    pub fn next_entry(&mut self) -> Option<(&[u8], &[u8])> {
        let value = loop {
            visit!(1);
            let (node, at) = self.path.last_mut()?;
            match &**node {
                Node::Leaf(block) => match block.step(at, &mut self.key) {
                    None => _ = self.path.pop(),
                    Some(_) if self.end.as_ref().is_some_and(|prefix| !self.key.starts_with(prefix)) => {
                        self.path.clear();
                    }
                    Some(value) if self.upto == u64::MAX => break value,
                    Some(value) if R::rank(&block.as_bytes()[value.clone()]) <= self.upto => break value,
                    Some(_) => {}
                },
                Node::Inner(inner) => {
                    let next = inner.children.get(*at).map(|child| (child.lowest <= self.upto).then_some(child));
                    let next = next.map(|child| child.map(|child| Arc::clone(&child.node)));
                    *at += 1;
                    match next {
                        None => _ = self.path.pop(),
                        Some(child) => self.path.extend(child.map(|node| (node, 0))),
                    }
                }
            }
        };
        let Node::Leaf(block) = &*self.path.last()?.0 else { return None };
        Some((&self.key, &block.as_bytes()[value]))
    }

    /// An iterator over what `convert` makes of each key and value. It ends at the first `None`.
    pub fn map_while<T>(mut self, mut convert: impl FnMut(&[u8], &[u8]) -> Option<T>) -> impl Iterator<Item = T> {
        std::iter::from_fn(move || self.next_entry().and_then(|(key, value)| convert(key, value))).fuse()
    }
}
