//! `replication`: what more replicas cost. There is a cluster of processes with one sequencer for each number of
//! replicas; the clusters take turns, so that the machine's noise hits them alike. Client and sequencer are on one
//! processor, the replicas on another, and so are the servers of the baseline: two rounds of as many concurrent echoes
//! as there are replicas, because a record goes to all replicas and comes back twice.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use flexlog_client::Log;
use serde_json::json;
use tokio::runtime::Runtime;

use crate::cluster::{Cluster, Transport};
use crate::cluster_append::place;
use crate::echo::Echo;
use crate::measure::{Latencies, Output, Spread, columns, counted, during, runtime};
use crate::servers::{Placement, cpu_s};
use crate::{Outcome, appends, plot};

/// Arguments of `bench replication`.
#[derive(Args)]
pub(crate) struct ReplicationArgs {
    /// Numbers of replicas.
    #[arg(long, value_delimiter = ',', default_value = "1,2,3,4,6,8")]
    replicas: Vec<usize>,
    /// Bytes of a record.
    #[arg(long, default_value_t = 1024)]
    size: usize,
    /// Counted runs.
    #[arg(long, default_value_t = 5)]
    runs: usize,
    /// Milliseconds of one turn.
    #[arg(long, default_value_t = 500)]
    slice_ms: u64,
    /// One and three replicas, two runs of short turns: to see that everything works.
    #[arg(long)]
    quick: bool,
    /// How processes and clients are connected.
    #[arg(long, value_enum, default_value_t = Transport::Tcp)]
    transport: Transport,
    /// Where the areas are.
    #[arg(long, default_value = "/dev/shm")]
    tmpfs: String,
    /// Draw the latency into this SVG file.
    #[arg(long, value_name = "FILE")]
    plot_latency: Option<PathBuf>,
    /// Draw the throughput into this SVG file.
    #[arg(long, value_name = "FILE")]
    plot_throughput: Option<PathBuf>,
    #[command(flatten)]
    output: Output,
}

/// Records outstanding at once for the throughput.
const OUTSTANDING: usize = 256;
/// Echoes of one turn.
const ECHOES: usize = 500;

/// A cluster, its client, and as many echo servers as it has replicas.
struct Shard {
    log: Log,
    cluster: Cluster,
    fan: Echo,
}

/// One turn of a cluster; times are in microseconds.
#[derive(Clone, Copy)]
struct Turn {
    p50: f64,
    p99: f64,
    /// As many echoes at once as there are replicas, one round.
    echoes: f64,
    per_s: f64,
    /// Processor time of all servers for a record.
    cpu: f64,
}

impl Turn {
    fn ratio(&self) -> f64 {
        self.p50 / (2.0 * self.echoes)
    }
}

pub(crate) fn run(args: &ReplicationArgs) -> Outcome<()> {
    let runtime = runtime()?;
    let (count, slice) = if args.quick { (args.runs.min(2), 100) } else { (args.runs, args.slice_ms) };
    let replicas = if args.quick { vec![1, 3] } else { args.replicas.clone() };
    let mut echo = Echo::blocking(1, args.size)?;
    let mut shards = Vec::new();
    for &replicas in &replicas {
        let cluster = Cluster::shard(&args.tmpfs, replicas, args.transport, false)?;
        let log = runtime.block_on(cluster.connect())?;
        let fan = Echo::blocking(replicas, args.size)?;
        place(Placement::TwoCores, &cluster, &echo, &fan)?;
        shards.push(Shard { log, cluster, fan });
    }
    let runs = counted(count, || {
        let (mut turns, mut echoes) = (Vec::new(), Latencies::new());
        echo.measure(ECHOES, &mut echoes)?;
        for shard in &mut shards {
            turns.push(shard.turn(args.size, Duration::from_millis(slice), &runtime)?);
            echo.measure(ECHOES, &mut echoes)?;
        }
        Ok((turns, echoes.quantile(0.5)))
    })?;
    let echo = Spread::over(&runs, |(_, echo)| *echo).median;
    let turns_of = |at: usize| runs.iter().map(|(turns, _)| turns[at]).collect();
    let rows: Vec<(usize, Vec<Turn>)> = replicas.iter().enumerate().map(|(at, count)| (*count, turns_of(at))).collect();
    let points = |figure: fn(&Turn) -> f64| {
        rows.iter().map(|(replicas, turns)| (*replicas as f64, Spread::over(turns, figure))).collect::<Vec<_>>()
    };
    let title = format!("An append of {} B, one outstanding", args.size);
    let limit = ("two rounds of as many TCP echoes", points(|turn| 2.0 * turn.echoes));
    let lines = [("append, p50", points(|turn| turn.p50)), limit];
    plot::write(args.plot_latency.as_deref(), &title, ["replicas", "µs"], &lines)?;
    let title = format!("Appends of {} B, {OUTSTANDING} outstanding", args.size);
    let lines = [("records", points(|turn| turn.per_s / 1e3))];
    plot::write(args.plot_throughput.as_deref(), &title, ["replicas", "thousand/s"], &lines)?;
    let object = json!({
        "size": args.size,
        "runs": count,
        "transport": args.transport.name(),
        "outstanding": OUTSTANDING,
        "tcp_echo_p50_us": echo,
        "replicas": rows.iter().map(|(replicas, turns)| object(*replicas, turns)).collect::<Vec<_>>(),
    });
    args.output.tell(&object, || table(args, &rows, echo))
}

impl Shard {
    fn turn(&mut self, size: usize, slice: Duration, runtime: &Runtime) -> Outcome<Turn> {
        let payload = vec![b'x'; size];
        let (mut ours, mut echoes) = (Latencies::new(), Latencies::new());
        runtime.block_on(appends::alone(&self.log, &payload, during(slice), &mut ours))?;
        self.fan.measure(ECHOES, &mut echoes)?;
        let (before, begin) = (cpu_s(self.cluster.group.pids())?, Instant::now());
        let (appended, last) = runtime.block_on(appends::pipelined(&self.log, &payload, during(slice), OUTSTANDING))?;
        let per_s = appended as f64 / begin.elapsed().as_secs_f64();
        let cpu = (cpu_s(self.cluster.group.pids())? - before) * 1e6 / appended as f64;
        // So that no area gets full, however long this goes on.
        runtime.block_on(self.log.trim(last.ok_or("a turn was too short for one record")?))?;
        Ok(Turn { p50: ours.quantile(0.5), p99: ours.quantile(0.99), echoes: echoes.quantile(0.5), per_s, cpu })
    }
}

fn object(replicas: usize, turns: &[Turn]) -> serde_json::Value {
    json!({
        "replicas": replicas,
        "p50_us": Spread::over(turns, |turn| turn.p50).median,
        "p50_us_spread": Spread::over(turns, |turn| turn.p50),
        "tcp_echoes_at_once_p50_us": Spread::over(turns, |turn| turn.echoes).median,
        "ratio_to_two_rounds": Spread::over(turns, Turn::ratio).median,
        "ratio_spread": Spread::over(turns, Turn::ratio),
        "p99_us": Spread::over(turns, |turn| turn.p99).median,
        "records_per_s": Spread::over(turns, |turn| turn.per_s).median,
        "records_per_s_spread": Spread::over(turns, |turn| turn.per_s),
        "server_cpu_us_a_record": Spread::over(turns, |turn| turn.cpu).median,
    })
}

fn table(args: &ReplicationArgs, rows: &[(usize, Vec<Turn>)], echo: f64) {
    let outstanding = format!("{OUTSTANDING} outstanding, thousand records/s");
    let size = format!("replicas, {} B, {}", args.size, args.transport.name());
    columns(rows.iter().map(|(replicas, turns)| {
        let p50 = Spread::over(turns, |turn| turn.p50);
        [
            (size.as_str(), replicas.to_string()),
            ("one outstanding, p50 µs", p50.text(1)),
            ("p99 µs", Spread::over(turns, |turn| turn.p99).text(0)),
            ("p50 / 2 TCP echoes", format!("{:.2}", p50.median / (2.0 * echo))),
            ("as many echoes at once, p50 µs", Spread::over(turns, |turn| turn.echoes).text(1)),
            ("p50 / 2 of those", Spread::over(turns, Turn::ratio).text(2)),
            (outstanding.as_str(), Spread::over(turns, |turn| turn.per_s / 1e3).text(1)),
            ("server CPU µs a record", Spread::over(turns, |turn| turn.cpu).text(1)),
        ]
    }));
}
