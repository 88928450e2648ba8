//! Reads SSD files of format 1. Maintenance rewrites local ones in format 2, and archived ones stay as they are.
//!
//! The header, the sources and the footer are those of [`super::format`], with the filter in place of the directory.
//!
//! ```text
//! header
//! block                          about 16 KiB; a record that is larger has one of its own
//!   bytes                0..4    of the records
//!   records              4..8    number of records
//!   zero                 8..12
//!   crc                 12..16   over the block's offset in the file (u64), bytes, records, zero, and the records
//! record
//!   color                0..8
//!   number               8..16
//!   len                 16..20   bytes of the encoded form
//!   crc                 20..24   the record's full checksum, from its client to its reader
//!   check               24..28   over the record's offset in the file (u64) and the preceding header bytes
//!   encoded                      as in the area, see [`crate::codec`]; padded to 4
//! region: colors                 each 40, ascending
//!   color                0..8
//!   first                8..16   lowest number
//!   last                16..24   highest number
//!   records             24..32
//!   bytes               32..40   of the encoded forms
//! region: blocks                 each 48, in order: the sparse index
//!   first color          0..8
//!   first number         8..16
//!   last color          16..24
//!   last number         24..32
//!   offset              32..40   in the file
//!   len                 40..44   with the block's header
//!   records             44..48
//! region: filter                 words of 64 bits, see [`super::filter`]
//! region: tags                   ascending by (color, tag)
//!   color                0..8
//!   last                 8..16   the tag's tail: its highest number
//!   count               16..20
//!   tag_len             20..24
//!   tag                          padded to 8
//!   numbers                      count times u64, ascending
//! region: sources
//! footer
//! ```
//!
//! The checksums of blocks and record headers continue from the file's seed. Clients do not know it, so no payload can
//! look like a record. They also cover their offset, so they are invalid anywhere else.
//!
//! The tag index may be large, so only the offsets of its parts stay in memory. They are computed at the first lookup.
//! After that, one read of about [`PART_BYTES`] finds a tag's numbers.

use std::ops::Range;

use bytes::Bytes;
use flexlog_protocol::checksum::crc32c_append;
use flexlog_protocol::{Color, SeqNum, Tag, limits};

use super::block::{Block, Slot};
use super::format::RecordHeader;
use super::rows::{Key, Row, Sums, above};
use crate::layout::{u32_at, u64_at};

/// Bytes of a block's header.
pub(super) const BLOCK_HEADER: usize = 16;
/// Bytes of a record's header.
pub(super) const RECORD_HEADER: usize = 28;
/// Bytes of a row of the color table.
pub(super) const COLOR_ROW: usize = 40;
/// Bytes of a row of the sparse index.
pub(super) const BLOCK_ROW: usize = 48;
/// Bytes of a tag's entry before the tag.
const TAG_HEADER: usize = 24;
/// The maximum size of a part of the tag index.
const PART_BYTES: usize = 8 << 10;

fn key_at(bytes: &[u8], at: usize) -> Key {
    (Color(u64_at(bytes, at)), SeqNum::from_raw(u64_at(bytes, at + 8)))
}

/// The checksum of `bytes` at the file offset `offset`.
fn checksum_at(seed: u32, offset: u64, bytes: &[u8]) -> u32 {
    crc32c_append(crc32c_append(seed, &offset.to_le_bytes()), bytes)
}

/// Decodes the color table into one run for each color. It does not say whether a run has duplicates.
pub(super) fn decode_runs(table: &[u8]) -> Vec<Row> {
    let run = |row: &[u8; COLOR_ROW]| {
        let (color, first) = key_at(row, 0);
        let last = SeqNum::from_raw(u64_at(row, 16));
        let sums = Sums { records: u64_at(row, 24), encoded: u64_at(row, 32), ..Sums::default() };
        let len = sums.records.saturating_mul(RECORD_HEADER as u64).saturating_add(sums.encoded);
        Row { len, has_duplicates: true, ..Row::new((color, first), (color, last), sums) }
    };
    table.as_chunks().0.iter().map(run).collect()
}

/// Decodes the sparse index.
pub(super) fn decode_blocks(table: &[u8]) -> Vec<Row> {
    let block = |row: &[u8; BLOCK_ROW]| {
        let sums = Sums { records: u32_at(row, 44).into(), ..Sums::default() };
        Row { offset: u64_at(row, 32), len: u32_at(row, 40).into(), ..Row::new(key_at(row, 0), key_at(row, 16), sums) }
    };
    table.as_chunks().0.iter().map(block).collect()
}

/// Whether a block is intact. `stored` includes its header.
pub(super) fn is_intact(row: &Row, seed: u32, stored: &[u8]) -> bool {
    let (head, records) = stored.split_at(BLOCK_HEADER);
    u32_at(head, 0) as usize == records.len()
        && u64::from(u32_at(head, 4)) == row.sums.records
        && crc32c_append(checksum_at(seed, row.offset, &head[..12]), records) == u32_at(head, 12)
}

/// Decodes the header at the start of `bytes`, which are at the file offset `offset`. `None` if it is damaged or its
/// record does not fit.
fn decode_record_header(bytes: &[u8], seed: u32, offset: u64) -> Option<RecordHeader> {
    let head = bytes.get(..RECORD_HEADER)?;
    let (color, number) = key_at(head, 0);
    let len = u32_at(head, 16);
    let fits = (len as usize).next_multiple_of(4) <= bytes.len() - RECORD_HEADER;
    let is_intact = fits && u32_at(head, 24) == checksum_at(seed, offset, &head[..24]);
    is_intact.then(|| RecordHeader { color, number, len, crc: u32_at(head, 20) })
}

/// Parses a block. Each record's header has a checksum, so damage costs only the records that it hits.
pub(super) fn parse_block(row: &Row, seed: u32, bytes: Bytes) -> Block {
    let mut slots = Vec::new();
    let mut remaining = row.keys();
    let mut gap = None;
    let mut at = BLOCK_HEADER;
    while at < bytes.len() {
        let header = decode_record_header(&bytes[at..], seed, row.offset + at as u64);
        let Some(header) = header.filter(|it| (remaining.start..=row.last).contains(&it.key())) else {
            gap.get_or_insert(at as u32);
            // Search for the next header. Records are aligned to 4 bytes.
            at += 4;
            continue;
        };
        let key = header.key();
        slots.extend(gap.take().map(|at| Slot { keys: remaining.start..key, at, record: None }));
        let encoded = at + RECORD_HEADER..at + RECORD_HEADER + header.len as usize;
        slots.push(Slot { keys: key..above(key), at: at as u32, record: Some((header.crc, encoded)) });
        remaining.start = above(key);
        at += RECORD_HEADER + (header.len as usize).next_multiple_of(4);
    }
    slots.extend(gap.map(|at| Slot { keys: remaining, at, record: None }));
    Block { bytes, slots }
}

/// A tag's entry in the tag index.
pub(super) struct TagEntry<'a> {
    pub(super) color: Color,
    pub(super) tag: &'a [u8],
    numbers: &'a [u8],
}

impl TagEntry<'_> {
    pub(super) fn numbers(&self) -> impl DoubleEndedIterator<Item = SeqNum> {
        numbers(self.numbers)
    }
}

fn numbers(bytes: &[u8]) -> impl DoubleEndedIterator<Item = SeqNum> {
    bytes.as_chunks::<8>().0.iter().map(|word| SeqNum::from_raw(u64_at(word, 0)))
}

/// Iterates over a tag index. Yields `None` for a malformed entry, and then ends.
pub(super) struct TagEntries<'a>(pub(super) &'a [u8]);

impl<'a> TagEntries<'a> {
    fn entry(bytes: &'a [u8]) -> Option<(TagEntry<'a>, &'a [u8])> {
        let (head, rest) = bytes.split_at_checked(TAG_HEADER)?;
        let count = u32_at(head, 16) as usize;
        let len = u32_at(head, 20) as usize;
        if len > limits::MAX_TAG_BYTES || count == 0 {
            return None;
        }
        let (tag, rest) = rest.split_at_checked(len.next_multiple_of(8))?;
        let (numbers, rest) = rest.split_at_checked(count.checked_mul(8)?)?;
        let last = u64_at(numbers, numbers.len() - 8);
        (last == u64_at(head, 8))
            .then_some((TagEntry { color: Color(u64_at(head, 0)), tag: &tag[..len], numbers }, rest))
    }
}

impl<'a> Iterator for TagEntries<'a> {
    type Item = Option<TagEntry<'a>>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.0.is_empty() {
            return None;
        }
        let found = Self::entry(self.0);
        self.0 = found.as_ref().map_or(&[], |(_, rest)| rest);
        Some(found.map(|(entry, _)| entry))
    }
}

/// A part of a tag index.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Part {
    /// The part's first key: color, tag and number.
    color: Color,
    tag: Tag,
    first: SeqNum,
    /// The part's byte range in the index.
    pub(super) bytes: Range<usize>,
    /// The checksum, continued from the file's seed.
    pub(super) crc: u32,
    /// The part holds only numbers of that tag, without an entry header.
    is_bare: bool,
}

impl Part {
    fn key(&self) -> (Color, &[u8], SeqNum) {
        (self.color, self.tag.as_bytes(), self.first)
    }

    /// The numbers of a tag in the bytes of this part.
    fn numbers_of(&self, bytes: &[u8], color: Color, tag: &Tag) -> Vec<SeqNum> {
        if self.is_bare {
            let is_same_tag = (self.color, &self.tag) == (color, tag);
            return if is_same_tag { numbers(bytes).collect() } else { Vec::new() };
        }
        let mut entries = TagEntries(bytes).flatten();
        let entry = entries.find(|entry| (entry.color, entry.tag) == (color, &tag.as_bytes()[..]));
        entry.map_or(Vec::new(), |entry| entry.numbers().collect())
    }
}

/// The directory of the parts of a file's tag index.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct TagParts(Vec<Part>);

impl TagParts {
    /// Splits a whole index into parts. `None` if it is malformed.
    pub(super) fn of(index: &[u8], seed: u32) -> Option<Self> {
        let mut parts: Vec<Part> = Vec::new();
        let mut entries = TagEntries(index);
        let mut at = 0;
        while let Some(entry) = entries.next() {
            let TagEntry { color, tag, numbers: bytes } = entry?;
            let start = at;
            let end = index.len() - entries.0.len();
            at = end;
            let tag = || Tag::new(Bytes::copy_from_slice(tag)).ok();
            let first = SeqNum::from_raw(u64_at(bytes, 0));
            if end - start <= PART_BYTES {
                match parts.last_mut().filter(|part| !part.is_bare && end - part.bytes.start <= PART_BYTES) {
                    Some(part) => part.bytes.end = end,
                    None => {
                        parts.push(Part { color, tag: tag()?, first, bytes: start..end, crc: 0, is_bare: false });
                    }
                }
                continue;
            }
            let mut from = end - bytes.len();
            for piece in bytes.chunks(PART_BYTES) {
                let first = SeqNum::from_raw(u64_at(piece, 0));
                let bytes = from..from + piece.len();
                from = bytes.end;
                parts.push(Part { color, tag: tag()?, first, bytes, crc: 0, is_bare: true });
            }
        }
        for part in &mut parts {
            part.crc = crc32c_append(seed, &index[part.bytes.clone()]);
        }
        parts.is_sorted_by(|a, b| a.key() < b.key()).then_some(Self(parts))
    }

    /// Memory usage in bytes.
    pub(super) fn bytes(&self) -> u64 {
        let tags: usize = self.0.iter().map(|part| part.tag.as_bytes().len()).sum();
        (size_of::<Self>() + tags + self.0.capacity() * size_of::<Part>()) as u64
    }

    /// The first `limit` numbers of a tag in `from..upto`. `load` reads a part.
    pub(super) fn first<E>(
        &self,
        (color, tag): (Color, &Tag),
        (from, upto): (SeqNum, SeqNum),
        limit: usize,
        load: impl Fn(&Part) -> Result<Vec<u8>, E>,
    ) -> Result<Vec<SeqNum>, E> {
        let start = self.0.partition_point(|part| part.key() <= (color, tag.as_bytes(), from)).saturating_sub(1);
        let mut found = Vec::new();
        for part in self.0[start..].iter().take_while(|part| part.key() < (color, tag.as_bytes(), upto)) {
            let numbers = part.numbers_of(&load(part)?, color, tag).into_iter();
            found.extend(numbers.filter(|number| (from..upto).contains(number)).take(limit - found.len()));
            if found.len() == limit {
                break;
            }
        }
        Ok(found)
    }

    /// The last number of a tag in `from..upto`.
    pub(super) fn last<E>(
        &self,
        (color, tag): (Color, &Tag),
        (from, upto): (SeqNum, SeqNum),
        load: impl Fn(&Part) -> Result<Vec<u8>, E>,
    ) -> Result<Option<SeqNum>, E> {
        let end = self.0.partition_point(|part| part.key() < (color, tag.as_bytes(), upto));
        for part in self.0[..end].iter().rev() {
            let numbers = part.numbers_of(&load(part)?, color, tag);
            if let Some(last) = numbers.into_iter().rfind(|number| *number < upto) {
                return Ok(Some(last).filter(|last| *last >= from));
            }
            // Earlier parts have smaller tags or smaller numbers.
            if part.key() <= (color, tag.as_bytes(), from) {
                break;
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use flexlog_protocol::Epoch;

    use super::*;
    use crate::common::v1::put_tag;

    fn n(counter: u32) -> SeqNum {
        SeqNum::new(Epoch(1), counter)
    }

    #[test]
    fn lookups_by_part_match_the_whole_index() {
        let mut index = Vec::new();
        let tags: Vec<(u64, Vec<u8>, Vec<SeqNum>)> = (0..300_u32)
            .map(|nth| {
                let color = u64::from(nth / 100);
                let name = format!("{:03}", nth % 100).into_bytes();
                let count = if nth % 90 == 7 { 5000 } else { 1 + nth % 40 };
                (color, name, (0..count).map(|i| n(nth + 3 * i)).collect())
            })
            .collect();
        for (color, tag, numbers) in &tags {
            put_tag(&mut index, Color(*color), tag, numbers);
        }
        let parts = TagParts::of(&index, 7).unwrap();
        assert!(parts.0.len() > 20 && parts.bytes() < index.len() as u64 / 20);
        let load = |part: &Part| {
            let bytes = index[part.bytes.clone()].to_vec();
            assert!(bytes.len() <= PART_BYTES && crc32c_append(7, &bytes) == part.crc);
            Ok::<_, !>(bytes)
        };
        for (color, name, numbers) in &tags {
            let tag = Tag::new(name.clone()).unwrap();
            let of = (Color(*color), &tag);
            for (from, upto) in
                [(n(0), n(u32::MAX)), (numbers[0], numbers[0]), (n(100), n(3100)), (n(14_000), n(14_500))]
            {
                let within: Vec<SeqNum> = numbers.iter().copied().filter(|m| (from..upto).contains(m)).collect();
                assert_eq!(parts.first(of, (from, upto), usize::MAX, load).unwrap(), within);
                assert_eq!(parts.first(of, (from, upto), 2, load).unwrap(), within[..within.len().min(2)]);
                assert_eq!(parts.last(of, (from, upto), load).unwrap(), within.last().copied());
            }
        }
        let none = Tag::new("0505").unwrap();
        assert_eq!(parts.last((Color(1), &none), (n(0), n(u32::MAX)), load).unwrap(), None);
        assert_eq!(TagParts::of(&index[..index.len() - 8], 7), None);
        assert_eq!(TagParts::of(&[], 7).unwrap().first((Color(1), &none), (n(0), n(9)), 9, load).unwrap(), []);
    }
}
