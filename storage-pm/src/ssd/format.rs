//! The byte layout of an SSD file.
//!
//! All numbers are little-endian. A file consists of a header, blocks of records, regions and a footer, without gaps.
//! Records are sorted by (color, number). Decoding trusts nothing: every length is checked against the available bytes.
//!
//! Files are written in format 2, which is this one. [`super::v1`] reads format 1.
//!
//! ```text
//! header                bytes
//!   magic                0..8    "FLEXLOGD"
//!   version              8..12   2
//!   zero                12..16
//!   store               16..32
//!   id                  32..40   of this file
//!   zero                40..60
//!   crc                 60..64   CRC32C over the preceding bytes
//! blocks                         about 32 KiB before compression; see [`super::block`]
//! region: blocks                 pages, each a table of 128 blocks or of the rest; see [`super::rows`]
//! region: directory              a table of the pages
//! region: tags                   see [`super::postings`]
//! region: sources                each u32: generation of a segment that the records were moved from
//! region: colors                 a table of runs. A color has several if records of other files lie between them
//! footer                         the last bytes of the file
//!   version              0..4    2
//!   zero                 4..8
//!   id                   8..16
//!   store               16..32
//!   records             32..40
//!   blocks_end          40..48   where the last block ends
//!   upto                48..56   the committed LSN that the records were moved at
//!   regions             56..176  each: offset u64, len u64, crc u32, zero u32; colors, blocks, directory, tags, sources
//!   zero               176..180
//!   crc                180..184  CRC32C over the preceding bytes
//!   magic              184..192  "FLEXLOGE"
//! ```
//!
//! What an opening reads is at the end. The checksums of regions continue from a seed: the CRC32C of the store's id and
//! the file's. So bytes of another file are never accepted.

use flexlog_protocol::checksum::{crc32c, crc32c_append};
use flexlog_protocol::record::headers::SECTION_HEAD_BYTES;
use flexlog_protocol::{Attributes, Color, Lsn, SeqNum, StoreId, UnknownVersion, Versions, limits};

use super::rows::{Key, Row, Sums};
use super::v1;
use crate::layout::{u32_at, u64_at, uuid_at};

/// The format versions that this code reads. A new version also raises that of the store ([`crate::superblock`]).
const VERSIONS: Versions = Versions::new(Format::Plain as u32, Format::Compressed as u32);
/// Blocks in a page of the block index.
pub(crate) const PAGE_ROWS: usize = 128;
pub(crate) const MAGIC: [u8; 8] = *b"FLEXLOGD";
pub(crate) const END_MAGIC: [u8; 8] = *b"FLEXLOGE";
/// Bytes of the header.
pub(crate) const HEADER: usize = 64;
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
pub(crate) const MAX_BLOCK: usize = v1::BLOCK_HEADER + v1::RECORD_HEADER + MAX_ENCODED.next_multiple_of(4);

const _: () = assert!(REGIONS_AT + REGIONS * REGION_ROW + 4 == FOOTER_CRC_AT && FOOTER_CRC_AT + 12 == FOOTER);
const _: () = assert!(MAX_BLOCK < u32::MAX as usize);

/// The version of a file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Format {
    Plain = 1,
    Compressed = 2,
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
            Format::Plain => [(colors, v1::COLOR_ROW), (blocks, v1::BLOCK_ROW), (lookup, 8), (tags, 8), (sources, 4)],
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
