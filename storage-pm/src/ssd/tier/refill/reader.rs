//! The donor's side: reads ranges in the order in which files store them, so that it reads each block about once.
//!
//! A file only decides which ranges come next. Their records come from the catalog's stretches, as for any read. So a
//! range is complete although runs overlap, and although files are replaced meanwhile.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use flexlog_protocol::refill::CopyRange;
use flexlog_protocol::{Lsn, SeqNum};
use tracing::warn;

use super::Ranges;
use super::chunk::Chunk;
use crate::ssd::archive::read_ahead::{MAX_WINDOW, Needed, Window};
use crate::ssd::block::Block;
use crate::ssd::block_tags::BlockTags;
use crate::ssd::error::{Refusal, SsdError, is_temporary};
use crate::ssd::file::{BlockIndex, SsdFile};
use crate::ssd::format::Format;
use crate::ssd::read::Direction;
use crate::ssd::rows::{Key, Row, above};
use crate::ssd::tier::Tier;
use crate::ssd::tier::merge::Piece;

/// A read ends with the block that brings it to this size.
const READ_BYTES: u64 = 256 << 10;
/// The number of files whose current blocks are kept.
const MAX_SOURCES: usize = 8;
/// What a step or a record costs beyond its bytes, so that a chunk of tiny ones is bounded too.
const ITEM_COST: u64 = 32;

/// A file's place in the order of a pass: its `upto` and its id.
type FileKey = (Lsn, u64);

/// A file and the blocks that were last read from it.
struct Source {
    file: Arc<SsdFile>,
    index: BlockIndex,
    /// Adjacent blocks, and the offset of the first.
    stored: (u64, Bytes),
    parsed: Option<(Row, Block)>,
    tags: BlockTags,
}

impl Source {
    /// The stored bytes of a block. The following blocks are read with it while they overlap `ahead`.
    fn stored(&mut self, (mut ordinal, row): (usize, Row), ahead: &Ranges) -> Result<Bytes, Refusal> {
        if row.offset < self.stored.0 || row.end() > self.stored.0 + self.stored.1.len() as u64 {
            let mut end = row.end();
            while end - row.offset < READ_BYTES
                && let Ok(Some((_, next))) = self.index.nth(&self.file, ordinal + 1)
                && next.offset == end
                && ahead.within(next.keys()).next().is_some()
            {
                ordinal += 1;
                end = next.end();
            }
            self.stored = (row.offset, self.file.load(row.offset, end - row.offset)?.into());
        }
        let start = (row.offset - self.stored.0) as usize;
        Ok(self.stored.1.slice(start..start + row.len as usize))
    }

    /// Adds a block's records within `keys`. Returns `None` if any may be damaged or punched.
    fn records(&mut self, row: Row, stored: Bytes, keys: Range<Key>, into: &mut Vec<(Key, u32, Bytes)>) -> Option<()> {
        self.parsed.take_if(|(parsed, _)| *parsed != row);
        let (_, block) = self.parsed.get_or_insert_with(|| (row, self.file.parse(&row, stored)));
        for slot in block.slots_in(keys) {
            let (crc, encoded) = block.intact(slot)?;
            into.push((slot.keys.start, crc, block.bytes.slice_ref(encoded)));
        }
        Some(())
    }
}

/// One pass over the files. It leaves out what it cannot read, and the files that are written after its start.
pub(super) struct ChunkReader {
    tier: Tier,
    /// The ranges that no file has claimed yet.
    wanted: Ranges,
    /// The files still to visit, oldest first. They are listed by the first read, off the store's thread.
    files: Option<BTreeSet<FileKey>>,
    /// The current file, and its unread ranges.
    file: u64,
    unread: Ranges,
    /// The most recently used first.
    sources: VecDeque<Source>,
    /// A measure of the work and memory for the current chunk, in bytes.
    work: u64,
    /// The archived blocks that are prefetched, and the file and ordinal of the next block to consider.
    window: Window<(FileKey, Key)>,
    frontier: (FileKey, usize),
}

impl ChunkReader {
    pub(super) fn new(tier: Tier, wanted: Ranges) -> Self {
        let (unread, sources, window, frontier) = Default::default();
        Self { tier, wanted, files: None, file: 0, unread, sources, work: 0, window, frontier }
    }

    fn next_file(&mut self) -> Option<Arc<SsdFile>> {
        let files = self.files.get_or_insert_with(|| {
            let mut files = BTreeSet::new();
            for (color, from, upto) in self.wanted.iter() {
                let catalog = self.tier.catalog();
                let runs = catalog.overlapping(color, from..upto);
                files.extend(runs.map(|run| (catalog.files[&run.file].file.meta().upto, run.file)));
            }
            files
        });
        std::iter::from_fn(|| files.pop_first()).find_map(|(_, id)| self.tier.file(id))
    }

    /// Claims the ranges of a file's runs, each with the unused numbers before it.
    fn enter(&mut self, file: &SsdFile) -> Result<(), SsdError> {
        self.file = file.meta().id;
        self.unread = Ranges::default();
        for Row { first: (color, first), last, .. } in file.runs()? {
            let before = self.tier.catalog().stretch(color, SeqNum::MIN..first, Direction::Backward);
            let from = before.map_or(SeqNum::MIN, |stretch| stretch.numbers.end);
            self.unread.extend(self.wanted.within((color, from)..above(last)));
            self.wanted.remove((color, from, last.1.above()));
        }
        Ok(())
    }

    /// Puts a file's source first.
    fn select(&mut self, file: &Arc<SsdFile>) {
        let known = self.sources.iter().position(|source| Arc::ptr_eq(&source.file, file));
        let new = || Source {
            file: file.clone(),
            index: BlockIndex::direct(),
            stored: (0, Bytes::new()),
            parsed: None,
            tags: BlockTags::default(),
        };
        let source = known.and_then(|at| self.sources.remove(at)).unwrap_or_else(new);
        self.sources.push_front(source);
        self.sources.truncate(MAX_SOURCES);
    }

    /// Reads the start of a range, with at most one block of each file. Returns the exclusive end of that part, and all
    /// of its records unless it is trimmed or damaged.
    fn step(&mut self, (color, from, upto): CopyRange) -> Result<(SeqNum, Option<Vec<Piece>>), SsdError> {
        if let Some(point) = self.tier.dead().trim_point(color).filter(|point| *point >= from) {
            return Ok((upto.min(point.above()), None));
        }
        let stretch = self.tier.catalog().stretch(color, from..upto, Direction::Forward);
        let Some(stretch) = stretch else { return Ok((upto, Some(Vec::new()))) };

        // The part ends with the first block that ends, so that no later block has a record in it.
        let mut keys = (color, stretch.numbers.start)..(color, stretch.numbers.end);
        let mut blocks = Vec::new();
        for (_, entry) in &stretch.runs {
            self.select(&entry.file);
            if let Some((ordinal, row)) = self.sources[0].index.first_from(&entry.file, keys.start)? {
                keys.end = keys.end.min(above(row.last));
                blocks.push((&entry.file, ordinal, row));
            }
        }
        blocks.retain(|(.., row)| row.first < keys.end);

        let mut records = Vec::new();
        for &(file, ordinal, row) in &blocks {
            self.select(file);
            let source = &mut self.sources[0];
            let ahead = if file.meta().id == self.file { &self.unread } else { &Ranges::default() };
            let stored = source.stored((ordinal, row), ahead)?;
            let is_whole = blocks.len() == 1 && keys.start <= row.first && row.last < keys.end;
            if is_whole && file.format() == Format::Compressed && file.is_intact(&row, &stored) {
                let tags = source.tags.of(file, ordinal, &row);
                // The learner may have to decompress it.
                self.work += (row.len + size_of_val(&tags[..]) as u64).max(row.sums.encoded / 16);
                return Ok((keys.end.1, Some(vec![Piece::Block(row, stored, tags)])));
            }
            if source.parsed.as_ref().is_none_or(|(parsed, _)| *parsed != row) {
                self.work += row.len.max(row.sums.encoded) + ITEM_COST * row.sums.records;
            }
            if source.records(row, stored, keys.clone(), &mut records).is_none() {
                return Ok((keys.end.1, None));
            }
        }
        records.sort_by_key(|(key, ..)| *key);
        records.dedup_by_key(|(key, ..)| *key);
        Ok((keys.end.1, Some(records.into_iter().map(|(key, crc, bytes)| Piece::Record(key, crc, bytes)).collect())))
    }

    fn first_unread(&self) -> Option<CopyRange> {
        self.unread.iter().next()
    }

    /// Starts to download the next archived blocks of the pass. It will need them all, so the window starts at full size.
    fn prefetch(&mut self) -> Option<()> {
        let remote = self.tier.remote()?;
        let (color, from, _) = self.first_unread()?;
        let current = (self.tier.file(self.file)?.meta().upto, self.file);
        self.frontier = self.frontier.max((current, 0));
        let mut index = BlockIndex::direct();
        let following = std::iter::from_fn(|| {
            loop {
                let (key @ (upto, id), ordinal) = self.frontier;
                let file = self.tier.file(id).filter(|file| file.meta().archived);
                let Some((_, row)) = file.and_then(|file| index.nth(&file, ordinal).ok()?) else {
                    self.frontier = (*self.files.as_ref()?.range((upto, id + 1)..).next()?, 0);
                    index = BlockIndex::direct();
                    continue;
                };
                self.frontier.1 += 1;
                let ranges = if key == current { &self.unread } else { &self.wanted };
                if ranges.within(row.keys()).next().is_some() {
                    return Some(Needed { file: id, row, end: (key, above(row.last)) });
                }
            }
        });
        self.window.advance(remote, &(current, (color, from)), MAX_WINDOW, following);
        Some(())
    }

    fn fill(&mut self, chunk: &mut Chunk) -> Result<(), SsdError> {
        self.prefetch();
        let sizes = self.tier.0.settings.lock().sizes;
        self.work = 0;
        while self.work < sizes.short_run.max(sizes.block as u64)
            && let Some(range @ (color, from, _)) = self.first_unread()
        {
            let (end, pieces) = self.step(range)?;
            self.work += ITEM_COST;
            self.unread.remove((color, from, end));
            if let Some(pieces) = pieces {
                chunk.ranges.insert((color, from, end));
                chunk.pieces.extend(pieces);
            }
        }
        Ok(())
    }
}

impl Iterator for ChunkReader {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        let mut entered = Ok(());
        // The order of a replaced file is no longer that of the disk. The next pass gets the rest of it.
        if self.first_unread().is_none() || self.tier.file(self.file).is_none() {
            let file = self.next_file()?;
            entered = self.enter(&file);
        }
        let mut chunk = Chunk::default();
        if let Err(error) = entered.and_then(|()| self.fill(&mut chunk)) {
            warn!(%error, "a refill skips the rest of a file; the learner asks for its records by number");
            self.unread = Ranges::default();
            // Each further file would wait for the archive too.
            if matches!(&error, SsdError::Refused(Refusal::Io { source, .. }) if is_temporary(source)) {
                self.files = Some(BTreeSet::new());
            }
        }
        Some(chunk.encode())
    }
}
