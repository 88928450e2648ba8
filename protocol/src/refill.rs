//! The refill: a learner gets the records of its donor's SSD files in file order, and writes them to files of its own.
//!
//! It only shortens the list of ranges that the learner then copies by number. No record can go missing:
//!
//! 1. A settled record that is not in the donor's area is in its files from then on, unless it is dead.
//! 2. A *chunk* names ranges of such numbers, and has all records that any of the donor's files has in them.
//! 3. A range leaves the learner's list only when its manifest lists the records of a chunk that names the range.
//!
//! Each chunk is true by itself. So one that is lost, repeated, damaged or left from another donor costs only time.

use bytes::Bytes;

use crate::media::StoreError;
use crate::{Color, Lsn, SeqNum};

/// The most chunks that are sent and not yet written.
pub const REFILL_WINDOW: usize = 6;

/// A range of a color: its first number and exclusive end.
pub type CopyRange = (Color, SeqNum, SeqNum);

/// Between a learner and its donor.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RefillMessage {
    /// Precedes the donor's snapshot. A learner that does not get it sends none of the others.
    Offer,
    /// Starts a pass over the donor's files, for ranges that are settled at the entry `upto`.
    Start { upto: Lsn, ranges: Vec<CopyRange> },
    /// Records and the ranges that they complete. The store defines the bytes.
    Chunk(Bytes),
    /// The learner has written a chunk, so another may be sent.
    Next,
    /// The pass has no more chunks.
    End,
}

/// The chunks of one pass. Each may wait for a disk or the archive.
pub type Chunks = Box<dyn Iterator<Item = Bytes> + Send + Sync>;

/// Both sides of a refill, for a store with SSD files.
pub trait RefillStore {
    /// Reads the parts of `ranges` that are in files and intact. The ranges MUST be settled in this store.
    fn chunks(&self, ranges: &[CopyRange]) -> Chunks;

    /// The parts of `ranges` that no refill has completed, in order. The backlog must be 0.
    fn missing(&self, ranges: &[CopyRange]) -> Vec<CopyRange>;

    /// Begins a pass for a snapshot at `upto`, and returns the parts of `missing` to ask for. The backlog must be 0.
    fn begin_pass(&mut self, upto: Lsn, missing: &[CopyRange]) -> Vec<CopyRange>;

    /// Queues a chunk for a background job. Returns `false` if the store has given up the pass.
    ///
    /// # Errors
    /// `Failed`, which is final.
    fn add_chunk(&mut self, chunk: Bytes) -> Result<bool, StoreError>;

    /// Queues a job that makes the chunks so far durable.
    fn end_pass(&mut self);

    /// The number of queued and running jobs.
    fn backlog(&self) -> usize;
}
