//! `consensus`: appends into three `flexlog serve` nodes, beside NATS JetStream with three replicas and etcd with three
//! members.
//!
//! All servers are on loopback and unpinned. One thread drives them all, each by its own client library ([`systems`]).
//! An append counts when it is acknowledged: by FlexLog once all three replicas have persisted it, by the peers once
//! two have it. etcd syncs its log before that, and NATS only with `sync_interval: always`. A turn during which
//! FlexLog's view changed is discarded and repeated.
//!
//! | part | module | where |
//! |---|---|---|
//! | `closed`, `loads`, `rates` | [`appends`] | in memory, then on a disk |
//! | `subscriber` | [`latency`] | in memory, then on a disk |
//! | `round-trip` | [`latency`] | in memory, behind proxies |
//! | `pauses` | [`pauses`] | in memory, a new cluster for each figure |
//!
//! The servers of one medium run throughout its parts, and the systems take turns. Between turns a system forgets its
//! records, which is not timed.

mod appends;
mod each_node;
pub(crate) mod http;
mod impairment;
mod latency;
mod lineup;
mod load;
mod moves;
mod network;
mod overload;
mod pauses;
mod slow_node;
mod steady;
mod sustained;
mod systems;

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use clap::{Args, ValueEnum};
use serde::Serialize;
use serde_json::json;
use tokio::runtime::Runtime;

use self::impairment::Impairment;
use self::latency::RoundTrip;
use self::lineup::{Kind, Lineup, Skipped};
use self::load::{Load, OUTSTANDING, Turn};
use self::network::Network;
use self::pauses::Fault;
use self::systems::System;
use crate::measure::{Output, Spread, columns, runtime};
use crate::{Outcome, plot};

const DEFAULT_TMPFS: &str = "/dev/shm";
const DEFAULT_DISK: &str = "target";

/// Arguments of `bench consensus`.
#[derive(Args)]
pub(crate) struct ConsensusArgs {
    /// Bytes of a record.
    #[arg(long, default_value_t = 1024)]
    size: usize,
    /// Counted runs, in which the systems take turns.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..))]
    runs: u16,
    /// Milliseconds of one turn. Processor time is counted in steps of 10 ms, so short turns make it coarse.
    #[arg(long, default_value_t = 400, value_parser = clap::value_parser!(u64).range(1..))]
    slice_ms: u64,
    /// The rates that each system is offered, in percent of what it took with 256 outstanding.
    #[arg(long, value_delimiter = ',', default_value = "10,40,80")]
    #[arg(value_parser = clap::value_parser!(u8).range(1..=100))]
    loads: Vec<u8>,
    /// Rates in appends a second, offered to each system that took at least as many with 256 outstanding.
    #[arg(long, value_name = "N", value_delimiter = ',', default_value = "8000")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    rates: Vec<u32>,
    /// The parts to measure, separated by commas [default: all].
    #[arg(long, value_name = "PART", value_enum, value_delimiter = ',')]
    only: Vec<Part>,
    /// The systems to measure, separated by commas [default: all].
    #[arg(long, value_name = "SYSTEM", value_enum, value_delimiter = ',')]
    systems: Vec<Kind>,
    /// What happens to a node in the part `pauses`, separated by commas [default: both].
    #[arg(long, value_name = "FAULT", value_enum, value_delimiter = ',')]
    faults: Vec<Fault>,
    /// Only load FlexLog for so many seconds, on the disk if there is one, and count its changes of view and leader.
    #[arg(long, value_name = "SECONDS", conflicts_with_all = ["only", "systems", "plot"])]
    steady: Option<u64>,
    /// Only compare FlexLog with NATS on the disk at the rate of --rates while records move, in turns of so many seconds.
    #[arg(long, value_name = "SECONDS", conflicts_with_all = ["only", "systems", "plot", "steady"])]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    moves: Option<u64>,
    /// Only compare a subscriber at each of FlexLog's nodes with one of NATS, in memory unless --no-tmpfs is given.
    #[arg(long, conflicts_with_all = ["only", "systems", "plot", "steady", "moves"])]
    each_node: bool,
    /// Only make one node of each system slow for so many seconds, on the disk if there is one. --plot draws the first
    /// of --impairments.
    #[arg(long, value_name = "SECONDS", conflicts_with_all = ["only", "steady", "moves", "each_node"])]
    #[arg(value_parser = clap::value_parser!(u64).range(2..))]
    slow_node: Option<u64>,
    /// What is wrong with that node, separated by commas [default: all].
    #[arg(long, value_name = "IMPAIRMENT", value_enum, value_delimiter = ',', requires = "slow_node")]
    impairments: Vec<Impairment>,
    /// Only offer FlexLog far more than disks of this bandwidth can write, beside a light writer.
    #[arg(long, value_name = "MB_PER_SECOND")]
    #[arg(conflicts_with_all = ["only", "systems", "plot", "steady", "moves", "each_node", "slow_node"])]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    overload: Option<u32>,
    /// Only append batches on the disk, in turns of so many megabytes, and keep all records: to one log, with tags, and
    /// to many logs. etcd holds five turns of up to 300.
    #[arg(long, value_name = "MEGABYTES")]
    #[arg(conflicts_with_all = ["only", "plot", "steady", "moves", "each_node", "slow_node", "overload"])]
    sustained: Option<NonZeroUsize>,
    /// Two runs of short turns, two loads, and few failures: to see that everything works.
    #[arg(long)]
    quick: bool,
    /// Where all servers keep their files. Without --disk, only this folder is measured [default: /dev/shm].
    #[arg(long, value_name = "DIR")]
    tmpfs: Option<String>,
    /// Where the folders on a disk are made [default: target].
    #[arg(long, value_name = "DIR")]
    disk: Option<String>,
    /// Leave out the part on disk.
    #[arg(long)]
    no_disk: bool,
    /// Measure only on the disk, which leaves out `round-trip` and `pauses`.
    #[arg(long, conflicts_with_all = ["tmpfs", "no_disk", "plot"])]
    no_tmpfs: bool,
    /// Draw the latency against the offered load, in the --tmpfs folder, into this SVG file.
    #[arg(long, value_name = "FILE")]
    plot: Option<PathBuf>,
    #[command(flatten)]
    output: Output,
}

/// A measurement that can be chosen.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Part {
    /// Closed loops with one and with 256 appends outstanding.
    Closed,
    /// The closed loops, then the rates of --loads.
    Loads,
    /// The closed loops, then the rates of --rates.
    Rates,
    /// The time from the start of an append until a subscriber has the record.
    Subscriber,
    /// Lone appends with 1 ms of round trip between every two parties.
    RoundTrip,
    /// The longest wait when a node is killed or frozen.
    Pauses,
}

/// The values of a list option, or all values if it was not given.
fn or_all<T: ValueEnum>(chosen: &[T]) -> &[T] {
    if chosen.is_empty() { T::value_variants() } else { chosen }
}

impl ConsensusArgs {
    fn has(&self, part: Part) -> bool {
        or_all(&self.only).contains(&part)
    }

    fn tmpfs(&self) -> Option<&str> {
        (!self.no_tmpfs).then(|| self.tmpfs.as_deref().unwrap_or(DEFAULT_TMPFS))
    }

    fn disk(&self) -> Option<&str> {
        let default = self.tmpfs.is_none().then_some(DEFAULT_DISK);
        if self.no_disk { None } else { self.disk.as_deref().or(default) }
    }
}

/// The settings that all parts share, and the runtime of the clients. Each set of servers has its own, so that no task
/// of an earlier client keeps reconnecting.
struct Plan {
    runtime: Runtime,
    payload: Bytes,
    runs: usize,
    /// The length of one turn.
    slice: Duration,
    /// Each is empty if its part is left out.
    loads: Vec<u8>,
    rates: Vec<u32>,
    is_quick: bool,
}

impl Plan {
    fn new(args: &ConsensusArgs) -> Outcome<Self> {
        let (runs, millis, loads) = match args.quick {
            true => (args.runs.min(2), args.slice_ms.min(100), &[20, 60][..]),
            false => (args.runs, args.slice_ms, &args.loads[..]),
        };
        Ok(Self {
            runtime: runtime()?,
            payload: Bytes::from(vec![b'x'; args.size]),
            runs: runs.into(),
            slice: Duration::from_millis(millis),
            loads: if args.has(Part::Loads) { loads.to_vec() } else { Vec::new() },
            rates: if args.has(Part::Rates) { args.rates.clone() } else { Vec::new() },
            is_quick: args.quick,
        })
    }

    fn turn(&self, system: &dyn System, load: Load) -> Outcome<Turn> {
        self.runtime.block_on(load::turn(system, &self.payload, load, self.slice))
    }
}

/// A figure of the system at index `nth`, divided by that of FlexLog by TCP in the same run. `None` without the latter.
fn times_flexlog<T>(systems: &[&dyn System], runs: &[Vec<T>], nth: usize, figure: fn(&T) -> f64) -> Option<Spread> {
    let ours = systems.iter().position(|system| system.name() == Kind::Flexlog.name())?;
    Some(Spread::of(runs[nth].iter().zip(&runs[ours]).map(|(own, ours)| figure(own) / figure(ours))))
}

/// What was measured in one folder.
#[derive(Default, Serialize)]
struct Medium<'a> {
    folder: Option<&'a str>,
    systems: Vec<appends::Row>,
    subscribers: Vec<latency::Row>,
    skipped: Vec<&'a Skipped>,
}

impl<'a> Medium<'a> {
    /// Starts the systems, measures them, and stops them.
    fn measure(args: &ConsensusArgs, lineup: &'a Lineup, kinds: &[Kind], folder: &'a str) -> Outcome<Self> {
        let mut medium = Self { folder: Some(folder), skipped: lineup.skipped(kinds), ..Self::default() };
        let has_appends = [Part::Closed, Part::Loads, Part::Rates].into_iter().any(|part| args.has(part));
        if !has_appends && !args.has(Part::Subscriber) {
            return Ok(medium);
        }
        let plan = Plan::new(args)?;
        let started = plan.runtime.block_on(lineup.start(kinds, folder, &Network::Direct))?;
        let systems: Vec<&dyn System> = started.iter().map(Box::as_ref).collect();
        if has_appends {
            medium.systems = appends::measure(&plan, &systems)?;
        }
        // Last, so that no other part has a subscriber to serve.
        if args.has(Part::Subscriber) {
            medium.subscribers = latency::to_subscriber(&plan, &systems)?;
        }
        Ok(medium)
    }

    fn tables(&self, size: usize) {
        let Some(folder) = self.folder else { return };
        appends::tables(&format!("{size} B, three replicas in {folder}"), &self.systems);
        latency::table(&format!("from an append to a subscriber, in {folder}"), &self.subscribers);
        columns(self.skipped.iter().map(|peer| {
            [
                ("SKIPPED", peer.name.to_owned()),
                ("because", peer.reason.clone()),
                ("to have it", peer.install.to_owned()),
            ]
        }));
    }
}

pub(crate) fn run(args: &ConsensusArgs) -> Outcome<()> {
    if args.plot.is_some() && !args.has(Part::Loads) {
        return Err("--plot draws the part `loads`: add it to --only".into());
    }
    let mut chosen = or_all(&args.systems).to_vec();
    match args.disk() {
        Some(folder) => std::fs::create_dir_all(folder).map_err(|error| format!("cannot create {folder}: {error}"))?,
        None if args.systems.contains(&Kind::NatsSync) => {
            return Err("nats-sync is measured only on the disk: give --disk DIR, without --no-disk".into());
        }
        None => chosen.retain(|kind| *kind != Kind::NatsSync),
    }
    if let Some(seconds) = args.steady {
        return steady::run(args, seconds);
    }
    if let Some(seconds) = args.moves {
        return moves::run(args, seconds);
    }
    if let Some(seconds) = args.slow_node {
        return slow_node::run(args, seconds);
    }
    if let Some(disk_mb_s) = args.overload {
        return overload::run(args, disk_mb_s);
    }
    if let Some(megabytes) = args.sustained {
        return sustained::run(args, megabytes.get());
    }
    if args.each_node {
        return each_node::run(args);
    }
    let lineup = Lineup::find(&chosen);
    let memory = match args.tmpfs() {
        Some(folder) => Medium::measure(args, &lineup, &Kind::IN_MEMORY, folder)?,
        None => Medium::default(),
    };
    let disk = args.disk().map(|folder| Medium::measure(args, &lineup, Kind::value_variants(), folder)).transpose()?;
    let folder_for = |part: Part| args.tmpfs().filter(|_| args.has(part));
    let round_trip = match folder_for(Part::RoundTrip) {
        Some(folder) => Some(RoundTrip::measure(&Plan::new(args)?, &lineup, folder)?),
        None => None,
    };
    let plan = Plan::new(args)?;
    let pauses = match folder_for(Part::Pauses) {
        Some(folder) => pauses::measure(&plan, &lineup, or_all(&args.faults), folder)?,
        None => Vec::new(),
    };

    let lines: Vec<_> = memory.systems.iter().map(|row| (row.name, row.curve())).collect();
    let title = format!("Appends of {} B into three replicas", args.size);
    plot::write(args.plot.as_deref(), &title, ["offered, thousand/s", "p50 µs"], &lines)?;
    let object = json!({
        "size": args.size,
        "runs": plan.runs,
        "slice_ms": plan.slice.as_millis(),
        "outstanding": OUTSTANDING,
        "folder": memory.folder,
        "systems": memory.systems,
        "subscribers": memory.subscribers,
        "skipped": memory.skipped,
        "disk": disk,
        "round_trip": round_trip,
        "pauses": pauses,
    });
    args.output.tell(&object, || {
        memory.tables(args.size);
        disk.iter().for_each(|disk| disk.tables(args.size));
        round_trip.iter().for_each(RoundTrip::table);
        pauses::table(&pauses);
    })
}
