//! Splits a record that is too long for the log into parts, and reassembles them.
//!
//! ```text
//! part = 4  index  count  bytes of the record
//! ```
//!
//! A writer appends the parts in order, with no record of its own between them, but in several appends. The record
//! counts only with its last part. If the writer fails before that, readers drop the parts that they have, and the
//! cache sends its transaction again. To a release that knows no parts, the first byte is a newer format.

use std::sync::Arc;

const FORMAT: u8 = 4;
/// The longest record that the log accepts.
const MAX_RECORD_BYTES: usize = 1 << 20;
const PART_BYTES: usize = MAX_RECORD_BYTES - 3;

/// The log records for an encoded record: itself if it fits, or else its parts.
pub(super) fn split(record: Vec<u8>) -> Vec<Arc<[u8]>> {
    if record.len() <= MAX_RECORD_BYTES {
        return vec![record.into()];
    }
    let chunks = record.chunks(PART_BYTES);
    debug_assert!(chunks.len() <= usize::from(u8::MAX), "a transaction is no larger than an object");
    let count = chunks.len() as u8;
    chunks.zip(0..).map(|(chunk, index)| [&[FORMAT, index, count], chunk].concat().into()).collect()
}

/// Joins the parts of long records. Every reader of a history passes the log's records through one, in order.
#[derive(Debug, Default)]
pub struct Parts {
    bytes: Vec<u8>,
    next_index: u8,
}

impl Parts {
    /// Takes the next record of the log, and returns the encoded [`Record`](super::Record) that it is or completes.
    pub fn push(&mut self, record: Vec<u8>) -> Option<Vec<u8>> {
        let [FORMAT, index, count, ref chunk @ ..] = record[..] else {
            // An operator's record may appear between parts. A mark there is the first record of the next writer.
            if super::Record::is_mark(&record) {
                *self = Self::default();
            }
            return Some(record);
        };
        if index != self.next_index {
            *self = Self::default();
        }
        // The record then lacks a part. Readers notice that its dot is missing.
        if index != self.next_index || index >= count {
            return None;
        }
        self.bytes.extend_from_slice(chunk);
        self.next_index += 1;
        (self.next_index == count).then(|| std::mem::take(self).bytes)
    }
}
