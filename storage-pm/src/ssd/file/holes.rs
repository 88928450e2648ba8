//! Finds the trimmed parts of a file, and punches them out. Such blocks are never read again.

use std::io;
use std::ops::Range;

use flexlog_protocol::{Color, SeqNum};

use super::{BlockIndex, FileIndex, SsdFile};
use crate::ssd::error::SsdError;
use crate::ssd::rows::{Key, Row, runs_in};

const PAGE: u64 = 4096;
/// The most bytes freed by one system call, since syncs of the area wait for it.
const PUNCH_BYTES: u64 = 4 << 20;
/// In a smaller run, whole blocks say too little about how much is trimmed.
const SHORT_RUN_BYTES: u64 = 128 << 10;

/// Looks up a color's trim point, which is `None` if it was never trimmed.
pub(crate) type Trims<'a> = &'a dyn Fn(Color) -> Option<SeqNum>;

/// Whether all records of `runs` within `keys` are trimmed.
pub(crate) fn is_trimmed(runs: &[Row], keys: Range<Key>, trim: Trims<'_>) -> bool {
    runs_in(runs, keys).all(|(color, numbers)| trim(color).is_some_and(|point| point.above() >= numbers.end))
}

/// The holes punched into a file.
#[derive(Debug, Default)]
pub(super) struct Holes {
    /// The punched byte ranges, sorted and disjoint.
    pub(super) pages: Vec<(u64, u64)>,
    bytes: u64,
    /// The file system does not support holes.
    unsupported: bool,
}

/// The trimmed parts of a file.
#[derive(Debug, Default)]
pub(crate) struct Trimmed {
    /// The byte ranges of blocks that have no other records.
    pub(crate) blocks: Vec<Range<u64>>,
    /// An estimate of their bytes, including those in shared blocks.
    pub(crate) bytes: u64,
}

/// Estimates the bytes of a short run up to `point` from its numbers.
fn bytes_upto(run: &Row, point: SeqNum) -> u64 {
    let (first, last) = (run.first.1, run.last.1);
    let count = |from: SeqNum, to: SeqNum| to.to_raw() - from.to_raw();
    let records = run.sums.records.min(u32::MAX.into());
    let (part, whole) = match (point.epoch() == first.epoch(), point.epoch() == last.epoch()) {
        (true, true) => (count(first, point) + 1, count(first, last) + 1),
        (true, false) => (records.min(count(first, point) + 1), records),
        (false, true) => (records.saturating_sub(count(point, last)), records),
        (false, false) => (1, 2),
    };
    run.len * part / whole
}

impl SsdFile {
    /// Whether any of a block was punched.
    pub(crate) fn is_punched(&self, row: &Row) -> bool {
        let pages = &self.holes.lock().pages;
        pages.get(pages.partition_point(|page| page.1 <= row.offset)).is_some_and(|page| page.0 < row.end())
    }

    /// Finds the trimmed parts, with at most two lookups in the block index for each.
    pub(crate) fn trimmed(&self, runs: &[Row], trim: Trims<'_>) -> Result<Trimmed, SsdError> {
        let mut index = BlockIndex::default();
        let mut trimmed = Trimmed::default();
        let is_dead = |run: &Row| trim(run.first.0) >= Some(run.last.1);
        // Each group has dead runs, and then one with live records, unless the file ends.
        for group in runs.split_inclusive(|run| !is_dead(run)) {
            let live = group.last().filter(|run| !is_dead(run));
            let cut = live.and_then(|run| Some((run, trim(run.first.0).filter(|point| *point >= run.first.1)?)));
            let mut bytes: u64 = group.iter().filter(|run| is_dead(run)).map(|run| run.len).sum();
            let may_fill_a_page = bytes + cut.map_or(0, |(run, _)| run.len) >= PAGE;
            bytes += cut.filter(|(run, _)| run.len < SHORT_RUN_BYTES).map_or(0, |(run, point)| bytes_upto(run, point));
            if may_fill_a_page && let Some((_, row)) = index.first_from(self, group[0].first)? {
                let start = if row.first < group[0].first { row.end() } else { row.offset };
                let first_live = cut.map(|(run, point)| (run.first.0, point.above())).or(live.map(|run| run.first));
                let next = first_live.map(|key| index.first_from(self, key)).transpose()?.flatten();
                let end = next.map_or(self.blocks_end(), |(_, row)| row.offset);
                bytes = bytes.max(end.saturating_sub(start));
                trimmed.blocks.push(start..end);
            }
            trimmed.bytes += bytes;
        }
        Ok(trimmed)
    }

    /// Punches out the whole pages within `blocks`. Returns the number of newly freed bytes.
    pub(crate) fn punch(&self, blocks: &[Range<u64>]) -> io::Result<u64> {
        let mut freed = 0;
        for range in blocks {
            let pages = range.start.next_multiple_of(PAGE)..range.end / PAGE * PAGE;
            // Mark the pages first, so that no reader mistakes the zeros for damage.
            let parts = self.holes.lock().insert(pages);
            for (from, to) in parts {
                for at in (from..to).step_by(PUNCH_BYTES as usize) {
                    let len = PUNCH_BYTES.min(to - at);
                    match self.reading.punch(at, len) {
                        Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                            self.holes.lock().unsupported = true;
                            return Ok(freed);
                        }
                        punched => punched?,
                    }
                    self.holes.lock().bytes += len;
                    freed += len;
                }
            }
        }
        Ok(freed)
    }

    /// Whether all of the file's records are trimmed.
    #[must_use]
    pub fn all_trimmed(&self, index: &FileIndex, trim: Trims<'_>) -> bool {
        index.runs.iter().all(|run| trim(run.last.0) >= Some(run.last.1))
    }

    /// Punches out the whole pages of blocks whose records are all trimmed. Returns the number of newly freed bytes,
    /// which is 0 if the file system does not support holes.
    ///
    /// # Errors
    /// Those of the file system.
    pub fn reclaim(&self, index: &FileIndex, trim: Trims<'_>) -> io::Result<u64> {
        self.punch(&self.trimmed(&index.runs, trim).map_err(io::Error::other)?.blocks)
    }

    /// Bytes that [`SsdFile::reclaim`] has freed since the file was opened.
    #[must_use]
    pub fn given_back(&self) -> u64 {
        self.holes.lock().bytes
    }
}

impl Holes {
    /// Adds a range, and returns the parts of it that are new.
    fn insert(&mut self, range: Range<u64>) -> Vec<(u64, u64)> {
        let mut parts = Vec::new();
        if self.unsupported || range.is_empty() {
            return parts;
        }
        let first = self.pages.partition_point(|page| page.1 < range.start);
        let end = self.pages.partition_point(|page| page.0 <= range.end);
        let mut merged = (range.start, range.end);
        let mut at = range.start;
        for &(from, to) in &self.pages[first..end] {
            parts.push((at, from));
            at = to;
            merged = (merged.0.min(from), merged.1.max(to));
        }
        parts.push((at, range.end));
        parts.retain(|(from, to)| from < to);
        self.pages.splice(first..end, [merged]);
        parts
    }
}
