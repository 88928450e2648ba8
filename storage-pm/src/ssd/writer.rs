//! Writes sorted records to an SSD file. It keeps only a buffer, the file's tables and its tag index in memory.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use flexlog_protocol::checksum::crc32c_append;
use flexlog_protocol::record::stored_checksum;
use flexlog_protocol::{Color, Lsn, SeqNum, StoreId};

use super::block::{Block, BlockBuilder, MAX_RECORDS};
use super::folder::Folder;
use super::format::{Footer, Format, MAX_ENCODED, PAGE_ROWS, RecordHeader, Region, file_name, file_seed, header};
use super::manifest::FileMeta;
use super::postings::{Posting, PostingsBuilder, tag_hash};
use super::rows::{Key, Row, Sums, Tags, encode_table};
use super::sink::Sink;

/// How a file is written.
#[derive(Clone, Copy, Debug)]
pub(super) struct WriteOptions {
    /// Bytes of encoded records in a block.
    pub(super) block_bytes: usize,
    pub(super) is_paced: bool,
}

/// The writer of one SSD file. If dropped before [`Writer::finish`], it leaves only a temporary file.
pub(super) struct Writer {
    sink: Sink,
    store: StoreId,
    id: u64,
    seed: u32,
    /// The block that is being filled, its sums, and its size and capacity in bytes.
    block: BlockBuilder,
    block_sums: Sums,
    block_len: usize,
    block_capacity: usize,
    /// The index of the block's first run, and of its first posting.
    block_run: usize,
    block_posting: usize,
    runs: Vec<Row>,
    /// If set, the next record starts a run with this [`Row::has_duplicates`].
    next_run: Option<bool>,
    blocks: Vec<Row>,
    /// The tag index.
    postings: Vec<Posting>,
    /// Bytes of all encoded records, and the entries of the tag index.
    pub(super) encoded: u64,
    pub(super) tag_entries: usize,
}

impl std::fmt::Debug for Writer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Writer(file {}, {} bytes)", self.id, self.sink.offset())
    }
}

pub(super) fn damaged((color, number): Key) -> io::Error {
    let why = format!("the record {color}/{number} is damaged: its checksum does not match");
    io::Error::new(io::ErrorKind::InvalidData, why)
}

impl Writer {
    /// Begins file `id` of `store`.
    pub(super) fn create(folder: Arc<dyn Folder>, id: u64, store: StoreId, options: WriteOptions) -> io::Result<Self> {
        let WriteOptions { block_bytes, is_paced } = options;
        Ok(Self {
            sink: Sink::create(folder, file_name(id), &header(Format::Compressed, store, id), is_paced)?,
            store,
            id,
            seed: file_seed(store, id),
            block: BlockBuilder::default(),
            block_sums: Sums::default(),
            block_len: 0,
            block_capacity: block_bytes,
            block_run: 0,
            block_posting: 0,
            runs: Vec::new(),
            next_run: None,
            blocks: Vec::new(),
            postings: Vec::new(),
            encoded: 0,
            tag_entries: 0,
        })
    }

    /// Adds a record, given its full checksum and stored form. Records must be in ascending order of (color, number).
    ///
    /// # Errors
    /// `InvalidInput`: the record is out of order. `InvalidData`: it is malformed or fails its checksum. The file is
    /// unchanged in both cases. Other errors are those of the file system.
    pub(super) fn add(&mut self, color: Color, number: SeqNum, crc: u32, encoded: &[u8]) -> io::Result<()> {
        let key = (color, number);
        self.check_order(key)?;
        if encoded.len() > MAX_ENCODED || stored_checksum(encoded) != crc {
            return Err(damaged(key));
        }
        let (sums, tags) = Sums::of(encoded).ok_or_else(|| damaged(key))?;
        let header = RecordHeader { color, number, len: encoded.len() as u32, crc };
        let len = encoded.len();
        // A long run ends its last block, so that it is read, punched and copied without the next color's records.
        let is_long = |run: &Row| run.last.0 != color && run.sums.encoded >= self.block_capacity as u64 / 2;
        let ends_run = self.runs.last().is_some_and(is_long);
        if ends_run || self.block_len + len > self.block_capacity || self.block.records.len() == MAX_RECORDS {
            self.end_block()?;
        }
        self.extend_run(key, key, &sums);
        if sums.tagged > 0 {
            self.add_tags(color, tags);
        }
        self.block.push(header, encoded);
        self.block_sums.add(&sums);
        self.block_len += len;
        Ok(())
    }

    /// Adds an intact block of one color as it is stored, from a file of format 2. Without the hashes of its `tags`,
    /// it is decompressed to find them.
    pub(super) fn add_block(&mut self, row: &Row, stored: &Bytes, tags: &[u64]) -> io::Result<()> {
        debug_assert!(row.has_one_color());
        self.check_order(row.first)?;
        self.end_block()?;
        self.extend_run(row.first, row.last, &row.sums).len += row.len;
        self.postings.extend(tags.iter().map(|hash| (*hash, self.blocks.len() as u64)));
        if row.sums.tagged > 0 && tags.is_empty() {
            let block = Block::parse_compressed(row, stored);
            for slot in &block.slots {
                let parsed = block.intact(slot).and_then(|(_, encoded)| Sums::of(encoded));
                self.add_tags(row.first.0, parsed.ok_or_else(|| damaged(slot.keys.start))?.1);
            }
        }
        let offset = self.sink.offset();
        self.sink.buffer.extend_from_slice(stored);
        self.list_block(Row { offset, ..*row })
    }

    /// Starts a run at the next record.
    pub(super) fn start_run(&mut self, has_duplicates: bool) {
        self.next_run = Some(has_duplicates);
    }

    fn check_order(&self, key @ (color, number): Key) -> io::Result<()> {
        if self.runs.last().is_some_and(|run| run.last >= key) {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, format!("{color}/{number} is out of order")));
        }
        Ok(())
    }

    #[inline]
    fn extend_run(&mut self, first: Key, last: Key, sums: &Sums) -> &mut Row {
        if self.next_run.is_some() || self.runs.last().is_none_or(|run| run.last.0 != first.0) {
            self.block.retry_compression();
            let has_duplicates = self.next_run.take().unwrap_or(false);
            self.runs.push(Row { has_duplicates, ..Row::new(first, last, Sums::default()) });
        }
        self.encoded += sums.encoded;
        let at = self.runs.len() - 1;
        let run = &mut self.runs[at];
        run.last = last;
        run.sums.add(sums);
        run
    }

    fn add_tags(&mut self, color: Color, tags: Tags<'_>) {
        self.postings.extend(tags.map(|tag| (tag_hash(color, tag), self.blocks.len() as u64)));
    }

    fn end_block(&mut self) -> io::Result<()> {
        let Some((first, last)) = self.block.records.first().zip(self.block.records.last()) else { return Ok(()) };
        let mut row = Row::new(first.key(), last.key(), std::mem::take(&mut self.block_sums));
        row.offset = self.sink.offset();
        row.crc = self.block.put(&mut self.sink.buffer);
        row.len = self.sink.offset() - row.offset;
        // The runs share the block in proportion to their bytes.
        let mut records = &self.block.records[..];
        for run in &mut self.runs[self.block_run..] {
            let (own, rest) = records.split_at(records.partition_point(|record| record.key() <= run.last));
            run.len += own.iter().map(|record| u64::from(record.len)).sum::<u64>() * row.len / row.sums.encoded;
            records = rest;
        }
        self.block.clear();
        self.block_len = 0;
        self.list_block(row)
    }

    fn list_block(&mut self, row: Row) -> io::Result<()> {
        let mut postings = self.postings.split_off(self.block_posting);
        postings.sort_unstable();
        postings.dedup();
        self.tag_entries += postings.len();
        self.postings.extend(postings);
        self.block_posting = self.postings.len();
        self.block_run = self.runs.len() - 1;
        self.blocks.push(row);
        self.sink.spill()
    }

    fn region(&mut self, bytes: &[u8]) -> io::Result<Region> {
        let region =
            Region { offset: self.sink.offset(), len: bytes.len() as u64, crc: crc32c_append(self.seed, bytes) };
        self.sink.buffer.extend_from_slice(bytes);
        self.sink.spill().map(|()| region)
    }

    /// Writes the regions, and returns them in the footer's order.
    fn regions(&mut self, sources: &[u8]) -> io::Result<[Region; 5]> {
        let mut pages = Vec::new();
        let mut directory = Vec::new();
        for rows in self.blocks.chunks(PAGE_ROWS) {
            let page = encode_table(rows);
            directory.push(Row {
                offset: self.sink.offset() + pages.len() as u64,
                len: page.len() as u64,
                crc: crc32c_append(self.seed, &page),
                ..Row::new(rows[0].first, rows[rows.len() - 1].last, Sums::total(rows))
            });
            pages.extend(page);
        }
        let mut tags = Vec::new();
        let mut builder = PostingsBuilder::new(self.seed);
        self.postings.sort_unstable();
        for posting in std::mem::take(&mut self.postings) {
            builder.push(posting, &mut tags);
        }
        builder.end_page(&mut tags);
        let pages = self.region(&pages)?;
        let directory = self.region(&encode_table(&directory))?;
        let tags = self.region(&tags)?;
        let sources = self.region(sources)?;
        Ok([self.region(&encode_table(&self.runs))?, pages, directory, tags, sources])
    }

    /// Completes the file, makes it durable, and renames it. `upto` and `sources` are for the manifest.
    ///
    /// # Errors
    /// Those of the file system; there is no file then.
    pub(super) fn finish(mut self, upto: Lsn, sources: Vec<u32>) -> io::Result<FileMeta> {
        self.end_block()?;
        let blocks_end = self.sink.offset();
        let source_bytes: Vec<u8> = sources.iter().flat_map(|source| source.to_le_bytes()).collect();
        let [colors, blocks, lookup, tags, region] = self.regions(&source_bytes)?;
        let Self { id, store, mut sink, runs, .. } = self;
        let records = Sums::total(&runs).records;
        let format = Format::Compressed;
        let footer =
            Footer { format, id, store, records, blocks_end, upto, colors, blocks, lookup, tags, sources: region };
        sink.buffer.extend_from_slice(&footer.encode());
        Ok(FileMeta { id, bytes: sink.finish()?, records, upto, sources, archived: false })
    }
}
