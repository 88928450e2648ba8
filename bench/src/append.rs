//! `append`: the latency of an append over a real socket to a three-replica cluster in another process.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use clap::Args;
use flexlog_client::{Client, Log};
use flexlog_testkit::process::Process;
use serde_json::json;
use tokio::runtime::Runtime;

use crate::cluster::Transport;
use crate::echo::Echo;
use crate::measure::{Latencies, Output, Spread, columns, counted, folder_in, runtime};
use crate::servers::{self, Placement, cpu_s};
use crate::{Outcome, appends, cluster_append};

/// Arguments of `bench append`.
#[derive(Args)]
pub(crate) struct AppendArgs {
    /// Bytes of a record where one is outstanding.
    #[arg(long, default_value_t = 1024)]
    pub(crate) size: usize,
    /// Counted runs, each with appends and baselines in turn.
    #[arg(long, default_value_t = 5)]
    pub(crate) runs: usize,
    /// Where the folder on tmpfs is made.
    #[arg(long, default_value = "/dev/shm")]
    pub(crate) tmpfs: String,
    /// Where the folder on a disk is made.
    #[arg(long, default_value = "target")]
    disk: String,
    /// Leave out the part on disk.
    #[arg(long)]
    no_disk: bool,
    /// Into a cluster of processes instead, one sequencer and three replicas, with the steps of an append.
    #[arg(long)]
    cluster: bool,
    /// How its processes and the client are connected.
    #[arg(long, value_enum, default_value_t = Transport::Tcp, requires = "cluster")]
    pub(crate) transport: Transport,
    /// Two short runs: to see that everything works.
    #[arg(long, requires = "cluster")]
    pub(crate) quick: bool,
    #[command(flatten)]
    pub(crate) output: Output,
}

/// Rounds of one slice: appends and baselines take turns that are this long.
const SLICE: usize = 500;
/// Slices of one run on tmpfs and on disk.
const SLICES: [usize; 2] = [20, 4];
/// Pipelined records of one run, and their bytes.
const PIPELINED: usize = 1_000_000;
const PIPELINED_BYTES: usize = 100;
/// How long an idle server is watched.
const IDLE: Duration = Duration::from_secs(5);
/// What the store writes around a staged record and for its assignment, about: for the fdatasync baseline.
const OVERHEAD: usize = 128;

/// One run with one append outstanding, in microseconds.
struct Run {
    p50: f64,
    p99: f64,
    echo: f64,
    echo_p99: f64,
    /// Two rounds of three parallel fdatasyncs.
    syncs: f64,
}

/// What was measured with the folder on tmpfs.
struct OnTmpfs {
    by_placement: Vec<(Placement, Vec<Run>)>,
    /// Records per second of each run.
    pipelined: Vec<f64>,
    /// Of a core, in percent.
    idle: f64,
}

impl Run {
    fn ratio(&self) -> f64 {
        self.p50 / (self.echo + self.syncs)
    }
}

pub(crate) fn run(args: &AppendArgs) -> Outcome<()> {
    if args.cluster {
        return cluster_append::run(args);
    }
    let runtime = runtime()?;
    let tmpfs = folder_in(&args.tmpfs)?;
    let memory = on_tmpfs(args, &runtime, tmpfs.path())?;
    let disk = (!args.no_disk).then(|| on_disk(args, &runtime)).transpose()?;
    args.output.tell(&object(args, &memory, disk.as_deref()), || tables(args, &memory, disk.as_deref()))
}

fn on_tmpfs(args: &AppendArgs, runtime: &Runtime, folder: &Path) -> Outcome<OnTmpfs> {
    let server = servers::up(folder, 1)?;
    let log = runtime.block_on(connect(&server))?;
    let mut by_placement = Vec::new();
    for placement in [Placement::TwoCores, Placement::OneCore, Placement::Anywhere] {
        let mut echo = fastest_echo(args.size, placement)?;
        placement.apply([&server])?;
        let runs = counted(args.runs, || one_outstanding(args.size, SLICES[0], runtime, &log, &mut echo, None))?;
        by_placement.push((placement, runs));
    }
    let pipelined = counted(args.runs, || {
        let start = Instant::now();
        runtime.block_on(appends::pipelined(&log, &[b'x'; PIPELINED_BYTES], 0..PIPELINED, appends::CLIENT_WINDOW))?;
        Ok(PIPELINED as f64 / start.elapsed().as_secs_f64())
    })?;
    let (before, start) = (cpu_s([server.pid()])?, Instant::now());
    std::thread::sleep(IDLE);
    let idle = (cpu_s([server.pid()])? - before) / start.elapsed().as_secs_f64() * 100.0;
    Ok(OnTmpfs { by_placement, pipelined, idle })
}

fn on_disk(args: &AppendArgs, runtime: &Runtime) -> Outcome<Vec<Run>> {
    std::fs::create_dir_all(&args.disk)?;
    let folder = folder_in(&args.disk)?;
    let server = servers::up(&folder.path().join("data"), 1)?;
    let log = runtime.block_on(connect(&server))?;
    let mut echo = fastest_echo(args.size, Placement::Anywhere)?;
    let mut syncs = Syncs::start(folder.path(), args.size + OVERHEAD)?;
    counted(args.runs, || one_outstanding(args.size, SLICES[1], runtime, &log, &mut echo, Some(&mut syncs)))
}

async fn connect(server: &Process) -> Outcome<Log> {
    Ok(Client::connect(server.address()).await?.color("bench").await?)
}

/// The faster of a blocking echo and one on tokio, as measured now; it is in its place.
fn fastest_echo(size: usize, placement: Placement) -> Outcome<Echo> {
    let p50 = |mut echo: Echo| {
        placement.apply(&echo.servers)?;
        echo.measure(SLICE, &mut Latencies::new())?;
        let mut latencies = Latencies::new();
        echo.measure(4 * SLICE, &mut latencies)?;
        Outcome::Ok((latencies.quantile(0.5), echo))
    };
    let (blocking, tokio) = (p50(Echo::blocking(1, size)?)?, p50(Echo::tokio(size)?)?);
    Ok(if blocking.0 <= tokio.0 { blocking.1 } else { tokio.1 })
}

fn one_outstanding(
    size: usize,
    slices: usize,
    runtime: &Runtime,
    log: &Log,
    echo: &mut Echo,
    mut syncs: Option<&mut Syncs>,
) -> Outcome<Run> {
    let (mut ours, mut echoes, mut rounds) = (Latencies::new(), Latencies::new(), Latencies::new());
    let payload = vec![b'x'; size];
    for _ in 0..slices {
        runtime.block_on(appends::alone(log, &payload, 0..SLICE, &mut ours))?;
        echo.measure(SLICE, &mut echoes)?;
        if let Some(syncs) = &mut syncs {
            for _ in 0..SLICE {
                rounds.time(|| syncs.round().and_then(|()| syncs.round()))?;
            }
        }
    }
    Ok(Run {
        p50: ours.quantile(0.5),
        p99: ours.quantile(0.99),
        echo: echoes.quantile(0.5),
        echo_p99: echoes.quantile(0.99),
        syncs: if syncs.is_some() { rounds.quantile(0.5) } else { 0.0 },
    })
}

/// Three files, each with a thread that writes to it and calls fdatasync, as a store on a disk does.
struct Syncs {
    starts: Vec<mpsc::Sender<()>>,
    done: mpsc::Receiver<std::io::Result<()>>,
}

impl Syncs {
    fn start(folder: &Path, size: usize) -> Outcome<Self> {
        let (told, done) = mpsc::channel();
        let mut starts = Vec::new();
        for i in 0..3 {
            let file =
                File::options().create(true).truncate(true).write(true).open(folder.join(format!("sync-{i}")))?;
            // As the store does: space is allocated ahead of the writes.
            let segment = flexlog_protocol::limits::SEGMENT_BYTES;
            rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, 4 * segment)?;
            file.sync_all()?;
            let (start, started) = mpsc::channel::<()>();
            let told = told.clone();
            starts.push(start);
            std::thread::spawn(move || {
                let bytes = vec![7; size];
                let mut at = 0;
                while started.recv().is_ok() {
                    let result =
                        file.write_all_at(&bytes, at % (4 * segment - size as u64)).and_then(|()| file.sync_data());
                    at += size as u64;
                    if told.send(result).is_err() {
                        return;
                    }
                }
            });
        }
        Ok(Self { starts, done })
    }

    fn round(&mut self) -> Outcome<()> {
        for start in &self.starts {
            start.send(())?;
        }
        for _ in &self.starts {
            self.done.recv()??;
        }
        Ok(())
    }
}

fn object(args: &AppendArgs, memory: &OnTmpfs, disk: Option<&[Run]>) -> serde_json::Value {
    let figures = |runs: &[Run]| {
        json!({
            "p50_us": Spread::over(runs, |run| run.p50).median,
            "p99_us": Spread::over(runs, |run| run.p99).median,
            "tcp_echo_p50_us": Spread::over(runs, |run| run.echo).median,
            "tcp_echo_p99_us": Spread::over(runs, |run| run.echo_p99).median,
            "two_fdatasync_rounds_p50_us": Spread::over(runs, |run| run.syncs).median,
            "ratio": Spread::over(runs, Run::ratio).median,
        })
    };
    // What is asked for first stands at the top: client and server on a core each.
    let mut object = memory.by_placement.first().map(|(_, runs)| figures(runs)).unwrap_or_default();
    object["size"] = args.size.into();
    object["runs"] = args.runs.into();
    object["pipelined_per_s"] = Spread::of(memory.pipelined.iter().copied()).median.into();
    object["pipelined_size"] = PIPELINED_BYTES.into();
    object["idle_cpu_percent"] = memory.idle.into();
    for (placement, runs) in &memory.by_placement {
        object[placement.name()] = figures(runs);
    }
    if let Some(disk) = disk {
        object["disk"] = figures(disk);
    }
    object
}

fn tables(args: &AppendArgs, memory: &OnTmpfs, disk: Option<&[Run]>) {
    let on_tmpfs =
        memory.by_placement.iter().map(|(placement, runs)| (format!("tmpfs, {}", placement.name()), &runs[..]));
    columns(on_tmpfs.chain(disk.map(|runs| ("disk, unpinned".to_owned(), runs))).map(|(place, runs)| {
        [
            ("append, one outstanding", format!("{} B, {place}", args.size)),
            ("p50 µs", Spread::over(runs, |run| run.p50).text(1)),
            ("p99 µs", Spread::over(runs, |run| run.p99).text(0)),
            ("TCP echo p50 µs", Spread::over(runs, |run| run.echo).text(1)),
            ("TCP echo p99 µs", Spread::over(runs, |run| run.echo_p99).text(0)),
            ("2 × 3 fdatasync p50 µs", Spread::over(runs, |run| run.syncs).text(1)),
            ("p50 / limit", Spread::over(runs, Run::ratio).text(2)),
        ]
    }));
    columns([[
        ("pipelined", format!("{PIPELINED_BYTES} B on tmpfs, 4096 in flight")),
        ("thousand records/s", Spread::over(&memory.pipelined, |per_s| per_s / 1e3).text(0)),
        ("idle server, % of a core", format!("{:.2}", memory.idle)),
    ]]);
}
