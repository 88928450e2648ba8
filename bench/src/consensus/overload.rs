//! What heavy writers cost a light one, and whether FlexLog's rate holds when far too much is offered.
//!
//! Each writer has a client of its own, and submits records as fast as that takes them. The nodes' files are in
//! memory, and a preloaded library makes each sync take as long as a disk of a given bandwidth would need.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use flexlog_client::{Log, Record};
use futures::future::try_join_all;
use serde::Serialize;
use serde_json::json;

use super::load::open;
use super::systems::{FlexLog, REPLICAS, System as _};
use super::{ConsensusArgs, DEFAULT_TMPFS, Plan};
use crate::Outcome;
use crate::measure::columns;
use crate::servers::anonymous_bytes;

/// Each writer alone could fill the disks.
const WRITERS: [usize; 3] = [1, 6, 60];
const RECORD_BYTES: usize = 60_000;
const TURN: Duration = Duration::from_secs(6);
const SMALL_RATE: f64 = 10.0;

#[derive(Serialize)]
struct Row {
    writers: usize,
    accepted_mb_s: f64,
    failures: u64,
    small_mean_ms: f64,
    small_longest_ms: f64,
    /// The bytes on loopback beyond the writers' three copies, for each byte appended.
    resent: f64,
    largest_heap_mib: u64,
    has_kept_view: bool,
}

pub(super) fn run(args: &ConsensusArgs, disk_mb_s: u32) -> Outcome<()> {
    let scratch = tempfile::tempdir()?;
    let library = build_throttle(scratch.path(), disk_mb_s)?;
    let mut rows = Vec::new();
    for writers in WRITERS {
        let folder = args.tmpfs().unwrap_or(DEFAULT_TMPFS);
        rows.push(Plan::new(args)?.runtime.block_on(measure(folder, library.clone(), writers))?);
    }
    args.output.tell(&json!({ "disk_mb_s": disk_mb_s, "overload": rows }), || {
        columns(rows.iter().map(|row| {
            [
                ("writers", row.writers.to_string()),
                ("accepted, MB/s", format!("{:.0}", row.accepted_mb_s)),
                ("failures", row.failures.to_string()),
                ("small append, mean ms", format!("{:.0}", row.small_mean_ms)),
                ("longest", format!("{:.0}", row.small_longest_ms)),
                ("resent for each byte", format!("{:.3}", row.resent)),
                ("largest heap, MiB", row.largest_heap_mib.to_string()),
                ("view", if row.has_kept_view { "kept" } else { "changed" }.to_owned()),
            ]
        }));
    })
}

fn build_throttle(folder: &Path, disk_mb_s: u32) -> Outcome<PathBuf> {
    std::fs::write(folder.join("throttle.c"), include_str!("throttle.c"))?;
    let mut command = Command::new("cc");
    command.args([&format!("-DMB_PER_SECOND={disk_mb_s}"), "-shared", "-fPIC", "throttle.c", "-o", "throttle.so"]);
    let is_built = command.current_dir(folder).status().is_ok_and(|status| status.success());
    if is_built { Ok(folder.join("throttle.so")) } else { Err("--overload needs cc: apt-get install gcc".into()) }
}

async fn measure(folder: &str, library: PathBuf, writers: usize) -> Outcome<Row> {
    let system = FlexLog::start_on_one_shard(folder, move |command| {
        command.args(["--device", "file"]).env("LD_PRELOAD", &library);
    })
    .await?;
    let logs = try_join_all((0..writers).map(|_| system.color_of_new_client("bulk"))).await?;
    system.log.append("first").await?;
    let before = (system.configuration().await?, loopback_bytes()?);

    let begin = Instant::now();
    let heap = Cell::new(0);
    let small = async |due: Instant| {
        system.log.append("small").await?;
        for server in system.servers() {
            heap.set(heap.get().max(anonymous_bytes(server.as_raw_pid().unsigned_abs())?));
        }
        Ok((0, due.elapsed()))
    };
    let bulk = try_join_all(logs.iter().map(|log| write(log, begin + TURN)));
    let (counts, acks) = tokio::try_join!(bulk, open(&small, SMALL_RATE, TURN))?;
    let seconds = begin.elapsed().as_secs_f64();

    let bytes = (counts.iter().map(|(accepted, _)| accepted).sum::<u64>() * RECORD_BYTES as u64) as f64;
    let millis = Vec::from_iter(acks.iter().map(|(_, latency)| latency.as_secs_f64() * 1e3));
    Ok(Row {
        writers,
        accepted_mb_s: bytes / seconds / 1e6,
        failures: counts.iter().map(|(_, failed)| failed).sum(),
        small_mean_ms: millis.iter().sum::<f64>() / millis.len() as f64,
        small_longest_ms: millis.iter().copied().fold(0.0, f64::max),
        resent: (loopback_bytes()? - before.1) as f64 / bytes - REPLICAS as f64,
        largest_heap_mib: heap.get() >> 20,
        has_kept_view: system.configuration().await? == before.0,
    })
}

/// Returns the number of records that were accepted, and of those that failed.
async fn write(log: &Log, until: Instant) -> Outcome<(u64, u64)> {
    let record = Record::new(vec![b'x'; RECORD_BYTES])?;
    let mut pending = Vec::new();
    while Instant::now() < until {
        pending.push(log.submit(record.clone()).await);
        // The writers share this thread.
        tokio::task::yield_now().await;
    }
    let total = pending.len() as u64;
    let mut accepted = 0;
    for append in pending.into_iter().flatten() {
        accepted += u64::from(append.await.is_ok());
    }
    Ok((accepted, total - accepted))
}

fn loopback_bytes() -> Outcome<u64> {
    let devices = std::fs::read_to_string("/proc/net/dev")?;
    let counters = devices.lines().find_map(|line| line.trim().strip_prefix("lo:")).ok_or("there is no loopback")?;
    Ok(counters.split_whitespace().next().unwrap_or_default().parse()?)
}
