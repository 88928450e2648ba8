//! `functions`: calls by HTTP to several runtimes in alternating time slices, and the ratios of the Halfmoon paper.
//!
//! A step reads a value of 100 bytes, computes the next one in an effect, and writes it. The effect's result is durable
//! before the next step begins. `bench/peers/run` starts the other runtimes, and passes their addresses.

#[path = "../../examples/applications.rs"]
mod applications;
mod ratios;
mod sleepers;

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use flexlog_client::Client;
use flexlog_functions::{Ctx, Error, Keyed, Table, Worker};
use serde::Serialize;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::Outcome;
use crate::measure::{Latencies, Output, Spread, columns, folder_in, runtime, table};
use crate::servers;

/// Arguments of `bench functions`.
#[derive(Args)]
pub(crate) struct FunctionsArgs {
    /// A running system to measure: its name, its address, the path of a call with KEY in it, and its data folder.
    #[arg(long, num_args = 4, value_names = ["NAME", "ADDRESS", "PATH", "DIR"])]
    peer: Vec<String>,
    /// Print the p50 and the calls a second of one system as multiples of another's.
    #[arg(long, num_args = 2, value_names = ["NAME", "BASELINE"])]
    compare: Vec<String>,
    /// Leave out the systems whose function is Rust, unless --postgres compares them.
    #[arg(long, requires = "peer")]
    no_rust: bool,
    /// Compare a worker whose state is in the log with one whose state is in this database, which keeps it.
    #[arg(long, value_name = "URL", hide = cfg!(not(feature = "postgres")))]
    postgres: Option<String>,
    /// A folder on the disk to measure. It is created if necessary.
    #[arg(long, default_value = "target")]
    disk: PathBuf,
    /// The number of runs. Each measures every system.
    #[arg(long, default_value_t = 5)]
    runs: usize,
    /// The length of a time slice, in milliseconds.
    #[arg(long, default_value_t = 1500)]
    slice_ms: u64,
    /// Leave out the paper's ratios.
    #[arg(long)]
    no_ratios: bool,
    /// Measure only the memory and the restart of a worker with this many sleeping calls.
    #[arg(long, value_name = "COUNT", conflicts_with = "peer")]
    sleepers: Option<u64>,
    /// The size of each sleeping call's journal.
    #[arg(long, default_value_t = 20_000, value_name = "BYTES")]
    journal_bytes: usize,
    #[command(flatten)]
    output: Output,
}

/// Arguments of the worker that `bench functions` starts.
#[derive(Args)]
pub(crate) struct WorkerArgs {
    folder: PathBuf,
    cluster: Option<String>,
    postgres: Option<String>,
}

const IN_LOG: &str = "FlexLog, state in the log";
const IN_POSTGRES: &str = "FlexLog, state in PostgreSQL";
const VALUES: Table<String> = Table::new("values");
const OUTSTANDING: usize = 64;

async fn steps(ctx: Ctx, count: u32) -> Result<String, Error> {
    for step in 0..count {
        let key = format!("{}/{step}", ctx.key());
        let before = ctx.read(&VALUES, &key).await?.and_then(|old| old.get(..12)?.parse().ok()).unwrap_or(0_u64);
        let next =
            move |once: String| async move { Ok::<_, Error>(format!("{:012}{:.88}", before + 1, once.repeat(3))) };
        // Like Restate's `set`, it becomes durable together with the next step.
        drop(ctx.write(&VALUES, &key, &ctx.run("step", next).await?));
    }
    Ok("done".to_owned())
}

impl WorkerArgs {
    async fn worker(&self) -> Outcome<Worker> {
        let Some(cluster) = &self.cluster else { return Ok(Worker::local(&self.folder)) };
        let client = Client::connect(cluster).await?;
        // A database may have the state of earlier runs.
        let application = format!("bench-{}", client.cluster());
        match &self.postgres {
            None => Ok(Worker::cluster(client, &application, &self.folder)),
            #[cfg(feature = "postgres")]
            Some(url) => {
                Ok(Worker::new(client, &application, flexlog_functions::Postgres::open(url, &application).await?))
            }
            #[cfg(not(feature = "postgres"))]
            Some(_) => Err("this build has no PostgreSQL: build it with --features postgres".into()),
        }
    }
}

pub(crate) fn serve(args: &WorkerArgs) -> Outcome<()> {
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))?;
    let runtime = tokio::runtime::Runtime::new()?;
    let worker =
        runtime.block_on(args.worker())?.on(Keyed::new("steps"), steps).on(sleepers::SLEEPER, sleepers::sleeper);
    Ok(runtime.block_on(worker.serve_and("127.0.0.1:0", |at| servers::ready(&at.to_string())))?)
}

#[derive(Serialize)]
struct Row<'a> {
    name: &'a str,
    steps: u32,
    p50_ms: Spread,
    p99_ms: Spread,
    calls_per_s: Spread,
    /// Bytes stored. Measured only for calls of 5 steps.
    bytes_a_call: Option<u64>,
    /// The p50 and the calls a second of each run.
    #[serde(skip)]
    runs: Vec<[f64; 2]>,
}

/// A system's figures, each divided by the baseline's from the same run.
#[derive(Serialize)]
struct Comparison<'a> {
    name: &'a str,
    baseline: &'a str,
    steps: u32,
    p50: Spread,
    calls_per_s: Spread,
}

fn comparisons<'a>(rows: &[Row<'a>], pairs: &[[String; 2]]) -> Vec<Comparison<'a>> {
    let mut comparisons = Vec::new();
    for [name, baseline] in pairs {
        let rows_of = |wanted: &str| rows.iter().filter(|row| row.name == wanted).collect::<Vec<_>>();
        for (row, base) in rows_of(name).into_iter().zip(rows_of(baseline)) {
            let ratio = |at: usize| Spread::of(row.runs.iter().zip(&base.runs).map(|(run, base)| run[at] / base[at]));
            comparisons.push(Comparison {
                name: row.name,
                baseline: base.name,
                steps: row.steps,
                p50: ratio(0),
                calls_per_s: ratio(1),
            });
        }
    }
    comparisons
}

pub(crate) fn run(args: &FunctionsArgs) -> Outcome<()> {
    std::fs::create_dir_all(&args.disk)?;
    let folder = folder_in(&args.disk)?;
    let root = folder.path().to_string_lossy();
    if let Some(count) = args.sleepers {
        return sleepers::run(&root, count, args.journal_bytes, &args.output);
    }
    let mut processes = Vec::new();
    let mut systems: Vec<[String; 4]> = Vec::new();
    let mut pairs: Vec<[String; 2]> = args.compare.as_chunks().0.to_vec();
    if !args.no_rust {
        let data = format!("{root}/local");
        let worker = servers::start(&["functions-worker", &data])?;
        systems.push(["FlexLog", worker.address(), "/steps/KEY", &data].map(str::to_owned));
        processes.push(worker);
    }

    // Each of these has a log of three replicas in another process, and only that log's bytes are counted.
    let mut stores = Vec::new();
    if !args.no_rust || args.postgres.is_some() {
        stores.push((IN_LOG, None));
    }
    if let Some(url) = &args.postgres {
        stores.push((IN_POSTGRES, Some(url.as_str())));
        pairs.push([IN_LOG, IN_POSTGRES].map(str::to_owned));
    }
    for (nth, (name, url)) in stores.into_iter().enumerate() {
        let (data, cache) = (format!("{root}/log-{nth}"), format!("{root}/cache"));
        let log = servers::up(Path::new(&data), 1)?;
        let mut words = vec!["functions-worker", cache.as_str(), log.address()];
        words.extend(url);
        let worker = servers::start(&words)?;
        systems.push([name, worker.address(), "/steps/KEY", &data].map(str::to_owned));
        processes.extend([worker, log]);
    }

    systems.extend_from_slice(args.peer.as_chunks().0);
    if let Some(unknown) = args.compare.iter().find(|name| systems.iter().all(|system| system[0] != **name)) {
        return Err(format!("--compare names '{unknown}', which is not measured: add it with --peer").into());
    }
    let rows = runtime()?.block_on(measure(&systems, args))?;
    drop(processes);
    let comparisons = comparisons(&rows, &pairs);
    let ratios =
        if args.no_ratios { Vec::new() } else { tokio::runtime::Runtime::new()?.block_on(ratios::measure())? };
    let report = json!({ "runs": args.runs, "calls": rows, "comparisons": comparisons, "ratios": ratios });
    args.output.tell(&report, || {
        columns(rows.iter().map(|row| {
            [
                ("", row.name.to_owned()),
                ("steps", row.steps.to_string()),
                ("p50 ms", row.p50_ms.text(2)),
                ("p99 ms", row.p99_ms.text(1)),
                ("calls/s, 64 outstanding", row.calls_per_s.text(0)),
                ("bytes a call", row.bytes_a_call.map(|bytes| bytes.to_string()).unwrap_or_default()),
            ]
        }));
        columns(comparisons.iter().map(|comparison| {
            [
                ("", format!("{} / {}", comparison.name, comparison.baseline)),
                ("steps", comparison.steps.to_string()),
                ("p50", comparison.p50.text(2)),
                ("calls/s", comparison.calls_per_s.text(1)),
            ]
        }));
        let row = |it: &ratios::Figure| vec![it.what.clone(), format!("{:.2}", it.measured), it.at_most.to_string()];
        table(&["with the paper's delays", "measured", "aim"], &ratios.iter().map(row).collect::<Vec<_>>());
    })
}

async fn measure<'a>(systems: &'a [[String; 4]], args: &FunctionsArgs) -> Outcome<Vec<Row<'a>>> {
    let (slice, mut bytes, mut rows) = (Duration::from_millis(args.slice_ms), Vec::new(), Vec::new());
    // This warms them up, too.
    for [_, address, path, folder] in systems {
        load(address, path, 5, OUTSTANDING, slice).await?;
        let before = stored(Path::new(folder))?;
        let (_, calls, _) = load(address, path, 5, OUTSTANDING, 4 * slice).await?;
        bytes.push(stored(Path::new(folder))?.saturating_sub(before) / calls.max(1));
    }
    for steps in [1, 5, 10] {
        let mut figures = vec![Vec::<[f64; 3]>::new(); systems.len()];
        for _ in 0..args.runs {
            for ([_, address, path, _], figures) in systems.iter().zip(&mut figures) {
                let (alone, ..) = load(address, path, steps, 1, slice).await?;
                let (_, calls, took) = load(address, path, steps, OUTSTANDING, slice).await?;
                figures.push([
                    alone.quantile(0.5) / 1e3,
                    alone.quantile(0.99) / 1e3,
                    calls as f64 / took.as_secs_f64(),
                ]);
            }
        }
        for (([name, ..], figures), bytes) in systems.iter().zip(figures).zip(&bytes) {
            let [p50_ms, p99_ms, calls_per_s] = [0, 1, 2].map(|at| Spread::of(figures.iter().map(|run| run[at])));
            let bytes_a_call = (steps == 5).then_some(*bytes);
            let runs = figures.iter().map(|run| [run[0], run[2]]).collect();
            rows.push(Row { name, steps, p50_ms, p99_ms, calls_per_s, bytes_a_call, runs });
        }
    }
    Ok(rows)
}

/// Each caller has a connection and a key, and starts calls for `time`. Returns the calls' latencies, their count, and
/// the time until the last had ended.
async fn load(
    address: &str,
    path: &str,
    steps: u32,
    callers: usize,
    time: Duration,
) -> Outcome<(Latencies, u64, Duration)> {
    let (latencies, start, body) = (RefCell::new(Latencies::new()), Instant::now(), steps.to_string());
    let caller = async |key: usize| {
        let (path, length) = (path.replace("KEY", &key.to_string()), body.len());
        let request = format!(
            "POST {path} HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\ncontent-length: {length}\r\n\r\n{body}"
        );
        let (mut stream, mut answer, mut calls) = (TcpStream::connect(address).await?, Vec::with_capacity(1024), 0);
        stream.set_nodelay(true)?;
        while start.elapsed() < time {
            let sent = Instant::now();
            stream.write_all(request.as_bytes()).await?;
            answer.clear();
            while !answer.ends_with(b"\"done\"") && !answer.ends_with(b"\r\n0\r\n\r\n") {
                if stream.read_buf(&mut answer).await? == 0 || !answer.starts_with(b"HTTP/1.1 200") {
                    return Err(format!("{address}{path} answers {}", String::from_utf8_lossy(&answer)).into());
                }
            }
            latencies.borrow_mut().add(sent.elapsed());
            calls += 1;
        }
        Outcome::Ok(calls)
    };
    let calls = futures::future::try_join_all((0..callers).map(&caller)).await?.iter().sum();
    Ok((latencies.into_inner(), calls, start.elapsed()))
}

/// Bytes below a path. Blocks of zeros do not count, since all systems preallocate; nor do files deleted meanwhile.
fn stored(path: &Path) -> Outcome<u64> {
    if path.is_dir() {
        return std::fs::read_dir(path)?.map(|entry| stored(&entry?.path())).sum();
    }
    let bytes = std::fs::read(path).unwrap_or_default();
    Ok(bytes.chunks(512).filter(|block| block.iter().any(|byte| *byte != 0)).map(|block| block.len() as u64).sum())
}
