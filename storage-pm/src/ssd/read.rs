//! Reads records from blocks, in order, across one or more files.
//!
//! Every record has a checksum of its own. If the number of a damaged record is unknown, every number that it may have
//! had is reported as damaged.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use flexlog_protocol::block::Block as Records;
use flexlog_protocol::media::Query;
use flexlog_protocol::{Color, Record, SeqNum, Tag};
use tracing::warn;

use super::archive::read_ahead::{Needed, ReadAhead};
use super::block::{Block, Slot};
use super::caches::Loaded;
use super::error::{Refusal, SsdError, is_temporary};
use super::file::{BlockIndex, IndexError, SsdFile};
use super::postings::{Postings, tag_hash};
use super::rows::{ALL_KEYS, Key, Row, Sums, clip};
use crate::codec::decode_record;

/// The most records that a cursor decodes ahead. A reader that wants as many is scanning.
pub(super) const BATCH: usize = 64;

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
        self.source.as_ref().is_some_and(is_temporary)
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
    /// The records with this tag. Without an index, all blocks are searched.
    Tag(Tag, Option<Postings>),
}

impl Selection {
    /// Whether any of `numbers` may be selected.
    fn any(&self, numbers: &Range<SeqNum>) -> bool {
        match self {
            Self::Numbers(all) => {
                all.get(all.partition_point(|n| *n < numbers.start)).is_some_and(|n| *n < numbers.end)
            }
            Self::All | Self::Tag(..) => true,
        }
    }

    /// Whether the slot has an intact record without the tag.
    fn rules_out(&self, block: &Block, slot: &Slot) -> bool {
        let Self::Tag(tag, _) = self else { return false };
        let parsed = block.intact(slot).and_then(|(_, encoded)| Sums::of(encoded));
        parsed.is_some_and(|(_, mut tags)| !tags.any(|found| found == &tag.as_bytes()[..]))
    }
}

/// The direction of a read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    Forward,
    Backward,
}

/// Reads one color's numbers of one file, a block at a time: forward ([`merge`]) or backward ([`last`]).
pub(crate) struct Cursor {
    file: Arc<SsdFile>,
    index: BlockIndex,
    color: Color,
    /// The numbers that have not been decoded yet.
    numbers: Range<SeqNum>,
    block: Option<Loaded>,
    items: VecDeque<Item>,
    selection: Selection,
    read_ahead: Option<Box<ReadAhead>>,
}

impl Cursor {
    pub(crate) fn new(file: Arc<SsdFile>, color: Color, numbers: Range<SeqNum>, selection: Selection) -> Self {
        let (index, items) = Default::default();
        Self { file, index, color, numbers, block: None, items, selection, read_ahead: None }
    }

    /// Makes it read the block index from the disk.
    pub(crate) fn bypass_cache(&mut self) {
        self.index = BlockIndex::direct();
    }

    pub(super) fn is_archived(&self) -> bool {
        self.file.meta().archived
    }

    /// Makes it prefetch. It must read an archived file forward.
    pub(super) fn set_read_ahead(&mut self, read_ahead: ReadAhead) {
        self.read_ahead = Some(Box::new(read_ahead));
    }

    /// Keeps its block for a read that starts at `next`.
    pub(crate) fn pause(self, next: SeqNum) {
        let key = (self.color, next);
        if let Some(block) = self.block.filter(|(row, _)| row.keys().contains(&key)) {
            self.file.caches.pause(self.file.meta().id, key, block);
        }
    }

    /// Takes the block in which an earlier read has paused, if there is one.
    pub(crate) fn resume(&mut self) {
        self.block = self.file.caches.resume(self.file.meta().id, self.keys().start);
    }

    fn keys(&self) -> Range<Key> {
        (self.color, self.numbers.start)..(self.color, self.numbers.end)
    }

    /// A lower bound on the next item's number, or `None` at the end.
    pub(super) fn bound(&self) -> Option<SeqNum> {
        let number = |item: &Item| item.as_ref().map_or_else(|unreadable| unreadable.number, |(number, _)| *number);
        self.items.front().map(number).or((!self.numbers.is_empty()).then_some(self.numbers.start))
    }

    /// Moves past `keys`, or to the end if they lie beyond it.
    fn skip(&mut self, keys: &Range<Key>, direction: Direction) {
        match (clip(keys, self.color, self.numbers.clone()), direction) {
            (Some(done), Direction::Forward) => self.numbers.start = done.end,
            (Some(done), Direction::Backward) => self.numbers.end = done.start,
            (None, _) => self.numbers.start = self.numbers.end,
        }
    }

    /// The remaining numbers within `keys`, if any of them may be selected.
    fn wanted(&self, keys: &Range<Key>) -> Option<Range<SeqNum>> {
        clip(keys, self.color, self.numbers.clone()).filter(|numbers| self.selection.any(numbers))
    }

    /// The next block that the indexes do not rule out.
    fn find_block(&mut self, direction: Direction) -> Result<Option<Row>, IndexError> {
        let keys = self.keys();
        let found = match direction {
            Direction::Forward => self.index.first_from(&self.file, keys.start)?,
            Direction::Backward => self.index.last_below(&self.file, keys.end)?,
        };
        let Some((ordinal, row)) = found else { return Ok(None) };
        let Selection::Tag(tag, Some(postings)) = &mut self.selection else { return Ok(Some(row)) };
        let hash = tag_hash(self.color, tag.as_bytes());
        let tagged = match direction {
            Direction::Forward => postings.next(hash, ordinal as u64),
            Direction::Backward => postings.previous(hash, ordinal as u64),
        };
        match tagged {
            Ok(None) => Ok(None),
            Ok(Some(ordinal)) => Ok(self.index.nth(&self.file, ordinal as usize)?.map(|(_, row)| row)),
            Err(error) => {
                warn!(file = self.file.name(), %error, "reading by tag looks at all records of the color");
                self.selection = Selection::Tag(tag.clone(), None);
                Ok(Some(row))
            }
        }
    }

    fn needed(&self, row: Row) -> Needed<SeqNum> {
        let end = if row.last.0 == self.color { row.last.1.above() } else { self.numbers.end };
        Needed { file: self.file.meta().id, row, end }
    }

    /// Moves forward past the next block without reading it, and returns it if a read would need it.
    pub(super) fn pass_block(&mut self) -> Option<Needed<SeqNum>> {
        let row = self.find_block(Direction::Forward).ok().flatten();
        let needed = row.filter(|row| self.wanted(&row.keys()).is_some()).map(|row| self.needed(row));
        self.skip(&row.map_or(ALL_KEYS, |row| row.keys()), Direction::Forward);
        needed
    }

    fn read_block(&self, row: Row) -> io::Result<Block> {
        if let Some(read_ahead) = &self.read_ahead {
            read_ahead.before_block(self.numbers.start, self.needed(row));
        }
        self.file.block(&row)
    }

    /// Reads the next block. Returns `None` after moving past one that is not needed or not readable.
    fn load(&mut self, direction: Direction) -> Option<Loaded> {
        let (keys, failure) = match self.find_block(direction) {
            Ok(None) => (ALL_KEYS, None),
            Ok(Some(row)) if self.wanted(&row.keys()).is_none() => (row.keys(), None),
            Ok(Some(row)) => match self.read_block(row) {
                Ok(block) => return Some((row, block)),
                Err(source) => (row.keys(), Some((row.offset, Some(source)))),
            },
            Err(IndexError { keys, cause: Refusal::Io { source, .. } }) => {
                (keys, Some((self.file.blocks_end(), Some(source))))
            }
            Err(IndexError { keys, .. }) => (keys, Some((self.file.blocks_end(), None))),
        };
        if let Some((numbers, (offset, source))) = self.wanted(&keys).zip(failure) {
            self.items.push_back(Err(Unreadable { number: numbers.start, end: numbers.end, offset, source }));
        }
        self.skip(&keys, direction);
        None
    }

    /// Queues up to `most` items of the next block.
    fn advance(&mut self, direction: Direction, most: usize) {
        let current = self.block.take().filter(|(row, _)| self.wanted(&row.keys()).is_some());
        let Some((row, block)) = current.or_else(|| self.load(direction)) else { return };
        let mut slots = block.slots_in(self.keys()).iter();
        // A few small records must not keep their whole block in memory.
        let is_scan = matches!(self.selection, Selection::All) && most == BATCH && self.keys().end > row.last;
        let shares_block = block.slots.len() == 1 || is_scan && row.has_one_color();
        while self.items.len() < most {
            let slot = if direction == Direction::Forward { slots.next() } else { slots.next_back() };
            let Some(slot) = slot else {
                self.skip(&row.keys(), direction);
                break;
            };
            let Some(Range { start: number, end }) = self.wanted(&slot.keys) else { continue };
            if self.selection.rules_out(&block, slot) {
                continue;
            }
            let record = slot.record.clone().and_then(|(crc, range)| match shares_block {
                true => decode_record(block.bytes.slice(range), crc),
                false => decode_record(Bytes::copy_from_slice(&block.bytes[range]), crc),
            });
            let damaged = || Unreadable { number, end, offset: row.offset + u64::from(slot.at), source: None };
            self.items.push_back(record.map(|record| (number, record)).ok_or_else(damaged));
            if self.items.len() == most {
                self.skip(&slot.keys, direction);
            }
        }
        self.block = Some((row, block));
    }

    /// Adds records to `into`, within the query's limits and up to the first unreadable one. Returns whether it has
    /// reached its end. All records must be selected.
    pub(crate) fn scan(&mut self, query: Query<'_>, into: &mut Records) -> bool {
        while self.items.is_empty() && !self.numbers.is_empty() {
            if into.len() >= query.max_records || into.read_len() >= query.max_bytes {
                return false;
            }
            let current = self.block.take().filter(|(row, _)| self.wanted(&row.keys()).is_some());
            let Some((row, block)) = current.or_else(|| self.load(Direction::Forward)) else { continue };
            let slots = block.slots_in(self.keys());
            let stored = |slot: &Slot| slot.record.clone().map(|(crc, range)| (slot.keys.start.1, range, crc));
            let records = slots.iter().take(query.max_records - into.len()).map_while(stored);
            let added = into.push_stored(block.bytes.clone(), records, query.max_bytes);
            if added < slots.len() {
                if let Some(last) = slots[..added].last() {
                    self.skip(&last.keys, Direction::Forward);
                }
                self.block = Some((row, block));
                return false;
            }
            self.skip(&row.keys(), Direction::Forward);
        }
        self.items.is_empty()
    }

    fn error(&self, Unreadable { number, end, offset, source }: Unreadable) -> SsdError {
        let file = self.file.blocks_location().to_owned();
        let color = self.color;
        match source {
            None => SsdError::Damaged { file, offset, color, number, end },
            Some(source) if is_temporary(&source) => SsdError::Unavailable { color, number, end, source },
            Some(source) => SsdError::Io { file, offset, color, number, end, source },
        }
    }
}

/// What a read may still return.
pub(crate) struct Budget {
    pub(crate) records: usize,
    bytes: usize,
    /// The first record is returned whatever its size.
    is_first: bool,
}

impl Budget {
    pub(crate) fn of(query: Query<'_>) -> Self {
        Self { records: query.max_records, bytes: query.max_bytes, is_first: true }
    }
}

/// Merges the cursors' records in order, without duplicates. If the budget ends the read, returns the exclusive bound
/// up to which it searched. The budget must allow a record.
///
/// If a record is damaged in one file and intact in another, the intact copy is used.
pub(crate) fn merge(
    cursors: &mut [Cursor],
    budget: &mut Budget,
    into: &mut Vec<(SeqNum, Record)>,
) -> Result<Option<SeqNum>, SsdError> {
    let mut last = None;
    // A file's unreadable range, which other files may still cover, with the index of its cursor.
    let mut damage: Option<(usize, Unreadable)> = None;
    while let Some((bound, nth)) = cursors.iter().zip(0..).filter_map(|(it, nth)| Some((it.bound()?, nth))).min() {
        if let Some((_, unreadable)) = damage.as_mut().filter(|(_, unreadable)| unreadable.number < bound) {
            // Another file may have repaired copies from there on.
            unreadable.end = unreadable.end.min(bound);
            break;
        }
        let cursor: &mut Cursor = &mut cursors[nth];
        match cursor.items.pop_front() {
            None => cursor.advance(Direction::Forward, budget.records.min(BATCH)),
            Some(Ok((number, record))) if last.is_none_or(|last| last < number) => {
                if !budget.is_first && record.read_len() > budget.bytes {
                    return Ok(Some(number));
                }
                if let Some((_, unreadable)) = &mut damage {
                    unreadable.number = number.above();
                }
                damage.take_if(|(_, unreadable)| unreadable.number >= unreadable.end);
                last = Some(number);
                let bytes = budget.bytes.saturating_sub(record.read_len());
                *budget = Budget { records: budget.records - 1, bytes, is_first: false };
                into.push((number, record));
                if budget.records == 0 || budget.bytes == 0 {
                    return Ok(Some(number.above()));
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
    }
    damage.map_or(Ok(None), |(nth, unreadable)| Err(cursors[nth].error(unreadable)))
}

/// Reads the last record across the cursors.
///
/// If it is damaged in one file and intact in another, the intact copy is used. Damage that is known to precede the
/// record is ignored.
pub(crate) fn last(cursors: Vec<Cursor>) -> Result<Option<(SeqNum, Record)>, SsdError> {
    let last_of = |mut cursor: Cursor| {
        while cursor.items.is_empty() && !cursor.numbers.is_empty() {
            cursor.advance(Direction::Backward, 1);
        }
        Some((cursor.items.pop_front()?, cursor))
    };
    // For the same number, an intact copy counts before an unavailable one, and that before a damaged one.
    let rank = |(item, _): &(Item, Cursor)| match item {
        Ok((number, _)) => (number.above(), 2),
        Err(unreadable) => (unreadable.end, u8::from(unreadable.is_unavailable())),
    };
    let found: Vec<_> = cursors.into_iter().filter_map(last_of).collect();
    let intact_end = found.iter().filter_map(|(item, _)| Some(item.as_ref().ok()?.0.above())).max().unwrap_or_default();
    let Some((item, cursor)) = found.into_iter().max_by_key(rank) else { return Ok(None) };
    item.map(Some).map_err(|it| cursor.error(Unreadable { number: it.number.max(intact_end), ..it }))
}
