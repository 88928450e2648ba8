//! The tag journal: a part of a replica's state that is only appended to, so that checkpoints need not repeat it.
//!
//! Its bytes are opaque to the store. They become durable with the next checkpoint that they are attached to, and
//! recovery returns them in front of that checkpoint's state.

use bytes::Bytes;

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
    /// Makes the replacement the journal.
    FinishRewrite,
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
            Self::Attach => {}
        }
    }
}

/// The journal of a store with SSD files.
pub trait JournalStore {
    /// Sets the number of bytes that are worth a file.
    fn set_chunk_bytes(&mut self, bytes: usize);

    fn write_journal(&mut self, write: JournalWrite);

    /// Whether the replacement may get another chunk: little of it waits in memory, or the disk is full.
    fn is_ready_for_rewrite(&self) -> bool;

    /// Whether a file was found damaged since the last rewrite.
    fn is_damaged(&self) -> bool;
}
