//! Reads from nodes that have just started. Each asks for another part of the log, so that it finds no cache warm.

use std::time::{Instant, SystemTime};

use flexlog_client::{Log, NextOutcome};

use super::MB;
use super::costs::{Cost, Stage};
use super::disk::SAMPLE_BYTES;
use super::rig::{Rig, until};
use super::workload::{self, LARGE, Ledger, Workload};
use crate::Outcome;
use crate::kafka::wire::{EARLIEST, list_offset};
use crate::servers::descriptors;

pub(super) async fn measure(rig: &Rig, workload: &Workload<'_>, stage: &mut Stage) -> Outcome<()> {
    let (large, small) = (&workload.large, &workload.small[0]);
    // The first two lookups go to different nodes, so that one cannot load indexes for the next.
    let open = async |node, name: &str| Outcome::Ok(rig.connect_only(node).await?.existing_color(name).await?);

    let mut most: f64 = 0.0;
    for (ledger, percent) in [(large, 0), (large, 10), (small, 60)] {
        if !ledger.batches.is_empty() {
            let log = open(0, &ledger.name).await?;
            most = most.max(rig.reading(ledger.read_first(&log, &ledger.batch_at(percent))).await?.1);
        }
    }
    stage.insert(Cost::OldRecordMb, most / MB);

    let log = open(1, LARGE).await?;
    let ((), read) = rig.reading(rare_tag(&log, workload)).await?;
    stage.insert(Cost::RareTagMb, read / MB);

    let log = open(0, LARGE).await?;
    let ((), read) = rig.reading(async { large.check_stats(&log.stats().await?) }).await?;
    stage.insert(Cost::InfoMb, read / MB);

    let batch = large.batch_at(75);
    let (bound, read) = rig.reading(async { Ok(log.since(batch.submitted).await?) }).await?;
    if bound > batch.first {
        return Err(format!("a seek by time returned {bound}, which skips the record {}", batch.first).into());
    }
    stage.insert(Cost::NativeSeekMb, read / MB);
    stage.insert(Cost::KafkaSeekMb, kafka_seek(rig, &log, large).await? / MB);

    catch_up(rig, &open(1, LARGE).await?, large, stage).await?;
    stage.insert(Cost::Descriptors, rig.largest(descriptors)? as f64);
    Ok(())
}

/// Reads a tag's only record, and finds that no other follows.
async fn rare_tag(log: &Log, workload: &Workload<'_>) -> Outcome<()> {
    let (tag, batch) = workload.rare.as_ref().ok_or("no rare tag was appended")?;
    let tagged = log.tag(tag.clone());
    match (tagged.read_next(workload.large.batch_at(0).first).await?, tagged.read_next(batch.first.above()).await?) {
        (NextOutcome::Record { number, record }, NextOutcome::NotYet { .. }) => {
            workload.large.check(batch, 0, number, &record)
        }
        other => Err(format!("the rare tag returned {other:?}; expected only the record {}", batch.first).into()),
    }
}

fn unix_millis(time: SystemTime) -> Outcome<i64> {
    Ok(time.duration_since(SystemTime::UNIX_EPOCH)?.as_millis() as i64)
}

/// Returns the bytes read for a seek. The offset must be that of the first record at or after the time.
async fn kafka_seek(rig: &Rig, log: &Log, ledger: &Ledger<'_>) -> Outcome<f64> {
    let ask = async |time| until("an offset", async || list_offset(&rig.kafka[0], LARGE, time).await).await;
    let wanted = unix_millis(ledger.batch_at(30).submitted)?;
    let (offset, read) = rig.reading(ask(wanted)).await?;
    let index = offset - ask(EARLIEST).await?;
    let wrong = || format!("Kafka's seek for the time {wanted} returned the wrong offset {offset}");
    let time_at = async |index: i64| {
        let record = workload::read(log, ledger.number_at(index as u64).ok_or_else(wrong)?).await?;
        unix_millis(record.time().ok_or("a record has no time")?)
    };
    if time_at(index).await? < wanted || (index > 0 && time_at(index - 1).await? >= wanted) {
        return Err(wrong().into());
    }
    Ok(read)
}

async fn catch_up(rig: &Rig, log: &Log, ledger: &Ledger<'_>, stage: &mut Stage) -> Outcome<()> {
    rig.evict()?;
    let begin = Instant::now();
    let (delivered, read) = rig.reading(ledger.scan(log, SAMPLE_BYTES)).await?;
    let rate = delivered as f64 / begin.elapsed().as_secs_f64();
    stage.insert(Cost::CatchUpPerByte, read / delivered as f64);
    stage.insert(Cost::CatchUpMbPerS, rate / MB);
    let files = rig.files()?;
    if files.bytes > 0 {
        rig.evict()?;
        stage.insert(Cost::CatchUpToCat, rate / files.cat_rate()?);
    }
    Ok(())
}
