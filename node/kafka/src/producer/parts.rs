//! Splits a batch into appends.

use flexlog_client::Record;
use flexlog_protocol::limits::{MAX_RECORDS_PER_TOKEN, MAX_TOKEN_BYTES};
use flexlog_protocol::record::Compressed;
use flexlog_protocol::wire::compress;

use super::MARK_BYTES;

/// The records of one append. The last one may still get a tag and a header.
#[derive(Clone)]
pub(crate) struct Part {
    pub records: Vec<Record>,
    pub compressed: Option<Compressed>,
}

impl Part {
    pub fn split(mut records: Vec<Record>) -> Vec<Self> {
        let mut starts = Vec::new();
        let mut start = fitting(&records);
        while start < records.len() {
            starts.push(start);
            start += fitting(&records[start..]);
        }
        // From the end, so that each record is moved at most once.
        let mut parts = Vec::with_capacity(starts.len() + 1);
        for start in starts.into_iter().rev() {
            parts.push(Self { records: records.split_off(start), compressed: None });
        }
        parts.push(Self { records, compressed: None });
        parts.reverse();
        parts
    }

    /// Compresses it for the way to the replicas, and returns the memory that this takes.
    pub fn compress(&mut self) -> usize {
        self.compressed = self.records.split_last().and_then(|(_, leading)| compress(leading));
        self.compressed.as_ref().map_or(0, Compressed::bytes)
    }

    /// The append that continues a batch of which `stored` records are in the log.
    pub fn after(parts: &[Self], mut stored: usize) -> Option<Self> {
        for part in parts {
            if stored == 0 {
                return Some(part.clone());
            }
            if stored < part.records.len() {
                return Some(Self { records: part.records[stored..].to_vec(), compressed: None });
            }
            stored -= part.records.len();
        }
        None
    }
}

/// How many of these records fit into one append.
fn fitting(records: &[Record]) -> usize {
    let mut bytes = MARK_BYTES;
    let fits = |record: &&Record| {
        bytes += record.encoded_len();
        bytes <= MAX_TOKEN_BYTES
    };
    records.iter().take(MAX_RECORDS_PER_TOKEN).take_while(fits).count()
}
