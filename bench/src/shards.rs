//! `shards`: what a second shard on a second core gives an `up` process, and whether a record then costs more.
//!
//! Each shard has a client thread of its own, which appends to a color on it. Where the machine has four cores, clients and shards
//! each have their own. With fewer, a client shares the core of its shard: a shard and its client then get one core either way.

use std::path::PathBuf;
use std::sync::Barrier;
use std::time::{Duration, Instant};

use clap::Args;
use flexlog_client::{Client, ColorSpec};
use flexlog_testkit::process::Process;
use rustix::thread::{CpuSet, Pid, sched_getaffinity, sched_setaffinity};
use serde_json::json;

use crate::measure::{Output, Spread, columns, during, folder_in, in_turns, runtime};
use crate::servers::{self, cpu_s};
use crate::{Outcome, appends};

/// Arguments of `bench shards`.
#[derive(Args)]
pub(crate) struct ShardsArgs {
    /// Bytes of a record.
    #[arg(long, default_value_t = 1024)]
    size: usize,
    /// Appends under way at each shard.
    #[arg(long, default_value_t = 256)]
    outstanding: usize,
    /// Counted runs, each with one shard and two in turn.
    #[arg(long, default_value_t = 9)]
    runs: usize,
    /// How long a turn lasts, in milliseconds.
    #[arg(long, default_value_t = 1000)]
    turn_ms: u64,
    /// Where the clusters' folders are made.
    #[arg(long, default_value = "/dev/shm")]
    tmpfs: PathBuf,
    #[command(flatten)]
    output: Output,
}

/// The owners of the colors on shard 1 and 2.
const OWNERS: [&str; 2] = ["root", "shard-2"];

/// One turn of one cluster.
struct Turn {
    per_s: f64,
    /// The server's processor time for a record.
    cpu_us: f64,
}

pub(crate) fn run(args: &ShardsArgs) -> Outcome<()> {
    let all = sched_getaffinity(None)?;
    let cores: Vec<usize> = (0..CpuSet::MAX_CPU).filter(|core| all.is_set(*core)).collect();
    let servers = cores.get(..2).ok_or("two shards need two cores, and this program may use one")?;
    let clients = cores.get(2..4).unwrap_or(servers);
    let mut clusters = Vec::new();
    for shards in [1, 2] {
        let folder = folder_in(&args.tmpfs)?;
        clusters.push((servers::up(folder.path(), shards)?, shards, folder));
    }
    let turns = in_turns(args.runs, &mut clusters, |(server, shards, _)| {
        pin_shards(server, servers)?;
        turn(args, server, &clients[..*shards])
    })?;
    let of = |turns: &[Turn]| (Spread::over(turns, |turn| turn.per_s), Spread::over(turns, |turn| turn.cpu_us));
    let against = |(one, two): (&Turn, &Turn)| Turn { per_s: two.per_s / one.per_s, cpu_us: two.cpu_us / one.cpu_us };
    let ratios: Vec<Turn> = turns[0].iter().zip(&turns[1]).map(against).collect();
    let rows = [("one", of(&turns[0]), 0), ("two", of(&turns[1]), 0), ("two / one", of(&ratios), 2)];

    let mut object =
        json!({ "size": args.size, "outstanding": args.outstanding, "clients_share_cores": clients == servers });
    for (name, (per_s, cpu_us), _) in rows {
        object[name] = json!({ "records_per_s": per_s, "server_cpu_us": cpu_us });
    }
    let head = if clients == servers { "shards, each on a core with its client" } else { "shards, each on a core" };
    args.output.tell(&object, || {
        columns(rows.map(|(name, (per_s, cpu_us), digits)| {
            [(head, name.to_owned()), ("records/s", per_s.text(digits)), ("server µs a record", cpu_us.text(2))]
        }));
    })
}

fn only(core: usize) -> CpuSet {
    let mut one = CpuSet::new();
    one.set(core);
    one
}

/// Puts the second shard's thread on the second of `cores`, and all other threads on the first.
fn pin_shards(server: &Process, cores: &[usize]) -> Outcome<()> {
    for task in std::fs::read_dir(format!("/proc/{}/task", server.id()))? {
        let task = task?;
        // A thread that did some work in the background may have ended by now.
        let Ok(name) = std::fs::read_to_string(task.path().join("comm")) else { continue };
        let core = cores[usize::from(name.trim_end() == OWNERS[1])];
        match sched_setaffinity(Pid::from_raw(task.file_name().to_string_lossy().parse()?), &only(core)) {
            Ok(()) | Err(rustix::io::Errno::SRCH) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Loads a shard from each of these cores.
fn turn(args: &ShardsArgs, server: &Process, cores: &[usize]) -> Outcome<Turn> {
    let (together, before) = (Barrier::new(cores.len()), cpu_s([server.pid()])?);
    let loads: Vec<_> = std::thread::scope(|scope| {
        let start = |(core, owner): (&usize, &'static str)| {
            let (core, together, address) = (*core, &together, server.address());
            scope.spawn(move || {
                together.wait();
                load(args, address, owner, core).map_err(|error| error.to_string())
            })
        };
        let threads: Vec<_> = cores.iter().zip(OWNERS).map(start).collect();
        threads.into_iter().map(|thread| thread.join().unwrap_or_else(|_| Err("a client panicked".into()))).collect()
    });
    let used = cpu_s([server.pid()])? - before;
    let (mut records, mut per_s) = (0.0, 0.0);
    for load in loads {
        let (count, time) = load?;
        records += count as f64;
        per_s += count as f64 / time.as_secs_f64();
    }
    Ok(Turn { per_s, cpu_us: used * 1e6 / records })
}

/// Appends for a turn. Gives how many records took how long.
fn load(args: &ShardsArgs, address: &str, owner: &str, core: usize) -> Outcome<(u64, Duration)> {
    sched_setaffinity(None, &only(core))?;
    runtime()?.block_on(async {
        let client = Client::connect(address).await?;
        client.ensure_color(ColorSpec::new(owner).owner(owner)).await?;
        let (log, payload, start) = (client.color(owner).await?, vec![b'x'; args.size], Instant::now());
        let times = during(Duration::from_millis(args.turn_ms));
        let (count, last) = appends::pipelined(&log, &payload, times, args.outstanding).await?;
        let time = start.elapsed();
        // So that every turn writes to segments that are in memory already, and none moves records to SSD files.
        log.trim(last.ok_or("the turn was too short for one append")?).await?;
        client.close().await;
        Ok((count, time))
    })
}
