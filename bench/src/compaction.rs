//! `compaction`: the memory, the pauses and the space of a compacted color on three `flexlog serve` nodes.

use std::cell::Cell;
use std::time::{Duration, Instant};

use clap::Args;
use flexlog_client::{Client, Compaction, Event, Log, ReadOutcome, Record, SeqNum};
use flexlog_testkit::{Endpoint, Seeded};
use serde::Serialize;
use tokio::time::sleep;

use crate::Outcome;
use crate::measure::{Output, columns, during, runtime};
use crate::nodes::Nodes;
use crate::servers::anonymous_bytes;

const NODES: usize = 3;
const COLOR: &str = "table";
const BATCH: u64 = 1000;
const TIMEOUT: Duration = Duration::from_secs(3600);
/// The files count as settled once their size has not changed for this long.
const SETTLED_AFTER: Duration = Duration::from_secs(20);
const PROBE_EVERY: Duration = Duration::from_millis(5);
/// The most that compaction may add to a node's memory, whatever the number of keys.
const MAX_ADDED_BYTES: u64 = 320 << 20;
const MB: f64 = 1e6;

/// Arguments of `bench compaction`.
#[derive(Args)]
pub(crate) struct CompactionArgs {
    /// The number of keys. Each is written once, and then twice on average in random order.
    #[arg(long, value_name = "N", default_value_t = 10_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    /// The random bytes of each value.
    #[arg(long, value_name = "BYTES", default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=4000))]
    size: u16,
    /// Fail if the memory, the longest append or the stored bytes miss their targets.
    #[arg(long)]
    check: bool,
    /// The target for the longest append to another color.
    #[arg(long, value_name = "MS", default_value_t = 50.0)]
    max_pause_ms: f64,
    /// A folder on the disk to measure.
    #[arg(long, value_name = "DIR", default_value = "target")]
    disk: String,
    #[command(flatten)]
    output: Output,
}

/// The worst of a period: the longest append to another color, and the most anonymous memory of a node.
#[derive(Default, Serialize)]
struct Peaks {
    append_ms: f64,
    memory_bytes: u64,
}

#[derive(Serialize)]
struct Figures {
    keys: u64,
    seconds: f64,
    before: Peaks,
    compacting: Peaks,
    /// The payloads and headers of the remaining records.
    live_bytes: u64,
    /// The SSD files of the largest replica. Its area has a fixed size.
    stored_bytes_before: u64,
    stored_bytes: u64,
}

pub(crate) fn run(args: &CompactionArgs) -> Outcome<()> {
    std::fs::create_dir_all(&args.disk)?;
    let figures = runtime()?.block_on(measure(args))?;
    let Figures { before, compacting, .. } = &figures;
    let megabytes = |bytes: u64| format!("{:.0}", bytes as f64 / MB);
    let row = |when: String, peaks: &Peaks, stored: u64| {
        [
            ("", when),
            ("longest append, ms", format!("{:.1}", peaks.append_ms)),
            ("memory, MB", megabytes(peaks.memory_bytes)),
            ("stored, MB", megabytes(stored)),
            ("live, MB", megabytes(figures.live_bytes)),
        ]
    };
    args.output.tell(&serde_json::to_value(&figures)?, || {
        columns([
            row("before".to_owned(), before, figures.stored_bytes_before),
            row(format!("compacted in {:.0} s", figures.seconds), compacting, figures.stored_bytes),
        ]);
    })?;
    let targets = [
        ("the longest append", compacting.append_ms <= args.max_pause_ms),
        ("the memory", compacting.memory_bytes <= before.memory_bytes + MAX_ADDED_BYTES),
        ("the stored bytes", figures.stored_bytes <= 2 * figures.live_bytes),
    ];
    let misses: Vec<&str> = targets.iter().filter(|(_, is_met)| !is_met).map(|(what, _)| *what).collect();
    if args.check && !misses.is_empty() {
        return Err(format!("compaction misses its target for {}", misses.join(", and ")).into());
    }
    Ok(())
}

async fn measure(args: &CompactionArgs) -> Outcome<Figures> {
    let nodes = Nodes::launch_with(&args.disk, Endpoint::direct(NODES), false, |_, command| {
        // Records move to SSD files at once. The timeouts keep a saturated node in the view.
        command.args(["--high-mark", "1", "--area-limit", "256MiB", "--detect", "1s", "--replica-timeout", "10s"]);
    })?;
    nodes.operator()?.retry(&["cluster", "init", "--shards", "1"], |_| true)?;
    nodes.operator()?.wait_until_settled()?;
    let client = Client::builder().append_timeout(TIMEOUT).request_timeout(TIMEOUT).connect(nodes.addresses()).await?;
    let log = client.color(COLOR).await?;
    let other = client.color("other").await?;
    other.append("opens the session").await?;
    let mut policy = Compaction::default();
    policy.delete_retention = Duration::ZERO;

    // The policy comes last, so that pauses are those of compaction and not of a saturated shard.
    let (lasts, tombstone) = write(&log, &policy, args).await?;
    let (stored_bytes_before, before) = probing(&nodes, &other, settled_bytes(&nodes, &client)).await?;
    let compact = async {
        let begin = Instant::now();
        log.set_compaction(Some(&policy)).await?;
        // The last tombstone goes last. Statistics would have to count again after each removal.
        while log.read(tombstone).await? != ReadOutcome::Hole {
            if begin.elapsed() > TIMEOUT {
                return Err(format!("the color is not compacted after {TIMEOUT:?}").into());
            }
            sleep(Duration::from_millis(200)).await;
        }
        Outcome::Ok((begin.elapsed().as_secs_f64(), settled_bytes(&nodes, &client).await?))
    };
    let ((seconds, stored_bytes), compacting) = probing(&nodes, &other, compact).await?;
    verify(&log, lasts).await?;
    let live_bytes = log.stats().await?.bytes;
    Ok(Figures { keys: args.keys, seconds, before, compacting, live_bytes, stored_bytes_before, stored_bytes })
}

/// Writes the keys, with a tombstone for every tenth change. Returns the numbers that must stay, and that of the last
/// tombstone.
async fn write(log: &Log, policy: &Compaction, args: &CompactionArgs) -> Outcome<(Vec<SeqNum>, SeqNum)> {
    let mut random = Seeded::new(1);
    let mut lasts = vec![None; args.keys as usize];
    let total = 3 * args.keys;
    for first in (0..total).step_by(BATCH as usize) {
        let mut keys = Vec::new();
        let mut records = Vec::new();
        for nth in first..total.min(first + BATCH) {
            let key = if nth < args.keys { nth } else { random.draw() % args.keys };
            let is_value = nth < args.keys || !nth.is_multiple_of(10);
            let bytes = std::iter::repeat_with(|| random.draw().to_le_bytes()).flatten().take(args.size.into());
            records.push(policy.record(key.to_be_bytes(), is_value.then(|| bytes.collect()))?);
            keys.push((key as usize, is_value));
        }
        let start = log.append_batch(records).await?.start;
        for (at, (key, is_value)) in (0..).zip(keys) {
            lasts[key] = if is_value { start.plus(at) } else { None };
        }
    }
    let tombstone = log.append_record(policy.record("end", None)?).await?;
    lasts.push(Some(log.append_record(Record::new("a color's last record stays")?).await?));
    Ok((lasts.into_iter().flatten().collect(), tombstone))
}

/// Checks that the color has exactly these numbers.
async fn verify(log: &Log, mut numbers: Vec<SeqNum>) -> Outcome<()> {
    numbers.sort_unstable();
    let mut feed = log.feed(SeqNum::MIN).await?;
    for expected in numbers {
        match feed.next().await? {
            Event::Record { number, .. } if number == expected => {}
            other => return Err(format!("the next record should be {expected}, but is {other:?}").into()),
        }
    }
    Ok(())
}

/// The bytes in the SSD files of the largest replica, once they have stopped changing.
async fn settled_bytes(nodes: &Nodes, client: &Client) -> Outcome<u64> {
    let shard = client.color_info(COLOR).await?.shards.pop().ok_or("the color has no shard")?;
    let mut previous = 0;
    let mut changed = Instant::now();
    for () in during(TIMEOUT) {
        let mut bytes = 0;
        for node in 0..NODES {
            bytes = nodes.replica(node, &shard).await?.ssd_bytes.max(bytes);
        }
        if std::mem::replace(&mut previous, bytes) != bytes {
            changed = Instant::now();
        } else if changed.elapsed() >= SETTLED_AFTER {
            return Ok(bytes);
        }
        sleep(Duration::from_secs(1)).await;
    }
    Err(format!("the SSD files still change after {TIMEOUT:?}").into())
}

/// Runs `work`, and appends to `log` meanwhile.
async fn probing<T>(nodes: &Nodes, log: &Log, work: impl Future<Output = Outcome<T>>) -> Outcome<(T, Peaks)> {
    let is_done = Cell::new(false);
    let work = async {
        let result = work.await;
        is_done.set(true);
        result
    };
    let probe = async {
        let mut peaks = Peaks::default();
        while !is_done.get() {
            let begin = Instant::now();
            log.append("x").await?;
            peaks.append_ms = peaks.append_ms.max(begin.elapsed().as_secs_f64() * 1000.0);
            for node in 0..NODES {
                let process = nodes.group.process(node).id();
                peaks.memory_bytes = peaks.memory_bytes.max(anonymous_bytes(process)?);
            }
            sleep(PROBE_EVERY).await;
        }
        Outcome::Ok(peaks)
    };
    tokio::try_join!(work, probe)
}
