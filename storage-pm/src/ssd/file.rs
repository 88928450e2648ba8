//! The reader of one SSD file. It is opened from its manifest entry and read block by block, with every byte checked.
//!
//! Opening reads the header and the footer. The indexes are read on demand and cached by the caller, so memory does not
//! grow with the number of files. Blocks whose records are all trimmed are punched out of the file, and never read
//! again.

use std::io;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use flexlog_protocol::checksum::crc32c_append;
use flexlog_protocol::media::Query;
use flexlog_protocol::{Color, Record, SeqNum, StoreId};
use parking_lot::Mutex;

use super::archive::{Archived, Remote, stub_name};
use super::error::{Refusal, SsdError};
use super::filter::Filter;
use super::folder::{Folder, Reading};
use super::format::{
    BLOCK_HEADER, BLOCK_ROW, BlockRow, COLOR_ROW, ColorRow, FOOTER, Footer, HEADER, Invalid, MAX_BLOCK, RECORD_HEADER,
    Region, block_is_intact, decode_header, file_name, file_seed,
};
use super::manifest::{FileMeta, path};
use super::read::{BlockItem, Cursor, Selection, merge, walk};
use super::tags::{Part, TagEntries, TagParts};
use crate::codec::decode_record;
use crate::layout::{is_zero, u32_at};

const PAGE: u64 = 4096;
const BAD_TAGS: &str = "its tag index's checksum does not match";

/// Looks up a color's trim point, which is `None` if it was never trimmed.
pub(crate) type Trims<'a> = &'a dyn Fn(Color) -> Option<SeqNum>;

/// A file's color table and block index.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FileIndex {
    pub(crate) colors: Vec<ColorRow>,
    pub(crate) blocks: Vec<BlockRow>,
}

impl FileIndex {
    /// The color table, in ascending order.
    #[must_use]
    pub fn colors(&self) -> &[ColorRow] {
        &self.colors
    }

    /// The color table's row for `color`.
    #[must_use]
    pub fn color(&self, color: Color) -> Option<&ColorRow> {
        self.colors.binary_search_by_key(&color, |row| row.color).ok().map(|at| &self.colors[at])
    }

    /// Memory usage in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        (size_of::<Self>() + self.colors.capacity() * COLOR_ROW + self.blocks.capacity() * BLOCK_ROW) as u64
    }

    /// The blocks that may have numbers of `color` in `from..upto`.
    pub(crate) fn blocks_of(&self, color: Color, from: SeqNum, upto: SeqNum) -> Range<usize> {
        let start = self.blocks.partition_point(|row| row.last < (color, from));
        let end = self.blocks.partition_point(|row| row.first < (color, upto));
        start..end.max(start)
    }

    /// Whether all numbers of a block are trimmed.
    pub(super) fn block_is_trimmed(&self, row: &BlockRow, trim: Trims<'_>) -> bool {
        let is_trimmed = |color, last| trim(color).is_some_and(|point| point >= last);
        let ended = self.colors.partition_point(|color| color.color < row.first.0);
        // The last color may continue in the next block. The earlier ones end in this one.
        self.colors[ended..].iter().take_while(|color| color.color < row.last.0).all(|c| is_trimmed(c.color, c.last))
            && is_trimmed(row.last.0, row.last.1)
    }

    /// Whether the tables are sorted, the blocks are contiguous, and the record counts match the footer.
    fn is_consistent(&self, footer: &Footer) -> bool {
        let colors = self.colors.is_sorted_by(|a, b| a.color < b.color)
            && self.colors.iter().all(|row| row.first <= row.last && row.records > 0);
        let mut at = HEADER as u64;
        let mut blocks = self.blocks.is_sorted_by(|a, b| a.last < b.first);
        for row in &self.blocks {
            let len = BLOCK_HEADER + RECORD_HEADER..=MAX_BLOCK;
            blocks &= row.offset == at && len.contains(&(row.len as usize)) && row.len.is_multiple_of(4);
            blocks &= row.first <= row.last && row.records > 0;
            blocks &= self.color(row.first.0).is_some() && self.color(row.last.0).is_some();
            at += u64::from(row.len);
        }
        let by_color = self.colors.iter().try_fold(0u64, |sum, row| sum.checked_add(row.records));
        let by_block: u64 = self.blocks.iter().map(|row| u64::from(row.records)).sum();
        colors && blocks && at == footer.blocks_end && by_color == Some(footer.records) && by_block == footer.records
    }
}

/// A fault that verification found in a file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Fault {
    /// The byte offset in the file.
    pub offset: u64,
    /// A description of the fault.
    pub what: String,
    /// The damaged record, if the fault is in one record whose number is known.
    pub record: Option<(Color, SeqNum)>,
    /// The offset of the block, if the fault is in a block's records.
    pub within: Option<u64>,
}

impl Fault {
    fn new(offset: u64, what: impl Into<String>) -> Self {
        Self { offset, what: what.into(), record: None, within: None }
    }
}

/// The holes punched into a file.
#[derive(Debug, Default)]
struct Holes {
    /// For each block, whether any of it was punched.
    blocks: Vec<bool>,
    /// The punched byte ranges, sorted and disjoint.
    pages: Vec<(u64, u64)>,
    bytes: u64,
    /// The file system does not support holes.
    unsupported: bool,
}

/// An immutable file of the SSD tier, open for reading. Every block is verified when it is read.
#[derive(Debug)]
pub struct SsdFile {
    /// Its full path, or that of its stub.
    pub(crate) name: String,
    /// The address of its object, if its blocks are read from the archive.
    object: Option<String>,
    pub(crate) reading: Arc<dyn Reading>,
    meta: FileMeta,
    footer: Footer,
    pub(crate) seed: u32,
    filter: OnceLock<Filter>,
    holes: Mutex<Holes>,
}

impl SsdFile {
    /// Opens a file that the manifest of `store` lists as `meta`. If it is archived, its blocks cannot be read.
    ///
    /// # Errors
    /// `Refused`: the file is missing, has the wrong length, or does not match `meta`.
    pub fn open(folder: &dyn Folder, store: StoreId, meta: FileMeta) -> Result<Self, SsdError> {
        Self::open_with(folder, store, meta, None)
    }

    /// Like `open`, with the archive that holds the blocks of an archived file. Does not contact the archive.
    pub(crate) fn open_with(
        folder: &dyn Folder,
        store: StoreId,
        meta: FileMeta,
        remote: Option<&Arc<Remote>>,
    ) -> Result<Self, SsdError> {
        let name = path(folder, &local_name(&meta));
        let file = || name.clone();
        let io = |source| Refusal::Io { file: file(), source };
        let mut reading = folder.open(&local_name(&meta)).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => Refusal::Missing { file: file() },
            _ => io(error),
        })?;
        let bad_stub =
            || Refusal::Damaged { file: file(), offset: 0, what: "it is too short or too long for this stub" };
        let mut blocks_end = None;
        if meta.archived {
            let len = reading.len().map_err(io)?;
            let archived = Archived::new(reading, len, &meta, remote.cloned()).ok_or_else(bad_stub)?;
            blocks_end = Some(archived.blocks_end);
            reading = Arc::new(archived);
        }
        let found = reading.len().map_err(io)?;
        if found != meta.bytes || found < (HEADER + FOOTER) as u64 {
            return Err(Refusal::Length { file: file(), found, wanted: meta.bytes }.into());
        }
        let mut header = [0; HEADER];
        let mut footer = [0; FOOTER];
        let footer_at = found - FOOTER as u64;
        reading.read_at(0, &mut header).map_err(io)?;
        reading.read_at(footer_at, &mut footer).map_err(io)?;
        let refusal = |bad, offset, what| match bad {
            Invalid::Foreign => Refusal::Foreign { file: file() },
            Invalid::Version(source) => Refusal::Version { file: file(), source },
            Invalid::Damaged => Refusal::Damaged { file: file(), offset, what },
        };
        let (owner, id) = decode_header(&header).map_err(|bad| refusal(bad, 0, "its header is not good"))?;
        if owner != store {
            return Err(Refusal::OtherStore { file: file(), found: owner, wanted: store }.into());
        }
        let footer = Footer::decode(&footer, found).map_err(|bad| refusal(bad, footer_at, "its footer is not good"))?;
        let ids_match = id == meta.id && footer.id == meta.id && footer.store == store;
        if !ids_match || footer.records != meta.records || footer.upto != meta.upto {
            let what = "it is not the file that the manifest lists";
            return Err(Refusal::Damaged { file: file(), offset: footer_at, what }.into());
        }
        if blocks_end.is_some_and(|end| end != footer.blocks_end) {
            return Err(bad_stub().into());
        }
        let object = remote.filter(|_| meta.archived).map(|remote| remote.archive.describe(&file_name(id)));
        let seed = file_seed(store, id);
        Ok(Self { name, object, reading, meta, footer, seed, filter: OnceLock::new(), holes: Mutex::default() })
    }

    /// The file's manifest entry.
    #[must_use]
    pub fn meta(&self) -> &FileMeta {
        &self.meta
    }

    /// Its full path, or that of its stub.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The path or object address that its blocks are read from, for messages.
    pub(crate) fn blocks_location(&self) -> &str {
        self.object.as_ref().unwrap_or(&self.name)
    }

    pub(super) fn blocks_end(&self) -> u64 {
        self.footer.blocks_end
    }

    /// Its size on the local disk, less the space reclaimed since it was opened.
    pub(super) fn local_bytes(&self) -> u64 {
        self.meta.bytes - if self.meta.archived { self.blocks_end() - HEADER as u64 } else { self.given_back() }
    }

    fn damaged(&self, offset: u64, what: &'static str) -> Refusal {
        Refusal::Damaged { file: self.name.clone(), offset, what }
    }

    /// Verifies `bytes` against the checksum of `region`. `what` describes a mismatch.
    fn check(&self, bytes: &[u8], region: Region, what: &'static str) -> Result<(), Refusal> {
        if crc32c_append(self.seed, bytes) == region.crc { Ok(()) } else { Err(self.damaged(region.offset, what)) }
    }

    pub(super) fn load(&self, offset: u64, len: u64) -> Result<Vec<u8>, Refusal> {
        // The footer's regions lie within the file, which bounds `len`.
        let mut bytes = vec![0; len as usize];
        let read = self.reading.read_at(offset, &mut bytes);
        read.map_err(|source| Refusal::Io { file: self.name.clone(), source })?;
        Ok(bytes)
    }

    /// Reads `region` and checks it.
    fn region(&self, region: Region, what: &'static str) -> Result<Vec<u8>, Refusal> {
        let bytes = self.load(region.offset, region.len)?;
        self.check(&bytes, region, what).map(|()| bytes)
    }

    /// Reads the indexes.
    ///
    /// # Errors
    /// `Refused`: the indexes are unreadable or damaged, so none of the file's records can be read.
    pub fn index(&self) -> Result<Arc<FileIndex>, SsdError> {
        let Footer { colors, blocks, filter, .. } = self.footer;
        let bytes = self.load(colors.offset, filter.end() - colors.offset)?;
        let (color_bytes, rest) = bytes.split_at(colors.len as usize);
        let (block_bytes, filter_bytes) = rest.split_at(blocks.len as usize);
        self.check(color_bytes, colors, "its color table's checksum does not match")?;
        self.check(block_bytes, blocks, "its block index's checksum does not match")?;
        self.check(filter_bytes, filter, "its filter's checksum does not match")?;
        let index = FileIndex {
            colors: color_bytes.chunks_exact(COLOR_ROW).map(ColorRow::decode).collect(),
            blocks: block_bytes.chunks_exact(BLOCK_ROW).map(BlockRow::decode).collect(),
        };
        let filter = Filter::decode(filter_bytes).ok_or_else(|| self.damaged(filter.offset, "invalid filter"))?;
        if !index.is_consistent(&self.footer) {
            return Err(self.damaged(colors.offset, "its indexes contradict themselves").into());
        }
        let _ = self.filter.set(filter);
        Ok(Arc::new(index))
    }

    /// Whether the file may hold records of a color. Does no I/O, and is true until the indexes have been read.
    #[must_use]
    pub fn may_have(&self, color: Color) -> bool {
        self.filter.get().is_none_or(|filter| filter.may_have(color))
    }

    /// Reads records in order. A tag is matched against the records, without the tag index.
    ///
    /// # Errors
    /// The error of the first unreadable record. The records before it are in `into`.
    pub fn read(
        self: &Arc<Self>,
        index: &Arc<FileIndex>,
        query: Query<'_>,
        into: &mut Vec<(SeqNum, Record)>,
    ) -> Result<(), SsdError> {
        let selection = query.tag.cloned().map_or(Selection::All, Selection::Tag);
        let cursor = Cursor::new(self.clone(), index.clone(), query.color, query.from..query.upto, selection);
        merge(vec![cursor], query, into).map(|_| ())
    }

    /// The bytes of a block, or `None` if any of it was punched.
    pub(crate) fn block(&self, nth: usize, row: &BlockRow) -> io::Result<Option<Bytes>> {
        let is_punched = || self.holes.lock().blocks.get(nth).copied().unwrap_or(false);
        if is_punched() {
            return Ok(None);
        }
        let mut bytes = vec![0; row.len as usize];
        self.reading.read_at(row.offset, &mut bytes)?;
        // Check again, since a block is marked before it is punched.
        Ok((!is_punched()).then(|| Bytes::from(bytes)))
    }

    /// Reads the whole tag index to find the offsets of its parts.
    pub(super) fn tag_parts(&self) -> Result<Arc<TagParts>, SsdError> {
        let parts = TagParts::of(&self.region(self.footer.tags, BAD_TAGS)?, self.seed);
        Ok(Arc::new(parts.ok_or_else(|| self.damaged(self.footer.tags.offset, "invalid tag index"))?))
    }

    /// The bytes of a part of its tag index.
    pub(super) fn tag_part(&self, part: &Part) -> Result<Vec<u8>, SsdError> {
        let offset = self.footer.tags.offset + part.bytes.start as u64;
        Ok(self.region(Region { offset, len: part.bytes.len() as u64, crc: part.crc }, BAD_TAGS)?)
    }

    /// Reads the whole file and returns its faults. A block may be missing if all of its numbers are trimmed.
    #[must_use]
    pub fn verify(&self, trim: Trims<'_>) -> Vec<Fault> {
        let index = match self.index() {
            Ok(index) => index,
            Err(error) => return vec![Fault::new(self.footer.colors.offset, error.to_string())],
        };
        let mut faults = Vec::new();
        let mut found: Vec<ColorRow> = Vec::new();
        let mut all = true;
        let mut tags: Vec<(Color, Vec<u8>, SeqNum)> = Vec::new();
        for (nth, row) in index.blocks.iter().enumerate() {
            let trimmed = index.block_is_trimmed(row, trim);
            match self.block(nth, row) {
                Ok(Some(bytes)) if !trimmed => self.verify_block(row, &bytes, &mut found, &mut tags, &mut faults),
                // A trimmed block may be present, partly punched or missing.
                Ok(_) if trimmed => all = false,
                Ok(_) => faults.push(Fault::new(row.offset, "the block was given back too early")),
                Err(error) => faults.push(Fault::new(row.offset, error.to_string())),
            }
        }
        if all && faults.is_empty() && found != index.colors {
            faults.push(Fault::new(self.footer.colors.offset, "the color table is wrong"));
        }
        let missing = index.colors.iter().any(|row| !self.may_have(row.color));
        if missing {
            faults.push(Fault::new(self.footer.filter.offset, "the filter lacks a color"));
        }
        let wrong = self.verify_tags(tags, all && faults.is_empty()).err();
        faults.extend(wrong.map(|what| Fault::new(self.footer.tags.offset, what)));
        let sources = self.footer.sources;
        match self.region(sources, "its sources' checksum does not match") {
            Ok(bytes) if bytes.chunks_exact(4).map(|word| u32_at(word, 0)).eq(self.meta.sources.iter().copied()) => {}
            Ok(_) => faults.push(Fault::new(sources.offset, "the sources are not the manifest's")),
            Err(error) => faults.push(Fault::new(sources.offset, error.to_string())),
        }
        faults
    }

    fn verify_block(
        &self,
        row: &BlockRow,
        bytes: &Bytes,
        found: &mut Vec<ColorRow>,
        tags: &mut Vec<(Color, Vec<u8>, SeqNum)>,
        faults: &mut Vec<Fault>,
    ) {
        if !block_is_intact(self.seed, row.offset, bytes, row.records) {
            let what = if is_zero(bytes) { "the block is gone" } else { "the block's checksum does not match" };
            faults.push(Fault::new(row.offset, what));
        }
        let mut keys = Vec::new();
        // The last record whose number is known, and the offset of any unparsable bytes after it.
        let mut last: Option<(Color, SeqNum)> = None;
        let mut gap: Option<usize> = None;
        let in_gap = |at: usize, record: Option<(Color, SeqNum)>| Fault {
            offset: row.offset + at as u64,
            what: "invalid record".into(),
            record,
            within: Some(row.offset),
        };
        walk(bytes, row, self.seed, |item| {
            match item {
                BlockItem::Record { at, header, encoded } => {
                    let offset = row.offset + at as u64;
                    let key = (header.color, header.number);
                    if let Some(at) = gap.take() {
                        // If exactly one number lies between its neighbors, it is that of the damaged record.
                        let only = |(color, number): (Color, SeqNum)| {
                            let next = number.above();
                            (color == key.0 && next.above() == key.1).then_some((color, next))
                        };
                        let first = || (row.first.0 == key.0 && row.first.1.above() == key.1).then_some(row.first);
                        faults.push(in_gap(at, last.map_or_else(first, only)));
                    }
                    last = Some(key);
                    let Some(record) = decode_record(bytes.slice(encoded), header.crc) else {
                        let what = format!("the record {}/{} is damaged", key.0, key.1);
                        faults.push(Fault { offset, what, record: Some(key), within: Some(row.offset) });
                        return true;
                    };
                    keys.push(key);
                    ColorRow::count(found, key.0, key.1, header.len);
                    for tag in record.tags() {
                        tags.push((key.0, tag.as_bytes().to_vec(), key.1));
                    }
                }
                BlockItem::Gap { at } => gap = Some(at),
            }
            true
        });
        if let Some(at) = gap {
            let before = last.map_or(row.records == 1, |(color, number)| (color, number.above()) == row.last);
            faults.push(in_gap(at, before.then_some(row.last)));
        }
        if keys.len() != row.records as usize {
            let what = format!("the block has {} good records and should have {}", keys.len(), row.records);
            faults.push(Fault::new(row.offset, what));
        } else if (keys.first(), keys.last()) != (Some(&row.first), Some(&row.last)) {
            faults.push(Fault::new(row.offset, "the block index is wrong"));
        }
    }

    /// Checks the tag index against `tags`. `is_complete` says that they cover all records of the file.
    fn verify_tags(&self, mut tags: Vec<(Color, Vec<u8>, SeqNum)>, is_complete: bool) -> Result<(), String> {
        let bytes = self.region(self.footer.tags, BAD_TAGS).map_err(|error| error.to_string())?;
        let mut listed = Vec::new();
        for entry in TagEntries(&bytes) {
            let entry = entry.ok_or("invalid tag index")?;
            listed.extend(entry.numbers().map(|number| (entry.color, entry.tag.to_vec(), number)));
        }
        tags.sort_unstable();
        tags.dedup();
        let is_valid = listed.is_sorted_by(|a, b| a < b)
            && if is_complete { listed == tags } else { tags.iter().all(|tag| listed.binary_search(tag).is_ok()) };
        if is_valid { Ok(()) } else { Err("the tag index is wrong".to_owned()) }
    }

    /// Whether all of the file's records are trimmed.
    #[must_use]
    pub fn all_trimmed(&self, index: &FileIndex, trim: Trims<'_>) -> bool {
        index.colors.iter().all(|row| trim(row.color).is_some_and(|point| point >= row.last))
    }

    /// Punches out the whole pages of blocks whose records are all trimmed. Returns the number of newly freed bytes,
    /// which is 0 if the file system does not support holes.
    ///
    /// # Errors
    /// Those of the file system.
    pub fn reclaim(&self, index: &FileIndex, trim: Trims<'_>) -> io::Result<u64> {
        let mut holes = self.holes.lock();
        if holes.unsupported {
            return Ok(0);
        }
        let mut freed = 0;
        let mut nth = 0;
        while nth < index.blocks.len() {
            let start = nth;
            while index.blocks.get(nth).is_some_and(|row| index.block_is_trimmed(row, trim)) {
                nth += 1;
            }
            if start == nth {
                nth += 1;
                continue;
            }
            let from = index.blocks[start].offset.next_multiple_of(PAGE);
            let to = index.blocks[nth - 1].end() / PAGE * PAGE;
            for (from, to) in uncovered(from, to, &holes.pages) {
                // Mark the blocks first, so that no reader mistakes the zeros for damage.
                holes.blocks.resize(index.blocks.len(), false);
                for (at, row) in index.blocks.iter().enumerate().take(nth).skip(start) {
                    holes.blocks[at] |= row.offset < to && row.end() > from;
                }
                match self.reading.punch(from, to - from) {
                    Ok(()) => {}
                    Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                        holes.unsupported = true;
                        return Ok(freed);
                    }
                    Err(error) => return Err(error),
                }
                insert_range(&mut holes.pages, from, to);
                holes.bytes += to - from;
                freed += to - from;
            }
        }
        Ok(freed)
    }

    /// Bytes that [`SsdFile::reclaim`] has freed since the file was opened.
    #[must_use]
    pub fn given_back(&self) -> u64 {
        self.holes.lock().bytes
    }

    /// Memory usage in bytes, without the indexes.
    #[must_use]
    pub fn resident_bytes(&self) -> u64 {
        let holes = self.holes.lock();
        let of_file =
            self.name.capacity() + self.filter.get().map_or(0, Filter::bytes) + self.meta.sources.capacity() * 4;
        (size_of::<Self>() + of_file + holes.blocks.capacity() + holes.pages.capacity() * 16) as u64
    }
}

/// The local name of a file, or of its stub if it is archived.
pub(crate) fn local_name(meta: &FileMeta) -> String {
    if meta.archived { stub_name(meta.id) } else { file_name(meta.id) }
}

/// The parts of `from..to` that `pages` does not cover.
fn uncovered(from: u64, to: u64, pages: &[(u64, u64)]) -> Vec<(u64, u64)> {
    let mut parts = Vec::new();
    let mut at = from;
    for (start, end) in pages {
        if *end <= at || *start >= to {
            continue;
        }
        if *start > at {
            parts.push((at, *start));
        }
        at = *end;
    }
    if at < to {
        parts.push((at, to));
    }
    parts
}

/// Inserts `from..to`, which overlaps no other range, and merges adjacent ranges.
fn insert_range(pages: &mut Vec<(u64, u64)>, from: u64, to: u64) {
    let at = pages.partition_point(|page| page.0 < from);
    pages.insert(at, (from, to));
    pages.dedup_by(|later, earlier| {
        let touch = earlier.1 == later.0;
        if touch {
            earlier.1 = later.1;
        }
        touch
    });
}
