//! Finds records by their timestamps, which may be in any order.
//!
//! A replica finds them by the records' times. If it cannot, or the record that it finds has another timestamp than its
//! time, the gateway reads the whole partition once, and keeps the largest timestamp of each range of records. Later
//! such searches read the new records, and one range.

use std::collections::VecDeque;
use std::rc::Rc;

use flexlog_client::{Failure, Log, ReadError, SeqNum};
use flexlog_protocol::UnixNanos;

use crate::batch::record_size;
use crate::callers::Caller;
use crate::error::{Error, Result};
use crate::partition::{Bounds, Partition};
use crate::reader::Reader;
use crate::record::KafkaRecord;

/// A range ends at this many bytes, of which each record counts at least 1 KiB.
const RANGE_BYTES: usize = 4 << 20;
const MIN_RECORD_BYTES: usize = 1 << 10;
const NANOS_PER_MILLI: u64 = 1_000_000;

/// Consecutive records, up to an exclusive offset.
struct Range {
    end: i64,
    bytes: usize,
    largest_timestamp: i64,
}

/// The ranges that were read, in order.
#[derive(Default)]
pub(crate) struct TimeIndex(VecDeque<Range>);

/// What to search for.
#[derive(Clone, Copy)]
pub(crate) enum Wanted {
    AtOrAfter(i64),
    Largest,
}

/// Calls `visit` with the offset, timestamp and size of each record in `offsets`, until it returns a value.
async fn scan<T>(
    (partition, caller, bounds): (&Rc<Partition>, &Caller, &Bounds),
    offsets: std::ops::Range<i64>,
    mut visit: impl FnMut(i64, i64, usize) -> Option<T>,
) -> Result<Option<T>> {
    if offsets.is_empty() {
        return Ok(None);
    }
    let mut reader = Reader::new(partition, offsets.start, bounds, false)?;
    let turn = caller.shares.turns.wait_for(1).await;
    reader.subscribe(caller, turn.ok_or_else(|| Error::unavailable("the node is stopping: ask another"))?).await?;
    reader.enlarge_window();
    while reader.position() < offsets.end {
        let Some(run) = reader.take(usize::MAX).await? else { break };
        for (offset, record) in run.records().take_while(|(offset, _)| *offset < offsets.end) {
            if let Some(found) = visit(offset, KafkaRecord::of(record).timestamp, record_size(record)) {
                return Ok(Some(found));
            }
        }
        // Blocks may keep arriving for as long as the partition lasts.
        tokio::task::yield_now().await;
    }
    Ok(None)
}

impl TimeIndex {
    fn add(&mut self, offset: i64, timestamp: i64, bytes: usize) {
        if self.0.back().is_none_or(|range| range.bytes >= RANGE_BYTES) {
            self.0.push_back(Range { end: offset, bytes: 0, largest_timestamp: i64::MIN });
        }
        if let Some(range) = self.0.back_mut() {
            range.end = offset + 1;
            range.bytes += bytes.max(MIN_RECORD_BYTES);
            range.largest_timestamp = range.largest_timestamp.max(timestamp);
        }
    }
}

/// The outcome of a search at a replica.
enum Sought {
    Found {
        number: SeqNum,
        timestamp: i64,
    },
    NoMatch,
    /// The records' times do not decide it.
    Unknown,
}

async fn seek(log: &Log, wanted: Wanted) -> Result<Sought, ReadError> {
    let least = match wanted {
        Wanted::AtOrAfter(timestamp) => timestamp,
        // An earlier record may be of the same millisecond, so a second search follows.
        Wanted::Largest => {
            let Some((_, record)) = log.seek_time(None).await? else { return Ok(Sought::Unknown) };
            let millis = (UnixNanos::to_raw(record.attributes().time) / NANOS_PER_MILLI) as i64;
            if KafkaRecord::of_owned(&record).timestamp != millis {
                return Ok(Sought::Unknown);
            }
            millis
        }
    };
    // An earlier release gave a record with so high a timestamp the time of its append.
    let Some(nanos) = (least as u64).checked_mul(NANOS_PER_MILLI) else { return Ok(Sought::Unknown) };
    let time = UnixNanos::from_raw(nanos.max(1));
    let Some((number, record)) = log.seek_time(time).await? else { return Ok(Sought::NoMatch) };
    let timestamp = KafkaRecord::of_owned(&record).timestamp;
    Ok(if timestamp >= least { Sought::Found { number, timestamp } } else { Sought::Unknown })
}

/// The offset and timestamp of the first record that matches. If it is cancelled, the next search continues its work.
pub(crate) async fn find(partition: &Rc<Partition>, caller: &Caller, wanted: Wanted) -> Result<Option<(i64, i64)>> {
    let appender = caller.appender(partition).await?;
    let sought = match seek(&appender.log, wanted).await {
        Err(ReadError::Failed { why: Failure::Unsupported(_), .. }) => Sought::Unknown,
        sought => partition.observe(sought)?,
    };
    match sought {
        Sought::Found { number, timestamp } => {
            let offset = partition.offset_of(number).await?;
            Ok(Some((offset.ok_or_else(|| Error::unavailable("the partition was trimmed"))?, timestamp)))
        }
        Sought::NoMatch => Ok(None),
        Sought::Unknown => find_by_reading(partition, caller, wanted).await,
    }
}

async fn find_by_reading(partition: &Rc<Partition>, caller: &Caller, wanted: Wanted) -> Result<Option<(i64, i64)>> {
    let mut index = partition.times.lock().await;
    let bounds = partition.bounds().await?;
    let source = (partition, caller, &bounds);
    while index.0.pop_front_if(|range| range.end <= bounds.start).is_some() {}
    let unread = index.0.back().map_or(bounds.start, |range| range.end)..bounds.end;
    scan(source, unread, |offset, timestamp, bytes| {
        index.add(offset, timestamp, bytes);
        None::<()>
    })
    .await?;
    let least = match wanted {
        Wanted::AtOrAfter(timestamp) => timestamp,
        // A range may have lost its largest timestamp to a trim or to compaction.
        Wanted::Largest => loop {
            let Some(best) = (0..index.0.len()).max_by_key(|at| index.0[*at].largest_timestamp) else {
                return Ok(None);
            };
            let start = best.checked_sub(1).map_or(bounds.start, |before| index.0[before].end);
            let mut largest = i64::MIN;
            scan(source, start..index.0[best].end, |_, timestamp, _| {
                largest = largest.max(timestamp);
                None::<()>
            })
            .await?;
            if std::mem::replace(&mut index.0[best].largest_timestamp, largest) == largest {
                break largest;
            }
        },
    };
    let mut start = bounds.start;
    for range in &index.0 {
        let matches = |offset, timestamp, _| (timestamp >= least).then_some((offset, timestamp));
        if range.largest_timestamp >= least
            && let Some(found) = scan(source, start..range.end, matches).await?
        {
            return Ok(Some(found));
        }
        start = range.end;
    }
    Ok(None)
}
