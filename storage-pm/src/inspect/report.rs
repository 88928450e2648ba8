//! The report of an inspection.

use std::fmt;

use flexlog_protocol::{Color, Incarnation, Lsn, SeqNum};

use crate::codec::Truncation;
use crate::layout::LogAddress;
use crate::superblock::Superblock;

/// The maximum number of findings that a report keeps. Further ones are only counted.
const MAX_FINDINGS: usize = 1000;

/// The kinds of entries, in the order of [`SegmentReport::entries`].
pub const KINDS: [&str; 9] =
    ["staged", "entry", "fence", "checkpoint", "continue", "copied", "truncate", "repaired", "committed"];

/// A fault or remark for the operator.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Finding {
    /// The full path of the file.
    pub file: String,
    /// The byte offset, or `None` if the finding concerns the whole file.
    pub offset: Option<u64>,
    /// The description.
    pub what: String,
    /// True for a fault, false for a harmless remark.
    pub is_fault: bool,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.offset {
            Some(offset) => write!(f, "{}: byte {offset}: {}", self.file, self.what),
            None => write!(f, "{}: {}", self.file, self.what),
        }
    }
}

/// One of the two copies of the superblock.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SuperblockCopy {
    /// Its area offset.
    pub offset: u64,
    /// It is valid.
    pub good: bool,
    /// It is the copy in use.
    pub counts: bool,
    /// Its write sequence number, if it is valid.
    pub sequence: u64,
}

/// The state of a segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum SegmentState {
    /// It is part of the log.
    Live,
    /// It is not part of the log, and may be reused.
    #[default]
    Free,
    /// Its state cannot be determined, because of damage.
    Unknown,
}

/// One segment.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SegmentReport {
    /// Its index in the area.
    pub slot: usize,
    /// Its area offset.
    pub offset: u64,
    /// Its state.
    pub state: SegmentState,
    /// Its generation, if its first entry is valid.
    pub generation: Option<u32>,
    /// Bytes of entries.
    pub used: u32,
    /// The number of entries of each of [`KINDS`].
    pub entries: [u64; KINDS.len()],
    /// The lowest and highest lsn of its entries that were not truncated.
    pub lsns: Option<(Lsn, Lsn)>,
    /// The number of staged appends in it.
    pub staged: u64,
}

/// The newest checkpoint.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Checkpoint {
    /// Its area offset.
    pub offset: u64,
    /// The LSN that it covers.
    pub upto: Lsn,
    /// The size of the replica's state in it.
    pub state_bytes: u64,
    /// The number of staged appends that it lists.
    pub staged: usize,
    /// The number of colors with a trim point.
    pub trims: usize,
    /// Generations of the segments before its own that stay in use.
    pub live: Vec<u32>,
}

/// The end of the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LogEnd {
    /// The area offset of the next entry.
    pub offset: u64,
    /// The generation of its segment, or 0 if the log is empty.
    pub generation: u32,
    /// The highest LSN, of any entry or of the checkpoint.
    pub last: Lsn,
    /// The number of entries in the log.
    pub entries: u64,
    /// No bytes after the end could be mistaken for an entry.
    pub clean: bool,
}

/// A summary of a color's numbers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Numbers {
    /// The lowest number.
    pub first: SeqNum,
    /// The highest number.
    pub last: SeqNum,
    /// The number of records.
    pub records: u64,
}

/// One color.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ColorReport {
    /// The color.
    pub color: Color,
    /// The records in the area, without trimmed ones and those that moved to SSD files.
    pub area: Option<Numbers>,
    /// The records in SSD files, including trimmed ones.
    pub ssd: Option<Numbers>,
    /// The trim point.
    pub trim: Option<SeqNum>,
    /// The distinct untrimmed records in both tiers. Known only after a full verification.
    pub all: Option<Numbers>,
}

/// One SSD file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SsdFileReport {
    /// Its full path.
    pub path: String,
    /// Its size in bytes.
    pub bytes: u64,
    /// The number of records.
    pub records: u64,
    /// The number of colors.
    pub colors: usize,
    /// The LSN that its records were moved at.
    pub upto: Lsn,
    /// Generations of the segments that they were moved from.
    pub sources: Vec<u32>,
    /// It is in the archive, and `path` is its stub.
    pub archived: bool,
}

/// The SSD files.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SsdReport {
    /// The folder.
    pub path: String,
    /// The next file's id.
    pub next_id: u64,
    /// The files that the manifest lists and that could be opened.
    pub files: Vec<SsdFileReport>,
}

/// The result of inspecting or verifying a store.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Report {
    /// The area's full path.
    pub area: String,
    /// Bytes of the area.
    pub area_bytes: u64,
    /// Another process uses the store, and its concurrent writes are not included.
    pub in_use: bool,
    /// The copies of the superblock.
    pub superblocks: [SuperblockCopy; 2],
    /// The superblock in use. If neither copy is readable, it is `None` and nothing else was read.
    pub identity: Option<Superblock>,
    /// The segments, in the order of the area.
    pub segments: Vec<SegmentReport>,
    /// The newest checkpoint.
    pub checkpoint: Option<Checkpoint>,
    /// The end of the log.
    pub log: LogEnd,
    /// The newest incarnation that a `Fence` names.
    pub fence: Option<Incarnation>,
    /// The colors, ascending.
    pub colors: Vec<ColorReport>,
    /// The SSD files, if it has any.
    pub ssd: Option<SsdReport>,
    /// Faults and remarks for the operator.
    pub findings: Vec<Finding>,
    /// The number of further findings that were not kept.
    pub more_findings: u64,
    /// The number of faults among those.
    more_faults: u64,
    /// The segments of the log with their ends, in order.
    pub(super) chain: Vec<(usize, LogAddress)>,
    /// The truncations in the log.
    pub(super) truncations: Vec<Truncation>,
}

impl Report {
    pub(super) fn new(area: &str, area_bytes: u64) -> Self {
        Self { area: area.to_owned(), area_bytes, ..Self::default() }
    }

    /// The findings that are faults.
    pub fn faults(&self) -> impl Iterator<Item = &Finding> {
        self.findings.iter().filter(|finding| finding.is_fault)
    }

    /// Whether no fault was found.
    #[must_use]
    pub fn is_sound(&self) -> bool {
        self.more_faults == 0 && self.faults().next().is_none()
    }

    /// The number of records in the area and in SSD files. It includes trimmed records in SSD files, and counts a
    /// record twice if both tiers have it.
    #[must_use]
    pub fn records(&self) -> u64 {
        let both = self.colors.iter().flat_map(|color| [color.area, color.ssd]);
        both.flatten().map(|numbers| numbers.records).sum()
    }

    /// Whether the shard-log entry at `address` was truncated.
    pub(super) fn is_truncated(&self, address: LogAddress, lsn: Lsn) -> bool {
        self.truncations.iter().any(|truncation| truncation.covers(address, lsn))
    }

    pub(super) fn fault(&mut self, file: impl Into<String>, offset: Option<u64>, what: impl Into<String>) {
        self.add(Finding { file: file.into(), offset, what: what.into(), is_fault: true });
    }

    pub(super) fn note(&mut self, file: impl Into<String>, offset: Option<u64>, what: impl Into<String>) {
        self.add(Finding { file: file.into(), offset, what: what.into(), is_fault: false });
    }

    /// Reports a fault in the area.
    pub(super) fn area_fault(&mut self, offset: u64, what: impl Into<String>) {
        self.fault(self.area.clone(), Some(offset), what);
    }

    /// Reports a harmless remark about the area.
    pub(super) fn area_note(&mut self, offset: u64, what: impl Into<String>) {
        self.note(self.area.clone(), Some(offset), what);
    }

    fn add(&mut self, finding: Finding) {
        if self.findings.len() < MAX_FINDINGS {
            self.findings.push(finding);
        } else {
            self.more_findings += 1;
            self.more_faults += u64::from(finding.is_fault);
        }
    }

    /// Turns faults into remarks, since inconsistencies in a folder that is being written need not be damage.
    pub(super) fn downgrade_faults(&mut self) {
        self.more_faults = 0;
        for finding in self.findings.iter_mut().filter(|finding| finding.is_fault) {
            finding.is_fault = false;
            finding.what.push_str(" (or it changed while it was read: stop the process that uses it, then verify)");
        }
    }
}

/// One entry of the log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EntryLine {
    /// Its area offset.
    pub offset: u64,
    /// The generation of its segment.
    pub generation: u32,
    /// Its offset in the segment.
    pub at: u32,
    /// One of [`KINDS`].
    pub kind: &'static str,
    /// Its size, including the header.
    pub bytes: u64,
    /// Its lsn, if it is a shard-log entry.
    pub lsn: Option<Lsn>,
    /// A description of its contents.
    pub says: String,
}
