//! New files that are being written, and how their records relate to those of the listed files.
//!
//! A run ends before it would span a whole run of another file, so that any set of files can be merged without making
//! reads visit more of them. Records that another file has too get runs of their own, so that sums count them once.

use std::collections::{BTreeSet, VecDeque};
use std::io;

use bytes::Bytes;
use flexlog_protocol::{Color, Lsn};

use super::{Tier, WriterState};
use crate::ssd::block::Block;
use crate::ssd::caches::Loaded;
use crate::ssd::catalog::Surroundings;
use crate::ssd::error::{SsdError, write_error};
use crate::ssd::file::{BlockIndex, SsdFile};
use crate::ssd::format::file_name;
use crate::ssd::manifest::{FileMeta, path};
use crate::ssd::read::Direction;
use crate::ssd::rows::{Key, Row, above};
use crate::ssd::sink::temporary;
use crate::ssd::writer::{WriteOptions, Writer, damaged};

/// The number of blocks that a [`Probe`] keeps.
const PROBED_BLOCKS: usize = 4;
/// A file is cut when its tag index has this many entries, which bounds the writer's memory.
pub(super) const MAX_TAG_ENTRIES: usize = 2 << 20;

/// What other files have of a record.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum OtherCopy {
    Absent,
    /// It may be there, but is damaged or archived.
    Unreadable,
    Intact,
}

/// Looks for copies of records. It never waits for the archive.
#[derive(Debug, Default)]
pub(super) struct Probe {
    blocks: VecDeque<(u64, Loaded)>,
    /// The local files in which a copy was unreadable.
    pub(super) damaged: BTreeSet<u64>,
}

impl Probe {
    /// The best copy in any file but `ignored`.
    pub(super) fn find(&mut self, tier: &Tier, key @ (color, number): Key, ignored: &[u64]) -> OtherCopy {
        let stretch = tier.catalog().stretch(color, number..number.above(), Direction::Forward);
        let mut best = OtherCopy::Absent;
        for (run, entry) in stretch.iter().flat_map(|it| &it.runs).filter(|(run, _)| !ignored.contains(&run.file)) {
            let copy = self.find_in(&entry.file, key).unwrap_or(OtherCopy::Unreadable);
            if copy == OtherCopy::Unreadable && !entry.file.meta().archived {
                self.damaged.insert(run.file);
            }
            best = best.max(copy);
        }
        best
    }

    /// Returns `None` if the record's place in the file cannot be read.
    fn find_in(&mut self, file: &SsdFile, key: Key) -> Option<OtherCopy> {
        let id = file.meta().id;
        let known = self.blocks.iter().position(|(of, (row, _))| *of == id && row.keys().contains(&key));
        if known.is_none() {
            let found = BlockIndex::default().first_from(file, key).ok()?;
            let Some((_, row)) = found.filter(|(_, row)| row.first <= key) else { return Some(OtherCopy::Absent) };
            if file.meta().archived {
                return None;
            }
            self.blocks.push_front((id, (row, file.block(&row).ok()?)));
            self.blocks.truncate(PROBED_BLOCKS);
        }
        let (_, (_, block)) = &self.blocks[known.unwrap_or(0)];
        match block.slots_in(key..above(key)).first() {
            Some(slot) => block.intact(slot).map(|_| OtherCopy::Intact),
            None => Some(OtherCopy::Absent),
        }
    }
}

/// The run that is being written.
#[derive(Clone, Copy, Debug)]
struct OpenRun {
    color: Color,
    others: Surroundings,
    has_duplicates: bool,
}

impl OpenRun {
    /// Whether `key` continues it, outside the runs of all other files.
    fn is_alone_at(&self, (color, number): Key) -> bool {
        let Surroundings { covered_end, next_first, next_last } = self.others;
        self.color == color && !self.has_duplicates && (covered_end..next_first.min(next_last)).contains(&number)
    }
}

/// Writes ascending records to one file after another. It must end with [`Tier::publish`] or [`Output::abandon`]:
/// dropping it leaves its files, since another tier may own the folder by then.
#[derive(Debug)]
pub(super) struct Output {
    options: WriteOptions,
    upto: Lsn,
    sources: Vec<u32>,
    /// The files that it will replace.
    replaced: Vec<u64>,
    /// The ids of all its files, finished or not.
    ids: Vec<u64>,
    writer: Option<Writer>,
    run: Option<OpenRun>,
    pub(super) finished: Vec<FileMeta>,
    pub(super) probe: Probe,
}

impl Output {
    pub(super) fn new(options: WriteOptions, upto: Lsn, sources: Vec<u32>, replaced: Vec<u64>) -> Self {
        let (ids, finished, probe) = Default::default();
        Self { options, upto, sources, replaced, ids, writer: None, run: None, finished, probe }
    }

    fn write_error(&self, tier: &Tier, error: io::Error) -> SsdError {
        let name = temporary(&file_name(self.ids.last().copied().unwrap_or_default()));
        write_error(path(&*tier.0.folder, &name), error)
    }

    fn add_error(&self, tier: &Tier, (color, number): Key, source: io::Error) -> SsdError {
        match source.kind() {
            io::ErrorKind::InvalidData | io::ErrorKind::InvalidInput => {
                SsdError::Source { what: tier.0.folder.describe(), color, number, source }
            }
            _ => self.write_error(tier, source),
        }
    }

    /// Begins a file unless one is open.
    pub(super) fn begin(&mut self, tier: &Tier, state: &mut WriterState) -> Result<(), SsdError> {
        if self.writer.is_none() {
            self.ids.push(state.next_id);
            let writer = Writer::create(tier.0.folder.clone(), state.next_id, tier.0.store, self.options);
            state.next_id += 1;
            self.writer = Some(writer.map_err(|error| self.write_error(tier, error))?);
        }
        Ok(())
    }

    /// Decides whether `key` starts a run, and returns its run.
    fn enter(&mut self, tier: &Tier, key @ (color, number): Key) -> OpenRun {
        let look = || tier.catalog().surroundings(color, number, &self.replaced);
        let continues = |run: &OpenRun| {
            run.color == color
                && number <= run.others.next_last
                && (!run.has_duplicates || number < run.others.covered_end)
        };
        let open = self.run.filter(continues);
        let mut run = open.unwrap_or_else(|| OpenRun { color, others: look(), has_duplicates: false });
        if number >= run.others.next_first {
            run.others = Surroundings { next_last: run.others.next_last, ..look() };
        }
        if number < run.others.covered_end {
            run.has_duplicates |= self.probe.find(tier, key, &self.replaced) != OtherCopy::Absent;
        }
        if let Some(writer) = &mut self.writer
            && open.is_none_or(|open| open.has_duplicates != run.has_duplicates)
        {
            writer.start_run(run.has_duplicates);
        }
        *self.run.insert(run)
    }

    pub(super) fn add(
        &mut self,
        tier: &Tier,
        state: &mut WriterState,
        key: Key,
        crc: u32,
        encoded: &[u8],
    ) -> Result<(), SsdError> {
        if !self.run.as_ref().is_some_and(|run| run.is_alone_at(key)) {
            self.begin(tier, state)?;
            self.enter(tier, key);
        }
        let added = self.writer.iter_mut().try_for_each(|writer| writer.add(key.0, key.1, crc, encoded));
        added.map_err(|error| self.add_error(tier, key, error))
    }

    /// Adds an intact block of format 2. If possible, it is not compressed again.
    pub(super) fn add_block(
        &mut self,
        tier: &Tier,
        state: &mut WriterState,
        row: &Row,
        stored: &Bytes,
        tags: &[u64],
    ) -> Result<(), SsdError> {
        self.begin(tier, state)?;
        let others = self.enter(tier, row.first).others;
        let is_alone = row.has_one_color() && others.covered_end <= row.first.1 && row.last.1 < others.next_first;
        if is_alone {
            let added = self.writer.iter_mut().try_for_each(|writer| writer.add_block(row, stored, tags));
            return added.map_err(|error| self.add_error(tier, row.first, error));
        }
        let block = Block::parse_compressed(row, stored);
        for slot in &block.slots {
            let key = slot.keys.start;
            let (crc, range) = slot.record.clone().ok_or_else(|| self.add_error(tier, key, damaged(key)))?;
            self.add(tier, state, key, crc, &block.bytes[range])?;
        }
        Ok(())
    }

    /// Whether the open file has `encoded` bytes of records, or as many tags as it may have.
    pub(super) fn is_full(&self, encoded: u64) -> bool {
        self.writer.as_ref().is_some_and(|writer| writer.encoded >= encoded || writer.tag_entries >= MAX_TAG_ENTRIES)
    }

    /// Makes the open file durable, if there is one.
    pub(super) fn cut(&mut self, tier: &Tier) -> Result<(), SsdError> {
        self.run = None;
        if let Some(writer) = self.writer.take() {
            let meta = writer.finish(self.upto, self.sources.clone()).map_err(|error| self.write_error(tier, error))?;
            self.finished.push(meta);
        }
        Ok(())
    }

    /// Removes its files. No manifest may list them, so it must not follow a final failure.
    pub(super) fn abandon(self, tier: &Tier, state: &mut WriterState) {
        for id in self.ids.into_iter().rev() {
            // The next opening removes what is left.
            let _ = tier.0.folder.remove(&temporary(&file_name(id)));
            let _ = tier.0.folder.remove(&file_name(id));
            if state.next_id == id + 1 {
                state.next_id = id;
            }
        }
    }
}
