//! `age`: what reads, trims, a start and a refill cost as a cluster of three `flexlog serve` nodes grows tenfold twice.

mod costs;
mod disk;
mod probes;
mod recovery;
mod rig;
mod workload;

use std::path::PathBuf;
use std::time::Instant;

use clap::{Args, ValueEnum};
use flexlog_protocol::limits::{AREA_LIMIT_BYTES, SEGMENT_BYTES};
use serde_json::json;

use self::costs::{Cost, Stage};
use self::rig::{NODES, Rig, WIPED};
use self::workload::Workload;
use crate::Outcome;
use crate::lines::Lines;
use crate::measure::{Output, runtime};

const MB: f64 = 1e6;

/// Arguments of `bench age`.
#[derive(Args)]
pub(crate) struct AgeArgs {
    /// The sizes of the stores and of the load.
    #[arg(long, value_enum, default_value = "default")]
    form: Form,
    /// The last size, in MB of payload. A hundredth and a tenth of it are measured too [default: that of the form].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(20..))]
    megabytes: Option<u32>,
    /// Append the lines of these files, again and again [default: synthetic log lines].
    #[arg(long, value_name = "FILE", num_args = 1..)]
    lines: Vec<PathBuf>,
    /// Append lines of so many random bytes.
    #[arg(long, value_name = "BYTES", conflicts_with = "lines", value_parser = clap::value_parser!(u16).range(1..))]
    random: Option<u16>,
    /// Only append the last size, without small colors, and measure the rate and the files.
    #[arg(long, conflicts_with_all = ["check", "plot"])]
    only_ingest: bool,
    /// Only measure a backup, a restore and reads of an archive, which takes about a minute.
    #[arg(long, conflicts_with_all = ["only_ingest", "plot", "form", "megabytes"])]
    only_recovery: bool,
    /// Fail if a count grows with the size or misses its target. Rates are not judged.
    #[arg(long)]
    check: bool,
    /// A folder on the disk to measure. It is created if necessary.
    #[arg(long, value_name = "DIR", default_value = "target")]
    disk: String,
    /// Draw each cost against the size, as SVG files in this folder.
    #[arg(long, value_name = "DIR")]
    plot: Option<PathBuf>,
    #[command(flatten)]
    output: Output,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Form {
    /// The default sizes of `serve`, to 20 GB.
    Default,
    /// Segments of 64 KiB, to 3.2 GB: about 16,000 moves, as for a terabyte with default sizes.
    Files,
    /// The same segments, to 200 MB.
    Small,
}

/// What a form stands for.
#[derive(Clone, Copy)]
struct Sizes {
    megabytes: u32,
    segment: u64,
    area: u64,
    small_colors: usize,
}

impl Form {
    fn sizes(self) -> Sizes {
        let small = Sizes { megabytes: 200, segment: 64 << 10, area: 65 << 20, small_colors: 100 };
        match self {
            Self::Default => {
                Sizes { megabytes: 20_000, segment: SEGMENT_BYTES, area: AREA_LIMIT_BYTES, small_colors: 1000 }
            }
            Self::Files => Sizes { megabytes: 3200, ..small },
            Self::Small => small,
        }
    }
}

pub(crate) fn run(args: &AgeArgs) -> Outcome<()> {
    let lines = match args.random {
        Some(size) => Lines::random(size.into())?,
        None if args.lines.is_empty() => Lines::synthetic(None)?,
        None => Lines::from_files(&args.lines)?,
    };
    for folder in args.plot.iter().chain([&PathBuf::from(&args.disk)]) {
        std::fs::create_dir_all(folder).map_err(|error| format!("cannot create {}: {error}", folder.display()))?;
    }
    // A run is long, so its figures are reported even if it fails.
    let mut stages = Vec::new();
    let mut recovery = Vec::new();
    let outcome = runtime()?.block_on(async {
        if !args.only_recovery {
            grow(args, &lines, &mut stages).await?;
        }
        if !args.only_ingest {
            recovery.push(Stage::new());
            recovery::measure(&args.disk, &lines, &mut recovery[0]).await?;
        }
        Ok(())
    });
    if stages.is_empty() && recovery.is_empty() {
        return outcome;
    }
    let tables = [&stages[..], &recovery[..]];
    let misses = tables.map(|stages| costs::misses(stages, args.random.is_none())).concat();
    let object = json!({
        "source": lines.source,
        "segment_bytes": args.form.sizes().segment,
        "stages": stages,
        "recovery": recovery.first(),
        "misses": misses,
        "error": outcome.as_ref().err().map(ToString::to_string),
    });
    args.output.tell(&object, || costs::print(&lines.source, &tables, &misses))?;
    if let Some(folder) = &args.plot {
        costs::draw(folder, &stages)?;
    }
    outcome?;
    if args.check && !misses.is_empty() {
        return Err(format!("the log does not age well:\n{}", misses.join("\n")).into());
    }
    Ok(())
}

#[expect(clippy::print_stderr, reason = "a run takes minutes, so it shows its progress")]
async fn grow(args: &AgeArgs, lines: &Lines, stages: &mut Vec<Stage>) -> Outcome<()> {
    let mut sizes = args.form.sizes();
    if args.only_ingest {
        sizes.small_colors = 0;
    }
    let last = u64::from(args.megabytes.unwrap_or(sizes.megabytes)) * 1_000_000;
    // An estimate. The workload watches the free space too, in case the program does not compress.
    let stored = if args.random.is_some() { last / 10 * 14 } else { last / 100 * 35 };
    disk::require_space(&args.disk, NODES as u64 * (stored + sizes.area.min(2 * last)))?;

    let begin = Instant::now();
    let rig = Rig::start(&args.disk, sizes, |_| {}).await?;
    let mut workload = Workload::new(lines, sizes);
    let totals = if args.only_ingest { vec![last] } else { vec![last / 100, last / 10, last] };
    for (index, total) in totals.into_iter().enumerate() {
        let announce = |phase| eprintln!("{:4} s  {} MB: {phase}", begin.elapsed().as_secs(), total as f64 / MB);
        // Moves, files and runs follow the size of a segment.
        let equivalent = total as f64 * (SEGMENT_BYTES / sizes.segment) as f64 / 1e12;
        stages.push(Stage::from([(Cost::AppendedMb, total as f64 / MB), (Cost::EquivalentTb, equivalent)]));
        let stage = &mut stages[index];
        announce("appending");
        ingest(&rig, &mut workload, total, stage).await?;
        if args.only_ingest {
            break;
        }
        announce("restarting");
        restart(&rig, stage).await?;
        announce("reading");
        probes::measure(&rig, &workload, stage).await?;
        announce("refilling");
        refill(&rig, &workload, stage).await?;
        announce("trimming");
        trim(&rig, &mut workload, stage).await?;
    }
    Ok(())
}

async fn ingest(rig: &Rig, workload: &mut Workload<'_>, total: u64, stage: &mut Stage) -> Outcome<()> {
    let bytes = total - workload.appended();
    let dd_before = disk::dd_rate(rig.folder(), bytes)?;
    let client = rig.connect().await?;
    let logs = workload.prepare(&client, bytes).await?;
    let (view, begin) = (rig.view().await?.number, Instant::now());
    workload.append(&logs, total, rig.folder()).await?;
    stage.insert(Cost::AcknowledgedMbPerS, bytes as f64 / MB / begin.elapsed().as_secs_f64());
    // The area absorbs a burst, so a sustained rate includes the moves and merges that the appends leave behind.
    let sustained = bytes as f64 / (rig.settle().await? - begin).as_secs_f64();
    stage.insert(Cost::SustainedMbPerS, sustained / MB);
    stage.insert(Cost::ViewChanges, f64::from(rig.view().await?.number.0 - view.0));
    workload.await_retention(&client).await?;
    rig.wait_until_whole().await?;

    let files = rig.settled_files().await?;
    stage.insert(Cost::Files, files.paths.len() as f64);
    stage.insert(Cost::FilesMb, files.bytes as f64 / MB);
    if let Some(stored) = stored_per_byte(rig, workload, &files).await? {
        stage.insert(Cost::StoredPerByte, stored);
    }
    let dd = dd_before.midpoint(disk::dd_rate(rig.folder(), bytes)?);
    stage.insert(Cost::DdMbPerS, dd / MB);
    stage.insert(Cost::IngestToDd, sustained / (dd / NODES as f64));
    Ok(())
}

/// The size of the files for each live byte of payload that is not in the area. `None` if there are too few to tell.
async fn stored_per_byte(rig: &Rig, workload: &Workload<'_>, files: &disk::Files) -> Outcome<Option<f64>> {
    let live = workload.live();
    let share = 1.0 - rig.replica(0).await?.records as f64 / live.records as f64;
    Ok((files.bytes > 0 && share > 0.1).then(|| files.bytes as f64 / (share * live.bytes as f64)))
}

async fn restart(rig: &Rig, stage: &mut Stage) -> Outcome<()> {
    let took = rig.crash_and_start().await?;
    stage.insert(Cost::StartS, took.as_secs_f64());
    rig.settle().await?;
    // Only the second counter has what is read through a mapping.
    let read = rig.io_of(0, "rchar")?.max(rig.io_of(0, "read_bytes")?);
    stage.insert(Cost::StartMb, read as f64 / MB);
    stage.insert(Cost::IndexMb, rig.replica(0).await?.index_bytes as f64 / MB);
    stage.insert(Cost::AnonymousMb, rig.largest(crate::servers::anonymous_bytes)? as f64 / MB);
    Ok(())
}

async fn refill(rig: &Rig, workload: &Workload<'_>, stage: &mut Stage) -> Outcome<()> {
    rig.wipe(WIPED).await?;
    let files = rig.settled_files().await?;
    rig.evict()?;
    let copy = files.copy_time(rig.folder())?;
    rig.evict()?;
    let took = rig.start_nodes([WIPED]).await?;
    stage.insert(Cost::RefillS, took.as_secs_f64());
    if files.bytes > 0 {
        stage.insert(Cost::RefillToCp, copy.div_duration_f64(took));
    }
    workload.verify(&rig.connect_only(WIPED).await?).await
}

async fn trim(rig: &Rig, workload: &mut Workload<'_>, stage: &mut Stage) -> Outcome<()> {
    let client = rig.connect().await?;
    rig.settle().await?;
    let before = rig.io_of(0, "rchar")?;
    workload.large.trim(&client, 1).await?;
    rig.settle().await?;
    stage.insert(Cost::TrimMb, (rig.io_of(0, "rchar")? - before) as f64 / MB);

    workload.trim_most(&client).await?;
    let files = rig.settled_files().await?;
    // Live bytes count at the size that they had in files, or compression would hide dead records.
    if let Some(after) = stored_per_byte(rig, workload, &files).await?
        && let Some(&before) = stage.get(&Cost::StoredPerByte)
    {
        stage.insert(Cost::FilesToLive, after / before);
    }
    workload.verify(&client).await
}
