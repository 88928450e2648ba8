//! The byte layout of an SSD file.
//!
//! All numbers are little-endian. A file consists of a header, blocks of records, regions and a footer, without gaps.
//! Records are sorted by (color, number). Decoding trusts nothing: every length is checked against the available bytes.
//!
//! # Version 1
//!
//! ```text
//! header                bytes
//!   magic                0..8    "FLEXLOGD"
//!   version              8..12   1
//!   zero                12..16
//!   store               16..32
//!   id                  32..40   of this file
//!   zero                40..60
//!   crc                 60..64   CRC32C over the preceding bytes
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
//!   encoded                      as in the area, see [`crate::codec`], and so by the store's version; padded to 4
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
//! region: filter                 words of 64 bits, see [`crate::ssd::filter`]
//! region: tags                   ascending by (color, tag)
//!   color                0..8
//!   last                 8..16   the tag's tail: its highest number
//!   count               16..20
//!   tag_len             20..24
//!   tag                          padded to 8
//!   numbers                      count times u64, ascending
//! region: sources                each u32: generation of a segment that the records were moved from
//! footer                         the last bytes of the file
//!   version              0..4    1
//!   zero                 4..8
//!   id                   8..16
//!   store               16..32
//!   records             32..40
//!   blocks_end          40..48   where the last block ends
//!   upto                48..56   the committed LSN that the records were moved at
//!   regions             56..176  each: offset u64, len u64, crc u32, zero u32; colors, blocks, filter, tags, sources
//!   zero               176..180
//!   crc                180..184  CRC32C over the preceding bytes
//!   magic              184..192  "FLEXLOGE"
//! ```
//!
//! The checksums of blocks, record headers and regions continue from a seed: the CRC32C of the store's id and the
//! file's. Clients do not know it, so no payload can look like a record, and bytes of another file are never accepted.
//! The checksums of blocks and records also cover their offset, so they are invalid anywhere else.
//!
//! # Version 2
//!
//! The header, the sources and the footer are the same. What an opening reads is at the end.
//!
//! ```text
//! header
//! blocks               about 32 KiB before compression; see [`super::block`]
//! region: blocks       pages, each a table of 128 blocks or of the rest; see [`super::rows`]
//! region: directory    a table of the pages. The footer has it in place of the filter
//! region: tags         see [`super::postings`]
//! region: sources
//! region: colors       a table of runs. A color has several if records of other files lie between them
//! footer
//! ```

use flexlog_protocol::checksum::{crc32c, crc32c_append};
use flexlog_protocol::record::headers::SECTION_HEAD_BYTES;
use flexlog_protocol::{Attributes, Color, Lsn, SeqNum, StoreId, UnknownVersion, Versions, limits};

use super::rows::{Key, Row, Sums};
use crate::layout::{u32_at, u64_at, uuid_at};

/// The format versions that this code reads. A new version also raises that of the store ([`crate::superblock`]).
const VERSIONS: Versions = Versions::new(Format::Plain as u32, Format::Compressed as u32);
/// Blocks in a page of the block index of version 2.
pub(crate) const PAGE_ROWS: usize = 128;
pub(crate) const MAGIC: [u8; 8] = *b"FLEXLOGD";
pub(crate) const END_MAGIC: [u8; 8] = *b"FLEXLOGE";
/// Bytes of the header.
pub(crate) const HEADER: usize = 64;
/// Bytes of a block's header.
pub(crate) const BLOCK_HEADER: usize = 16;
/// Bytes of a record's header.
pub(crate) const RECORD_HEADER: usize = 28;
/// The maximum size of a block of version 1 with more than one record.
pub(crate) const BLOCK_BYTES: usize = 16 << 10;
/// Bytes of a row of the color table.
pub(crate) const COLOR_ROW: usize = 40;
/// Bytes of a row of the sparse index.
pub(crate) const BLOCK_ROW: usize = 48;
/// Bytes of a tag's entry before the tag.
pub(crate) const TAG_HEADER: usize = 24;
/// Bytes of the footer.
pub(crate) const FOOTER: usize = 192;
/// Regions of a file.
pub(crate) const REGIONS: usize = 5;
const REGION_ROW: usize = 24;
const REGIONS_AT: usize = 56;
const FOOTER_CRC_AT: usize = FOOTER - 12;

/// The maximum size of an encoded record.
pub(crate) const MAX_ENCODED: usize = Attributes::MAX_BYTES
    + SECTION_HEAD_BYTES
    + limits::MAX_RECORD_BYTES
    + 1
    + limits::MAX_TAGS * (1 + limits::MAX_TAG_BYTES);
/// The maximum size of any block.
pub(crate) const MAX_BLOCK: usize = BLOCK_HEADER + RECORD_HEADER + padded(MAX_ENCODED);

const _: () = assert!(HEADER.is_multiple_of(8) && BLOCK_HEADER == 12 + 4 && RECORD_HEADER == 24 + 4);
const _: () = assert!(COLOR_ROW == 5 * 8 && BLOCK_ROW == 5 * 8 + 4 + 4 && TAG_HEADER.is_multiple_of(8));
const _: () = assert!(REGIONS_AT + REGIONS * REGION_ROW + 4 == FOOTER_CRC_AT && FOOTER_CRC_AT + 12 == FOOTER);
const _: () = assert!(BLOCK_BYTES < MAX_BLOCK && MAX_BLOCK < u32::MAX as usize);

/// The version of a file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Format {
    Plain = 1,
    Compressed = 2,
}

/// Rounds up to a multiple of 4, the alignment of records.
pub(crate) const fn padded(len: usize) -> usize {
    (len + 3) & !3
}

/// The seed of a file's checksums.
pub(crate) fn file_seed(store: StoreId, id: u64) -> u32 {
    crc32c_append(crate::layout::seed(store), &id.to_le_bytes())
}

/// The name of a file.
pub(crate) fn file_name(id: u64) -> String {
    format!("{id:010}.ssd")
}

/// The id in a file's name, or `None` if [`file_name`] would not produce the name.
pub(crate) fn file_id(name: &str) -> Option<u64> {
    let id = name.strip_suffix(".ssd")?.parse().ok()?;
    (file_name(id) == name).then_some(id)
}

/// The reason why a header or footer is invalid.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Invalid {
    Foreign,
    Version(UnknownVersion),
    Damaged,
}

/// Encodes the header, which identifies the file and its store.
pub(crate) fn header(format: Format, store: StoreId, id: u64) -> [u8; HEADER] {
    let mut bytes = [0; HEADER];
    bytes[..8].copy_from_slice(&MAGIC);
    bytes[8..12].copy_from_slice(&(format as u32).to_le_bytes());
    bytes[16..32].copy_from_slice(store.0.as_bytes());
    bytes[32..40].copy_from_slice(&id.to_le_bytes());
    let crc = crc32c(&bytes[..60]);
    bytes[60..].copy_from_slice(&crc.to_le_bytes());
    bytes
}

/// Reads a header.
pub(crate) fn decode_header(bytes: &[u8; HEADER]) -> Result<(StoreId, u64), Invalid> {
    if bytes[..8] != MAGIC {
        return Err(Invalid::Foreign);
    }
    // This checksum covers the same bytes in every version.
    if u32_at(bytes, 60) != crc32c(&bytes[..60]) {
        return Err(Invalid::Damaged);
    }
    VERSIONS.check(u32_at(bytes, 8)).map_err(Invalid::Version)?;
    Ok((StoreId(uuid_at(bytes, 16)), u64_at(bytes, 32)))
}

/// The header of a block whose records are `records`.
pub(crate) fn block_header(seed: u32, offset: u64, records: &[u8], count: u32) -> [u8; BLOCK_HEADER] {
    let mut bytes = [0; BLOCK_HEADER];
    bytes[..4].copy_from_slice(&(records.len() as u32).to_le_bytes());
    bytes[4..8].copy_from_slice(&count.to_le_bytes());
    let crc = block_crc(seed, offset, &bytes[..12], records);
    bytes[12..].copy_from_slice(&crc.to_le_bytes());
    bytes
}

fn block_crc(seed: u32, offset: u64, head: &[u8], records: &[u8]) -> u32 {
    crc32c_append(crc32c_append(crc32c_append(seed, &offset.to_le_bytes()), head), records)
}

/// Whether a block is intact. `block` includes its header.
pub(crate) fn block_is_intact(seed: u32, offset: u64, block: &[u8], count: u32) -> bool {
    let (head, records) = block.split_at(BLOCK_HEADER);
    u32_at(head, 0) as usize == records.len()
        && u32_at(head, 4) == count
        && block_crc(seed, offset, &head[..12], records) == u32_at(head, 12)
}

fn record_check(seed: u32, offset: u64, head: &[u8]) -> u32 {
    crc32c_append(crc32c_append(seed, &offset.to_le_bytes()), head)
}

/// The header of a record in a block.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct RecordHeader {
    pub(crate) color: Color,
    pub(crate) number: SeqNum,
    pub(crate) len: u32,
    pub(crate) crc: u32,
}

impl RecordHeader {
    pub(crate) fn key(&self) -> Key {
        (self.color, self.number)
    }

    /// Encodes the header for the file offset `offset`.
    pub(crate) fn encode(&self, seed: u32, offset: u64) -> [u8; RECORD_HEADER] {
        let mut bytes = [0; RECORD_HEADER];
        bytes[..8].copy_from_slice(&self.color.0.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.number.to_raw().to_le_bytes());
        bytes[16..20].copy_from_slice(&self.len.to_le_bytes());
        bytes[20..24].copy_from_slice(&self.crc.to_le_bytes());
        let check = record_check(seed, offset, &bytes[..24]);
        bytes[24..].copy_from_slice(&check.to_le_bytes());
        bytes
    }

    /// Decodes the header at the start of `bytes`, which are at the file offset `offset`. `None` if it is damaged or
    /// its record does not fit.
    pub(crate) fn decode(bytes: &[u8], seed: u32, offset: u64) -> Option<Self> {
        let head = bytes.get(..RECORD_HEADER)?;
        let len = u32_at(head, 16);
        let fits = padded(len as usize) <= bytes.len() - RECORD_HEADER;
        (fits && u32_at(head, 24) == record_check(seed, offset, &head[..24])).then(|| Self {
            color: Color(u64_at(head, 0)),
            number: SeqNum::from_raw(u64_at(head, 8)),
            len,
            crc: u32_at(head, 20),
        })
    }

    /// Bytes from this record to the next.
    pub(crate) fn stride(&self) -> usize {
        RECORD_HEADER + padded(self.len as usize)
    }
}

/// A summary of one color's records in a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ColorRow {
    /// The color.
    pub color: Color,
    /// Its lowest number in the file.
    pub first: SeqNum,
    /// Its highest number in the file.
    pub last: SeqNum,
    /// The number of its records in the file.
    pub records: u64,
    /// Bytes of their encoded forms.
    pub bytes: u64,
}

impl ColorRow {
    /// Adds up the runs of each color.
    pub(crate) fn table(runs: &[Row]) -> Vec<Self> {
        let row = |runs: &[Row]| {
            let (color, first) = runs[0].first;
            let Sums { records, encoded, .. } = Sums::total(runs);
            Self { color, first, last: runs[runs.len() - 1].last.1, records, bytes: encoded }
        };
        runs.chunk_by(|a, b| a.first.0 == b.first.0).map(row).collect()
    }

    /// The row as a run. Version 1 does not say whether it has duplicates.
    pub(crate) fn run(&self) -> Row {
        let sums = Sums { records: self.records, encoded: self.bytes, ..Sums::default() };
        let len = self.records.saturating_mul(RECORD_HEADER as u64).saturating_add(self.bytes);
        Row { len, has_duplicates: true, ..Row::new((self.color, self.first), (self.color, self.last), sums) }
    }

    pub(crate) fn put(&self, into: &mut Vec<u8>) {
        let words = [self.color.0, self.first.to_raw(), self.last.to_raw(), self.records, self.bytes];
        words.iter().for_each(|word| into.extend_from_slice(&word.to_le_bytes()));
    }

    /// `row` has [`COLOR_ROW`] bytes.
    pub(crate) fn decode(row: &[u8]) -> Self {
        Self {
            color: Color(u64_at(row, 0)),
            first: SeqNum::from_raw(u64_at(row, 8)),
            last: SeqNum::from_raw(u64_at(row, 16)),
            records: u64_at(row, 24),
            bytes: u64_at(row, 32),
        }
    }
}

/// Encodes a row of the block index of version 1.
pub(crate) fn put_block_row(row: &Row, into: &mut Vec<u8>) {
    let counts = row.len | row.sums.records << 32;
    for word in [row.first.0.0, row.first.1.to_raw(), row.last.0.0, row.last.1.to_raw(), row.offset, counts] {
        into.extend_from_slice(&word.to_le_bytes());
    }
}

/// `row` has [`BLOCK_ROW`] bytes.
pub(crate) fn decode_block_row(row: &[u8; BLOCK_ROW]) -> Row {
    let key = |at| (Color(u64_at(row, at)), SeqNum::from_raw(u64_at(row, at + 8)));
    let sums = Sums { records: u32_at(row, 44).into(), ..Sums::default() };
    Row { offset: u64_at(row, 32), len: u32_at(row, 40).into(), ..Row::new(key(0), key(16), sums) }
}

/// The location and checksum of a region.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Region {
    pub(crate) offset: u64,
    pub(crate) len: u64,
    pub(crate) crc: u32,
}

impl Region {
    pub(crate) fn end(&self) -> u64 {
        self.offset + self.len
    }
}

/// The decoded footer of a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Footer {
    pub(crate) format: Format,
    pub(crate) id: u64,
    pub(crate) store: StoreId,
    pub(crate) records: u64,
    pub(crate) blocks_end: u64,
    pub(crate) upto: Lsn,
    pub(crate) colors: Region,
    pub(crate) blocks: Region,
    /// The color filter of version 1, or the directory of version 2.
    pub(crate) lookup: Region,
    pub(crate) tags: Region,
    pub(crate) sources: Region,
}

impl Footer {
    pub(crate) fn encode(&self) -> [u8; FOOTER] {
        let mut bytes = [0; FOOTER];
        bytes[..4].copy_from_slice(&(self.format as u32).to_le_bytes());
        bytes[8..16].copy_from_slice(&self.id.to_le_bytes());
        bytes[16..32].copy_from_slice(self.store.0.as_bytes());
        bytes[32..40].copy_from_slice(&self.records.to_le_bytes());
        bytes[40..48].copy_from_slice(&self.blocks_end.to_le_bytes());
        bytes[48..56].copy_from_slice(&self.upto.0.to_le_bytes());
        let regions = [self.colors, self.blocks, self.lookup, self.tags, self.sources];
        for (nth, region) in regions.iter().enumerate() {
            let at = REGIONS_AT + nth * REGION_ROW;
            bytes[at..at + 8].copy_from_slice(&region.offset.to_le_bytes());
            bytes[at + 8..at + 16].copy_from_slice(&region.len.to_le_bytes());
            bytes[at + 16..at + 20].copy_from_slice(&region.crc.to_le_bytes());
        }
        let crc = crc32c(&bytes[..FOOTER_CRC_AT]);
        bytes[FOOTER_CRC_AT..FOOTER_CRC_AT + 4].copy_from_slice(&crc.to_le_bytes());
        bytes[FOOTER_CRC_AT + 4..].copy_from_slice(&END_MAGIC);
        bytes
    }

    /// Decodes the footer of a file of `len` bytes in total. The returned regions lie within the file.
    pub(crate) fn decode(bytes: &[u8; FOOTER], len: u64) -> Result<Self, Invalid> {
        let good = bytes[FOOTER - 8..] == END_MAGIC
            && VERSIONS.has(u32_at(bytes, 0))
            && u32_at(bytes, FOOTER_CRC_AT) == crc32c(&bytes[..FOOTER_CRC_AT]);
        if !good {
            return Err(Invalid::Damaged);
        }
        let region = |nth: usize| {
            let at = REGIONS_AT + nth * REGION_ROW;
            Region { offset: u64_at(bytes, at), len: u64_at(bytes, at + 8), crc: u32_at(bytes, at + 16) }
        };
        let footer = Self {
            format: if u32_at(bytes, 0) == Format::Plain as u32 { Format::Plain } else { Format::Compressed },
            id: u64_at(bytes, 8),
            store: StoreId(uuid_at(bytes, 16)),
            records: u64_at(bytes, 32),
            blocks_end: u64_at(bytes, 40),
            upto: Lsn(u64_at(bytes, 48)),
            colors: region(0),
            blocks: region(1),
            lookup: region(2),
            tags: region(3),
            sources: region(4),
        };
        footer.fits(len).then_some(footer).ok_or(Invalid::Damaged)
    }

    /// Whether the blocks, the regions and the footer are contiguous and fill the file.
    fn fits(&self, len: u64) -> bool {
        let mut at = self.blocks_end;
        let Self { colors, blocks, lookup, tags, sources, .. } = self;
        let regions = match self.format {
            Format::Plain => [(colors, COLOR_ROW), (blocks, BLOCK_ROW), (lookup, 8), (tags, 8), (sources, 4)],
            Format::Compressed => [(blocks, 1), (lookup, 1), (tags, super::postings::PAGE), (sources, 4), (colors, 1)],
        };
        for (region, row) in regions {
            let Some(end) = region.offset.checked_add(region.len) else { return false };
            if region.offset != at || end > len || !region.len.is_multiple_of(row as u64) {
                return false;
            }
            at = end;
        }
        self.blocks_end >= HEADER as u64 && at.checked_add(FOOTER as u64) == Some(len)
    }
}
