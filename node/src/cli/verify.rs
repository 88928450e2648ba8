//! `flexlog verify`: checks the integrity of a folder.
//!
//! Exit codes: 0 all is well, 1 there are faults, 2 the folder could not be read.

use clap::Args;
use flexlog_server::archive::Archives;
use flexlog_storage_pm::inspect::{self, ColorReport, Report};
use serde_json::{Value, json};

use super::Stop;
use super::inspect::{Folders, color_json, finding_json, numbers_json, unreadable};
use super::output::{Output, object};

/// Arguments of `flexlog verify`.
#[derive(Args)]
pub(crate) struct VerifyArgs {
    #[command(flatten)]
    folders: Folders,
    /// The archive location, as in the node's --archive. All archived files are downloaded.
    #[arg(long, value_name = "ADDRESS")]
    archive: Option<String>,
}

pub(crate) fn run(VerifyArgs { folders, archive }: &VerifyArgs) -> Result<(), Stop> {
    let archives =
        archive.as_deref().map(Archives::open).transpose().map_err(|error| Stop::Usage(error.to_string()))?;
    let archive = |owner, store| archives.as_ref().map(|archives| archives.of_store(owner, store));
    let mut output = Output::new(folders.json);
    let (mut sound, mut replicas) = (true, Vec::new());
    for (dir, ssd) in folders.replicas()? {
        let report = inspect::verify_with(&dir, ssd.as_deref(), &archive).map_err(unreadable)?;
        sound &= report.is_sound();
        if folders.json {
            replicas.push(as_json(&report));
            continue;
        }
        for finding in &report.findings {
            let note = if finding.is_fault { "" } else { "note: " };
            output.line(&format!("{note}{finding}"))?;
        }
        if report.more_findings > 0 {
            output.line(&format!("{}: and {} more", report.area, report.more_findings))?;
        }
        output.line(&summary(&report))?;
    }
    output.result(&json!({ "sound": sound, "replicas": replicas }), [])?;
    if sound { Ok(()) } else { Err(Stop::Told) }
}

fn summary(report: &Report) -> String {
    let files = report.ssd.as_ref().map_or(0, |ssd| ssd.files.len());
    let verdict = if report.is_sound() { "sound" } else { "NOT SOUND" };
    let Report { area, log, .. } = report;
    format!(
        "{area}: {verdict}: {} entries, lsn {}, {} records, {files} SSD files",
        log.entries,
        log.last,
        report.records()
    )
}

fn as_json(report: &Report) -> Value {
    let color = |color: &ColorReport| {
        let mut object = color_json(color);
        object["records"] = numbers_json(color.all);
        object
    };
    object!(Some(report) => area, more_findings;
        "sound": report.is_sound(),
        "entries": report.log.entries,
        "last_lsn": report.log.last.0,
        "records": report.records(),
        "colors": Value::from_iter(report.colors.iter().map(color)),
        "ssd_files": report.ssd.as_ref().map_or(0, |ssd| ssd.files.len()),
        "findings": Value::from_iter(report.findings.iter().map(finding_json)),
    )
}
