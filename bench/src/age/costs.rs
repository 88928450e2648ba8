//! The figures of `bench age`, the bounds on them, and their table and plots.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde::Serialize;

use crate::measure::{Spread, columns, table};
use crate::{Outcome, plot};

/// The figures at one size.
pub(super) type Stage = BTreeMap<Cost, f64>;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Cost {
    AppendedMb,
    EquivalentTb,
    OldRecordMb,
    RareTagMb,
    KafkaSeekMb,
    NativeSeekMb,
    InfoMb,
    TrimMb,
    StartMb,
    StartS,
    CatchUpPerByte,
    CatchUpMbPerS,
    CatchUpToCat,
    Descriptors,
    Files,
    FilesMb,
    IndexMb,
    AnonymousMb,
    FilesToLive,
    StoredPerByte,
    AcknowledgedMbPerS,
    SustainedMbPerS,
    DdMbPerS,
    IngestToDd,
    ViewChanges,
    RefillS,
    RefillToCp,
    BackupPerByte,
    BackupMbPerS,
    RestoreMbPerS,
    ArchiveMbPerS,
    ArchivePerByte,
    CrowdMbPerS,
    CrowdPerByte,
    LocalReadMs,
    LocalReadSlowdown,
    ArchiveRefillMbPerS,
}

impl Cost {
    fn label(self) -> &'static str {
        match self {
            Self::AppendedMb => "MB appended",
            Self::EquivalentTb => "TB that it stands for with default sizes",
            Self::OldRecordMb => "MB read for one old record",
            Self::RareTagMb => "MB read for one rare tag",
            Self::KafkaSeekMb => "MB read for Kafka's seek by time",
            Self::NativeSeekMb => "MB read for the native seek by time",
            Self::InfoMb => "MB read for info",
            Self::TrimMb => "MB read by a node for a trim",
            Self::StartMb => "MB read by a node's start",
            Self::StartS => "seconds of a start",
            Self::CatchUpPerByte => "catch-up: bytes read for each delivered",
            Self::CatchUpMbPerS => "catch-up: MB/s",
            Self::CatchUpToCat => "catch-up: rate against cat",
            Self::Descriptors => "descriptors of a node",
            Self::Files => "files of a node",
            Self::FilesMb => "MB in those files",
            Self::IndexMb => "MB of index memory after a start",
            Self::AnonymousMb => "MB of anonymous memory after a start",
            Self::FilesToLive => "files against live bytes, after trims",
            Self::StoredPerByte => "stored bytes for a byte of payload",
            Self::AcknowledgedMbPerS => "ingest: MB/s acknowledged",
            Self::SustainedMbPerS => "ingest: MB/s sustained",
            Self::DdMbPerS => "dd: MB/s",
            Self::IngestToDd => "ingest: sustained against a third of dd",
            Self::ViewChanges => "ingest: view changes",
            Self::RefillS => "refill: seconds",
            Self::RefillToCp => "refill: rate against cp and sync",
            Self::BackupPerByte => "backup: bytes for a byte of payload",
            Self::BackupMbPerS => "backup: MB/s",
            Self::RestoreMbPerS => "restore: MB/s",
            Self::ArchiveMbPerS => "one reader of the archive: MB/s",
            Self::ArchivePerByte => "one reader: bytes downloaded for each read",
            Self::CrowdMbPerS => "40 readers of the archive: MB/s",
            Self::CrowdPerByte => "40 readers: bytes downloaded for each read",
            Self::LocalReadMs => "a local read: ms",
            Self::LocalReadSlowdown => "a local read beside 40 readers, against alone",
            Self::ArchiveRefillMbPerS => "refill from the archive: MB/s",
        }
    }

    fn is_lookup(self) -> bool {
        matches!(self, Self::OldRecordMb | Self::RareTagMb | Self::KafkaSeekMb | Self::NativeSeekMb | Self::InfoMb)
    }

    /// The most that it may be: for a lookup at every size, and otherwise at the last.
    fn target(self, stage: &Stage, is_compressible: bool) -> Option<f64> {
        match self {
            _ if self.is_lookup() => Some(0.5),
            Self::StartMb => Some(500.0),
            Self::Files => Some(64.0 + 32_000.0 * stage.get(&Self::EquivalentTb)?),
            Self::FilesToLive => Some(2.0),
            Self::CatchUpPerByte if is_compressible => Some(1.1),
            Self::StoredPerByte if is_compressible => Some(0.3),
            Self::BackupPerByte if is_compressible => Some(0.25),
            Self::ArchivePerByte => Some(1.2),
            _ => None,
        }
    }

    /// By how much it may exceed twice its value at a tenth of the size. This covers what is bounded, but need not have
    /// reached its bound by then: the index of one file, a small area, the cache of open files. The catalog grows
    /// with the files, at a bounded rate.
    fn allowance(self, stage: &Stage) -> Option<f64> {
        match self {
            _ if self.is_lookup() => Some(0.25),
            Self::TrimMb => Some(0.5),
            Self::IndexMb => Some(0.5 + 64.0 * stage.get(&Self::EquivalentTb)?),
            Self::StartMb => Some(70.0 + 500.0 * stage.get(&Self::EquivalentTb)?),
            Self::CatchUpPerByte => Some(0.5),
            Self::Descriptors => Some(256.0),
            _ => None,
        }
    }
}

/// Describes each count that misses its target, or grew in the last step. The first size may have no files at all.
pub(super) fn misses(stages: &[Stage], is_compressible: bool) -> Vec<String> {
    let mut misses = Vec::new();
    for (index, stage) in stages.iter().enumerate() {
        let size = stage[&Cost::AppendedMb];
        for (cost, value) in stage.iter().filter(|(cost, _)| cost.is_lookup() || index + 1 == stages.len()) {
            if let Some(target) = cost.target(stage, is_compressible).filter(|target| value > target) {
                misses.push(format!("{}: {value:.3} at {size} MB, above {target:.2}", cost.label()));
            }
        }
    }
    if let [_, previous, last] = stages {
        if previous.get(&Cost::Files) == Some(&0.0) {
            misses.push("growth: not measured, since the second size has no files; raise --megabytes".to_owned());
            return misses;
        }
        for (cost, value) in last {
            if let Some((before, allowance)) = previous.get(cost).zip(cost.allowance(last))
                && *value > 2.0 * before + allowance
            {
                misses.push(format!("{}: grew from {before:.3} to {value:.3}", cost.label()));
            }
        }
        for cost in [Cost::StoredPerByte, Cost::FilesToLive].iter().filter(|cost| !last.contains_key(cost)) {
            misses.push(format!("{}: not measured; it needs a complete run with records in files", cost.label()));
        }
    }
    misses
}

fn measured(stages: &[Stage]) -> BTreeSet<Cost> {
    stages.iter().flat_map(Stage::keys).copied().filter(|cost| *cost != Cost::AppendedMb).collect()
}

pub(super) fn print(source: &str, tables: &[&[Stage]], misses: &[String]) {
    columns([[("payloads", source.to_owned())]]);
    for stages in tables.iter().filter(|stages| !stages.is_empty()) {
        print_table(stages);
    }
    columns(misses.iter().map(|miss| [("MISSED", miss.clone())]));
}

fn print_table(stages: &[Stage]) {
    let row = |cost: Cost| {
        let cells = stages.iter().map(|stage| match stage.get(&cost) {
            Some(value) if value.fract() == 0.0 || *value >= 100.0 => format!("{value:.0}"),
            Some(value) => format!("{value:.3}"),
            None => "-".to_owned(),
        });
        Vec::from_iter([cost.label().to_owned()].into_iter().chain(cells))
    };
    let (head, rows) = (row(Cost::AppendedMb), Vec::from_iter(measured(stages).into_iter().map(row)));
    table(&Vec::from_iter(head.iter().map(String::as_str)), &rows);
}

/// Writes a plot for each cost, named like its field in JSON.
pub(super) fn draw(folder: &Path, stages: &[Stage]) -> Outcome<()> {
    for cost in measured(stages) {
        let point = |stage: &Stage| Some((stage[&Cost::AppendedMb], Spread::of([*stage.get(&cost)?])));
        let path = folder.join(serde_json::to_string(&cost)?.trim_matches('"')).with_extension("svg");
        let line = ("measured", stages.iter().filter_map(point).collect());
        plot::write(Some(&path), cost.label(), [Cost::AppendedMb.label(), ""], &[line])?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count_misses(cost: Cost, values: [f64; 3]) -> usize {
        let healthy = [(Cost::AppendedMb, 1.0), (Cost::StoredPerByte, 0.2), (Cost::FilesToLive, 1.0)];
        let stages = values.map(|value| Stage::from_iter(healthy.into_iter().chain([(cost, value)])));
        misses(&stages, true).len()
    }

    #[test]
    fn growth_and_missed_counts_are_found_but_rates_are_not_judged() {
        assert_eq!(count_misses(Cost::OldRecordMb, [0.0, 0.3, 0.4]), 0);
        assert_eq!(count_misses(Cost::OldRecordMb, [0.004, 0.04, 0.4]), 1);
        assert_eq!(count_misses(Cost::OldRecordMb, [0.6, 0.3, 0.3]), 1);
        assert_eq!(count_misses(Cost::Descriptors, [60.0, 150.0, 1050.0]), 1);
        assert_eq!(count_misses(Cost::FilesToLive, [9.0, 3.0, 2.1]), 1);
        assert_eq!(count_misses(Cost::RefillS, [1.0, 10.0, 100.0]), 0);
    }
}
