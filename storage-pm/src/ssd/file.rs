//! The reader of one SSD file. It is opened from its manifest entry and read block by block, with every byte checked.
//!
//! Opening reads only the footer. The tables are read on demand into a bounded cache, so memory does not grow with the
//! size of the files.

mod holes;
mod index;
mod verify;

use std::io;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use flexlog_protocol::checksum::crc32c_append;
use flexlog_protocol::media::Query;
use flexlog_protocol::{Color, Record, SeqNum, StoreId, limits};
use parking_lot::Mutex;

use super::archive::{Archived, Remote, stub_name};
use super::block::{self, Block};
use super::caches::Caches;
use super::error::{Refusal, SsdError};
use super::filter::Filter;
use super::folder::{Folder, Reading};
use super::format::{FOOTER, Footer, Format, HEADER, Invalid, Region, decode_header, file_name, file_seed};
use super::manifest::{FileMeta, path};
use super::postings::Postings;
use super::read::{Budget, Cursor, Selection, merge};
use super::rows::Row;
use super::v1::{self, Part, TagParts};
use crate::device::bad_blocks::read_around;
use holes::Holes;
pub(crate) use holes::{Trims, is_trimmed};
pub use index::FileIndex;
pub(crate) use index::{BlockIndex, IndexError};
pub use verify::Fault;

const BAD_TAGS: &str = "its tag index's checksum does not match";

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
    seed: u32,
    pub(super) caches: Arc<Caches>,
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
        let reading = folder.open(&local_name(&meta));
        Self::open_in(folder, reading, Caches::new(limits::INDEX_CACHE_BYTES), store, meta, remote)
    }

    /// Like `open_with`, given the local file and the caches to use.
    pub(super) fn open_in(
        folder: &dyn Folder,
        reading: io::Result<Arc<dyn Reading>>,
        caches: Arc<Caches>,
        store: StoreId,
        meta: FileMeta,
        remote: Option<&Arc<Remote>>,
    ) -> Result<Self, SsdError> {
        let name = path(folder, &local_name(&meta));
        let file = || name.clone();
        let io = |source: io::Error| match source.kind() {
            io::ErrorKind::NotFound => Refusal::Missing { file: file() },
            _ => Refusal::Io { file: file(), source },
        };
        let mut reading = reading.map_err(io)?;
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
        let mut footer = [0; FOOTER];
        let footer_at = found - FOOTER as u64;
        reading.read_at(footer_at, &mut footer).map_err(io)?;
        let refusal = |bad, offset, what| match bad {
            Invalid::Foreign => Refusal::Foreign { file: file() },
            Invalid::Version(source) => Refusal::Version { file: file(), source },
            Invalid::Damaged => Refusal::Damaged { file: file(), offset, what },
        };
        let footer = Footer::decode(&footer, found);
        let (owner, id) = match &footer {
            // The header says nothing more, and would double the disk reads of a start.
            Ok(footer) if footer.format == Format::Compressed => (footer.store, footer.id),
            _ => {
                let mut header = [0; HEADER];
                reading.read_at(0, &mut header).map_err(io)?;
                decode_header(&header).map_err(|bad| refusal(bad, 0, "its header is not good"))?
            }
        };
        if owner != store {
            return Err(Refusal::OtherStore { file: file(), found: owner, wanted: store }.into());
        }
        let footer = footer.map_err(|bad| refusal(bad, footer_at, "its footer is not good"))?;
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
        Ok(Self { name, object, reading, meta, footer, seed, caches, filter: OnceLock::new(), holes: Mutex::default() })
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

    pub(super) fn format(&self) -> Format {
        self.footer.format
    }

    /// Bytes of its tag index.
    pub(super) fn tag_bytes(&self) -> u64 {
        self.footer.tags.len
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

    pub(super) fn load(&self, offset: u64, len: u64) -> Result<Vec<u8>, Refusal> {
        // The footer's regions lie within the file, which bounds `len`.
        let mut bytes = vec![0; len as usize];
        let read = self.reading.read_at(offset, &mut bytes);
        read.map_err(|source| Refusal::Io { file: self.name.clone(), source })?;
        Ok(bytes)
    }

    /// Like [`Self::load`], with zeros in place of bad blocks, which checksums then report as damage.
    pub(super) fn load_around_bad_blocks(&self, offset: u64, len: u64) -> Result<Vec<u8>, Refusal> {
        if self.meta.archived {
            return self.load(offset, len);
        }
        let mut bytes = vec![0; len as usize];
        let read = read_around(offset, &mut bytes, |at, into| self.reading.read_at(at, into));
        read.map_err(|source| Refusal::Io { file: self.name.clone(), source })?;
        Ok(bytes)
    }

    /// Reads `region` and checks it. `what` describes a mismatch.
    fn region(&self, region: Region, what: &'static str) -> Result<Vec<u8>, Refusal> {
        let bytes = self.load(region.offset, region.len)?;
        if crc32c_append(self.seed, &bytes) == region.crc { Ok(bytes) } else { Err(self.damaged(region.offset, what)) }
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
        let Some(row) = index.color(query.color).filter(|_| query.max_records > 0) else { return Ok(()) };
        let selection = query.tag.map_or(Selection::All, |tag| Selection::Tag(tag.clone(), None));
        let numbers = query.from.max(row.first)..query.upto.min(row.last.above());
        merge(&mut [Cursor::new(self.clone(), query.color, numbers, selection)], &mut Budget::of(query), into).map(drop)
    }

    /// The stored bytes of a block, or `None` if any of it was punched.
    pub(crate) fn stored(&self, row: &Row) -> io::Result<Option<Bytes>> {
        if self.is_punched(row) {
            return Ok(None);
        }
        let mut bytes = vec![0; row.len as usize];
        self.reading.read_at(row.offset, &mut bytes)?;
        // Check again, since a block is marked before it is punched.
        Ok((!self.is_punched(row)).then(|| Bytes::from(bytes)))
    }

    /// Whether the checksums over a whole stored block match.
    pub(crate) fn is_intact(&self, row: &Row, stored: &[u8]) -> bool {
        match self.format() {
            Format::Plain => v1::is_intact(row, self.seed, stored),
            Format::Compressed => block::is_intact(row, stored),
        }
    }

    pub(crate) fn parse(&self, row: &Row, stored: Bytes) -> Block {
        match self.format() {
            Format::Plain => v1::parse_block(row, self.seed, stored),
            Format::Compressed => Block::parse_compressed(row, &stored),
        }
    }

    /// Reads and parses a block. A punched one is empty.
    pub(crate) fn block(&self, row: &Row) -> io::Result<Block> {
        Ok(self.stored(row)?.map(|stored| self.parse(row, stored)).unwrap_or_default())
    }

    /// The tag index of format 2.
    pub(super) fn postings(&self) -> Postings {
        Postings::new(self.reading.clone(), self.seed, self.footer.tags.offset..self.footer.tags.end())
    }

    /// The directory of a tag index of format 1. Unless it is cached, this reads the whole index.
    pub(super) fn tag_parts(&self) -> Result<Arc<TagParts>, SsdError> {
        let offset = self.footer.tags.offset;
        self.caches.tags.get_or_insert_with(&(self.meta.id, offset), || {
            let parts = TagParts::of(&self.region(self.footer.tags, BAD_TAGS)?, self.seed);
            Ok(Arc::new(parts.ok_or_else(|| self.damaged(offset, "invalid tag index"))?))
        })
    }

    /// The bytes of a part of its tag index.
    pub(super) fn tag_part(&self, part: &Part) -> Result<Vec<u8>, SsdError> {
        let offset = self.footer.tags.offset + part.bytes.start as u64;
        Ok(self.region(Region { offset, len: part.bytes.len() as u64, crc: part.crc }, BAD_TAGS)?)
    }

    /// Memory usage in bytes, without the indexes.
    #[must_use]
    pub fn resident_bytes(&self) -> u64 {
        let holes = self.holes.lock();
        let of_file =
            self.name.capacity() + self.filter.get().map_or(0, Filter::bytes) + self.meta.sources.capacity() * 4;
        (size_of::<Self>() + of_file + holes.pages.capacity() * 16) as u64
    }
}

/// The local name of a file, or of its stub if it is archived.
pub(crate) fn local_name(meta: &FileMeta) -> String {
    if meta.archived { stub_name(meta.id) } else { file_name(meta.id) }
}
