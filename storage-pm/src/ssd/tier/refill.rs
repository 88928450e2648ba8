//! The tier's part of a refill: the donor reads chunks, and the learner writes them to new files.
//!
//! `protocol/src/internal/refill.rs` says why the result is complete.

mod chunk;
mod ranges;
mod reader;
mod writer;

use flexlog_protocol::refill::{Chunks, CopyRange};
use parking_lot::MutexGuard;

use super::Tier;
use ranges::Ranges;
use reader::ChunkReader;
pub(super) use writer::ChunkWriter;

impl Tier {
    /// Begins a donor's pass. The tier MUST have all of the store's live records in `wanted`.
    pub(crate) fn chunks(&self, wanted: &[CopyRange], store_version: u32) -> Chunks {
        Box::new(ChunkReader::new(self.clone(), wanted.into(), store_version))
    }

    /// The version that a store needs for the records of a chunk.
    pub(crate) fn store_version_of(chunk: &[u8]) -> u32 {
        chunk.first_chunk().copied().map_or(0, u32::from_le_bytes)
    }

    /// The learner's state. Jobs hold it during I/O, so the store's thread takes it only between them.
    pub(crate) fn chunk_writer(&self) -> MutexGuard<'_, ChunkWriter> {
        self.0.chunk_writer.lock()
    }
}
