//! Merges updates without building a document, so that every surviving content is copied byte for byte.
//!
//! 1. The structs of all updates are sorted, and split wherever a deletion begins or ends or an item was inserted.
//!    Duplicates are dropped.
//! 2. Deleted pieces lose their content, including those that Yjs deletes implicitly (see [`resolve`]).
//! 3. Neighbours that one client wrote in a row are joined again.
//!
//! The result has the structs that a Yjs document would have, so loading it splits nothing. Unlike a document's, its
//! delete set has the contents of a deleted type only if an update listed them. Yjs deletes the others with their type,
//! and their author can tell that the deleter had not seen them.

use std::ops::Range;

use super::read::{
    HAS_KEY, HAS_ORIGIN, HAS_RIGHT_ORIGIN, Id, Kind, Parent, Part, SKIP, Struct, read_update, split_values, utf16_units,
};
use super::resolve::{ItemLocation, resolve};

/// What Yjs puts in the place of each half when it splits a surrogate pair.
const REPLACEMENT: &[u8] = "\u{fffd}".as_bytes();

/// Merges updates into one that has the same effect on any document, without the deleted content.
///
/// The updates may overlap, come in any order, and depend on updates that are missing. The time is O(n log n).
/// Returns `None` if one of them is invalid.
#[must_use]
pub fn merge<'a>(updates: impl IntoIterator<Item = &'a [u8]>) -> Option<Vec<u8>> {
    let mut structs = Vec::new();
    let mut deletions = Vec::new();
    for update in updates {
        read_update(update, &mut |part| match part {
            Part::Struct(item, _) if item.length > 0 => structs.push(item),
            Part::Struct(..) => {}
            Part::Deletion(range) => deletions.push(range),
        })?;
    }
    // Another copy of a deleted struct may still have its content.
    let dropped = with_structs(deletions.clone(), &structs, Kind::is_deleted);
    let insertions = insertion_points(&structs);
    structs.sort_by_key(|item| item.id);

    let mut pieces = split(structs, &insertions, &dropped)?;
    let places = resolve(&mut pieces);
    let deletions = with_structs(deletions, &pieces, |kind| kind == Kind::Deleted);

    let mut writer = Writer::default();
    writer.structs(&pieces, &join(&pieces, &places, &insertions));
    writer.deletions(&deletions);
    Some(writer.0)
}

/// The union of the ranges and of the structs of some kinds, as sorted ranges that do not touch.
fn with_structs(mut ranges: Vec<Range<Id>>, structs: &[Struct<'_>], is_added: fn(Kind) -> bool) -> Vec<Range<Id>> {
    ranges.extend(structs.iter().filter(|item| is_added(item.kind)).map(|item| item.id..item.end()));
    ranges.retain(|range| !range.is_empty());
    ranges.sort_unstable_by_key(|range| range.start);
    ranges.dedup_by(|next, previous| {
        let touches = next.start <= previous.end;
        if touches {
            previous.end = previous.end.max(next.end);
        }
        touches
    });
    ranges
}

/// The sorted ids in front of which an item was inserted, other than by continuing to type.
fn insertion_points(structs: &[Struct<'_>]) -> Vec<Id> {
    let mut points = Vec::new();
    for item in structs {
        points.extend(item.origin.map(|origin| origin.plus(1)).filter(|point| *point != item.id));
        points.extend(item.right_origin);
    }
    points.sort_unstable();
    points.dedup();
    points
}

/// Splits sorted structs into pieces that do not overlap, and that are each deleted entirely or not at all.
fn split<'a>(structs: Vec<Struct<'a>>, insertions: &[Id], deletions: &[Range<Id>]) -> Option<Vec<Struct<'a>>> {
    let mut pieces: Vec<Struct<'a>> = Vec::with_capacity(structs.len());
    // A stack of what is left of the current struct.
    let mut remainders = Vec::new();
    for item in structs {
        // Up to here the struct is a duplicate.
        let covered = pieces.last().map_or(item.id, Struct::end);
        remainders.push(item);
        while let Some(mut piece) = remainders.pop() {
            if piece.end() <= covered {
                continue;
            }
            let deletion = deletions.get(deletions.partition_point(|range| range.end <= piece.id));
            let is_deleted = deletion.is_some_and(|range| range.start <= piece.id);
            let (boundary, insertion) = if piece.id < covered {
                (Some(covered), None)
            } else {
                let boundary = deletion.map(|range| if is_deleted { range.end } else { range.start });
                (boundary, insertions.get(insertions.partition_point(|point| *point <= piece.id)))
            };
            let end = boundary.iter().chain(insertion).copied().fold(piece.end(), Id::min);
            if end < piece.end() {
                // Yjs splits a pair for an insertion only once it integrates the inserted item, which may be never.
                let may_split_pair = boundary == Some(end);
                let parts = split_at(&piece, end.clock - piece.id.clock, may_split_pair)?;
                let is_whole_pair = parts[1].length == piece.length;
                if !is_whole_pair {
                    remainders.extend(parts.into_iter().rev().filter(|part| part.length > 0));
                    continue;
                }
            }
            if is_deleted && piece.kind != Kind::Collected {
                piece.kind = Kind::Deleted;
            }
            pieces.push(piece);
        }
    }
    Some(pieces)
}

/// Splits a struct after `ticks`, into a left part, the two halves of a surrogate pair, and a right part.
///
/// The halves are empty unless the split is within a pair. If that may not be split, the first half is the whole pair.
fn split_at<'a>(item: &Struct<'a>, ticks: u64, may_split_pair: bool) -> Option<[Struct<'a>; 4]> {
    let part = |range: Range<u64>, content: &'a [u8]| {
        let mut part = Struct { id: item.id.plus(range.start), length: range.end - range.start, content, ..*item };
        if range.start > 0 && item.kind != Kind::Collected {
            part.origin = Some(item.id.plus(range.start - 1));
            part.parent = None;
            part.key = None;
        }
        part
    };
    let (left, right) = match item.kind {
        Kind::Json | Kind::Any => split_values(item.kind, item.content, ticks)?,
        Kind::String => {
            let (offset, units) = utf8_offset(item.content, ticks);
            let (left, right) = item.content.split_at_checked(offset)?;
            if units < ticks {
                let (pair, right) = right.split_at_checked(4)?;
                let (middle, first_half) = if may_split_pair { (ticks, REPLACEMENT) } else { (ticks + 1, pair) };
                return Some([
                    part(0..units, left),
                    part(units..middle, first_half),
                    part(middle..ticks + 1, REPLACEMENT),
                    part(ticks + 1..item.length, right),
                ]);
            }
            (left, right)
        }
        // Only deleted structs are left, since all other kinds are one tick long.
        _ => (item.content, item.content),
    };
    let empty = part(ticks..ticks, &[]);
    Some([part(0..ticks, left), empty, empty, part(ticks..item.length, right)])
}

/// The bytes and the UTF-16 units of the longest prefix of whole characters that has at most `max_units`.
fn utf8_offset(text: &[u8], max_units: u64) -> (usize, u64) {
    let mut units = 0;
    for (offset, byte) in text.iter().enumerate() {
        if units + utf16_units(*byte) > max_units {
            return (offset, units);
        }
        units += utf16_units(*byte);
    }
    (text.len(), units)
}

/// Groups the pieces into runs that are each written as one struct.
fn join(pieces: &[Struct<'_>], places: &[ItemLocation], insertions: &[Id]) -> Vec<Range<usize>> {
    let continues = |index: usize| {
        let (left, right) = (&pieces[index - 1], &pieces[index]);
        let is_joinable = match right.kind {
            Kind::Collected | Kind::Deleted => true,
            // In a map the right one would have to overwrite the left one.
            Kind::String | Kind::Json | Kind::Any => matches!(places[index], ItemLocation::Sequence(_)),
            _ => false,
        };
        let is_typed_after = || {
            right.origin.is_some_and(|origin| origin.plus(1) == right.id)
                && right.right_origin == left.right_origin
                && insertions.binary_search(&right.id).is_err()
        };
        let is_adjacent = left.end() == right.id && left.kind == right.kind;
        is_joinable && is_adjacent && (right.kind == Kind::Collected || is_typed_after())
    };
    let mut runs: Vec<Range<usize>> = Vec::new();
    for index in 0..pieces.len() {
        match runs.last_mut() {
            Some(run) if continues(index) => run.end += 1,
            _ => runs.push(index..index + 1),
        }
    }
    runs
}

/// Writes the layout that [`super::read`] describes. Like Yjs, it puts higher client ids first.
#[derive(Default)]
struct Writer(Vec<u8>);

impl Writer {
    fn number(&mut self, mut number: u64) {
        while number >= 0x80 {
            self.0.push(number as u8 | 0x80);
            number >>= 7;
        }
        self.0.push(number as u8);
    }

    fn count(&mut self, count: usize) {
        self.number(count as u64);
    }

    fn id(&mut self, id: Id) {
        self.number(id.client);
        self.number(id.clock);
    }

    fn string(&mut self, bytes: &[u8]) {
        self.count(bytes.len());
        self.0.extend_from_slice(bytes);
    }

    fn structs(&mut self, pieces: &[Struct<'_>], runs: &[Range<usize>]) {
        let start = |run: &Range<usize>| pieces[run.start].id;
        let end = |run: &Range<usize>| pieces[run.end - 1].end();
        let clients = runs.chunk_by(|a, b| start(a).client == start(b).client);
        self.count(clients.clone().count());
        for runs in clients.rev() {
            let gaps = runs.windows(2).filter(|pair| end(&pair[0]) < start(&pair[1])).count();
            self.count(runs.len() + gaps);
            let mut next = start(&runs[0]);
            self.id(next);
            for run in runs {
                if next < start(run) {
                    self.0.push(SKIP);
                    self.number(start(run).clock - next.clock);
                }
                self.header(&pieces[run.start]);
                self.content(&pieces[run.clone()]);
                next = end(run);
            }
        }
    }

    fn header(&mut self, item: &Struct<'_>) {
        if item.kind == Kind::Collected {
            return self.0.push(0);
        }
        let flags = item.origin.map_or(0, |_| HAS_ORIGIN)
            | item.right_origin.map_or(0, |_| HAS_RIGHT_ORIGIN)
            | item.key.map_or(0, |_| HAS_KEY);
        self.0.push(flags | item.kind as u8);
        for origin in [item.origin, item.right_origin].into_iter().flatten() {
            self.id(origin);
        }
        match item.parent {
            Some(Parent::Type(id)) => {
                self.number(0);
                self.id(id);
            }
            Some(Parent::Root(name)) => {
                self.number(1);
                self.string(name);
            }
            None => {}
        }
        if let Some(key) = item.key {
            self.string(key);
        }
    }

    fn content(&mut self, run: &[Struct<'_>]) {
        let length = run.iter().map(|piece| piece.length).sum();
        match run[0].kind {
            Kind::Collected | Kind::Deleted => return self.number(length),
            Kind::Json | Kind::Any => self.number(length),
            Kind::String => self.count(run.iter().map(|piece| piece.content.len()).sum()),
            _ => {}
        }
        for piece in run {
            self.0.extend_from_slice(piece.content);
        }
    }

    fn deletions(&mut self, ranges: &[Range<Id>]) {
        let clients = ranges.chunk_by(|a, b| a.start.client == b.start.client);
        self.count(clients.clone().count());
        for ranges in clients.rev() {
            self.number(ranges[0].start.client);
            self.count(ranges.len());
            for range in ranges {
                self.number(range.start.clock);
                self.number(range.end.clock - range.start.clock);
            }
        }
    }
}
