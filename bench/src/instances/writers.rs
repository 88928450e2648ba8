//! Connected writers: their memory at a server, and a lone append beside them.
//!
//! A client of FlexLog has several connections, so the writers live in worker processes, each with its own limit on open
//! files.

use std::io::Write as _;
use std::ops::Range;
use std::time::{Duration, Instant};

use flexlog_testkit::process::Process;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::client::{Target, Writer};
use super::report::Report;
use super::rig::Rig;
use super::{InstancesArgs, System};
use crate::Outcome;
use crate::measure::{Latencies, during, runtime};
use crate::servers::{self, descriptors};

/// They fit a limit of 4,096 open files.
const WRITERS_PER_WORKER: u32 = 500;
/// The writers that connect or append at once.
const CONCURRENCY: usize = 32;
/// The time slices of lone appends. Together they span the period of TCP's keepalive probes.
const SLICES: usize = 20;
const SLICE: Duration = Duration::from_millis(100);

/// A request to a worker, which answers with a `Result<(), String>`.
#[derive(Serialize, Deserialize)]
enum Request {
    Connect(Target, Range<u32>),
    /// Each writer appends one record.
    Append,
}

fn ask(worker: &mut Process, request: &Request) -> Outcome<()> {
    servers::send(worker, request)?;
    Ok(servers::receive::<Result<(), String>>(worker)??)
}

pub(super) async fn measure(args: &InstancesArgs, report: &mut Report) -> Outcome<()> {
    let rig = Rig::start(args, report).await?;
    // A cluster without writers shows how the machine's speed changes meanwhile.
    let control = Rig::start(args, report).await?;
    let [alone, control_before] = lone_appends([&rig, &control]).await?;
    report.add("lone append without them, µs", alone);

    let (memory, files, begin) = (rig.memory()?, rig.each(descriptors)?, Instant::now());
    let mut workers = Vec::new();
    for first in (0..args.writers).step_by(WRITERS_PER_WORKER as usize) {
        let mut worker = servers::worker(&["instances-worker"])?;
        let connect = Request::Connect(rig.target.clone(), first..args.writers.min(first + WRITERS_PER_WORKER));
        for request in [connect, Request::Append] {
            ask(&mut worker, &request).map_err(|error| format!("beyond {first} writers: {error}"))?;
        }
        workers.push(worker);
    }
    let count = f64::from(args.writers);
    report.add("writers", count);
    report.add("seconds to connect and append", begin.elapsed().as_secs_f64());

    let [beside, control_after] = lone_appends([&rig, &control]).await?;
    report.add("lone append beside them, µs", beside);
    report.add("ratio", beside / alone);
    report.add("the same ratio in a cluster without writers", control_after / control_before);

    // Every writer must still work.
    for worker in &mut workers {
        ask(worker, &Request::Append)?;
    }
    report.judge("kB for each at a server", rig.memory()?.minus(&memory).max() / count / 1e3, ..=32.0);
    report.add("descriptors for each at a server", rig.each(descriptors)?.minus(&files).max() / count);
    if report.system == System::Flexlog {
        report.add("sessions", rig.fresh_metric("flexlog_shard_sessions").await?.max());
        // An operator must still get through.
        rig.nodes()?.operator()?.wait_until_settled()?;
    }
    Ok(())
}

/// The median latency in each cluster, in microseconds, from alternating time slices.
async fn lone_appends(rigs: [&Rig; 2]) -> Outcome<[f64; 2]> {
    let mut writers = [rigs[0].target.connect(0).await?, rigs[1].target.connect(0).await?];
    let mut latencies = [Latencies::new(), Latencies::new()];
    for turn in (0..2).cycle().take(2 * SLICES) {
        for () in during(SLICE) {
            let begin = Instant::now();
            writers[turn].append(0).await?;
            latencies[turn].add(begin.elapsed());
        }
    }
    for writer in writers {
        writer.close().await;
    }
    Ok(latencies.map(|latencies| latencies.quantile(0.5)))
}

/// Runs a worker until its input ends. Between requests its clients are frozen, so they take no processor time from the
/// servers.
pub(crate) fn serve() -> Outcome<()> {
    let runtime = runtime()?;
    let mut writers = Vec::new();
    for line in std::io::stdin().lines() {
        let outcome = runtime.block_on(handle(serde_json::from_str(&line?)?, &mut writers));
        writeln!(std::io::stdout(), "{}", json!(outcome.map_err(|error| error.to_string())))?;
    }
    Ok(())
}

async fn handle(request: Request, writers: &mut Vec<Writer>) -> Outcome<()> {
    match request {
        Request::Connect(target, indexes) => {
            let attempts = stream::iter(indexes).map(|index| target.connect(index));
            *writers = attempts.buffer_unordered(CONCURRENCY).try_collect().await?;
        }
        Request::Append => {
            let appends = stream::iter(writers).map(|writer| writer.append(0));
            appends.buffer_unordered(CONCURRENCY).try_collect::<Vec<_>>().await?;
        }
    }
    Ok(())
}
