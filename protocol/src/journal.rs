//! The tag journal: a part of a replica's state that is only appended to, so that checkpoints need not repeat it.
//!
//! Its bytes are opaque to the store. They become durable with the next checkpoint that they are attached to, and
//! recovery returns them in front of that checkpoint's state.
//!
//! A journal may also have *page files*. They have the last numbers of idle tags, and are read only by [`Page`].

use std::fmt::Debug;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;

use crate::table::Block;

/// The usual number of bytes that are appended to a journal at once.
pub const JOURNAL_CHUNK_BYTES: usize = 512 << 10;
/// The cluster's level from which checkpoints, snapshots and seal reports leave out idle colors.
pub const IDLE_COLORS_LEVEL: u32 = 5;
/// The memory that is budgeted for one tag slot, in bytes. It covers the longest tag.
pub const TAG_SLOT_BYTES: u64 = 128;
/// The default memory budget for a replica's tags: 2 GiB.
pub const TAG_MEMORY_BYTES: u64 = 2 << 30;

/// A change to a store's journal.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum JournalWrite {
    Append(Bytes),
    /// Starts an empty replacement, and discards an unfinished one.
    BeginRewrite,
    AppendToRewrite(Bytes),
    /// Adds a page file with this id to the replacement.
    AddPageFile(u64, Bytes),
    /// Makes the replacement the journal. Its page files must be durable.
    FinishRewrite,
    /// Allows the removal of these page files, which belonged to an earlier journal. Until then they can be read.
    ReleasePageFiles(RangeInclusive<u64>),
    /// Makes the journal part of the next checkpoint. Any other checkpoint empties it.
    Attach,
}

impl JournalWrite {
    /// Applies the change to a model of the journal and its replacement.
    pub fn apply_to(&self, journal: &mut Vec<u8>, rewrite: &mut Vec<u8>) {
        match self {
            Self::Append(bytes) => journal.extend_from_slice(bytes),
            Self::BeginRewrite => rewrite.clear(),
            Self::AppendToRewrite(bytes) => rewrite.extend_from_slice(bytes),
            Self::FinishRewrite => *journal = std::mem::take(rewrite),
            Self::AddPageFile(..) | Self::ReleasePageFiles(_) | Self::Attach => {}
        }
    }
}

/// The journal of a store with SSD files.
pub trait JournalStore {
    /// Sets the number of bytes that are worth a file.
    fn set_chunk_bytes(&mut self, bytes: usize);

    fn write_journal(&mut self, write: JournalWrite);

    /// `None` while so much of the replacement waits in memory that it should get no more.
    fn ready(&self) -> Option<JournalReady>;

    fn pages(&self) -> Arc<dyn PageReader>;
}

/// The state of a store's journal, when its replacement may get another chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct JournalReady {
    /// A file was found damaged since the last rewrite.
    pub is_damaged: bool,
    /// Some page files of the replacement are not durable yet.
    pub is_writing_pages: bool,
    /// The last write found the disk full.
    pub is_full: bool,
    /// No page file has this id or a higher one.
    pub unused_file: u64,
}

/// The place of a [`Block`] in a page file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Page {
    pub file: u64,
    pub offset: u32,
    pub len: u16,
    /// The CRC32C of its bytes.
    pub crc: u32,
}

/// Why a page was not read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PageError {
    pub why: String,
    /// Otherwise the process lacked a resource.
    pub is_damage: bool,
}

/// Pages, each with the result of its read.
pub type ReadPages = Vec<(Page, Result<Block, PageError>)>;

/// Reads the page files of a store. It may block on a disk.
pub trait PageReader: Debug + Send + Sync {
    fn read(&self, pages: &[Page]) -> ReadPages;
}
