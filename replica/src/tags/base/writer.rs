//! Builds a base from ascending keys.

use bytes::Bytes;
use flexlog_protocol::SeqNum;
use flexlog_protocol::checksum::crc32c;
use flexlog_protocol::journal::Page;
use flexlog_protocol::table::{Block, Builder};

use super::Base;
use super::index::{Row, filter_of, hash};
use crate::tags::numbers::with_value;

/// A lookup passes half of a block of the index, and its rows are long.
const ROWS_PER_BLOCK: usize = 12;

#[derive(Debug, Default)]
pub(crate) struct PageWriter {
    page: Builder,
    /// Of the entries in `page`.
    hashes: Vec<u32>,
    lowest: u64,
    /// The unfinished file, its id, and the length at which it ends.
    file: Vec<u8>,
    file_id: u64,
    file_bytes: usize,
    rows: Builder,
    pub(crate) base: Base,
    /// The finished files and blocks of the index, for the caller to take.
    pub(crate) files: Vec<(u64, Bytes)>,
    pub(crate) index: Vec<Block>,
}

impl PageWriter {
    pub(crate) fn new(first_file: u64, file_bytes: usize) -> Self {
        Self { lowest: u64::MAX, file_id: first_file, file_bytes, ..Self::default() }
    }

    pub(crate) fn push(&mut self, key: &[u8], last: SeqNum) {
        with_value(last, |value| self.page.push(key, value));
        self.hashes.push(hash(key));
        self.lowest = self.lowest.min(last.to_raw());
        if self.page.is_full() {
            self.end_page(false);
        }
    }

    pub(crate) fn finish(&mut self) {
        self.end_page(true);
    }

    fn end_page(&mut self, is_last: bool) {
        if !self.page.is_empty() {
            let last_key = self.page.last_key().to_vec();
            let block = self.page.take();
            let (bytes, offset) = (block.as_bytes(), self.file.len() as u32);
            let page = Page { file: self.file_id, offset, len: bytes.len() as u16, crc: crc32c(bytes) };
            let lowest = std::mem::replace(&mut self.lowest, u64::MAX);
            self.rows.push(&last_key, &Row { lowest, page, filter: &filter_of(&self.hashes) }.encode());
            self.hashes.clear();
            self.file.extend_from_slice(bytes);
        }
        if self.rows.len() == ROWS_PER_BLOCK || self.rows.is_full() || is_last && !self.rows.is_empty() {
            let block = self.rows.take();
            let is_added = self.base.pages().add_index(block.clone());
            debug_assert!(is_added);
            self.index.push(block);
        }
        if self.file.len() >= self.file_bytes || is_last && !self.file.is_empty() {
            self.files.push((self.file_id, std::mem::take(&mut self.file).into()));
            self.file_id += 1;
        }
    }
}
