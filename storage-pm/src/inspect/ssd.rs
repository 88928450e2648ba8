//! Inspection of the SSD files. It avoids [`crate::ssd::Tier`], which removes leftover files when it opens.

use std::collections::BTreeMap;

use flexlog_protocol::media::Query;
use flexlog_protocol::{Color, Lsn, Record, SeqNum};
use rustc_hash::FxHashMap;
use std::sync::Arc;

use super::Depth;
use super::area::Log;
use super::duplicates::Checksums;
use super::report::{Numbers, Report, SsdFileReport, SsdReport};
use super::run_set::{Run, RunSet};
use crate::journal;
use crate::replay::moved_from;
use crate::ssd::{
    Fault, FileIndex, FileMeta, Folder, MANIFEST, Manifest, Refusal, Remote, SsdError, SsdFile, file_id, local_name,
    stub_id,
};
use crate::superblock::Superblock;

/// The number of records read in one batch.
const BATCH_RECORDS: usize = 1024;
const BATCH_BYTES: usize = 4 << 20;

/// The state collected from the SSD files.
#[derive(Debug, Default)]
pub(super) struct Tier {
    path: String,
    listed: Option<Manifest>,
    /// The archive that holds the blocks of archived files.
    pub(super) remote: Option<Arc<Remote>>,
    /// For each source segment's generation, the lsn up to which its records have moved.
    pub(super) moved: FxHashMap<u32, Lsn>,
    /// A summary of each color's records in the files.
    pub(super) colors: BTreeMap<Color, Numbers>,
    /// Every number with a readable record in a file. Filled only by a full verification.
    pub(super) numbers: RunSet,
    /// The faults of each file.
    faults: Vec<(String, Vec<Fault>)>,
    /// The checksums of the records that the area has too.
    pub(super) checksums: Checksums,
}

impl Tier {
    pub(super) fn load(folder: Option<&dyn Folder>, superblock: &Superblock, report: &mut Report) -> Self {
        let Some(folder) = folder else {
            if superblock.tiered {
                let area = report.area.clone();
                report.fault(area, None, "some of its records are in SSD files, and the folder that they are in is not there: name it with --ssd");
            }
            return Self::default();
        };
        let mut tier = Self { path: folder.describe(), ..Self::default() };
        match Manifest::load(folder, superblock.store) {
            Ok(Some(manifest)) => {
                tier.moved = moved_from(manifest.files.iter().cloned());
                tier.listed = Some(manifest);
            }
            Ok(None) if superblock.tiered => {
                report.fault(tier.manifest(), None, "it is missing, and the store has SSD files")
            }
            Ok(None) => {}
            Err(refusal) => report_refusal(report, &refusal),
        }
        tier
    }

    pub(super) fn manifest(&self) -> String {
        format!("{}/{MANIFEST}", self.path)
    }

    /// Whether the manifest has changed since it was loaded.
    pub(super) fn changed(&self, folder: Option<&dyn Folder>, superblock: &Superblock) -> bool {
        let now = folder.and_then(|folder| Manifest::load(folder, superblock.store).ok().flatten());
        now != self.listed
    }

    pub(super) fn open_files(
        &mut self,
        folder: Option<&dyn Folder>,
        superblock: &Superblock,
        log: &Log,
        depth: Depth,
        report: &mut Report,
    ) {
        let Some(folder) = folder else { return };
        if depth == Depth::Everything {
            for file in &log.journal {
                if let Err(refusal) = journal::read_file(folder, *file, &mut Vec::new()) {
                    report_refusal(report, &refusal);
                }
            }
        }
        let mut orphans = match folder.list() {
            Ok(names) => names,
            Err(error) => return report.fault(self.path.clone(), None, error.to_string()),
        };
        orphans.sort_unstable();
        let files = self.listed.as_ref().map(|manifest| manifest.files.clone()).unwrap_or_default();
        orphans.retain(|name| {
            let is_listed =
                |id| files.binary_search_by_key(&id, |meta| meta.id).is_ok_and(|at| local_name(&files[at]) == *name);
            file_id(name).or_else(|| stub_id(name)).is_some_and(|id| !is_listed(id)) || name.ends_with(".tmp")
        });
        for name in orphans {
            let what = match &self.listed {
                Some(_) => "the manifest does not name it: left over, and removed by the next start",
                None => "it is here, and there is no manifest that could name it",
            };
            let path = format!("{}/{name}", self.path);
            if self.listed.is_some() || name.ends_with(".tmp") {
                report.note(path, None, what);
            } else {
                report.fault(path, None, what);
            }
        }
        let Some(manifest) = &self.listed else { return };
        let mut ssd = SsdReport { path: self.path.clone(), next_id: manifest.next_id, files: Vec::new() };
        for meta in files {
            self.check_against_log(&meta, log, report);
            match self.file(folder, superblock, meta, log, depth) {
                Ok(file) => ssd.files.push(file),
                Err(SsdError::Refused(refusal)) => report_refusal(report, &refusal),
                Err(error) => report.fault(self.path.clone(), None, error.to_string()),
            }
        }
        self.numbers.sort();
        report.ssd = Some(ssd);
    }

    /// Reports the files' faults. Damage is only a remark if every affected record is trimmed or intact elsewhere.
    pub(super) fn report_damaged_records(&mut self, log: &Log, report: &mut Report) {
        for (file, faults) in std::mem::take(&mut self.faults) {
            let is_harmless = |(color, number)| {
                let trimmed = log.trim(color).is_some_and(|point| point >= number);
                trimmed || self.numbers.has(color, number) || log.is_intact_in_area(color, number)
            };
            // The blocks with damage that was not repaired.
            let unrepaired: Vec<u64> = faults
                .iter()
                .filter(|fault| !fault.record.is_some_and(is_harmless))
                .filter_map(|fault| fault.within)
                .collect();
            let affected: Vec<u64> = faults.iter().filter_map(|fault| fault.within).collect();
            for Fault { offset, what, record, .. } in &faults {
                let of_block = record.is_none() && affected.contains(offset) && !unrepaired.contains(offset);
                if record.is_some_and(is_harmless) || of_block {
                    let what = format!("{what}; the affected records are trimmed, or reads use an intact copy");
                    report.note(file.clone(), Some(*offset), what);
                } else {
                    report.fault(file.clone(), Some(*offset), what.clone());
                }
            }
        }
    }

    /// Checks that the log reaches as far as the file's manifest entry implies.
    fn check_against_log(&self, meta: &FileMeta, log: &Log, report: &mut Report) {
        let id = meta.id;
        if meta.upto > log.last {
            let what = format!(
                "file {id} has records up to entry {}, and the log ends at {}: the area lost its end",
                meta.upto, log.last
            );
            report.fault(self.manifest(), None, what);
        }
        if let Some(source) = meta.sources.iter().find(|source| **source > log.end.generation) {
            let what = format!(
                "file {id} is from generation {source}, and the log ends in generation {}: the area lost its end",
                log.end.generation
            );
            report.fault(self.manifest(), None, what);
        }
    }

    fn file(
        &mut self,
        folder: &dyn Folder,
        superblock: &Superblock,
        meta: FileMeta,
        log: &Log,
        depth: Depth,
    ) -> Result<SsdFileReport, SsdError> {
        let file = Arc::new(SsdFile::open_with(folder, superblock.store, meta, self.remote.as_ref())?);
        let index = file.index()?;
        for row in index.colors() {
            let numbers = Numbers { first: row.first, last: row.last, records: row.records };
            let summary = self.colors.entry(row.color).or_insert(Numbers { records: 0, ..numbers });
            summary.first = summary.first.min(row.first);
            summary.last = summary.last.max(row.last);
            summary.records += row.records;
        }
        if depth == Depth::Everything {
            self.faults.push((file.blocks_location().to_owned(), file.verify(&|color| log.trim(color))));
            for row in index.colors() {
                let from = match log.trim(row.color) {
                    Some(trim) if trim >= row.last => continue,
                    Some(trim) => row.first.max(trim.above()),
                    None => row.first,
                };
                self.read_numbers(&file, &index, row.color, from, log);
            }
        }
        let FileMeta { bytes, records, upto, sources, archived, .. } = file.meta().clone();
        Ok(SsdFileReport {
            path: file.name().to_owned(),
            bytes,
            records,
            colors: index.colors().len(),
            upto,
            sources,
            archived,
        })
    }

    /// Collects the readable numbers of a color. The file's own verification has reported the others.
    fn read_numbers(&mut self, file: &Arc<SsdFile>, index: &Arc<FileIndex>, color: Color, from: SeqNum, log: &Log) {
        let mut next = Some(from);
        while let Some(from) = next {
            let mut records: Vec<(SeqNum, Record)> = Vec::new();
            let query = Query::new(color, from..SeqNum::MAX).limit(BATCH_RECORDS, BATCH_BYTES);
            let result = file.read(index, query, &mut records);
            for (number, record) in &records {
                self.numbers.add(color, Run { first: *number, last: *number, at: 0 });
                if log.has(color, *number) {
                    self.checksums.insert((color, *number), record.crc());
                }
            }
            next = match result {
                Ok(()) if records.is_empty() => None,
                Ok(()) => records.last().and_then(|(last, _)| after(*last)),
                Err(SsdError::Damaged { end, .. }) => Some(end),
                Err(_) => None,
            };
        }
    }
}

/// The next number that a record could have.
fn after(number: SeqNum) -> Option<SeqNum> {
    number.plus(1).or_else(|| number.epoch().next().map(SeqNum::first_of))
}

fn report_refusal(report: &mut Report, refusal: &Refusal) {
    let (file, offset, what) = match refusal {
        Refusal::Damaged { file, offset, what } => (file, Some(*offset), (*what).to_owned()),
        Refusal::Missing { file } => (file, None, "it is missing, and the manifest names it".to_owned()),
        Refusal::Elsewhere { file } => (file, None, "it is missing, and the area says that there is one".to_owned()),
        Refusal::NoArchive { file } => (file, None, "it lists files that are in an archive".to_owned()),
        Refusal::NoManifest { file, .. } => (file, None, "it is here, and there is no manifest".to_owned()),
        Refusal::Length { file, found, wanted } => {
            (file, Some(*found.min(wanted)), format!("it has {found} bytes and should have {wanted}"))
        }
        Refusal::Version { file, source } => (file, None, format!("it has {source}")),
        Refusal::OtherStore { file, found, wanted } => {
            (file, None, format!("it belongs to the store {found}, not to {wanted}"))
        }
        Refusal::Foreign { file } => (file, None, "it is not a file of a FlexLog store".to_owned()),
        Refusal::Io { file, source } => (file, None, source.to_string()),
    };
    report.fault(file.clone(), offset, what);
}
