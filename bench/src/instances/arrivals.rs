//! Clients that arrive at a fixed rate, append once and vanish: native ones, and idempotent Kafka producers.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use flexlog_client::{Event, SeqNum};
use flexlog_protocol::limits::MAX_SESSIONS;
use tokio::time::timeout;

use super::client::payload;
use super::report::Report;
use super::rig::{LOG, NODES, Rig};
use super::{InstancesArgs, MB, System, nats};
use crate::Outcome;
use crate::kafka::wire;
use crate::measure::{Latencies, runtime};
use crate::servers::{PATIENCE, descriptors, once_it_serves};

/// The most clients that are alive at once.
const THREADS: usize = 32;
/// How often memory is read during a run.
const SAMPLES: u32 = 10;
const NATS_SECONDS: u32 = 60;
/// The starts of producers that a shard must sustain. One is released after a day, so its slots must last that long.
const PRODUCERS_PER_DAY: f64 = 50.0 * 86_400.0;

struct Acknowledgement {
    client: u32,
    number: u64,
    latency: Duration,
}

struct Run {
    acknowledgements: Vec<Acknowledgement>,
    /// The bytes at the largest server after each tenth of the clients, without the index of the records.
    memory: Vec<f64>,
}

pub(super) async fn vanishing(args: &InstancesArgs, report: &mut Report) -> Outcome<()> {
    let rig = Rig::start(args, report).await?;
    let count = match report.system {
        System::Flexlog => args.clients,
        System::Nats => args.clients.min(args.client_rate.saturating_mul(NATS_SECONDS)),
    };
    let (target, files) = (&rig.target, rig.each(descriptors)?);
    let run = arrive(&rig, report, count, args.client_rate, |index| {
        let runtime = runtime()?;
        let mut writer = runtime.block_on(target.connect(index))?;
        let number = runtime.block_on(writer.append(index));
        // The client's tasks end without another word to the servers, as when a process exits.
        drop(runtime);
        number
    })?;
    if report.system == System::Nats {
        let info = nats::Connection::open(&target.addresses[0]).await?.stream_info().await?;
        report.add("records stored", info["state"]["messages"].as_f64().ok_or("NATS does not count its records")?);
        return Ok(());
    }
    // Memory may grow until the table of sessions is full.
    if count as usize >= 2 * MAX_SESSIONS {
        let (early, late) = run.memory.split_at(run.memory.len() / 2);
        let peak = |samples: &[f64]| samples.iter().copied().fold(0.0, f64::max);
        report.judge("memory of the second half against the first", peak(late) / peak(early), ..=1.2);
    }
    report.add("sessions left", rig.fresh_metric("flexlog_shard_sessions").await?.max());
    report.judge("descriptors left at a server", rig.each(descriptors)?.minus(&files).max(), ..=256.0);
    read_back(&rig, report, &run, |_, number| number.to_raw()).await
}

pub(super) async fn producers(args: &InstancesArgs, report: &mut Report) -> Outcome<()> {
    let rig = Rig::start(args, report).await?;
    let ports = &rig.kafka;
    for port in ports {
        once_it_serves("the Kafka port", async || wire::list_offset(port, LOG, wire::EARLIEST).await).await?;
    }
    let (tags, memory) = (rig.fresh_metric("flexlog_shard_tags").await?, rig.memory()?);
    let run = arrive(&rig, report, args.producers, args.producer_rate, |index| {
        let value = payload(index);
        let produce = wire::produce_once(&ports[index as usize % NODES], LOG, value.as_bytes());
        Ok(runtime()?.block_on(async { timeout(PATIENCE, produce).await })?? as u64)
    })?;
    let count = f64::from(args.producers);
    report.add("bytes for each at a server", rig.memory()?.minus(&memory).max() / count);
    let tags_each = rig.fresh_metric("flexlog_shard_tags").await?.minus(&tags).max() / count;
    report.add("tags for each", tags_each);
    let days = rig.metric("flexlog_shard_tags_limit")?.max() / (tags_each * PRODUCERS_PER_DAY);
    report.judge("days of 50 starts a second that the tag slots hold, calculated", days, 1.0..);
    read_back(&rig, report, &run, |offset, _| offset).await
}

/// Runs `client` with each index below `count`, at `rate` a second. It returns the number of its record.
fn arrive(
    rig: &Rig,
    report: &mut Report,
    count: u32,
    rate: u32,
    client: impl Fn(u32) -> Outcome<u64> + Sync,
) -> Outcome<Run> {
    let mut run = Run { acknowledgements: Vec::new(), memory: Vec::new() };
    let (cpu, begin) = (rig.cpu_s()?, Instant::now());
    let paced = |index| {
        thread::sleep((Duration::from_secs(1) * index / rate).saturating_sub(begin.elapsed()));
        let start = Instant::now();
        let number = client(index)?;
        Ok(Acknowledgement { client: index, number, latency: start.elapsed() })
    };
    let (step, mut seconds) = (count.div_ceil(SAMPLES), 0.0);
    for first in (0..count).step_by(step as usize) {
        let end = count.min(first + step);
        run.acknowledgements.extend(on_threads(first..end, paced)?);
        seconds = begin.elapsed().as_secs_f64();
        let mut memory = rig.memory()?;
        report.add(&format!("MB at a server after {end}"), memory.max() / MB);
        if report.system == System::Flexlog {
            memory = memory.minus(&rig.metric("flexlog_storage_index_bytes")?);
            report.add(&format!("MB without the index after {end}"), memory.max() / MB);
        }
        run.memory.push(memory.max());
    }
    report.add("seconds", seconds);
    report.add("clients a second", f64::from(count) / seconds);
    report.add("processor ms of all servers for each", (rig.cpu_s()? - cpu) * 1e3 / f64::from(count));
    let mut latencies = Latencies::new();
    for acknowledgement in &run.acknowledgements {
        latencies.add(acknowledgement.latency);
    }
    for (name, quantile) in [("median ms", 0.5), ("p99 ms", 0.99), ("longest ms", 1.0)] {
        report.add(name, latencies.quantile(quantile) / 1e3);
    }
    Ok(run)
}

/// Runs `client` with each index, until one fails.
fn on_threads<T: Send>(indexes: Range<u32>, client: impl Fn(u32) -> Outcome<T> + Sync) -> Outcome<Vec<T>> {
    let (next, failure) = (AtomicU32::new(indexes.start), OnceLock::new());
    let work = || {
        let mut results = Vec::new();
        loop {
            let index = next.fetch_add(1, Ordering::Relaxed);
            if index >= indexes.end || failure.get().is_some() {
                return results;
            }
            match client(index) {
                Ok(result) => results.push(result),
                Err(error) => _ = failure.set(format!("client {index}: {error}")),
            }
        }
    };
    let mut results = Vec::new();
    thread::scope(|scope| {
        for thread in [(); THREADS].map(|()| scope.spawn(work)) {
            results.extend(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        }
    });
    failure.into_inner().map_or(Ok(results), |error| Err(error.into()))
}

/// Checks that the color holds exactly the acknowledged records. `key` chooses what the clients were told: a record's
/// offset or its number.
async fn read_back(rig: &Rig, report: &mut Report, run: &Run, key: fn(u64, SeqNum) -> u64) -> Outcome<()> {
    let clients = BTreeMap::from_iter(run.acknowledgements.iter().map(|it| (it.number, it.client)));
    let mut feed = rig.log().await?.feed(SeqNum::MIN).await?;
    let mut count = 0;
    while let Event::Record { number, record } = feed.next().await? {
        let client = clients.get(&key(count, number)).ok_or_else(|| format!("no client was told of {number}"))?;
        if record.payload()[..] != *payload(*client).as_bytes() {
            return Err(format!("{number} was acknowledged to client {client}, but holds other bytes").into());
        }
        count += 1;
    }
    if count != run.acknowledgements.len() as u64 {
        return Err(format!("{count} of {} acknowledged records are stored", run.acknowledgements.len()).into());
    }
    report.add("records read back", count as f64);
    Ok(())
}
