//! Reads records from blocks, in order, across one or more files.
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

/// An item found while parsing a block.
pub(crate) enum BlockItem {
    /// A record with a valid header, and the range of its encoded form in the block.
    Record { at: usize, header: RecordHeader, encoded: Range<usize> },
    /// Unparsable bytes, up to the next valid record header or the end of the block.
    Gap { at: usize },
}

/// Calls `each` with the items of a block, in order, until it returns false. A record whose number is out of order or
/// outside the block's range is treated as a gap.
pub(crate) fn walk(block: &[u8], row: &BlockRow, seed: u32, mut each: impl FnMut(BlockItem) -> bool) {
    let mut at = BLOCK_HEADER;
    let mut low = None;
    let mut in_gap = false;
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
                if !each(BlockItem::Record { at, header, encoded: from..from + header.len as usize }) {
                    return;
                }
                at += header.stride();
            }
            None => {
                if !in_gap && !each(BlockItem::Gap { at }) {
                    return;
                }
                in_gap = true;
                // Search for the next header. Records are aligned to 4 bytes.
                at += 4;
            }
        }
    }
}

/// A range `number..end` in which some records are unreadable.
struct Unreadable {
    number: SeqNum,
    end: SeqNum,
    offset: u64,
    /// The error from reading their block, or `None` if it was read and they are damaged.
    source: Option<io::Error>,
}

impl Unreadable {
    /// Whether the records may be intact in an unreachable archive. Damage to another copy is then not a loss.
    fn is_unavailable(&self) -> bool {
        self.source.as_ref().is_some_and(Unavailable::is)
    }
}

/// A record, or a range of unreadable ones.
type Item = Result<(SeqNum, Record), Unreadable>;

/// Selects which of a color's records are read.
pub(crate) enum Selection {
    /// Every record.
    All,
    /// The records with these numbers, in ascending order.
    Numbers(Vec<SeqNum>),
    /// The records with this tag, if their numbers are unknown.
    Tag(Tag),
}

impl Selection {
    /// The explicitly listed numbers.
    pub(crate) fn numbers(&self) -> &[SeqNum] {
        if let Self::Numbers(numbers) = self { numbers } else { &[] }
    }

    /// Whether any number in `low..end` may be selected.
    fn any(&self, low: SeqNum, end: SeqNum) -> bool {
        match self {
            Self::Numbers(numbers) => numbers.get(numbers.partition_point(|n| *n < low)).is_some_and(|n| *n < end),
            Self::All | Self::Tag(_) => true,
        }
    }

    fn matches(&self, record: &Record) -> bool {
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
    selection: Selection,
}

impl Cursor {
    pub(crate) fn new(
        file: Arc<SsdFile>,
        index: Arc<FileIndex>,
        color: Color,
        numbers: Range<SeqNum>,
        selection: Selection,
    ) -> Self {
        // Use the color table too: the block index alone cannot rule out numbers of this color.
        let ends = match &selection {
            Selection::Numbers(numbers) => numbers.first().zip(numbers.last()),
            Selection::All | Selection::Tag(_) => Some((&SeqNum::MIN, &SeqNum::MAX)),
        };
        let in_file =
            index.color(color).zip(ends).map(|(row, (first, last))| row.first.max(*first)..row.last.min(*last).above());
        let Range { start: from, end: upto } = numbers;
        let mut cursor = Self { file, index, color, from, upto, blocks: 0..0, items: VecDeque::new(), selection };
        cursor.narrow(in_file.unwrap_or(from..from));
        cursor
    }

    /// Restricts the cursor to `numbers`. Call it before the first read.
    pub(crate) fn narrow(&mut self, numbers: Range<SeqNum>) {
        self.from = self.from.max(numbers.start);
        self.upto = self.upto.min(numbers.end);
        self.blocks = if self.from < self.upto { self.index.blocks_of(self.color, self.from, self.upto) } else { 0..0 };
    }

    /// A lower bound on the next item's number, or `None` at the end.
    fn bound(&self) -> Option<SeqNum> {
        let of_block = || {
            let row = self.index.blocks.get(self.blocks.clone().next()?)?;
            Some(if row.first.0 == self.color { row.first.1.max(self.from) } else { self.from })
        };
        let number = |item: &Item| item.as_ref().map_or_else(|unreadable| unreadable.number, |(number, _)| *number);
        self.items.front().map(number).or_else(of_block)
    }

    /// Reads a block.
    fn load(&mut self, nth: usize) {
        let row = self.index.blocks[nth];
        let low = if row.first.0 == self.color { row.first.1 } else { SeqNum::MIN };
        let end = if row.last.0 == self.color { row.last.1.above() } else { SeqNum::MAX };
        if !self.selection.any(low, end) {
            return;
        }
        match self.file.block(nth, &row) {
            Ok(Some(block)) => self.parse_block(&row, &block),
            // The whole block is trimmed.
            Ok(None) => {}
            Err(source) => {
                let number = low.max(self.from);
                let end = end.min(self.upto);
                self.items.push_back(Err(Unreadable { number, end, offset: row.offset, source: Some(source) }));
            }
        }
    }

    /// Queues the block's items within the cursor's color and range. The block's checksum is not needed: the checksums
    /// of headers and records cover all returned bytes, and missing records show as gaps.
    fn parse_block(&mut self, row: &BlockRow, block: &Bytes) {
        let color = self.color;
        let from = self.from;
        let upto = self.upto;
        let selection = &self.selection;
        let items = &mut self.items;
        // The key of the last valid record, or `None` at the start of the block.
        let mut seen: Option<(Color, SeqNum)> = None;
        let mut gap: Option<usize> = None;
        let damaged =
            |number, end, at: usize| Err(Unreadable { number, end, offset: row.offset + at as u64, source: None });
        let close_gap = |seen: Option<(Color, SeqNum)>, gap: Option<usize>, next: Option<(Color, SeqNum)>| {
            let at = gap?;
            let low = match seen {
                Some((last, number)) if last == color => number.above(),
                Some((last, _)) if last > color => return None,
                Some(_) => SeqNum::MIN,
                None if row.first.0 == color => row.first.1,
                None if row.first.0 > color => return None,
                None => SeqNum::MIN,
            };
            // The exclusive end of the numbers that the gap may hide.
            let high = match next.unwrap_or((row.last.0, row.last.1.above())) {
                (next, number) if next == color => number,
                (next, _) if next < color => return None,
                _ => SeqNum::MAX,
            };
            let low = low.max(from);
            let high = high.min(upto);
            (low < high && selection.any(low, high)).then(|| damaged(low, high, at))
        };
        walk(block, row, self.file.seed, |item| match item {
            BlockItem::Gap { at } => {
                gap = gap.or(Some(at));
                true
            }
            BlockItem::Record { at, header, encoded } => {
                let key = (header.color, header.number);
                items.extend(close_gap(seen, gap.take(), Some(key)));
                seen = Some(key);
                let number = header.number;
                if header.color == color && (from..upto).contains(&number) && selection.any(number, number.above()) {
                    // A small record must not keep its whole block in memory.
                    let bytes =
                        if row.records == 1 { block.slice(encoded) } else { Bytes::copy_from_slice(&block[encoded]) };
                    match decode_record(bytes, header.crc) {
                        Some(record) if !selection.matches(&record) => {}
                        Some(record) => items.push_back(Ok((number, record))),
                        None => items.push_back(damaged(number, number.above(), at)),
                    }
                }
                key < (color, upto)
            }
        });
        items.extend(close_gap(seen, gap, None));
    }

    /// An upper bound on the remaining numbers, or `None` at the end.
    fn highest(&self) -> Option<SeqNum> {
        let row = self.index.blocks.get(self.blocks.clone().next_back()?)?;
        let below = SeqNum::from_raw(self.upto.to_raw().saturating_sub(1));
        Some(if row.last.0 == self.color { row.last.1.min(below) } else { below })
    }

    fn error(&self, Unreadable { number, end, offset, source }: Unreadable) -> SsdError {
        let file = self.file.blocks_location().to_owned();
        let color = self.color;
        match source {
            None => SsdError::Damaged { file, offset, color, number, end },
            Some(source) if Unavailable::is(&source) => SsdError::Unavailable { color, number, end, source },
            Some(source) => SsdError::Io { file, offset, color, number, end, source },
        }
    }
}

/// Merges the cursors' records in order, without duplicates. Returns the exclusive bound up to which it searched.
///
/// If a record is damaged in one file and intact in another, the intact copy is used.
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
    let mut count = 0;
    let mut bytes = 0;
    let mut last = None;
    // A file's unreadable range, which other files may still cover, with the index of its cursor.
    let mut damage: Option<(usize, Unreadable)> = None;
    while let Some(Reverse((bound, nth))) = heap.pop() {
        if damage.as_ref().is_some_and(|(_, unreadable)| unreadable.number < bound) {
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
                if count > 0 && bytes + record.read_len() > max_bytes {
                    return Ok(number);
                }
                if let Some((_, unreadable)) = &mut damage {
                    unreadable.number = number.above();
                }
                damage.take_if(|(_, unreadable)| unreadable.number >= unreadable.end);
                last = Some(number);
                count += 1;
                bytes += record.read_len();
                into.push((number, record));
                if count == max_records || bytes >= max_bytes {
                    return Ok(number.above().min(upto));
                }
            }
            // A duplicate of a record already returned.
            Some(Ok(_)) => {}
            Some(Err(unreadable)) => {
                let number = last.map_or(unreadable.number, |last| last.above().max(unreadable.number));
                if number < unreadable.end {
                    let end = damage.as_ref().map_or(unreadable.end, |(_, other)| other.end.max(unreadable.end));
                    let (nth, unreadable) =
                        damage.take().filter(|(_, other)| other.is_unavailable()).unwrap_or((nth, unreadable));
                    damage = Some((nth, Unreadable { number, end, ..unreadable }));
                }
            }
        }
        let next = cursors[nth].bound();
        heap.extend(next.map(|next| Reverse((next, nth))));
    }
    damage.map_or(Ok(upto.max(from)), |(nth, unreadable)| Err(cursors[nth].error(unreadable)))
}

/// Reads the last record across the cursors.
///
/// If it is damaged in one file and intact in another, the intact copy is used. Damage that is known to precede the
/// record is ignored.
pub(crate) fn last(mut cursors: Vec<Cursor>) -> Result<Option<(SeqNum, Record)>, SsdError> {
    let mut heap: BinaryHeap<_> =
        cursors.iter().enumerate().filter_map(|(nth, cursor)| Some((cursor.highest()?, nth))).collect();
    let mut best: Option<(SeqNum, Record)> = None;
    // Damage that may hide a record, with an upper bound on that record's number.
    let mut damage: Option<(SeqNum, SsdError)> = None;
    while let Some((highest, nth)) = heap.pop() {
        // No cursor has a higher number left.
        let reached = best.iter().map(|(number, _)| *number).chain(damage.iter().map(|(number, _)| *number)).max();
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
            Some(Err(unreadable)) => {
                let upper =
                    SeqNum::from_raw(unreadable.end.to_raw().saturating_sub(1)).min(highest).max(unreadable.number);
                if damage
                    .as_ref()
                    .is_none_or(|(number, _)| *number < upper || (*number == upper && unreadable.is_unavailable()))
                {
                    damage = Some((upper, cursor.error(unreadable)));
                }
            }
        }
    }
    match (best, damage) {
        (Some((number, _)), Some((upper, error))) if number < upper => Err(error),
        (None, Some((_, error))) => Err(error),
        (best, _) => Ok(best),
    }
}
