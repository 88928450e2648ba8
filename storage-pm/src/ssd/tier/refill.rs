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
    pub(crate) fn chunks(&self, wanted: &[CopyRange]) -> Chunks {
        Box::new(ChunkReader::new(self.clone(), wanted.into()))
    }

    /// Whether a chunk's records may be in a form that this program lacks.
    pub(crate) fn is_newer_chunk(bytes: &[u8]) -> bool {
        bytes.first_chunk().is_some_and(|version| u32::from_le_bytes(*version) > chunk::VERSION)
    }

    /// The learner's state. Jobs hold it during I/O, so the store's thread takes it only between them.
    pub(crate) fn chunk_writer(&self) -> MutexGuard<'_, ChunkWriter> {
        self.0.chunk_writer.lock()
    }
}
