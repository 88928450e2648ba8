//! A shard with millions of distinct tags, beside one that gets only the later appends.

use std::cell::Cell;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flexlog_client::{Log, Record, SeqNum, Tag};
use tokio::time::sleep;
use uuid::Uuid;

use super::report::Report;
use super::rig::{NODES, Rig};
use super::{InstancesArgs, MB};
use crate::Outcome;
use crate::measure::Latencies;
use crate::servers::io_counter;

const TAGS_PER_RECORD: u32 = 8;
/// One batch is in flight at a time, so a probe waits for little but a pause.
const TAGS_PER_BATCH: u32 = 1000;
/// A later batch is half a megabyte, and changes the same few tags.
const LATER_RECORDS: u32 = 50;
const LATER_RECORD_BYTES: usize = 10_000;
/// Makes enough SSD files for their first merge, which also rewrites the earlier records, to precede the measurement.
const WARM_UP_MEGABYTES: u64 = 400;
const PROBE_INTERVAL: Duration = Duration::from_millis(2);
/// About so many tags are used in conditions after the restart.
const SAMPLES: usize = 100;

/// A tag in the form of a UUID. The factor is odd, so all are distinct.
fn tag(index: u32) -> Outcome<Tag> {
    let bits = u128::from(index).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835);
    Ok(Tag::new(Uuid::from_u128(bits).to_string())?)
}

pub(super) async fn measure(args: &InstancesArgs, report: &mut Report) -> Outcome<()> {
    let baseline = {
        let rig = Rig::start(args, report).await?;
        let written = later_appends(&rig, args, report, "without tags").await?;
        report.add("without tags: seconds of a restart", restart(&rig).await?);
        cost_in_batches(&rig, report).await?;
        written
    };

    let rig = Rig::start(args, report).await?;
    let (log, memory, begin) = (rig.log().await?, rig.memory()?, Instant::now());
    let batches = args.tags.div_ceil(TAGS_PER_BATCH);
    let count = f64::from(batches) * f64::from(TAGS_PER_BATCH);
    let firsts = probing(&rig, report, "while tags are added", fill(&log, batches)).await?;
    report.add("tags added a second", count / begin.elapsed().as_secs_f64());
    report.add("MB at a server once they are added", rig.memory()?.max() / MB);

    let written = later_appends(&rig, args, report, "with tags").await?;
    report.judge("bytes written with tags against without", written / baseline, ..=1.1);

    report.add("with tags: seconds of a restart", restart(&rig).await?);
    report.judge("tags at each server after it", rig.fresh_metric("flexlog_shard_tags").await?.min(), count..);
    report.add("bytes for each at a server after it", rig.memory()?.minus(&memory).max() / count);
    // The later appends have changed tags of the first batch.
    for (batch, first) in (0..batches).zip(&firsts).skip(1).step_by(firsts.len().div_ceil(SAMPLES)) {
        log.tag(tag(batch * TAGS_PER_BATCH)?).append_after(Some(*first), "again").await?;
    }
    Ok(())
}

/// The nodes' processor time for a batched record of 100 bytes, with eight of 8,000 tags and with none.
async fn cost_in_batches(rig: &Rig, report: &mut Report) -> Outcome<()> {
    let (log, mut micros) = (rig.log().await?, [f64::MAX; 2]);
    for _ in 0..3 {
        for ((tags, batches), lowest) in [(0, 500), (TAGS_PER_RECORD, 100)].into_iter().zip(&mut micros) {
            let tags_of = |nth| (0..tags).map(move |kind| Tag::new(format!("t{kind}-{nth}")));
            let record = |nth| Ok(Record::with_tags(vec![b'x'; 100], tags_of(nth).collect::<Result<_, _>>()?)?);
            let batch: Vec<Record> = (0..1000).map(record).collect::<Outcome<_>>()?;
            let before = rig.cpu_s()?;
            for _ in 0..batches {
                log.append_batch(batch.clone()).await?;
            }
            *lowest = lowest.min((rig.cpu_s()? - before) * 1e3 / f64::from(batches));
        }
    }
    report.add("processor µs of a batched record", micros[0]);
    report.add("the same with 8 tags", micros[1]);
    Ok(())
}

/// Appends batches of new tags, and returns the first number of each.
async fn fill(log: &Log, batches: u32) -> Outcome<Vec<SeqNum>> {
    let mut firsts = Vec::new();
    for added in (0..batches).map(|batch| batch * TAGS_PER_BATCH) {
        let mut records = Vec::new();
        for first in (added..added + TAGS_PER_BATCH).step_by(TAGS_PER_RECORD as usize) {
            let tags: Vec<Tag> = (first..first + TAGS_PER_RECORD).map(tag).collect::<Outcome<_>>()?;
            records.push(Record::with_tags("x", tags)?);
        }
        firsts.push(log.append_batch(records).await.map_err(|error| format!("beyond {added} tags: {error}"))?.start);
    }
    Ok(firsts)
}

/// Appends the later records twice, and returns the bytes that a server wrote the second time.
async fn later_appends(rig: &Rig, args: &InstancesArgs, report: &mut Report, phase: &str) -> Outcome<f64> {
    let (log, payload) = (rig.log().await?, Bytes::from(vec![b'x'; LATER_RECORD_BYTES]));
    let record = |index| Ok(Record::with_tags(payload.clone(), vec![tag(index)?])?);
    let batch: Vec<Record> = (0..LATER_RECORDS).map(record).collect::<Outcome<_>>()?;
    let append = async |megabytes: u64| {
        for _ in 0..2 * megabytes {
            log.append_batch(batch.clone()).await?;
        }
        rig.each(|process| io_counter(process, "wchar"))
    };
    let twice = async {
        let megabytes = u64::from(args.later_megabytes);
        let before = append(megabytes.max(WARM_UP_MEGABYTES)).await?;
        Ok(append(megabytes).await?.minus(&before).max())
    };
    let written = probing(rig, report, phase, twice).await?;
    report.add(&format!("{phase}: MB written at a server"), written / MB);
    report.add(&format!("{phase}: MB of memory at a server"), rig.memory()?.max() / MB);
    Ok(written)
}

/// Runs `work` beside another client's lone appends, and reports their latency.
async fn probing<T>(rig: &Rig, report: &mut Report, phase: &str, work: impl Future<Output = Outcome<T>>) -> Outcome<T> {
    let log = rig.log().await?;
    log.append("opens the session").await?;
    let (is_done, mut latencies) = (Cell::new(false), Latencies::new());
    let probe = async {
        while !is_done.get() {
            crate::appends::alone(&log, b"probe", 0..1, &mut latencies).await?;
            sleep(PROBE_INTERVAL).await;
        }
        Outcome::Ok(())
    };
    let (probed, outcome) = tokio::join!(probe, async {
        let outcome = work.await;
        is_done.set(true);
        outcome
    });
    report.add(&format!("{phase}: p99 of a probe, ms"), latencies.quantile(0.99) / 1e3);
    report.add(&format!("{phase}: longest probe, ms"), latencies.quantile(1.0) / 1e3);
    probed.and(outcome)
}

/// Kills all nodes, and returns the seconds from their start until the cluster is whole and has taken an append.
async fn restart(rig: &Rig) -> Outcome<f64> {
    let nodes = rig.nodes()?;
    for node in 0..NODES {
        nodes.group.kill(node);
    }
    let begin = Instant::now();
    (0..NODES).try_for_each(|node| nodes.spawn(node))?;
    nodes.operator()?.wait_until_whole()?;
    rig.log().await?.append("restarted").await?;
    Ok(begin.elapsed().as_secs_f64())
}
