//! Reading records out of blocks, in order, over one file or several.
//!
//! A block is parsed record by record. Every record's header and bytes have checksums of their own, so damage costs
//! only the damaged record; the block's checksum is for checks of the whole block ([`SsdFile::verify`]). If the number
//! of a damaged record is unknown, every number that it may have had is reported as damaged.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use flexlog_protocol::media::Query;
use flexlog_protocol::{Color, Record, SeqNum, Tag};

use super::archive::Unavailable;
use super::error::SsdError;
use super::file::{FileIndex, SsdFile};
use super::format::{BLOCK_HEADER, BlockRow, RECORD_HEADER, RecordHeader};
use crate::codec::decode_record;

/// What stands at some place of a block.
pub(crate) enum Spot {
    /// A record whose header is good; where its encoded form is in the block.
    Record { at: usize, header: RecordHeader, encoded: Range<usize> },
    /// Something else. What comes next is the next record whose header is good, or the block's end.
    Gap { at: usize },
}

/// Calls `each` with everything in a block, in order, as long as it says to go on. A record that cannot stand there, by its number, is none.
pub(crate) fn walk(block: &[u8], row: &BlockRow, seed: u32, mut each: impl FnMut(Spot) -> bool) {
    let (mut at, mut low, mut in_gap) = (BLOCK_HEADER, None, false);
    while at < block.len() {
        let header = RecordHeader::decode(&block[at..], seed, row.offset + at as u64).filter(|header| {
            let key = (header.color, header.number);
            low.is_none_or(|low| low < key) && (row.first..=row.last).contains(&key)
        });
        match header {
            Some(header) => {
                let from = at + RECORD_HEADER;
                low = Some((header.color, header.number));
                in_gap = false;
                if !each(Spot::Record { at, header, encoded: from..from + header.len as usize }) {
                    return;
                }
                at += header.stride();
            }
            None => {
                if !in_gap && !each(Spot::Gap { at }) {
                    return;
                }
                in_gap = true;
                // The next one that can stand here: records are at multiples of 4.
                at += 4;
            }
        }
    }
}

/// Numbers that cannot be read: some from `number` on, below `end`; that one, if there is no other.
struct Lost {
    number: SeqNum,
    end: SeqNum,
    offset: u64,
    /// Why their block cannot be read. `None`: it can, and they are damaged.
    source: Option<io::Error>,
}

impl Lost {
    /// Whether they may well be whole, in an archive that does not answer. Then damage to another copy is no loss.
    fn is_unavailable(&self) -> bool {
        self.source.as_ref().is_some_and(Unavailable::is)
    }
}

/// What reading comes upon at some number.
type Item = Result<(SeqNum, Record), Lost>;

/// Which of a color's records are asked for.
pub(crate) enum Wanted {
    /// All.
    All,
    /// Those of these numbers, ascending.
    Numbers(Vec<SeqNum>),
    /// Those that have this tag, where it cannot be told which numbers these are.
    Tag(Tag),
}

impl Wanted {
    /// Those that it names.
    pub(crate) fn numbers(&self) -> &[SeqNum] {
        if let Self::Numbers(numbers) = self { numbers } else { &[] }
    }

    /// Whether any number in `low..end` may be one.
    fn any(&self, low: SeqNum, end: SeqNum) -> bool {
        match self {
            Self::Numbers(numbers) => numbers.get(numbers.partition_point(|n| *n < low)).is_some_and(|n| *n < end),
            Self::All | Self::Tag(_) => true,
        }
    }

    fn is_it(&self, record: &Record) -> bool {
        if let Self::Tag(tag) = self { record.has_tag(tag) } else { true }
    }
}

/// Reads one color's numbers of one file, a block at a time: forward ([`merge`]) or backward ([`last`]).
pub(crate) struct Cursor {
    file: Arc<SsdFile>,
    index: Arc<FileIndex>,
    color: Color,
    from: SeqNum,
    upto: SeqNum,
    blocks: Range<usize>,
    items: VecDeque<Item>,
    wanted: Wanted,
}

impl Cursor {
    pub(crate) fn new(
        file: Arc<SsdFile>,
        index: Arc<FileIndex>,
        color: Color,
        numbers: Range<SeqNum>,
        wanted: Wanted,
    ) -> Self {
        // The block index alone does not tell that no number of this color is here.
        let ends = match &wanted {
            Wanted::Numbers(numbers) => numbers.first().zip(numbers.last()),
            Wanted::All | Wanted::Tag(_) => Some((&SeqNum::MIN, &SeqNum::MAX)),
        };
        let held =
            index.color(color).zip(ends).map(|(row, (first, last))| row.first.max(*first)..row.last.min(*last).above());
        let Range { start: from, end: upto } = numbers;
        let mut cursor = Self { file, index, color, from, upto, blocks: 0..0, items: VecDeque::new(), wanted };
        cursor.narrow(held.unwrap_or(from..from));
        cursor
    }

    /// Leaves out all other numbers. Nothing was read yet.
    pub(crate) fn narrow(&mut self, numbers: Range<SeqNum>) {
        (self.from, self.upto) = (self.from.max(numbers.start), self.upto.min(numbers.end));
        self.blocks = if self.from < self.upto { self.index.blocks_of(self.color, self.from, self.upto) } else { 0..0 };
    }

    /// The number of the next item, if that is known, or one that is not above it. `None`: there is none.
    fn bound(&self) -> Option<SeqNum> {
        let of_block = || {
            let row = self.index.blocks.get(self.blocks.clone().next()?)?;
            Some(if row.first.0 == self.color { row.first.1.max(self.from) } else { self.from })
        };
        let number = |item: &Item| item.as_ref().map_or_else(|lost| lost.number, |(number, _)| *number);
        self.items.front().map(number).or_else(of_block)
    }

    /// Reads a block.
    fn load(&mut self, nth: usize) {
        let row = self.index.blocks[nth];
        let low = if row.first.0 == self.color { row.first.1 } else { SeqNum::MIN };
        let end = if row.last.0 == self.color { row.last.1.above() } else { SeqNum::MAX };
        if !self.wanted.any(low, end) {
            return;
        }
        match self.file.block(nth, &row) {
            Ok(Some(block)) => self.take(&row, &block),
            // All of it is trimmed.
            Ok(None) => {}
            Err(source) => {
                let (number, end) = (low.max(self.from), end.min(self.upto));
                self.items.push_back(Err(Lost { number, end, offset: row.offset, source: Some(source) }));
            }
        }
    }

    /// What a block has of the color and range. The block's checksum is not looked at: those of the records' headers and
    /// of the records cover all that is given out, and what is missing shows as a gap.
    fn take(&mut self, row: &BlockRow, block: &Bytes) {
        let (color, from, upto, wanted) = (self.color, self.from, self.upto, &self.wanted);
        let items = &mut self.items;
        // Everything up to here was seen: the last good record, or what is before the block.
        let mut seen: Option<(Color, SeqNum)> = None;
        let mut gap: Option<usize> = None;
        let damaged = |number, end, at: usize| Err(Lost { number, end, offset: row.offset + at as u64, source: None });
        let close = |seen: Option<(Color, SeqNum)>, gap: Option<usize>, next: Option<(Color, SeqNum)>| {
            let at = gap?;
            let low = match seen {
                Some((last, number)) if last == color => number.above(),
                Some((last, _)) if last > color => return None,
                Some(_) => SeqNum::MIN,
                None if row.first.0 == color => row.first.1,
                None if row.first.0 > color => return None,
                None => SeqNum::MIN,
            };
            // Exclusive.
            let high = match next.unwrap_or((row.last.0, row.last.1.above())) {
                (next, number) if next == color => number,
                (next, _) if next < color => return None,
                _ => SeqNum::MAX,
            };
            let (low, high) = (low.max(from), high.min(upto));
            (low < high && wanted.any(low, high)).then(|| damaged(low, high, at))
        };
        walk(block, row, self.file.seed, |spot| match spot {
            Spot::Gap { at } => {
                gap = gap.or(Some(at));
                true
            }
            Spot::Record { at, header, encoded } => {
                let key = (header.color, header.number);
                items.extend(close(seen, gap.take(), Some(key)));
                seen = Some(key);
                let number = header.number;
                if header.color == color && (from..upto).contains(&number) && wanted.any(number, number.above()) {
                    // A small record must not keep its whole block in memory.
                    let bytes =
                        if row.records == 1 { block.slice(encoded) } else { Bytes::copy_from_slice(&block[encoded]) };
                    match decode_record(bytes, header.crc) {
                        Some(record) if !wanted.is_it(&record) => {}
                        Some(record) => items.push_back(Ok((number, record))),
                        None => items.push_back(damaged(number, number.above(), at)),
                    }
                }
                key < (color, upto)
            }
        });
        items.extend(close(seen, gap, None));
    }

    /// No number that is left is above this. `None`: there is none.
    fn highest(&self) -> Option<SeqNum> {
        let row = self.index.blocks.get(self.blocks.clone().next_back()?)?;
        let below = SeqNum::from_raw(self.upto.to_raw().saturating_sub(1));
        Some(if row.last.0 == self.color { row.last.1.min(below) } else { below })
    }

    fn error(&self, Lost { number, end, offset, source }: Lost) -> SsdError {
        let (file, color) = (self.file.place_of_blocks().to_owned(), self.color);
        match source {
            None => SsdError::Damaged { file, offset, color, number, end },
            Some(source) if Unavailable::is(&source) => SsdError::Unavailable { color, number, end, source },
            Some(source) => SsdError::Io { file, offset, color, number, end, source },
        }
    }
}

/// Reads what the cursors have, in order, no number twice. Returns the bound up to which all was looked at, exclusive.
///
/// Where records are damaged in one file and whole in another, the whole ones are taken.
pub(crate) fn merge(
    mut cursors: Vec<Cursor>,
    query: Query<'_>,
    into: &mut Vec<(SeqNum, Record)>,
) -> Result<SeqNum, SsdError> {
    let Query { from, upto, max_records, max_bytes, .. } = query;
    if max_records == 0 {
        return Ok(from.min(upto));
    }
    let mut heap: BinaryHeap<_> =
        cursors.iter().enumerate().filter_map(|(nth, cursor)| Some(Reverse((cursor.bound()?, nth)))).collect();
    let (mut count, mut bytes) = (0, 0);
    let mut last = None;
    // Numbers that one file lost and another may have, each of them; and which file.
    let mut bad: Option<(usize, Lost)> = None;
    while let Some(Reverse((bound, nth))) = heap.pop() {
        if bad.as_ref().is_some_and(|(_, lost)| lost.number < bound) {
            break;
        }
        let cursor = &mut cursors[nth];
        match cursor.items.pop_front() {
            None => {
                if let Some(nth) = cursor.blocks.next() {
                    cursor.load(nth);
                }
            }
            Some(Ok((number, record))) if last.is_none_or(|last| last < number) => {
                if count > 0 && bytes + record.payload().len() > max_bytes {
                    return Ok(number);
                }
                if let Some((_, lost)) = &mut bad {
                    lost.number = number.above();
                }
                bad.take_if(|(_, lost)| lost.number >= lost.end);
                last = Some(number);
                count += 1;
                bytes += record.payload().len();
                into.push((number, record));
                if count == max_records || bytes >= max_bytes {
                    return Ok(number.above().min(upto));
                }
            }
            // It was given out already.
            Some(Ok(_)) => {}
            Some(Err(lost)) => {
                let number = last.map_or(lost.number, |last| last.above().max(lost.number));
                if number < lost.end {
                    let end = bad.as_ref().map_or(lost.end, |(_, other)| other.end.max(lost.end));
                    let (nth, lost) = bad.take().filter(|(_, other)| other.is_unavailable()).unwrap_or((nth, lost));
                    bad = Some((nth, Lost { number, end, ..lost }));
                }
            }
        }
        let next = cursors[nth].bound();
        heap.extend(next.map(|next| Reverse((next, nth))));
    }
    bad.map_or(Ok(upto.max(from)), |(nth, lost)| Err(cursors[nth].error(lost)))
}

/// Reads the last of the records that the cursors have.
///
/// Where it is damaged in one file and whole in another, the whole one is taken; and so is any record that is known to
/// be behind all damage.
pub(crate) fn last(mut cursors: Vec<Cursor>) -> Result<Option<(SeqNum, Record)>, SsdError> {
    let mut heap: BinaryHeap<_> =
        cursors.iter().enumerate().filter_map(|(nth, cursor)| Some((cursor.highest()?, nth))).collect();
    let mut best: Option<(SeqNum, Record)> = None;
    // Damage that may hide a record, none above this number.
    let mut bad: Option<(SeqNum, SsdError)> = None;
    while let Some((highest, nth)) = heap.pop() {
        // What is left in all cursors is no higher.
        let reached = best.iter().map(|(number, _)| *number).chain(bad.iter().map(|(number, _)| *number)).max();
        if reached.is_some_and(|reached| reached > highest || best.as_ref().is_some_and(|(n, _)| *n == highest)) {
            break;
        }
        let cursor = &mut cursors[nth];
        let Some(block) = cursor.blocks.next_back() else { continue };
        cursor.load(block);
        match cursor.items.pop_back() {
            // Its records are before `from`, or trimmed.
            None => heap.extend(cursor.highest().map(|next| (next, nth))),
            Some(Ok((number, record))) => {
                if best.as_ref().is_none_or(|(best, _)| *best < number) {
                    best = Some((number, record));
                }
            }
            Some(Err(lost)) => {
                let upper = SeqNum::from_raw(lost.end.to_raw().saturating_sub(1)).min(highest).max(lost.number);
                if bad.as_ref().is_none_or(|(number, _)| *number < upper || (*number == upper && lost.is_unavailable()))
                {
                    bad = Some((upper, cursor.error(lost)));
                }
            }
        }
    }
    match (best, bad) {
        (Some((number, _)), Some((upper, error))) if number < upper => Err(error),
        (None, Some((_, error))) => Err(error),
        (best, _) => Ok(best),
    }
}
