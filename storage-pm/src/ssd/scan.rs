//! Reads a file's blocks in the order in which they are stored, in large reads, without those that are trimmed.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;

use super::block_tags::BlockTags;
use super::error::SsdError;
use super::file::{BlockIndex, SsdFile, Trims, is_trimmed};
use super::rows::Row;

/// A read ends with the block that brings it to this size.
const READ_BYTES: u64 = 256 << 10;

#[derive(Debug)]
pub(super) struct Scan {
    pub(super) file: Arc<SsdFile>,
    pub(super) runs: Vec<Row>,
    index: BlockIndex,
    /// The ordinal of the next block to read from the file.
    unread: usize,
    ahead: VecDeque<(usize, Row, Bytes)>,
    /// The ordinal of the block that was returned last.
    current: usize,
    tags: BlockTags,
}

impl Scan {
    pub(super) fn new(runs: Vec<Row>, file: Arc<SsdFile>) -> Self {
        let (ahead, tags) = Default::default();
        Self { runs, file, index: BlockIndex::direct(), unread: 0, ahead, current: 0, tags }
    }

    /// The next block with its stored bytes, which are not checked yet.
    pub(super) fn next_block(&mut self, trim: Trims<'_>) -> Result<Option<(Row, Bytes)>, SsdError> {
        while self.ahead.is_empty() {
            let rows = self.next_rows(trim)?;
            let Some(((_, first), (_, last))) = rows.first().zip(rows.last()) else { break };
            // A rewrite drops a bad block once its records are repaired.
            let mut bytes = Bytes::from(self.file.load_around_bad_blocks(first.offset, last.end() - first.offset)?);
            self.ahead.extend(rows.iter().map(|&(ordinal, row)| (ordinal, row, bytes.split_to(row.len as usize))));
            // A trim may have punched some since they were chosen.
            self.ahead.retain(|(_, row, _)| !self.file.is_punched(row));
        }
        let Some((ordinal, row, stored)) = self.ahead.pop_front() else { return Ok(None) };
        self.current = ordinal;
        Ok(Some((row, stored)))
    }

    /// [`BlockTags::of`] for the block that was returned last.
    pub(super) fn tags(&mut self, row: &Row) -> Vec<u64> {
        self.tags.of(&self.file, self.current, row)
    }

    /// The next adjacent blocks that are not trimmed.
    fn next_rows(&mut self, trim: Trims<'_>) -> Result<Vec<(usize, Row)>, SsdError> {
        let mut rows: Vec<(usize, Row)> = Vec::new();
        while let Some((ordinal, row)) = self.index.nth(&self.file, self.unread)? {
            if rows
                .last()
                .is_some_and(|(_, last)| last.end() != row.offset || row.offset - rows[0].1.offset >= READ_BYTES)
            {
                break;
            }
            self.unread += 1;
            if !is_trimmed(&self.runs, row.keys(), trim) {
                rows.push((ordinal, row));
            }
        }
        Ok(rows)
    }
}
