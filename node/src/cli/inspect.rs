//! `flexlog inspect`: what is in a folder, in use or not.

mod records;

use std::path::{Path, PathBuf};

use clap::Args;
use flexlog_storage_pm::inspect::{
    self, ColorReport, EntryLine, Finding, InspectError, KINDS, Numbers, Report, SegmentState,
};
use serde_json::{Value, json};

use super::output::{Output, object};
use super::{Stop, absolute};

/// What `inspect` and `verify` are asked to look at.
#[derive(Args)]
pub(crate) struct Folders {
    /// A replica's folder, or a cluster's data folder for all its replicas.
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// The folder of the SSD files, if the node was started with --ssd.
    #[arg(long, value_name = "DIR")]
    ssd: Option<PathBuf>,
    /// Print JSON.
    #[arg(long)]
    pub(crate) json: bool,
}

impl Folders {
    pub(crate) fn at(dir: &Path, ssd: Option<&Path>) -> Self {
        Self { dir: dir.to_owned(), ssd: ssd.map(Path::to_owned), json: false }
    }

    /// Each replica's folder, and where its SSD files are if it is not the usual place.
    pub(crate) fn replicas(&self) -> Result<Vec<(PathBuf, Option<PathBuf>)>, Stop> {
        let dir = absolute(&self.dir);
        if dir.join("area").exists() {
            let name = dir.file_name().map(PathBuf::from);
            return Ok(vec![(dir, self.ssd_of(name.as_deref()))]);
        }
        let refuse = |why: String| Stop::Usage(format!("{}: {why}", dir.display()));
        let mut found = Vec::new();
        for entry in std::fs::read_dir(&dir).map_err(|error| refuse(error.to_string()))? {
            let name = entry.map_err(|error| refuse(error.to_string()))?.file_name();
            let number = name.to_str().and_then(|name| name.strip_prefix("replica-")?.parse::<u32>().ok());
            if let Some(number) = number {
                found.push((number, dir.join(&name), self.ssd_of(Some(Path::new(&name)))));
            }
        }
        if found.is_empty() {
            let why = "this is neither a replica's folder (it has no `area`) nor a cluster's (it has no `replica-N`)";
            return Err(refuse(why.to_owned()));
        }
        found.sort_unstable();
        Ok(found.into_iter().map(|(_, dir, ssd)| (dir, ssd)).collect())
    }

    /// `--ssd` names the folder itself, or the one that has a folder for each replica.
    fn ssd_of(&self, replica: Option<&Path>) -> Option<PathBuf> {
        let ssd = absolute(self.ssd.as_deref()?);
        let own = replica.map(|replica| ssd.join(replica)).filter(|own| own.is_dir());
        Some(own.unwrap_or(ssd))
    }
}

/// Why a folder could not be read.
pub(crate) fn unreadable(error: InspectError) -> Stop {
    Stop::Usage(error.to_string())
}

/// Arguments of `flexlog inspect`.
#[derive(Args)]
pub(crate) struct InspectArgs {
    #[command(flatten)]
    folders: Folders,
    /// Also list every log entry.
    #[arg(long)]
    entries: bool,
    #[command(flatten)]
    export: records::RecordArgs,
}

pub(crate) fn run(args: &InspectArgs) -> Result<(), Stop> {
    if args.export.records {
        return records::run(&args.folders, &args.export);
    }
    let mut output = Output::new(args.folders.json);
    let mut reports = Vec::new();
    for (nth, (dir, ssd)) in args.folders.replicas()?.into_iter().enumerate() {
        let report = inspect::inspect(&dir, ssd.as_deref()).map_err(unreadable)?;
        if args.entries {
            list(&mut output, &dir, &report)?;
        }
        if args.folders.json {
            reports.push(as_json(&report));
            continue;
        }
        if nth > 0 {
            output.line("")?;
        }
        output.lines(as_text(&report))?;
    }
    output.result(&json!({ "replicas": reports }), [])
}

fn list(output: &mut Output, dir: &Path, report: &Report) -> Result<(), Stop> {
    let mut stopped = None;
    let listed = inspect::entries(dir, report, &mut |entry| {
        let printed =
            if output.is_json() { output.object(&entry_json(report, entry)) } else { output.line(&entry_text(entry)) };
        stopped = printed.err();
        stopped.is_none()
    });
    stopped.map_or(listed.map_err(unreadable), Err)
}

fn entry_text(entry: &EntryLine) -> String {
    let lsn = entry.lsn.map_or(String::new(), |lsn| format!("lsn {lsn} "));
    format!("{:>12}  {}:{:<10} {:<10} {lsn}{}", entry.offset, entry.generation, entry.at, entry.kind, entry.says)
}

fn entry_json(report: &Report, entry: &EntryLine) -> Value {
    object!(Some(entry) => offset, generation, at, kind, bytes, lsn, says; "area": report.area)
}

fn state(state: SegmentState) -> &'static str {
    match state {
        SegmentState::Live => "live",
        SegmentState::Free => "free",
        SegmentState::Unknown => "unknown",
    }
}

pub(crate) fn finding_json(finding: &Finding) -> Value {
    object!(Some(finding) => file, offset, what; "fault": finding.is_fault)
}

pub(super) fn numbers_json(numbers: Option<Numbers>) -> Value {
    numbers.map_or(Value::Null, |numbers| {
        json!({ "first": numbers.first.to_string(), "last": numbers.last.to_string(), "records": numbers.records })
    })
}

pub(super) fn color_json(color: &ColorReport) -> Value {
    let trim = color.trim.map(|trim| trim.to_string());
    json!({ "color": color.color.0, "area": numbers_json(color.area), "ssd": numbers_json(color.ssd), "trim": trim })
}

fn as_json(report: &Report) -> Value {
    let identity = report.identity.as_ref().map(|identity| {
        object!(Some(identity) => version, replica, opened, intent, segment_bytes, generation_limit, tiered;
            "cluster": identity.cluster.to_string(),
            "store": identity.store.to_string(),
            "nonce": identity.nonce.to_string(),
        )
    });
    let superblocks = report.superblocks.iter().map(|copy| object!(Some(copy) => offset, good, counts, sequence;));
    let segments = report.segments.iter().map(|segment| {
        object!(Some(segment) => slot, offset, generation, used, staged;
            "state": state(segment.state),
            "entries": Value::from_iter(KINDS.into_iter().zip(segment.entries)),
            "first_lsn": segment.lsns.map(|(first, _)| first.0),
            "last_lsn": segment.lsns.map(|(_, last)| last.0),
        )
    });
    let checkpoint = report.checkpoint.as_ref();
    let checkpoint = checkpoint.map(|it| object!(Some(it) => offset, state_bytes, staged, trims, live, upto;));
    let ssd = report.ssd.as_ref().map(|ssd| {
        let files =
            ssd.files.iter().map(|it| object!(Some(it) => path, bytes, records, colors, sources, upto, archived;));
        object!(Some(ssd) => path, next_id; "files": Value::from_iter(files))
    });
    object!(Some(report) => area, area_bytes, in_use, more_findings;
        "superblocks": Value::from_iter(superblocks),
        "identity": identity,
        "segments": Value::from_iter(segments),
        "checkpoint": checkpoint,
        "log": object!(Some(&report.log) => offset, generation, entries, clean; "last_lsn": report.log.last.0),
        "fence": report.fence.map(|fence| json!({ "epoch": fence.epoch.0, "uuid": fence.uuid.to_string() })),
        "records": report.records(),
        "colors": Value::from_iter(report.colors.iter().map(color_json)),
        "ssd": ssd,
        "findings": Value::from_iter(report.findings.iter().map(finding_json)),
    )
}

fn numbers_text(numbers: Option<Numbers>) -> String {
    numbers.map_or("-".to_owned(), |numbers| format!("{} ({}..{})", numbers.records, numbers.first, numbers.last))
}

fn as_text(report: &Report) -> Vec<String> {
    let in_use = if report.in_use { ", in use: what is written meanwhile is left out" } else { "" };
    let mut lines = vec![format!("area        {} ({} bytes{in_use})", report.area, report.area_bytes)];
    for copy in report.superblocks {
        let what = match (copy.good, copy.counts) {
            (true, true) => format!("write {}, counts", copy.sequence),
            (true, false) => format!("write {}", copy.sequence),
            (false, _) => "not good".to_owned(),
        };
        lines.push(format!("superblock  at byte {}: {what}", copy.offset));
    }
    if let Some(identity) = &report.identity {
        let intent = if identity.intent { ", an opening began" } else { "" };
        let times = if identity.opened == 1 { "time" } else { "times" };
        let tiered = if identity.tiered { ", with SSD files" } else { "" };
        lines.push(format!(
            "store       {} of replica {}, version {}",
            identity.store, identity.replica, identity.version
        ));
        lines.push(format!("cluster     {}", identity.cluster));
        lines.push(format!(
            "opened      {} {times}{intent}; generations below {}; segments of {} bytes{tiered}",
            identity.opened, identity.generation_limit, identity.segment_bytes
        ));
        lines.push(format!(
            "log         {} entries, lsn {}, ends in generation {} at byte {}",
            report.log.entries, report.log.last, report.log.generation, report.log.offset
        ));
    }
    if let Some(fence) = &report.fence {
        lines.push(format!("fence       epoch {} of {}", fence.epoch, fence.uuid));
    }
    if let Some(checkpoint) = &report.checkpoint {
        lines.push(format!(
            "checkpoint  up to lsn {}, {} bytes of state, {} staged, {} trim points, at byte {}",
            checkpoint.upto, checkpoint.state_bytes, checkpoint.staged, checkpoint.trims, checkpoint.offset
        ));
    }
    segments_text(report, &mut lines);
    for color in &report.colors {
        let trim = color.trim.map_or(String::new(), |trim| format!(", trimmed up to {trim}"));
        let (area, ssd) = (numbers_text(color.area), numbers_text(color.ssd));
        lines.push(format!("color {:<5} area {area}, SSD {ssd}{trim}", color.color));
    }
    lines.push(format!("records     {}", report.records()));
    if let Some(ssd) = &report.ssd {
        lines.push(format!("SSD         {} files in {}", ssd.files.len(), ssd.path));
        for file in &ssd.files {
            let name = Path::new(&file.path).file_name().unwrap_or_default().to_string_lossy();
            let place = if file.archived { " in the archive" } else { "" };
            lines.push(format!(
                "  {name}  {} records of {} colors, {} bytes{place}, up to lsn {}, from {:?}",
                file.records, file.colors, file.bytes, file.upto, file.sources
            ));
        }
    }
    for finding in &report.findings {
        lines.push(format!("{}       {finding}", if finding.is_fault { "FAULT" } else { "note " }));
    }
    if report.more_findings > 0 {
        lines.push(format!("and {} more findings", report.more_findings));
    }
    lines
}

fn segments_text(report: &Report, lines: &mut Vec<String>) {
    let count = |state| report.segments.iter().filter(|segment| segment.state == state).count();
    let [live, free, unknown] = [SegmentState::Live, SegmentState::Free, SegmentState::Unknown].map(count);
    lines.push(format!("segments    {live} live, {free} free, {unknown} unknown"));
    for segment in report.segments.iter().filter(|segment| segment.state != SegmentState::Free) {
        let kinds = KINDS.iter().zip(segment.entries).filter(|(_, count)| *count > 0);
        let kinds: Vec<String> = kinds.map(|(kind, count)| format!("{count} {kind}")).collect();
        let lsns = segment.lsns.map_or(String::new(), |(first, last)| format!(", lsn {first}..{last}"));
        let waiting = if segment.staged > 0 { format!(", {} wait", segment.staged) } else { String::new() };
        let generation = segment.generation.map_or("?".to_owned(), |generation| generation.to_string());
        let (slot, state, used, kinds) = (segment.slot, state(segment.state), segment.used, kinds.join(", "));
        lines.push(format!("  {slot:>5} {state} generation {generation}: {used} bytes, {kinds}{lsns}{waiting}"));
    }
}
