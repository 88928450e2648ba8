//! The rates of a backup, a restore and reads of a slow archive, on clusters of their own.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use flexlog_client::{Event, Log, SeqNum};
use flexlog_testkit::s3::MinimalS3;
use futures::future::try_join_all;
use tokio::time::{sleep, timeout};

use super::costs::{Cost, Stage};
use super::rig::{NODES, Rig, TIMEOUT, WIPED, until};
use super::workload::{self, LARGE};
use super::{Form, MB, Sizes, disk};
use crate::Outcome;
use crate::lines::Lines;
use crate::measure::{Spread, runtime, utf8};

/// The payload that is backed up, and that is archived.
const BYTES: usize = 120_000_000;
const BATCH_BYTES: usize = 256 << 10;
const SEGMENT_BYTES: u64 = 8 << 20;
/// The records of the archive do not compress, so that its rate is that of the downloads.
const RECORD_BYTES: usize = 2000;
const LATENCY: Duration = Duration::from_millis(50);
const READERS: usize = 40;
const SSD_LIMIT: usize = 20 << 20;
/// A color that displaces the large one from the disk, and those of its records that are then in local files.
const RECENT: &str = "recent";
const RECENT_BYTES: usize = 28_000_000;
const LOCAL: Range<usize> = 6000..9000;
const LOCAL_PAUSE: Duration = Duration::from_millis(10);

pub(super) async fn measure(parent: &str, lines: &Lines, stage: &mut Stage) -> Outcome<()> {
    stage.insert(Cost::AppendedMb, BYTES as f64 / MB);
    disk::require_space(parent, (3 * NODES * BYTES) as u64)?;
    let sizes = Sizes { segment: SEGMENT_BYTES, ..Form::Small.sizes() };
    backup(&Rig::start(parent, sizes, |_| {}).await?, lines, stage).await?;
    archive(parent, sizes, stage).await
}

fn rate(time: Duration) -> f64 {
    BYTES as f64 / MB / time.as_secs_f64()
}

/// Appends `bytes` of lines, and returns their numbers.
async fn fill(rig: &Rig, color: &str, lines: &Lines, bytes: usize) -> Outcome<Vec<SeqNum>> {
    let log = rig.connect().await?.color(color).await?;
    let mut numbers = Vec::new();
    let mut appended = 0;
    while appended < bytes {
        let end = bytes.min(appended + BATCH_BYTES);
        let mut batch = Vec::new();
        while appended < end && batch.len() < 1000 {
            let record = lines.get(numbers.len() + batch.len());
            appended += record.payload().len();
            batch.push(record.clone());
        }
        let count = batch.len() as u32;
        let first = log.submit_batch(batch).await?.await?;
        numbers.extend((0..count).filter_map(|nth| first.plus(nth)));
    }
    Ok(numbers)
}

/// Reads a part of the lines by a subscription, and compares them.
async fn scan(log: &Log, lines: &Lines, numbers: &[SeqNum], mut part: Range<usize>) -> Outcome<()> {
    let mut events = log.subscribe(numbers[part.start]);
    let receive = async {
        while !part.is_empty() {
            if let Event::Record { number, record } = events.next().await.ok_or("the subscription ended")?? {
                if number != numbers[part.start] || record.payload() != lines.get(part.start).payload() {
                    return Err(format!("the record {number} of '{}' is not the appended one", log.name()).into());
                }
                part.start += 1;
            }
        }
        Ok(())
    };
    timeout(TIMEOUT, receive).await?
}

fn bytes_in(path: &Path) -> io::Result<u64> {
    if path.is_dir() {
        fs::read_dir(path)?.map(|entry| bytes_in(&entry?.path())).sum()
    } else {
        Ok(path.metadata()?.len())
    }
}

async fn backup(rig: &Rig, lines: &Lines, stage: &mut Stage) -> Outcome<()> {
    let numbers = fill(rig, LARGE, lines, BYTES).await?;
    rig.settle().await?;
    let folder = rig.folder().join("backup");
    stage.insert(Cost::BackupMbPerS, rate(rig.time(&["backup", utf8(&folder)?])?));
    stage.insert(Cost::BackupPerByte, bytes_in(&folder)? as f64 / BYTES as f64);
    let restore = ["restore", utf8(&folder)?, "--color", LARGE, "--rename", "copy"];
    stage.insert(Cost::RestoreMbPerS, rate(rig.time(&restore)?));
    scan(&rig.connect().await?.existing_color("copy").await?, lines, &numbers, 0..numbers.len()).await
}

/// The median milliseconds of a read. Each record is read once, since it is cached afterwards.
async fn time_reads(log: &Log, numbers: &[SeqNum], is_over: impl Fn() -> bool) -> Outcome<f64> {
    let mut times = Vec::new();
    for number in numbers.iter().take_while(|_| !is_over()) {
        let begin = Instant::now();
        workload::read(log, *number).await?;
        times.push(begin.elapsed().as_secs_f64() * 1e3);
        sleep(LOCAL_PAUSE).await;
    }
    Ok(Spread::of(times).median)
}

async fn archive(parent: &str, sizes: Sizes, stage: &mut Stage) -> Outcome<()> {
    let is_slow = Arc::new(AtomicBool::new(false));
    let delays = is_slow.clone();
    let s3 = MinimalS3::with_ranges(move |_, _| {
        if delays.load(Ordering::Relaxed) {
            thread::sleep(LATENCY);
        }
        false
    });
    let env = s3.env();
    let rig = Rig::start(parent, sizes, move |command| {
        command.args(["--archive", "s3://bucket/log", "--ssd-limit", &SSD_LIMIT.to_string()]).envs(env.clone());
    });
    let rig = rig.await?;
    let lines = Lines::random(RECORD_BYTES)?;
    let numbers = fill(&rig, LARGE, &lines, BYTES).await?;
    let recent = fill(&rig, RECENT, &lines, RECENT_BYTES).await?;
    // Each upload is read back.
    let is_archived =
        async || if s3.downloaded() > (NODES * BYTES) as u64 { Ok(()) } else { Err("some are local".into()) };
    until("the files to be archived", is_archived).await?;
    rig.settle().await?;
    is_slow.store(true, Ordering::Relaxed);

    let log = rig.connect_only(0).await?.existing_color(LARGE).await?;
    let (before, begin) = (s3.downloaded(), Instant::now());
    scan(&log, &lines, &numbers, 0..numbers.len()).await?;
    stage.insert(Cost::ArchiveMbPerS, rate(begin.elapsed()));
    stage.insert(Cost::ArchivePerByte, (s3.downloaded() - before) as f64 / BYTES as f64);

    // The second node has nothing cached.
    let local = rig.connect_only(1).await?.existing_color(RECENT).await?;
    let (first, others) = recent[LOCAL].split_at(200);
    let before = s3.downloaded();
    let alone = time_reads(&local, first, || false).await?;
    if s3.downloaded() > before {
        return Err(format!("the records {LOCAL:?} of '{RECENT}' are not local").into());
    }
    stage.insert(Cost::LocalReadMs, alone);

    // On this thread, the readers would delay the local one in the client.
    let rig = Arc::new(rig);
    let shared = rig.clone();
    let crowd = thread::spawn(move || read_in_parts(&shared, &lines, &numbers).map_err(|error| error.to_string()));
    while s3.downloaded() == before && !crowd.is_finished() {
        sleep(LOCAL_PAUSE).await;
    }
    let beside = time_reads(&local, others, || crowd.is_finished()).await;
    stage.insert(Cost::CrowdMbPerS, rate(crowd.join().map_err(|_| "a reader panicked")??));
    stage.insert(Cost::CrowdPerByte, (s3.downloaded() - before) as f64 / BYTES as f64);
    stage.insert(Cost::LocalReadSlowdown, beside? / alone);

    // A restart empties the donors' caches.
    rig.crash_and_start().await?;
    rig.wipe(WIPED).await?;
    stage.insert(Cost::ArchiveRefillMbPerS, rate(rig.start_nodes([WIPED]).await?));
    Ok(())
}

/// Has each reader read its share of the large color at the second node, and returns their time.
fn read_in_parts(rig: &Rig, lines: &Lines, numbers: &[SeqNum]) -> Outcome<Duration> {
    let each = numbers.len() / READERS;
    let read = async |nth: usize| {
        let log = rig.connect_only(1).await?.existing_color(LARGE).await?;
        scan(&log, lines, numbers, nth * each..(nth + 1) * each).await
    };
    let begin = Instant::now();
    runtime()?.block_on(try_join_all((0..READERS).map(read)))?;
    Ok(begin.elapsed())
}
