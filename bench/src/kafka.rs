//! `kafka`: librdkafka's `rdkafka_performance` against the Kafka port, beside the native client against the same node.
//! With `--baseline` or `--only` it runs the [`parts`] on three nodes instead.

mod catch_up;
mod parts;
mod rig;
mod transactions;
pub(crate) mod wire;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use clap::Args;
use flexlog_client::{Client, Event, Log, Record};
use serde::Serialize;
use serde_json::json;

use crate::Outcome;
use crate::appends::{self, CLIENT_WINDOW, Window};
use crate::clients::trim_all;
use crate::measure::{Latencies, Output, Spread, columns, folder_in, in_turns, runtime, utf8};
use crate::servers;

const TOPIC: &str = "bench";
const SIZES: [usize; 2] = [100, 1024];
/// librdkafka's default of `batch.size`.
const BATCH_BYTES: usize = 1_000_000;
/// Lone records a second. Above that `rdkafka_performance` spins between them.
const LONE_RATE: u32 = 250;

/// Arguments of `bench kafka`.
#[derive(Args, Clone)]
pub(crate) struct KafkaArgs {
    /// librdkafka's folder with `examples/rdkafka_performance`; `ci/kafka --only-build` prints one.
    #[arg(long, value_name = "DIR")]
    librdkafka: PathBuf,
    /// Also measure the Kafka broker at this address. It must have the topic `bench`, or create it.
    #[arg(long, value_name = "ADDR")]
    peer: Option<String>,
    /// Measure three `serve` nodes, in turns with three of this other `flexlog` program.
    #[arg(long, value_name = "PROGRAM", conflicts_with_all = ["peer", "pipelined"])]
    baseline: Option<PathBuf>,
    /// Measure three `serve` nodes, and only these parts.
    #[arg(long, value_name = "PART", value_delimiter = ',', conflicts_with_all = ["peer", "pipelined"])]
    only: Vec<parts::Part>,
    /// Megabytes of values in a turn on three nodes.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    megabytes: u32,
    /// Pipelined records of each size in a turn.
    #[arg(long, default_value_t = 300_000, value_parser = clap::value_parser!(u32).range(1..))]
    pipelined: u32,
    /// Lone records in a turn.
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u32).range(1..))]
    lone: u32,
    /// Transactions in the part `growth`.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(1..))]
    transactions: u32,
    /// Counted runs, each with all clients in turn.
    #[arg(long, default_value_t = 7)]
    runs: usize,
    /// Where the cluster's folder is made.
    #[arg(long, default_value = "/dev/shm")]
    dir: String,
    #[command(flatten)]
    output: Output,
}

enum Producer {
    /// One append for each record, or one for each batch.
    Native {
        is_batched: bool,
    },
    Kafka {
        address: String,
        is_idempotent: bool,
    },
}

/// The median latency of a lone record of 1 KiB in microseconds, and records a second for each size.
type Figures = [f64; 3];

#[derive(Serialize)]
struct Summary {
    name: &'static str,
    figures: [Spread; 3],
    /// To the first client's figures, computed within each run.
    ratios: [Spread; 3],
}

async fn native_rate(log: &Log, size: usize, count: u32, is_batched: bool) -> Outcome<f64> {
    let (payload, start) = (vec![b'x'; size], Instant::now());
    if is_batched {
        let (mut window, mut left) = (Window::new(8), count as usize);
        while left > 0 {
            let batch = left.min(BATCH_BYTES / size).min(flexlog_protocol::limits::MAX_RECORDS_PER_TOKEN);
            let records = (0..batch).map(|_| Record::new(payload.clone())).collect::<Result<_, _>>()?;
            window.push(log.submit_batch(records).await?).await?;
            left -= batch;
        }
        window.finish().await?;
    } else {
        appends::pipelined(log, &payload, 0..count, CLIENT_WINDOW).await?;
    }
    Ok(f64::from(count) / start.elapsed().as_secs_f64())
}

/// Appends at the same pace as `rdkafka_performance`, so that both meet idle cores.
async fn native_latency(log: &Log, count: u32) -> Outcome<f64> {
    let mut latencies = Latencies::new();
    for _ in 0..count {
        tokio::time::sleep(Duration::from_secs(1) / LONE_RATE).await;
        appends::alone(log, &[b'x'; SIZES[1]], 0..1, &mut latencies).await?;
    }
    Ok(latencies.quantile(0.5))
}

/// Runs `rdkafka_performance` as a producer that copies its records, and returns its output.
fn produce(args: &KafkaArgs, address: &str, is_idempotent: bool, options: &str) -> Outcome<String> {
    let program = args.librdkafka.join("examples/rdkafka_performance");
    let common = format!("-P -D -b {address} -t {TOPIC} -p 0 -a -1 -X enable.idempotence={is_idempotent} {options}");
    let output = Command::new(&program).args(common.split(' ')).output();
    let output = output.map_err(|error| format!("cannot run {}: {error}", program.display()))?;
    if !output.status.success() {
        return Err(format!("rdkafka_performance has failed: {}", String::from_utf8_lossy(&output.stderr)).into());
    }
    Ok(String::from_utf8(output.stdout)?)
}

fn kafka_rate(args: &KafkaArgs, address: &str, is_idempotent: bool, size: usize) -> Outcome<f64> {
    // The program would wait for a second, where the library's default is 5 ms.
    let output = produce(args, address, is_idempotent, &format!("-s {size} -c {} -X linger.ms=5", args.pipelined))?;
    let rate = output.rsplit_once(" msgs/s").and_then(|(before, _)| before.rsplit(' ').next()?.parse().ok());
    Ok(rate.ok_or_else(|| format!("rdkafka_performance printed no rate: {output}"))?)
}

/// librdkafka usually sleeps for 500 ms before it asks for a producer id, so this counts from the first stored record.
async fn idempotent_rate(args: &KafkaArgs, address: &str, log: &Log, size: usize) -> Outcome<f64> {
    let (args, address, count) = (args.clone(), address.to_owned(), args.pipelined);
    let tail = log.tail().await?;
    let produce = move || kafka_rate(&args, &address, true, size).map_err(|error| error.to_string());
    let mut producer = tokio::task::spawn_blocking(produce);
    let first_record = async {
        let mut events = log.subscribe(tail);
        while let Some(Ok(Event::Progress { .. })) = events.next().await {}
    };
    let start = tokio::select! {
        () = first_record => Instant::now(),
        rate = &mut producer => return Ok(rate??),
    };
    producer.await??;
    Ok(f64::from(count) / start.elapsed().as_secs_f64())
}

fn kafka_latency(args: &KafkaArgs, address: &str, is_idempotent: bool, file: &Path) -> Outcome<f64> {
    // Those of the first second wait for the connection and the producer id.
    let count = LONE_RATE + args.lone;
    let options = format!("-s {} -c {count} -r {LONE_RATE} -X linger.ms=0 -l -A {}", SIZES[1], utf8(file)?);
    produce(args, address, is_idempotent, &options)?;
    let mut latencies = Latencies::new();
    for micros in std::fs::read_to_string(file)?.lines().skip(LONE_RATE as usize) {
        latencies.add(Duration::from_micros(micros.parse()?));
    }
    Ok(latencies.quantile(0.5))
}

pub(crate) fn run(args: &KafkaArgs) -> Outcome<()> {
    if args.baseline.is_some() || !args.only.is_empty() {
        return parts::run(args);
    }
    let folder = folder_in(&args.dir)?;
    let (data, any_port) = (folder.path().join("data"), "127.0.0.1:0");
    let mut server = servers::start(&[
        "flexlog",
        "up",
        "--shards",
        "1",
        "--listen",
        any_port,
        "--kafka",
        any_port,
        "--dir",
        utf8(&data)?,
    ])?;
    let address = server.next_line("kafka ", servers::PATIENCE)?.trim_start_matches("kafka ").trim_end().to_owned();
    let runtime = runtime()?;
    let log = runtime.block_on(runtime.block_on(Client::connect(server.address()))?.color(TOPIC))?;
    let kafka = |address: &str, is_idempotent| Producer::Kafka { address: address.to_owned(), is_idempotent };
    let mut producers = vec![
        ("native", Producer::Native { is_batched: false }),
        ("native, in batches", Producer::Native { is_batched: true }),
        ("librdkafka", kafka(&address, false)),
        ("librdkafka, idempotent", kafka(&address, true)),
    ];
    producers.extend(args.peer.iter().map(|peer| ("librdkafka, to the peer", kafka(peer, false))));

    let turns = in_turns(args.runs, &mut producers, |(_, producer)| {
        let mut figures: Figures = [0.0; 3];
        figures[0] = match producer {
            Producer::Native { .. } => runtime.block_on(native_latency(&log, args.lone))?,
            Producer::Kafka { address, is_idempotent } => {
                kafka_latency(args, address, *is_idempotent, &folder.path().join("latencies"))?
            }
        };
        for (rate, size) in figures[1..].iter_mut().zip(SIZES) {
            *rate = match producer {
                Producer::Native { is_batched } => {
                    runtime.block_on(native_rate(&log, size, args.pipelined, *is_batched))?
                }
                Producer::Kafka { address, is_idempotent: true } => {
                    runtime.block_on(idempotent_rate(args, address, &log, size))?
                }
                Producer::Kafka { address, .. } => kafka_rate(args, address, false, size)?,
            };
            runtime.block_on(trim_all(&log))?;
        }
        Ok(figures)
    })?;

    let summary = |((name, _), own): (&(&'static str, Producer), &Vec<Figures>)| Summary {
        name,
        figures: std::array::from_fn(|index| Spread::over(own, |turn| turn[index])),
        ratios: std::array::from_fn(|index| {
            Spread::of(own.iter().zip(&turns[0]).map(|(own, first)| own[index] / first[index]))
        }),
    };
    let summaries = Vec::from_iter(producers.iter().zip(&turns).map(summary));
    let names = ["lone_p50_us", "per_s_100_bytes", "per_s_1024_bytes"];
    let object = json!({ "pipelined": args.pipelined, "lone": args.lone, "figures": names, "clients": summaries });
    args.output.tell(&object, || {
        columns(summaries.iter().map(|Summary { name, figures, ratios }| {
            [
                ("client", (*name).to_owned()),
                ("lone, µs", figures[0].text(0)),
                ("ratio", ratios[0].text(2)),
                ("100 B, a second", figures[1].text(0)),
                ("ratio", ratios[1].text(2)),
                ("1 KiB, a second", figures[2].text(0)),
                ("ratio", ratios[2].text(2)),
            ]
        }));
    })
}
