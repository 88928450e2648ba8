//! `consensus`: appends into three replicas as processes, beside NATS JetStream with three replicas and etcd with three
//! members.
//!
//! All servers are on loopback, unpinned, with their files in the same folder, and run throughout; the systems take
//! turns. One loop ([`load`]) drives them all from one thread, each by its own client library ([`systems`]). An append
//! counts when it is acknowledged: by FlexLog once all three replicas have persisted it, by the peers once two have it.
//! etcd syncs its log before that, NATS does not. Between turns a system forgets its records, which is not timed.
//!
//! First come closed loops, with one and with many appends outstanding. Then each system is offered fixed rates, parts of
//! the most that it took.

pub(crate) mod http;
mod load;
mod systems;

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use serde::Serialize;
use serde_json::json;

use self::load::{Load, OUTSTANDING, Turn};
use self::systems::{Etcd, FlexLog, Nats, System};
use crate::cluster::Transport;
use crate::measure::{Output, Spread, columns, in_turns, runtime};
use crate::{Outcome, plot};

/// Arguments of `bench consensus`.
#[derive(Args)]
pub(crate) struct ConsensusArgs {
    /// Bytes of a record.
    #[arg(long, default_value_t = 1024)]
    size: usize,
    /// Counted runs, in which the systems take turns.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..))]
    runs: u16,
    /// Milliseconds of one turn. Processor time is counted in steps of 10 ms, so short turns make it coarse.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..))]
    slice_ms: u64,
    /// The rates that each system is offered, in percent of what it took with 256 outstanding.
    #[arg(long, value_delimiter = ',', default_value = "5,10,20,40,60,80")]
    #[arg(value_parser = clap::value_parser!(u8).range(1..=100))]
    loads: Vec<u8>,
    /// Two runs of short turns, and two rates: to see that everything works.
    #[arg(long)]
    quick: bool,
    /// Where all servers keep their files.
    #[arg(long, default_value = "/dev/shm")]
    tmpfs: String,
    /// Draw the latency against the offered load into this SVG file.
    #[arg(long, value_name = "FILE")]
    plot: Option<PathBuf>,
    #[command(flatten)]
    output: Output,
}

/// What was measured of a system.
#[derive(Serialize)]
struct Row {
    name: &'static str,
    /// With one append outstanding.
    p50_us: Spread,
    p99_us: Spread,
    server_cpu_us_an_append: Spread,
    /// With many.
    appends_per_s: Spread,
    flexlog_tcp_is_times_better: Ratios,
    sweep: Vec<Point>,
}

/// Of the turns of the same run.
#[derive(Serialize)]
struct Ratios {
    p50: Spread,
    p99: Spread,
    server_cpu: Spread,
    appends_per_s: Spread,
}

/// What came of one offered rate.
#[derive(Serialize)]
struct Point {
    percent: u8,
    offered_per_s: f64,
    appends_per_s: Spread,
    p50_us: Spread,
    p99_us: Spread,
}

/// A peer that is not installed.
#[derive(Serialize)]
struct Skipped {
    name: &'static str,
    install: String,
}

impl Row {
    /// Of its runs and those of FlexLog by TCP, each a turn with one append outstanding and a turn with many.
    fn new(name: &'static str, runs: &[[Turn; 2]], ours: &[[Turn; 2]]) -> Self {
        let ratio = |of: fn(&[Turn; 2]) -> f64| Spread::of(runs.iter().zip(ours).map(|(own, ours)| of(own) / of(ours)));
        Self {
            name,
            p50_us: Spread::over(runs, |[alone, _]| alone.p50),
            p99_us: Spread::over(runs, |[alone, _]| alone.p99),
            server_cpu_us_an_append: Spread::over(runs, |[alone, _]| alone.cpu),
            appends_per_s: Spread::over(runs, |[_, many]| many.per_s),
            flexlog_tcp_is_times_better: Ratios {
                p50: ratio(|[alone, _]| alone.p50),
                p99: ratio(|[alone, _]| alone.p99),
                server_cpu: ratio(|[alone, _]| alone.cpu),
                appends_per_s: ratio(|[_, many]| 1.0 / many.per_s),
            },
            sweep: Vec::new(),
        }
    }

    fn offered_per_s(&self, percent: u8) -> f64 {
        self.appends_per_s.median * f64::from(percent) / 100.0
    }
}

pub(crate) fn run(args: &ConsensusArgs) -> Outcome<()> {
    let (runs, millis, loads) = match args.quick {
        true => (usize::from(args.runs.min(2)), args.slice_ms.min(100), &[20, 60][..]),
        false => (usize::from(args.runs), args.slice_ms, &args.loads[..]),
    };
    let runtime = runtime()?;
    let (systems, skipped) = runtime.block_on(start(&args.tmpfs))?;
    let payload = Bytes::from(vec![b'x'; args.size]);
    let turn = |system: &dyn System, load: Load| {
        let turn = runtime.block_on(load::turn(system, &payload, load, Duration::from_millis(millis)));
        Outcome::Ok(turn.map_err(|error| format!("{}: {error}", system.name()))?)
    };
    let mut systems: Vec<&dyn System> = systems.iter().map(Box::as_ref).collect();
    let closed = in_turns(runs, &mut systems, |system| {
        Ok([turn(*system, Load::Outstanding(1))?, turn(*system, Load::Outstanding(OUTSTANDING))?])
    })?;
    let mut rows: Vec<Row> =
        systems.iter().zip(&closed).map(|(system, runs)| Row::new(system.name(), runs, &closed[0])).collect();
    for &percent in loads {
        let mut offers: Vec<_> = systems.iter().zip(rows.iter().map(|row| row.offered_per_s(percent))).collect();
        let open = in_turns(runs, &mut offers, |(system, rate)| turn(**system, Load::PerSecond(*rate)))?;
        for (row, turns) in rows.iter_mut().zip(open) {
            row.sweep.push(Point {
                percent,
                offered_per_s: row.offered_per_s(percent),
                appends_per_s: Spread::over(&turns, |turn| turn.per_s),
                p50_us: Spread::over(&turns, |turn| turn.p50),
                p99_us: Spread::over(&turns, |turn| turn.p99),
            });
        }
    }
    let points = |row: &Row| row.sweep.iter().map(|point| (point.offered_per_s / 1e3, point.p50_us)).collect();
    let lines: Vec<_> = rows.iter().map(|row| (row.name, points(row))).collect();
    let title = format!("Appends of {} B into three replicas", args.size);
    plot::write(args.plot.as_deref(), &title, ["offered, thousand/s", "p50 µs"], &lines)?;
    let object = json!({
        "size": args.size,
        "runs": runs,
        "slice_ms": millis,
        "outstanding": OUTSTANDING,
        "systems": rows,
        "skipped": skipped,
    });
    args.output.tell(&object, || tables(args.size, &rows, &skipped))
}

/// All systems that are installed, FlexLog by TCP first, with their files in `parent`.
#[expect(clippy::print_stderr, reason = "a missing peer is said at once, and with --json too")]
async fn start(parent: &str) -> Outcome<(Vec<Box<dyn System>>, Vec<Skipped>)> {
    let mut skipped = Vec::new();
    let mut installed = |name: &'static str, program: &str, package: &str| {
        // Debian puts nats-server where only root's PATH looks.
        let path = std::env::var_os("PATH").unwrap_or_default();
        let folders = std::env::split_paths(&path).chain([PathBuf::from("/usr/sbin")]);
        let found = folders.map(|folder| folder.join(program)).find(|file| file.is_file());
        if found.is_none() {
            let install = format!("apt-get install {package}");
            eprintln!("SKIPPED: {name}, as there is no {program}: {install}");
            skipped.push(Skipped { name, install });
        }
        found
    };
    let (nats, etcd) =
        (installed(Nats::NAME, "nats-server", "nats-server"), installed(Etcd::NAME, "etcd", "etcd-server"));
    let mut systems: Vec<Box<dyn System>> = Vec::new();
    for transport in [Transport::Tcp, Transport::Tls, Transport::Quic] {
        systems.push(Box::new(FlexLog::start(parent, transport).await?));
    }
    if let Some(program) = nats {
        systems.push(Box::new(Nats::start(&program, parent).await?));
    }
    if etcd.is_some() {
        systems.push(Box::new(Etcd::start(parent).await?));
    }
    Ok((systems, skipped))
}

fn tables(size: usize, rows: &[Row], skipped: &[Skipped]) {
    let (head, many) = (format!("{size} B, three replicas"), format!("{OUTSTANDING} outstanding, appends/s"));
    columns(rows.iter().map(|row| {
        [
            (head.as_str(), row.name.to_owned()),
            ("one outstanding, p50 µs", row.p50_us.text(0)),
            ("p99 µs", row.p99_us.text(0)),
            ("server CPU µs an append", row.server_cpu_us_an_append.text(0)),
            (many.as_str(), row.appends_per_s.text(0)),
        ]
    }));
    columns(rows.iter().skip(1).map(|Row { name, flexlog_tcp_is_times_better: times, .. }| {
        [
            ("FlexLog by TCP is times better than", (*name).to_owned()),
            ("p50", times.p50.text(2)),
            ("p99", times.p99.text(2)),
            ("server CPU", times.server_cpu.text(2)),
            ("appends/s", times.appends_per_s.text(2)),
        ]
    }));
    columns(rows.iter().flat_map(|row| row.sweep.iter().map(|point| (row.name, point))).map(|(name, point)| {
        [
            ("at a fixed rate", name.to_owned()),
            ("% of its most", point.percent.to_string()),
            ("offered/s", format!("{:.0}", point.offered_per_s)),
            ("appends/s", point.appends_per_s.text(0)),
            ("p50 µs", point.p50_us.text(0)),
            ("p99 µs", point.p99_us.text(0)),
        ]
    }));
    columns(skipped.iter().map(|peer| [("SKIPPED", peer.name.to_owned()), ("to have it", peer.install.clone())]));
}
