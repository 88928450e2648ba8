//! Finds content that is lost because the shared type around it, such as a paragraph, was deleted concurrently.
//!
//! An orphan is content within a deleted type that no update lists as deleted: a deleter lists what it has seen.
//! When the whole text is deleted, such content in a root type survives, but is reported like an orphan.

use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use super::read::{Id, Kind, Parent, Part, read_update};
use crate::{Blob, frame};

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
    /// The search ends: whether the struct is within a deleted type.
    Known(bool),
    Sibling(Id),
    Parent(Id),
}

/// The span that contains an id. Both the starts and the ends must be sorted.
fn find(sorted: &[Span], id: Id) -> Option<&Span> {
    ending_after(sorted, id).first().filter(|span| span.start <= id)
}

fn ending_after(sorted: &[Span], id: Id) -> &[Span] {
    &sorted[sorted.partition_point(|span| span.end <= id)..]
}

/// Sorts spans, and cuts from each what an earlier one covers.
fn disjoint(spans: BinaryHeap<Span>) -> Vec<Span> {
    let mut sorted: Vec<Span> = Vec::new();
    for span in spans.into_sorted_vec() {
        let start = sorted.last().map_or(span.start, |last| last.end.max(span.start));
        if start < span.end {
            sorted.push(Span { start, ..span });
        }
    }
    sorted
}

/// The parts of `spans` outside `holes`. Both must be sorted and disjoint.
fn subtract(spans: &[Span], holes: &[Span]) -> Vec<Span> {
    let mut rest = Vec::new();
    for span in spans {
        let mut start = span.start;
        for hole in ending_after(holes, start).iter().take_while(|hole| hole.start < span.end) {
            if start < hole.start {
                rest.push(Span { start, end: hole.start, link: 0 });
            }
            start = hole.end;
        }
        if start < span.end {
            rest.push(Span { start, ..*span });
        }
    }
    rest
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

/// The orphans of some kinds in `text`, once the deletions of `incoming` apply too. The time is O(n log n).
fn orphans(text: &[Blob], incoming: &[Blob], deletes_roots: bool, is_wanted: fn(Kind) -> bool) -> Vec<Span> {
    let mut deleted = BinaryHeap::new();
    let mut structs = BinaryHeap::new();
    let mut links = Vec::new();
    for (index, update) in text.iter().chain(incoming).enumerate() {
        read_update(&update.0, &mut |part| match part {
            Part::Deletion(range) => deleted.push(Span { start: range.start, end: range.end, link: 0 }),
            Part::Struct(item, _) if index < text.len() => {
                structs.push(Span { start: item.id, end: item.end(), link: links.len() });
                let link = match (item.parent, item.origin.or(item.right_origin)) {
                    (Some(Parent::Type(parent)), _) => Link::Parent(parent),
                    (_, Some(sibling)) => Link::Sibling(sibling),
                    _ => Link::Known(item.kind == Kind::Collected),
                };
                links.push((link, item.kind));
            }
            Part::Struct(..) => {}
        });
    }
    let deleted = disjoint(deleted);
    let structs = disjoint(structs);

    // Each link is followed once and then replaced by its result, which also ends a cycle.
    let mut found = Vec::new();
    let mut path = Vec::new();
    for span in &structs {
        let mut next = Some(span);
        let is_within_deleted = loop {
            let Some(step) = next else { break false };
            path.push(step.link);
            match std::mem::replace(&mut links[step.link].0, Link::Known(false)) {
                Link::Known(result) => break result,
                Link::Parent(id) if find(&deleted, id).is_some() => break true,
                Link::Parent(id) | Link::Sibling(id) => next = find(&structs, id),
            }
        };
        while let Some(link) = path.pop() {
            links[link].0 = Link::Known(is_within_deleted);
        }
        if (is_within_deleted || deletes_roots) && is_wanted(links[span.link].1) {
            found.push(*span);
        }
    }
    subtract(&found, &deleted)
}

fn all_orphans(text: &[Blob]) -> Vec<Span> {
    orphans(text, &[], false, |_| true)
}

fn ticks_of(spans: &[Span], clients: &[u64]) -> u64 {
    let own = spans.iter().filter(|span| clients.binary_search(&span.start.client).is_ok());
    own.fold(0, |sum, span| sum.saturating_add(span.end.clock - span.start.clock))
}

/// Whether `incoming` orphans content of the sorted `clients` in `text`. With `deletes_roots`, that is any of their
/// content that no update lists as deleted.
pub(crate) fn orphans_content(text: &[Blob], incoming: &[Blob], deletes_roots: bool, clients: &[u64]) -> bool {
    let after = orphans(text, incoming, deletes_roots, |kind| !kind.is_deleted() && kind != Kind::Format);
    !after.is_empty() && ticks_of(&subtract(&after, &all_orphans(text)), clients) > 0
}

/// How many clock ticks of the sorted `clients` are orphans. A merge keeps them, without their content.
pub(crate) fn orphaned_ticks(text: &[Blob], clients: &[u64]) -> u64 {
    ticks_of(&all_orphans(text), clients)
}

/// The update that deletes a text up to its `clocks`. The ids stay known, so a concurrent edit that refers to them does
/// not wait. It leaves out the orphans: they are gone already, and listing them would hide that from their authors.
pub(crate) fn deletion(text: &[Blob], clocks: &BTreeMap<u64, u64>) -> Blob {
    let orphans = all_orphans(text);
    let mut numbers = vec![0, 0];
    for (&client, &clock) in clocks {
        let all = Span { start: Id { client, clock: 0 }, end: Id { client, clock }, link: 0 };
        let ranges = subtract(&[all], &orphans);
        if !ranges.is_empty() {
            numbers[1] += 1;
            numbers.extend([client, ranges.len() as u64]);
        }
        for range in &ranges {
            numbers.extend([range.start.clock, range.end.clock - range.start.clock]);
        }
    }
    // Yjs and postcard encode unsigned integers alike.
    let mut bytes = Vec::new();
    for number in numbers {
        bytes.extend(frame::encode(&number));
    }
    Blob(bytes.into())
}
