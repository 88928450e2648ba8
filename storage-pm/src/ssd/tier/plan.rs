//! Chooses the files to rewrite, from the catalog alone.
//!
//! A file is rewritten when much of it is dead, so all such rewrites of a record together write little more than it.
//! Small files, and files with short runs, are merged with neighbors of a similar size, so each merge of a record
//! multiplies the size of its file.

use std::cmp::Reverse;

use flexlog_planted::planted_bug;
use flexlog_protocol::limits;

use super::output::MAX_TAG_ENTRIES;
use crate::ssd::catalog::{Condition, Entry};
use crate::ssd::format::{Format, HEADER};
use crate::ssd::manifest::FileMeta;

/// The sizes that rewrites aim at. They follow the size of a segment, so that a small store behaves like a large one.
/// The comments give those for the default of 16 MiB.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sizes {
    /// Encoded bytes in a block: 32 KiB.
    pub(super) block: usize,
    /// The number of files in a merge: 16.
    pub(super) fan_in: usize,
    /// Stored bytes below which a file is merged: 32 MiB.
    pub(super) small_file: u64,
    /// The average encoded bytes of its runs below which a file is merged: 1 MiB.
    pub(super) short_run: u64,
    /// Encoded bytes at which a file is cut: 1 GiB.
    pub(super) max_file: u64,
    /// Bytes of one step, for which a move may have to wait: 16 MiB.
    pub(super) step: u64,
    /// Free space that rewrites leave to the area and to moves: 256 MiB.
    pub(super) reserve: u64,
}

impl Sizes {
    pub(super) fn of(segment: u64) -> Self {
        let unit = segment.min(limits::SEGMENT_BYTES);
        Self {
            block: (unit / 4).min(32 << 10) as usize,
            fan_in: if unit < 1 << 20 { 4 } else { 16 },
            small_file: 2 * unit,
            short_run: unit / 16,
            max_file: 64 * unit,
            step: segment,
            reserve: 16 * segment,
        }
    }
}

/// What the store has told the tier.
#[derive(Clone, Debug)]
pub(super) struct Settings {
    pub(super) sizes: Sizes,
    /// The sorted generations of the area's segments that recovery may read. Newer ones count too.
    pub(super) live_segments: Vec<u32>,
}

impl Settings {
    /// Whether recovery may need the file's `upto` and `sources`, to tell which records of a segment have moved. Such
    /// a file is not merged, since a manifest entry has only one `upto`.
    pub(super) fn has_live_source(&self, meta: &FileMeta) -> bool {
        let live = &self.live_segments;
        planted_bug!(MergeForgetsSources => return false);
        meta.sources.iter().any(|source| live.last() < Some(source) || live.binary_search(source).is_ok())
    }
}

impl Entry {
    /// The share of `bytes` that is neither trimmed nor removed.
    fn live(&self, bytes: u64) -> u64 {
        let blocks = (self.file.blocks_end() - HEADER as u64).max(1);
        let live = u128::from(blocks.saturating_sub(self.dead.trimmed)) * u128::from(self.kept_per_mille());
        (u128::from(bytes) * live / (1000 * u128::from(blocks))) as u64
    }

    fn kept_per_mille(&self) -> u64 {
        1000 - u64::from(self.dead.removed_per_mille)
    }

    /// An estimate of the local bytes that a rewrite frees.
    fn gain(&self) -> u64 {
        self.file.local_bytes().saturating_sub(self.live_bytes())
    }

    /// An estimate of its size after a rewrite.
    pub(super) fn live_bytes(&self) -> u64 {
        self.live(self.file.meta().bytes)
    }

    /// Whether it has enough dead bytes, or damage, for a rewrite.
    pub(super) fn is_due(&self) -> bool {
        match self.file.meta() {
            // This costs a download and an upload.
            FileMeta { archived: true, bytes, .. } => {
                *bytes > 2 * self.live_bytes() || is_sparse(self.kept_per_mille(), 1000)
            }
            _ => is_sparse(self.live_bytes(), self.file.local_bytes()) || self.condition == Condition::NeedsRewrite,
        }
    }

    /// Whether it is a local file of format 1. Archived ones keep their format.
    fn needs_conversion(&self) -> bool {
        self.file.format() == Format::Plain && !self.file.meta().archived
    }

    /// Whether it is small, and far from the limits at which files are cut.
    pub(super) fn is_small(&self, sizes: &Sizes) -> bool {
        let limit = if self.file.meta().archived { sizes.small_file / 8 } else { sizes.small_file };
        self.live_bytes() < limit
            && self.live(self.encoded) < sizes.max_file / 4
            && self.live(self.file.tag_bytes()) < MAX_TAG_ENTRIES as u64
    }

    fn has_short_runs(&self, sizes: &Sizes) -> bool {
        self.condition != Condition::Settled && self.live(self.encoded) < self.runs * sizes.short_run
    }
}

/// Whether a local file with this share of live bytes is rewritten. With headers and indexes, files then stay below
/// twice the size of their live records.
fn is_sparse(live: u64, total: u64) -> bool {
    5 * live < 3 * total
}

/// The files of one rewrite.
#[derive(Debug)]
pub(super) struct Plan {
    pub(super) inputs: Vec<Entry>,
    /// It is useful only if it joins runs, which the files' tables must tell.
    pub(super) must_join_runs: bool,
    /// So many files wait to be merged that moves should yield.
    pub(super) is_overdue: bool,
}

/// Plans a rewrite of some of `files` that writes at most `space` bytes.
pub(super) fn plan(mut files: Vec<&Entry>, settings: &Settings, space: u64) -> Option<Plan> {
    let sizes = &settings.sizes;
    let bytes_of = |files: &[&Entry]| files.iter().map(|entry| entry.live_bytes()).sum::<u64>();
    let may_merge = |entry: &Entry| !settings.has_live_source(entry.file.meta());
    let owned = |files: &[&Entry]| files.iter().copied().cloned().collect();
    files.retain(|entry| entry.condition != Condition::Damaged && entry.live_bytes() <= space);
    files.sort_by_key(|entry| entry.file.meta().upto);
    let mut due: Vec<&Entry> =
        files.iter().copied().filter(|entry| entry.is_due() || entry.needs_conversion()).collect();
    files.retain(|entry| may_merge(entry) && (entry.is_small(sizes) || entry.has_short_runs(sizes)));
    let is_overdue = files.len() > sizes.fan_in * sizes.fan_in;

    // Dead bytes come first, unless that would let the catalog grow without bound.
    // The newest files go first, since retention may delete one of the oldest, and so end the rewrite, again and again.
    let window = similar_neighbors(&files, sizes.fan_in).filter(|window| bytes_of(window) <= space).last();
    due.reverse();
    if let Some(window) = window.filter(|_| due.is_empty() || is_overdue) {
        let small = window.iter().filter(|entry| entry.is_small(sizes)).count();
        return Some(Plan { inputs: owned(window), must_join_runs: 2 * small <= window.len(), is_overdue });
    }
    // A change of format can wait for the others.
    due.sort_by_key(|entry| !entry.is_due());
    let is_overdue = due.get(sizes.fan_in).is_some_and(|entry| entry.is_due());
    let fits = |count: &usize| bytes_of(&due[..*count]) <= space.min(sizes.max_file);
    let most = due.iter().take(sizes.fan_in).take_while(|entry| may_merge(entry)).count();
    let count = (2..=most).rfind(fits).unwrap_or(1);
    Some(Plan { inputs: owned(due.get(..count)?), must_join_runs: false, is_overdue })
}

/// Plans the rewrite of one local file that frees the most, and writes at most `space` bytes. If the disk `is_full`, an
/// eighth of a file is worth that. Estimates may be low, so files that did not fit go last.
pub(super) fn plan_for_full_disk<'a>(
    files: impl Iterator<Item = &'a Entry>,
    space: u64,
    is_full: bool,
) -> Option<Plan> {
    let is_worthwhile = |entry: &Entry| {
        let bytes = entry.file.local_bytes();
        if is_full { 8 * entry.gain() > bytes } else { is_sparse(entry.live_bytes(), bytes) }
    };
    let local = files.filter(|entry| !entry.file.meta().archived && entry.condition != Condition::Damaged);
    let due = local.filter(|entry| is_worthwhile(entry) && entry.live_bytes() <= space);
    let best = due.max_by_key(|entry| (Reverse(entry.dead.attempts), entry.gain()))?;
    Some(Plan { inputs: vec![best.clone()], must_join_runs: false, is_overdue: true })
}

/// Groups of `count` adjacent files of one level. As in Lucene's log merge policy, a level reaches to the last file that
/// is comparable to the largest, so small files between large ones are not left behind.
fn similar_neighbors<'a>(mut files: &'a [&'a Entry], count: usize) -> impl Iterator<Item = &'a [&'a Entry]> {
    let size = |entry: &&Entry| entry.live(entry.encoded);
    let levels = std::iter::from_fn(move || {
        let floor = files.iter().map(size).max()? / (count as u64 / 2);
        files.split_off(..=files.iter().rposition(|entry| size(entry) >= floor)?)
    });
    levels.flat_map(move |level| level.chunks_exact(count))
}
