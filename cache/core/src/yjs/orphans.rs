//! Finds content that is lost because the shared type around it, such as a paragraph, was deleted concurrently.

use std::collections::{BTreeSet, BinaryHeap};

use super::read::{Id, Kind, Parent, Part, read_update};
use crate::Blob;

/// A struct or a deleted range. They share a type, so that the WebAssembly module has one sort for both.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Span {
    start: Id,
    end: Id,
    /// The index of a struct's [`Link`].
    link: usize,
}

/// The next step from a struct towards its root type.
#[derive(Clone, Copy)]
enum Link {
    None,
    Sibling(Id),
    Parent(Id),
}

fn last_from(sorted: &[Span], id: Id) -> Option<&Span> {
    sorted[..sorted.partition_point(|span| span.start <= id)].last().filter(|span| span.start.client == id.client)
}

/// Sorted ranges that do not touch.
struct Deleted(Vec<Span>);

impl Deleted {
    fn by(lists: &[&[Blob]]) -> Self {
        let mut ranges = BinaryHeap::new();
        for update in lists.iter().copied().flatten() {
            read_update(&update.0, &mut |part| {
                if let Part::Deletion(range) = part {
                    ranges.push(Span { start: range.start, end: range.end, link: 0 });
                }
            });
        }
        let mut joined: Vec<Span> = Vec::new();
        for range in ranges.into_sorted_vec() {
            match joined.last_mut() {
                Some(last) if range.start <= last.end => last.end = last.end.max(range.end),
                _ => joined.push(range),
            }
        }
        Self(joined)
    }

    fn covers(&self, start: Id, end: Id) -> bool {
        last_from(&self.0, start).is_some_and(|range| end <= range.end)
    }
}

/// The nested types of a text that have had content. Only the deletion of one can orphan any.
#[derive(Debug, Default)]
pub(crate) struct Parents(BTreeSet<Id>);

impl Parents {
    pub(crate) fn add(&mut self, update: &Blob) {
        read_update(&update.0, &mut |part| {
            if let Part::Struct(item, _) = part
                && let Some(Parent::Type(parent)) = item.parent
            {
                self.0.insert(parent);
            }
        });
    }

    pub(crate) fn any_deleted_by(&self, update: &Blob) -> bool {
        let mut is_deleted = false;
        read_update(&update.0, &mut |part| {
            if let Part::Deletion(range) = part {
                is_deleted |= self.0.range(range.start..).next().is_some_and(|parent| *parent < range.end);
            }
        });
        is_deleted
    }
}

pub(crate) fn has_deletion(update: &Blob) -> bool {
    let mut is_found = false;
    read_update(&update.0, &mut |part| is_found |= matches!(part, Part::Deletion(_)));
    is_found
}

/// Whether `incoming` deletes a type of `text` that has content of `clients`. The time is O(n log n).
///
/// Content that `incoming` itself lists as deleted does not count, since its deleter saw it.
pub(crate) fn orphans_content(text: &[Blob], incoming: &[Blob], clients: &[u64]) -> bool {
    let before = Deleted::by(&[text]);
    let after = Deleted::by(&[text, incoming]);

    let mut structs = BinaryHeap::new();
    let mut links = Vec::new();
    let mut candidates = Vec::new();
    for update in text {
        read_update(&update.0, &mut |part| {
            let Part::Struct(item, _) = part else { return };
            let is_content = !item.kind.is_deleted() && item.kind != Kind::Format;
            if is_content && clients.contains(&item.id.client) && !after.covers(item.id, item.end()) {
                candidates.push(links.len());
            }
            structs.push(Span { start: item.id, end: item.end(), link: links.len() });
            links.push(match (item.parent, item.origin.or(item.right_origin)) {
                (Some(Parent::Type(parent)), _) => Link::Parent(parent),
                (_, Some(sibling)) => Link::Sibling(sibling),
                _ => Link::None,
            });
        });
    }
    let structs = structs.into_sorted_vec();

    // Each link is followed once: if it led to a loss, the search would have ended.
    while let Some(at) = candidates.pop() {
        match std::mem::replace(&mut links[at], Link::None) {
            Link::None => {}
            Link::Parent(id) if before.covers(id, id.plus(1)) => {}
            Link::Parent(id) if after.covers(id, id.plus(1)) => return true,
            Link::Parent(id) | Link::Sibling(id) => candidates.extend(last_from(&structs, id).map(|span| span.link)),
        }
    }
    false
}
