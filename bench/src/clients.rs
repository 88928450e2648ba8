//! `clients`: appends by the C library and the Go package, beside the Rust client.
//!
//! The programs in `bench/clients` are workers. Each reads a [`Work`] from a line, and prints its [`Figures`].

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use clap::Args;
use flexlog_client::{Client, Log};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::measure::{Latencies, Output, Spread, columns, folder_in, in_turns, runtime};
use crate::servers::{self, Placement};
use crate::{Outcome, appends};

const SOURCES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/clients");
const COLOR: &str = "clients";
/// The targets, as multiples of the Rust client's figures.
const MAX_LATENCY_RATIO: f64 = 1.2;
const MIN_RATE_RATIO: f64 = 0.7;

/// Arguments of `bench clients`.
#[derive(Args)]
pub(crate) struct ClientsArgs {
    /// The prefix at which `client/c/install` has installed the library.
    #[arg(long, value_name = "DIR")]
    prefix: PathBuf,
    #[command(flatten)]
    work: Work,
    /// Counted runs, each with all clients in turn.
    #[arg(long, default_value_t = 15)]
    runs: usize,
    /// Do not pin the clients to one core and the server to another.
    #[arg(long)]
    unpinned: bool,
    /// Where the cluster's folder is made.
    #[arg(long, default_value = "/dev/shm")]
    tmpfs: String,
    #[command(flatten)]
    output: Output,
}

/// One turn of a client.
#[derive(Args, Serialize)]
struct Work {
    /// Bytes of a record.
    #[arg(long, default_value_t = 1024)]
    size: usize,
    /// Appends one at a time in a turn.
    #[arg(long, default_value_t = 2000, value_parser = clap::value_parser!(u32).range(1..))]
    lone: u32,
    /// Pipelined appends in a turn.
    #[arg(long, default_value_t = 30_000, value_parser = clap::value_parser!(u32).range(1..))]
    pipelined: u32,
    /// Pipelined appends in flight.
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..=4096))]
    outstanding: u32,
}

#[derive(Deserialize)]
struct Figures {
    /// The median latency of a lone append.
    p50_us: f64,
    /// The rate of pipelined appends.
    per_s: f64,
}

/// The figures of one client over all runs. Ratios to the Rust client are computed within each run.
#[derive(Serialize)]
struct Summary {
    name: &'static str,
    p50_us: Spread,
    latency_ratio: Spread,
    per_s: Spread,
    rate_ratio: Spread,
}

impl Summary {
    fn new(name: &'static str, turns: &[Figures], rust: &[Figures]) -> Self {
        let ratio = |figure: fn(&Figures) -> f64| {
            Spread::of(turns.iter().zip(rust).map(|(own, rust)| figure(own) / figure(rust)))
        };
        Self {
            name,
            p50_us: Spread::over(turns, |turn| turn.p50_us),
            latency_ratio: ratio(|turn| turn.p50_us),
            per_s: Spread::over(turns, |turn| turn.per_s),
            rate_ratio: ratio(|turn| turn.per_s),
        }
    }
}

pub(crate) fn run(args: &ClientsArgs) -> Outcome<()> {
    let libraries = std::path::absolute(args.prefix.join("lib"))?;
    // A tmpfs may forbid running programs.
    let programs = folder_in(std::env::temp_dir())?;
    let c = compile("c", "cc -O2 main.c $(pkg-config --cflags --libs flexlog)", &libraries, programs.path())?;
    // Without -a, Go's cache would keep the library of an earlier prefix.
    let go = compile("go", "CGO_ENABLED=1 CC=cc go build -a -buildvcs=false", &libraries, programs.path())?;

    let folder = folder_in(&args.tmpfs)?;
    let server = servers::up(folder.path(), 1)?;
    let placement = if args.unpinned { Placement::Anywhere } else { Placement::TwoCores };
    placement.apply([&server])?;
    let runtime = runtime()?;
    let log = runtime.block_on(runtime.block_on(Client::connect(server.address()))?.color(COLOR))?;
    let start = |program: &Path| {
        let mut command = Command::new(program);
        command.args([server.address(), COLOR]).env("LD_LIBRARY_PATH", &libraries).stdin(Stdio::piped());
        servers::when_ready(servers::spawn(&mut command)?)
    };
    // The Rust client needs no worker.
    let mut workers = [None, Some(start(&c)?), Some(start(&go)?)];
    let Work { size, lone, pipelined, outstanding } = args.work;
    let turns = in_turns(args.runs, &mut workers, |worker| {
        let figures = match worker {
            None => runtime.block_on(measure_rust(&log, &args.work))?,
            Some(worker) => {
                servers::send(worker, &(size, lone, pipelined, outstanding)).and_then(|()| servers::receive(worker))?
            }
        };
        runtime.block_on(trim_all(&log))?;
        Ok(figures)
    })?;

    let names = ["Rust", "C", "Go"].into_iter();
    let clients: Vec<_> = names.zip(&turns).map(|(name, own)| Summary::new(name, own, &turns[0])).collect();
    let targets = json!({ "max_latency_ratio": MAX_LATENCY_RATIO, "min_rate_ratio": MIN_RATE_RATIO });
    let object = json!({ "work": args.work, "placement": placement.name(), "targets": targets, "clients": clients });
    let latency_head = format!("times Rust's (at most {MAX_LATENCY_RATIO})");
    let rate_head = format!("times Rust's (at least {MIN_RATE_RATIO})");
    args.output.tell(&object, || {
        columns(clients.iter().map(|client| {
            [
                ("client", client.name.to_owned()),
                ("lone append, µs", client.p50_us.text(1)),
                (&*latency_head, client.latency_ratio.text(2)),
                ("pipelined, a second", client.per_s.text(0)),
                (&*rate_head, client.rate_ratio.text(2)),
            ]
        }));
    })
}

/// Runs the shell command `compiler` in the folder of a language. Returns the path of its program, which is in `into`.
fn compile(language: &str, compiler: &str, libraries: &Path, into: &Path) -> Outcome<PathBuf> {
    if !libraries.join("pkgconfig/flexlog.pc").is_file() {
        return Err(format!("there is no libflexlog in {}: run client/c/install --prefix", libraries.display()).into());
    }
    let program = into.join(language);
    let mut shell = Command::new("sh");
    shell.args(["-c", &format!(r#"{compiler} -o "$0""#)]).arg(&program).current_dir(Path::new(SOURCES).join(language));
    if !shell.env("PKG_CONFIG_PATH", libraries.join("pkgconfig")).status()?.success() {
        return Err(format!("cannot compile bench/clients/{language}: install cc, pkg-config and go").into());
    }
    Ok(program)
}

async fn measure_rust(log: &Log, work: &Work) -> Outcome<Figures> {
    let payload = vec![b'x'; work.size];
    let mut latencies = Latencies::new();
    appends::alone(log, &payload, 0..work.lone, &mut latencies).await?;
    let start = Instant::now();
    appends::pipelined(log, &payload, 0..work.pipelined, work.outstanding as usize).await?;
    Ok(Figures { p50_us: latencies.quantile(0.5), per_s: f64::from(work.pipelined) / start.elapsed().as_secs_f64() })
}

/// Every turn starts with an empty store.
pub(crate) async fn trim_all(log: &Log) -> Outcome<()> {
    log.trim(log.tail().await?.below().ok_or("the client has appended nothing")?).await?;
    Ok(())
}
