//! Inspection of the area: its superblocks, its segments, and the entries of its log.

use std::collections::{BTreeMap, BTreeSet};

use flexlog_protocol::holes::{PackedHoles, counted};
use flexlog_protocol::media::Device;
use flexlog_protocol::peer::Staged;
use flexlog_protocol::{Assign, Body, Color, Entry, Incarnation, Lsn, SeqNum, Token};
use rustc_hash::{FxHashMap, FxHashSet};

use super::report::{Checkpoint, ColorReport, LogEnd, Report, SegmentReport, SegmentState, SuperblockCopy};
use super::run_set::{Run, RunSet, above};
use super::ssd::Tier;
use crate::codec::{self, StagedMeta};
use crate::layout::{HEAD_BYTES, Kind, LogAddress};
use crate::open::{find_superblock, is_segment_size};
use crate::recover::{Reader, RecoveredLog, RecoveryError, StoredEntry};
use crate::superblock::{self, Superblock};

/// Reads the superblock. Returns `None`, with the reason in the report, if nothing further can be read.
pub(super) fn superblocks<D: Device>(device: &D, report: &mut Report) -> Option<Superblock> {
    let mut copies = [None; 2];
    for (nth, copy) in copies.iter_mut().enumerate() {
        let offset = nth as u64 * superblock::STRIDE;
        let mut bytes = [0; superblock::BYTES];
        if device.len() >= offset + bytes.len() as u64 {
            match device.read(offset, &mut bytes) {
                Ok(()) => *copy = Superblock::decode(&bytes),
                Err(error) => report.area_fault(offset, error.to_string()),
            }
        }
        let sequence = copy.map_or(0, |copy| copy.sequence);
        report.superblocks[nth] = SuperblockCopy { offset, good: copy.is_some(), counts: false, sequence };
    }
    let found = match find_superblock(device) {
        Ok(superblock::Found::Superblock(found)) => Ok(found),
        Ok(superblock::Found::Nothing) => {
            report.area_note(0, "nothing was ever stored here");
            return None;
        }
        Ok(superblock::Found::Foreign) => Err((0, "this is not a FlexLog store".to_owned())),
        Ok(superblock::Found::Version(unknown)) => Err((8, format!("it has {unknown}"))),
        Ok(superblock::Found::Damaged) => Err((0, "neither copy of the superblock is good".to_owned())),
        Err(error) => Err((0, error.to_string())),
    };
    let found = found.map_err(|(offset, what)| report.area_fault(offset, what)).ok()?;
    for (nth, copy) in copies.iter().enumerate() {
        report.superblocks[nth].counts = *copy == Some(found);
        if copy.is_none() {
            let offset = report.superblocks[nth].offset;
            report.area_fault(offset, "this copy of the superblock is not good; the other one counts, and the next start writes this one again");
        }
    }
    report.identity = Some(found);
    let segment = found.segment_bytes;
    if !is_segment_size(segment) {
        report.area_fault(found.offset() + 88, format!("a segment of {segment} bytes is not possible"));
        return None;
    }
    Some(found)
}

/// A staged append.
#[derive(Clone, Copy, Debug)]
struct StagedAppend {
    address: LogAddress,
    at: u64,
    records: u32,
    slot: usize,
    is_marked: bool,
}

/// The state collected from the log's entries.
#[derive(Debug, Default)]
pub(super) struct Log {
    /// The files of the checkpoint's tag journal.
    pub(super) journal: Vec<codec::JournalFile>,
    unnumbered: FxHashMap<Token, StagedAppend>,
    /// Numbers with a record in the area that did not move.
    assigned: RunSet,
    /// Numbers with a record in the area that was copied there and did not move.
    copied: RunSet,
    /// Copied numbers that are intact repairs.
    repaired: RunSet,
    /// Copied numbers of which the area has more than one record.
    duplicated: RunSet,
    /// Numbers with a record in the area that the manifest says has moved.
    moved: RunSet,
    /// Numbers assigned to appends that are not in the area.
    absent: RunSet,
    /// Numbers of appends with conditions or tags, whose records may be removed without a trim.
    marked: RunSet,
    /// The holes in the log and the packed ones of its checkpoint, which cover all removed records.
    holes: PackedHoles,
    trims: BTreeMap<Color, SeqNum>,
    fence: Option<Incarnation>,
    pub(super) last: Lsn,
    pub(super) end: LogAddress,
    /// The indexes of damaged records whose numbers are not yet known, by their entry's area offset.
    damaged_entries: FxHashMap<u64, Vec<u32>>,
    /// The damaged records, with their entry's area offset.
    damaged_numbers: Vec<(Color, SeqNum, u64)>,
    /// Part of the area is damaged, so entries may be missing.
    damaged: bool,
    /// Appends that are staged again, because the entries that numbered them were truncated after the checkpoint.
    restaged: FxHashSet<Token>,
}

/// Reads the log.
pub(super) fn log<D: Device>(device: &D, superblock: &Superblock, tier: &Tier, live: bool, report: &mut Report) -> Log {
    let reader = Reader::new(device, superblock);
    let found = if live { reader.find_concurrently() } else { reader.find_with_full_scan() };
    let (found, refused) = match found {
        Ok(found) => (found, None),
        Err(problem) => match reader.salvage() {
            Ok(found) => (found, Some(problem)),
            Err(error) => {
                report.area_fault(HEAD_BYTES, error.to_string());
                return Log { damaged: true, ..Log::default() };
            }
        },
    };
    if found.generation >= superblock.generation_limit {
        report.area_fault(superblock.offset() + 96, "the log is newer than this copy of the superblock");
    }
    let mut walk = Walk { reader: &reader, report, log: Log::default(), found: &found, tier, last: None };
    walk.log.damaged = refused.is_some();
    walk.segments();
    let mut log = walk.finish();
    match refused {
        Some(RecoveryError::Corrupt(offset))
            if report.findings.iter().all(|finding| finding.offset != Some(offset)) =>
        {
            report.area_fault(offset, "what was durable here is not as it was written");
        }
        Some(RecoveryError::Io(error)) => report.area_fault(HEAD_BYTES, error.to_string()),
        Some(RecoveryError::Corrupt(_)) | None => {}
    }
    if !live && !found.clean && !found.chain.is_empty() {
        let what = "the log ends here; the bytes after it were never durable, or are left from an earlier use";
        report.area_note(report.log.offset, what);
    }
    for (color, run) in log.assigned.sort() {
        report.area_fault(run.at, format!("the number {color}/{} names two records", run.first));
    }
    log.moved.sort();
    log.repaired.sort();
    log.absent.sort();
    log.marked.sort();
    // Collect the numbers that have more than one copy.
    log.duplicated.add_all(log.copied.sort());
    log.duplicated.add_all(log.copied.intersection(&log.assigned));
    log
}

struct Walk<'a, D> {
    reader: &'a Reader<'a, D>,
    report: &'a mut Report,
    log: Log,
    found: &'a RecoveredLog,
    tier: &'a Tier,
    /// The lsn of the last entry, unless damage follows it.
    last: Option<Lsn>,
}

impl<D: Device> Walk<'_, D> {
    fn segments(&mut self) {
        for slot in 0..self.reader.slots {
            let first = self.reader.first_entry(slot);
            let generation = first.as_ref().ok().and_then(|first| first.as_ref()).map(|(generation, _)| *generation);
            let state = match first {
                Err(error) => {
                    self.report.area_fault(self.reader.area_offset(slot, 0), error.to_string());
                    SegmentState::Unknown
                }
                Ok(None) if self.log.damaged => SegmentState::Unknown,
                Ok(_) => SegmentState::Free,
            };
            let offset = self.reader.area_offset(slot, 0);
            self.report.segments.push(SegmentReport { slot, offset, state, generation, ..SegmentReport::default() });
        }
        self.report.chain.clone_from(&self.found.chain);
        self.report.truncations.clone_from(&self.found.truncations);
        if let Some((name, checkpoint)) = &self.found.checkpoint {
            self.log.fence = checkpoint.fence;
            self.log.holes = PackedHoles::of_checkpoint(&checkpoint.state).unwrap_or_default();
            let journal = checkpoint.journal.clone().unwrap_or_default();
            let journal_bytes =
                journal.files.iter().map(|file| file.len).fold(journal.tail.len() as u64, u64::saturating_add);
            self.log.journal = journal.files;
            self.log.last = checkpoint.upto;
            self.log.trims = checkpoint.trims.iter().copied().collect();
            let slot =
                self.found.chain.iter().find(|(_, end)| end.generation == name.generation).map(|(slot, _)| *slot);
            self.report.checkpoint = Some(Checkpoint {
                offset: slot.map_or(0, |slot| self.reader.area_offset(slot, name.offset)),
                upto: checkpoint.upto,
                state_bytes: journal_bytes.saturating_add(checkpoint.state.len() as u64),
                staged: checkpoint.staged.len(),
                trims: checkpoint.trims.len(),
                live: checkpoint.live.iter().map(|address| address.generation).collect(),
            });
        }
        let mut ends: BTreeMap<u32, LogAddress> = BTreeMap::new();
        for (slot, end) in &self.found.chain {
            self.segment(*slot, *end, &ends);
            ends.insert(end.generation, *end);
        }
    }

    fn segment(&mut self, slot: usize, end: LogAddress, ends: &BTreeMap<u32, LogAddress>) {
        let reader = self.reader;
        let bytes = match reader.segment(slot) {
            Ok(bytes) => bytes,
            Err(error) => return self.damage(slot, 0, error.to_string()),
        };
        self.report.segments[slot].state = SegmentState::Live;
        self.report.segments[slot].used = end.offset;
        for entry in reader.walk(slot, end, &bytes) {
            match entry {
                Ok((stored, is_intact)) => {
                    if self.entry(stored, is_intact, ends).is_none() {
                        self.report.area_fault(stored.at, "this entry is not one that this program writes");
                    }
                }
                Err(bad) => {
                    let what = format!("{} bytes that were durable are not as they were written", bad.len());
                    self.damage(slot, bad.start, what);
                }
            }
        }
    }

    fn damage(&mut self, slot: usize, offset: u32, what: String) {
        self.log.damaged = true;
        self.last = None;
        self.report.area_fault(self.reader.area_offset(slot, offset), what);
    }

    /// Checks one entry. `is_intact` refers to its records. Returns `None` if its body cannot be decoded.
    fn entry(&mut self, stored: StoredEntry<'_>, is_intact: bool, ends: &BTreeMap<u32, LogAddress>) -> Option<()> {
        let StoredEntry { slot, address, at, kind, body } = stored;
        self.report.log.entries += 1;
        self.report.segments[slot].entries[kind as usize - 1] += 1;
        if !is_intact {
            self.log.damaged_entries.insert(at, codec::damaged_records(body));
        }
        // Decoding the append also checks its digest and tags.
        let is_unreadable = || is_intact && codec::decode_append(bytes::Bytes::copy_from_slice(body)).is_none();
        match kind {
            Kind::Staged => {
                let meta = StagedMeta::decode(body)?;
                let Staged { token, records, .. } = meta.staged;
                let before = self
                    .log
                    .unnumbered
                    .insert(token, StagedAppend { address, at, records, slot, is_marked: meta.is_marked() });
                if before.is_some_and(|before| before.address > self.found.checkpoint_at()) {
                    self.report.area_note(at, format!("the append {token} is here twice"));
                }
                if is_unreadable() {
                    self.report.area_fault(at, format!("the append {token} cannot be read"));
                }
            }
            Kind::Entry => match codec::decode_entry(body)? {
                entry if self.found.is_truncated(address, entry.lsn) => {
                    self.log.restaged.extend(self.found.staged_again(address, &entry))
                }
                entry => self.shard_entry(slot, at, &entry, body),
            },
            Kind::Copied | Kind::Repaired => {
                let (meta, first) = codec::decode_copied(body)?;
                let color = meta.staged.color;
                let run = Run::new(first, meta.staged.records, at);
                let moved = self.tier.moved.contains_key(&address.generation);
                let set = if moved { &mut self.log.moved } else { &mut self.log.copied };
                set.add(color, run);
                if meta.is_marked() {
                    self.log.marked.add(color, run);
                }
                if kind == Kind::Repaired && !moved && is_intact {
                    self.log.repaired.add(color, run);
                }
                self.log.note_numbered(at, color, first);
                if is_unreadable() {
                    self.report.area_fault(at, format!("the records from {color}/{first} on cannot be read"));
                }
            }
            Kind::Truncate => {
                // The next entry follows `upto`.
                let upto = codec::Truncate::decode(body)?.upto;
                self.last = self.last.map(|last| last.min(upto));
            }
            Kind::Fence => {
                let fence = codec::decode_fence(body)?;
                if address > self.found.checkpoint_at() {
                    self.log.fence = Some(fence);
                }
            }
            Kind::Committed => _ = codec::decode_committed(body)?,
            Kind::Part => {}
            Kind::Continue => {
                let before = codec::Continue::decode(body)?.previous_end;
                if ends.get(&before.generation).is_some_and(|end| *end != before) {
                    self.report.area_fault(at, "the segment before this one does not end where this one says");
                }
            }
        }
        Some(())
    }

    fn shard_entry(&mut self, slot: usize, at: u64, entry: &Entry, body: &[u8]) {
        let lsns = &mut self.report.segments[slot].lsns;
        *lsns = Some(lsns.map_or((entry.lsn, entry.lsn), |(low, high)| (low.min(entry.lsn), high.max(entry.lsn))));
        let upto = self.found.checkpoint.as_ref().map(|(_, checkpoint)| checkpoint.upto);
        // Below the checkpoint's lsn, whole segments may have been freed.
        let above = upto.is_none_or(|upto| entry.lsn > upto);
        let before = match self.last {
            Some(last) => Some(if above { last.max(upto.unwrap_or(last)) } else { last }),
            None if self.log.damaged => None,
            None => above.then(|| upto.unwrap_or(Lsn(0))),
        };
        if let Some(before) = before
            && (entry.lsn <= before || above && before.next() != entry.lsn)
        {
            self.report.area_fault(at, format!("entry {} follows entry {before} of the shard log", entry.lsn));
        }
        self.last = Some(entry.lsn);
        self.log.last = self.log.last.max(entry.lsn);
        self.log.holes.note(&entry.body);
        match &entry.body {
            Body::Assign(assigns) => {
                for (nth, assign) in assigns.iter().enumerate() {
                    self.assign(at, entry.lsn, assign, codec::is_marked(body, nth));
                }
            }
            Body::Trim { color, upto } => {
                let point = self.log.trims.entry(*color).or_insert(*upto);
                *point = (*point).max(*upto);
            }
            _ => {}
        }
    }

    fn assign(&mut self, at: u64, lsn: Lsn, assign: &Assign, is_marked: bool) {
        for (token, first) in assign.each() {
            let unnumbered = self.log.unnumbered.remove(&token);
            if unnumbered.map_or(is_marked, |unnumbered| unnumbered.is_marked) {
                self.log.marked.add(assign.color, Run::new(first, assign.records, at));
            }
            let (set, at) = match unnumbered {
                None => (&mut self.log.absent, at),
                Some(unnumbered) => {
                    if unnumbered.records != assign.records {
                        let what =
                            format!("{token} has {} records, and {} numbers", unnumbered.records, assign.records);
                        self.report.area_fault(at, what);
                    }
                    let moved = self.tier.moved.get(&unnumbered.address.generation).is_some_and(|upto| lsn <= *upto);
                    (if moved { &mut self.log.moved } else { &mut self.log.assigned }, unnumbered.at)
                }
            };
            set.add(assign.color, Run::new(first, assign.records, at));
            self.log.note_numbered(at, assign.color, first);
        }
    }

    fn finish(self) -> Log {
        let Self { report, mut log, found, reader, .. } = self;
        let may_be_staged = found.may_be_staged();
        log.unnumbered.retain(|token, unnumbered| may_be_staged(unnumbered.address) || log.restaged.contains(token));
        for (token, unnumbered) in &log.unnumbered {
            report.segments[unnumbered.slot].staged += 1;
            if log.damaged_entries.contains_key(&unnumbered.at) {
                let what = format!("a record of the append {token}, which waits for its numbers, is damaged");
                report.area_fault(unnumbered.at, what);
            }
        }
        let (slot, end) = found.end();
        let entries = report.log.entries;
        report.log = LogEnd {
            offset: slot.map_or(HEAD_BYTES, |slot| reader.area_offset(slot, end.offset)),
            generation: end.generation,
            last: log.last,
            entries,
            clean: found.clean,
        };
        report.fence = log.fence;
        log.end = end;
        log
    }
}

impl Log {
    /// Notes that the records of the entry at `at` have the numbers from `first` on.
    fn note_numbered(&mut self, at: u64, color: Color, first: SeqNum) {
        let damaged = self.damaged_entries.remove(&at).unwrap_or_default();
        self.damaged_numbers.extend(damaged.into_iter().filter_map(|index| Some((color, first.plus(index)?, at))));
    }

    /// Reports each damaged record, as a fault unless it is trimmed or intact elsewhere. `is_ssd_known` says whether
    /// the SSD files were read.
    pub(super) fn report_damaged_records(&self, tier: &Tier, is_ssd_known: bool, report: &mut Report) {
        for &(color, number, at) in &self.damaged_numbers {
            if self.trim(color).is_some_and(|point| point >= number) {
                report.area_note(at, format!("the record {color}/{number}, which is trimmed, is damaged"));
            } else if self.repaired.has(color, number) || tier.numbers.has(color, number) {
                report.area_note(at, format!("the record {color}/{number} is damaged here; reads use an intact copy"));
            } else if !is_ssd_known && self.moved.has(color, number) {
                report
                    .area_note(at, format!("the record {color}/{number}, which moved to an SSD file, is damaged here"));
            } else {
                report.area_fault(at, format!("the record {color}/{number} is damaged"));
            }
        }
    }

    /// Whether the area has an intact record of this number that did not move.
    pub(super) fn is_intact_in_area(&self, color: Color, number: SeqNum) -> bool {
        let bad = |(c, n, _): &(Color, SeqNum, u64)| (*c, *n) == (color, number);
        self.repaired.has(color, number) || self.has(color, number) && !self.damaged_numbers.iter().any(bad)
    }

    /// The untrimmed parts of `set`.
    fn untrimmed<'a>(&'a self, set: &'a RunSet) -> impl Iterator<Item = (Color, Run)> {
        set.each().filter_map(|(color, run)| Some((color, above(run, self.trim(color))?)))
    }

    pub(super) fn trim(&self, color: Color) -> Option<SeqNum> {
        self.trims.get(&color).copied()
    }

    /// Whether the area has a record of this number that did not move.
    pub(super) fn has(&self, color: Color, number: SeqNum) -> bool {
        self.assigned.has(color, number) || self.copied.has(color, number)
    }

    /// Checks the log's numbers against the SSD files. Returns the numbers with several copies in either tier, all of
    /// which must be the same record.
    pub(super) fn check_against(&self, tier: &Tier, report: &mut Report) -> RunSet {
        let mut present = tier.numbers.clone();
        present.add_all(self.copied.each().chain(self.marked.each()));
        for (color, run) in self.absent.each().chain(self.moved.each()) {
            for hole in self.holes.of(color).overlapping(run.first..run.last.above()).map(counted) {
                present.add(color, Run::new(hole.first, hole.count, run.at));
            }
        }
        present.sort();
        let report_lost = |report: &mut Report, set: &RunSet, present: &RunSet, what: &str| {
            for (color, run) in self.untrimmed(set) {
                if let Some(number) = present.first_missing(color, run) {
                    report.area_fault(run.at, format!("the record {color}/{number} {what}, and is in no SSD file"));
                }
            }
        };
        report_lost(report, &self.absent, &present, "got its number here, is not in the area");
        // A number that was copied into the area again need not be in an SSD file.
        present.add_all(self.assigned.each());
        present.sort();
        report_lost(report, &self.moved, &present, "moved from here");
        let mut duplicated = self.duplicated.clone();
        duplicated.add_all(self.assigned.intersection(&tier.numbers).chain(self.copied.intersection(&tier.numbers)));
        duplicated.sort();
        duplicated
    }

    /// Adds a summary of each color to the report. `is_ssd_known` says whether the SSD files were read.
    pub(super) fn report_colors(&self, tier: &Tier, is_ssd_known: bool, report: &mut Report) {
        let mut in_area = RunSet::default();
        in_area.add_all(self.untrimmed(&self.assigned).chain(self.untrimmed(&self.copied)));
        in_area.sort();
        let mut all = in_area.clone();
        all.add_all(self.untrimmed(&tier.numbers));
        all.sort();
        let colors: BTreeSet<Color> =
            in_area.colors().chain(tier.colors.keys().chain(self.trims.keys()).copied()).collect();
        let row = |color| ColorReport {
            color,
            area: in_area.summary(color),
            ssd: tier.colors.get(&color).copied(),
            trim: self.trim(color),
            all: all.summary(color).filter(|_| is_ssd_known),
        };
        report.colors = colors.into_iter().map(row).collect();
    }
}
