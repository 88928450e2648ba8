//! Finds records by their timestamps, which may be in any order.
//!
//! The first search at a gateway reads the whole partition, and keeps the largest timestamp of each range of records.
//! Later ones read the new records, and one range.

use std::collections::VecDeque;
use std::rc::Rc;

use crate::callers::Caller;
use crate::error::Result;
use crate::partition::{Bounds, Partition};
use crate::reader::Reader;
use crate::record::KafkaRecord;

/// A range ends at this many bytes, of which each record counts at least 1 KiB.
const RANGE_BYTES: usize = 4 << 20;
const MIN_RECORD_BYTES: usize = 1 << 10;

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
    let mut reader = Reader::open(partition, caller, offsets.start, bounds).await?;
    reader.enlarge_window();
    while reader.position() < offsets.end {
        let (offset, record) = reader.next().await?;
        if let Some(found) = visit(offset, KafkaRecord::of(&record).timestamp, record.read_len()) {
            return Ok(Some(found));
        }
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

/// The offset and timestamp of the first record that matches. If it is cancelled, the next search continues its work.
pub(crate) async fn find(partition: &Rc<Partition>, caller: &Caller, wanted: Wanted) -> Result<Option<(i64, i64)>> {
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
        Wanted::Largest => {
            // The first range may be trimmed in part.
            let mut largest = index.0.iter().skip(1).map(|range| range.largest_timestamp).max().unwrap_or(i64::MIN);
            let first = bounds.start..index.0.front().map_or(bounds.start, |range| range.end);
            scan(source, first, |_, timestamp, _| {
                largest = largest.max(timestamp);
                None::<()>
            })
            .await?;
            largest
        }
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
