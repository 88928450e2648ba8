//! Encodes and parses blocks of records:
//!
//! ```text
//! head                 its CRC32C is in the block's row
//!   len       0..4     of the head
//!   crc       4..8     CRC32C of the body as it is stored
//!   codec     8..9     0: none; 1: zstd
//!   for each range of consecutive numbers
//!     first            color and number, as a difference from the previous record's; see [`super::rows`]
//!     count            varint
//!     for each record
//!       len            varint: bytes of its encoded form
//!       crc   4        its full checksum, from its client to its reader
//! body                 the encoded forms, one after the other
//! ```
//!
//! A block does not depend on its file or offset, so it can be copied without being decompressed. The head is not
//! compressed: after damage to the body it still says which records to fetch, and it bounds the memory for the body.

use std::cell::RefCell;
use std::ops::Range;

use bytes::Bytes;
use flexlog_protocol::checksum::crc32c;
use flexlog_protocol::record::stored_checksum;
use zstd::bulk::{Compressor, Decompressor};

use super::format::{MAX_ENCODED, RecordHeader};
use super::rows::{ALL_KEYS, Key, Row, above, put_key, put_varint, take_key, take_varint};
use crate::layout::u32_at;

/// The most records in a block of format 2, and so the most that its repair fetches.
pub(crate) const MAX_RECORDS: usize = 1024;
const FIXED_HEAD: usize = 9;
const NO_CODEC: u8 = 0;
const ZSTD: u8 = 1;
const ZSTD_LEVEL: i32 = 1;
/// The most blocks of a color that are stored without an attempt, after several that did not compress.
const MAX_SKIPPED_BLOCKS: u32 = 15;

thread_local! {
    static DECOMPRESSOR: RefCell<Decompressor<'static>> = RefCell::default();
}

/// A record of a block, or a range of keys in which records are lost.
#[derive(Clone, Debug)]
pub(crate) struct Slot {
    pub(crate) keys: Range<Key>,
    /// The offset in the stored block, for messages.
    pub(crate) at: u32,
    /// The record's checksum and its range in [`Block::bytes`].
    pub(crate) record: Option<(u32, Range<usize>)>,
}

/// A parsed block. The checksums of its records are not checked yet.
#[derive(Debug, Default)]
pub(crate) struct Block {
    pub(crate) bytes: Bytes,
    pub(crate) slots: Vec<Slot>,
}

impl Block {
    /// Parses a block of format 2. It allocates no more than the largest record needs, whatever the block claims.
    pub(crate) fn parse_compressed(row: &Row, stored: &Bytes) -> Self {
        let parsed = split(row, stored).and_then(|(head, body)| Some((head, body, parse_head(row, head)?)));
        let Some((head, body, (mut slots, len))) = parsed else {
            return Self { bytes: Bytes::new(), slots: vec![Slot { keys: row.keys(), at: 0, record: None }] };
        };
        let bytes = match head[8] {
            NO_CODEC => Some(stored.slice_ref(body)),
            ZSTD if crc32c(body) == u32_at(head, 4) => decompress(body, len),
            _ => None,
        };
        if let Some(bytes) = bytes.filter(|bytes| bytes.len() == len) {
            return Self { bytes, slots };
        }
        for slot in &mut slots {
            slot.record = None;
        }
        slots.dedup_by(|next, slot| {
            let is_adjacent = slot.keys.end == next.keys.start;
            if is_adjacent {
                slot.keys.end = next.keys.end;
            }
            is_adjacent
        });
        Self { bytes: Bytes::new(), slots }
    }

    /// The slots that overlap `keys`.
    pub(crate) fn slots_in(&self, keys: Range<Key>) -> &[Slot] {
        let rest = &self.slots[self.slots.partition_point(|slot| slot.keys.end <= keys.start)..];
        &rest[..rest.partition_point(|slot| slot.keys.start < keys.end)]
    }

    /// The checksum and encoded form of a slot's record, if it is intact.
    pub(crate) fn intact(&self, slot: &Slot) -> Option<(u32, &[u8])> {
        let (crc, range) = slot.record.clone()?;
        let encoded = &self.bytes[range];
        (stored_checksum(encoded) == crc).then_some((crc, encoded))
    }
}

/// Whether both checksums of a block of format 2 match. Does not decompress it.
pub(crate) fn is_intact(row: &Row, stored: &[u8]) -> bool {
    split(row, stored).is_some_and(|(head, body)| crc32c(body) == u32_at(head, 4))
}

/// The head, if it is intact, and the body.
fn split<'a>(row: &Row, stored: &'a [u8]) -> Option<(&'a [u8], &'a [u8])> {
    let (head, body) = stored.split_at_checked(u32::from_le_bytes(*stored.first_chunk()?) as usize)?;
    (head.len() >= FIXED_HEAD && crc32c(head) == row.crc).then_some((head, body))
}

/// The slots, and the length of the body before compression.
fn parse_head(row: &Row, head: &[u8]) -> Option<(Vec<Slot>, usize)> {
    let mut rest = &head[FIXED_HEAD..];
    let mut slots: Vec<Slot> = Vec::with_capacity(MAX_RECORDS.min(row.sums.records as usize));
    let mut len = 0;
    while !rest.is_empty() {
        let previous = slots.last().map(|slot| slot.keys.start);
        let mut key = take_key(&mut rest, previous.unwrap_or(ALL_KEYS.start)).filter(|key| Some(*key) > previous)?;
        let count = take_varint(&mut rest).filter(|count| *count <= (MAX_RECORDS - slots.len()) as u64)?;
        for _ in 0..count {
            let end = len + take_varint(&mut rest).filter(|more| *more <= (MAX_ENCODED - len) as u64)? as usize;
            let crc = u32_at(rest.split_off(..4)?, 0);
            slots.push(Slot { keys: key..above(key), at: 0, record: Some((crc, len..end)) });
            key = above(key);
            len = end;
        }
    }
    let found = (slots.first()?.keys.start, slots.last()?.keys.start, slots.len() as u64);
    (found == (row.first, row.last, row.sums.records)).then_some((slots, len))
}

/// Decompresses into `len` bytes in one pass, which needs no window of the size that the frame asks for.
fn decompress(body: &[u8], len: usize) -> Option<Bytes> {
    let mut bytes = Vec::with_capacity(len);
    DECOMPRESSOR.with_borrow_mut(|zstd| zstd.decompress_to_buffer(body, &mut bytes)).ok()?;
    Some(bytes.into())
}

/// Collects the records of one block after another, and encodes them.
#[derive(Default)]
pub(crate) struct BlockBuilder {
    pub(crate) records: Vec<RecordHeader>,
    body: Vec<u8>,
    compressor: Option<Compressor<'static>>,
    compressed: Vec<u8>,
    /// The number of consecutive attempts that saved too little, and the blocks left before the next one.
    failures: u32,
    skipped: u32,
}

impl BlockBuilder {
    #[inline]
    pub(crate) fn push(&mut self, header: RecordHeader, encoded: &[u8]) {
        self.records.push(header);
        self.body.extend_from_slice(encoded);
    }

    pub(crate) fn clear(&mut self) {
        self.records.clear();
        self.body.clear();
    }

    /// Forgets that recent blocks did not compress.
    pub(crate) fn retry_compression(&mut self) {
        self.failures = 0;
        self.skipped = 0;
    }

    /// Appends the block, and returns the checksum of its head.
    pub(crate) fn put(&mut self, into: &mut Vec<u8>) -> u32 {
        let (codec, body) = if self.compress() { (ZSTD, &self.compressed) } else { (NO_CODEC, &self.body) };
        let start = into.len();
        into.extend_from_slice(&[0; 4]);
        into.extend_from_slice(&crc32c(body).to_le_bytes());
        into.push(codec);
        let mut previous = ALL_KEYS.start;
        for range in self.records.chunk_by(|a, b| above(a.key()) == b.key()) {
            put_key(into, previous, range[0].key());
            put_varint(into, range.len() as u64);
            for header in range {
                put_varint(into, header.len.into());
                into.extend_from_slice(&header.crc.to_le_bytes());
                previous = header.key();
            }
        }
        let len = (into.len() - start) as u32;
        into[start..start + 4].copy_from_slice(&len.to_le_bytes());
        let crc = crc32c(&into[start..]);
        into.extend_from_slice(body);
        crc
    }

    /// Returns whether `compressed` holds the body and saves an eighth of it.
    fn compress(&mut self) -> bool {
        if self.skipped > 0 {
            self.skipped -= 1;
            return false;
        }
        if self.compressor.is_none() {
            self.compressor = Compressor::new(ZSTD_LEVEL).ok();
        }
        self.compressed.clear();
        self.compressed.reserve(zstd::zstd_safe::compress_bound(self.body.len()));
        let len = self.compressor.as_mut().and_then(|it| it.compress_to_buffer(&self.body, &mut self.compressed).ok());
        let is_smaller = len.is_some_and(|len| len <= self.body.len() / 8 * 7);
        self.failures = if is_smaller { 0 } else { self.failures.saturating_add(1) };
        self.skipped = (self.failures / 4).min(MAX_SKIPPED_BLOCKS);
        is_smaller
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ssd::rows::Sums;

    /// Parses a block with valid checksums, whose head lists one record of `len` bytes.
    fn parse(len: u64, body: &[u8]) -> Block {
        let mut head = [&[0; 4][..], &crc32c(body).to_le_bytes(), &[ZSTD, 0, 0, 1]].concat();
        put_varint(&mut head, len);
        head.extend_from_slice(&[0; 4]);
        head[0] = head.len() as u8;
        let row = Row::new(ALL_KEYS.start, ALL_KEYS.start, Sums { records: 1, ..Sums::default() });
        Block::parse_compressed(&Row { crc: crc32c(&head), ..row }, &[&head, body].concat().into())
    }

    #[test]
    fn a_block_that_is_larger_than_it_may_be_or_than_it_says_is_damage() {
        let zeros = |len| zstd::bulk::compress(&vec![0; len], 1).unwrap();
        assert_eq!(parse(100, &zeros(100)).bytes.len(), 100);
        // Frames may be concatenated, so this is 16 GiB.
        let huge = zeros(4 << 20).repeat(4096);
        for (len, body) in [(100, &huge), (16 << 30, &huge), (4 << 20, &zeros(4 << 20)), (100, &zeros(99))] {
            let block = parse(len, body);
            assert!(block.bytes.is_empty() && matches!(block.slots[..], [Slot { record: None, .. }]), "{len}");
        }
    }
}
