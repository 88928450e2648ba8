//! Splits a batch into appends.

use flexlog_client::Record;
use flexlog_protocol::limits::{MAX_RECORDS_PER_TOKEN, MAX_TOKEN_BYTES};
use flexlog_protocol::record::Compressed;
use flexlog_protocol::wire::compress;

use super::MARK_BYTES;
use crate::batch::{Compression, add_notes, notes_len};

/// The records of one append. The last one may still get a tag and a header.
#[derive(Clone)]
pub(crate) struct Part {
    pub records: Vec<Record>,
    pub compressed: Option<Compressed>,
}

impl Part {
    /// `noted` is the batch's codec, if fetches are to use it.
    pub fn split(mut records: Vec<Record>, noted: Option<Compression>, max_record_bytes: usize) -> Vec<Self> {
        let reserved = MARK_BYTES + noted.map_or(0, |_| notes_len(MAX_TOKEN_BYTES));
        let mut starts = Vec::new();
        let mut start = fitting(&records, reserved);
        while start < records.len() {
            starts.push(start);
            start += fitting(&records[start..], reserved);
        }
        // From the end, so that each record is moved at most once.
        let mut parts = Vec::with_capacity(starts.len() + 1);
        for start in starts.into_iter().rev() {
            parts.push(Self { records: records.split_off(start), compressed: None });
        }
        parts.push(Self { records, compressed: None });
        parts.reverse();
        if let Some(compression) = noted {
            for part in &mut parts {
                add_notes(&mut part.records, compression, max_record_bytes);
            }
        }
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
fn fitting(records: &[Record], reserved: usize) -> usize {
    let mut bytes = reserved;
    let fits = |record: &&Record| {
        bytes += record.encoded_len();
        bytes <= MAX_TOKEN_BYTES
    };
    records.iter().take(MAX_RECORDS_PER_TOKEN).take_while(fits).count()
}
