//! What a backup does about records that no replica serves.
//!
//! Records that are known to be lost are skipped and listed, and each later backup tries them again. A color that cannot
//! be read for another reason is left out, like one of an unavailable shard.

use std::collections::BTreeMap;
use std::fmt;
use std::time::{Duration, Instant};

use flexlog_protocol::{Color, SeqNum};
use futures::future::join_all;
use tokio::time::sleep;

use super::RETRY_AFTER;
use super::manifest::Entry;
use crate::ranges::Ranges;
use crate::snapshot::{ReadStart, Snapshot};
use crate::{Cluster, Error};

/// Records that a backup lacks, because no replica had an intact copy.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct LostRecords {
    /// Their color's name.
    pub color: String,
    /// The first number.
    pub first: SeqNum,
    /// The last number. Of a wide color, the backup has the other shards' records in between.
    pub last: SeqNum,
}

impl LostRecords {
    pub(super) fn of(entry: &Entry) -> impl Iterator<Item = Self> {
        entry.lost_records.iter().map(|numbers| Self {
            color: entry.name.clone(),
            first: numbers.start,
            last: numbers.end.below().unwrap_or_default(),
        })
    }
}

impl fmt::Display for LostRecords {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { color, first, last } = self;
        if first == last {
            write!(to, "record {first} of '{color}'")
        } else {
            write!(to, "records {first} to {last} of '{color}'")
        }
    }
}

/// Reads an entry's lost records again, which may have been deleted or repaired. It is reused only below a repaired one.
pub(super) async fn recheck(snapshot: &Snapshot, color: Color, entry: &mut Entry) -> Result<(), Error> {
    let mut lost = Ranges::default();
    entry.lost_records.truncate(entry.settled);
    for numbers in entry.lost_records.iter() {
        let mut reader = snapshot.read(color, numbers.start, numbers.end);
        let mut is_repaired = false;
        while let Some(records) = reader.next_intact(&mut lost).await? {
            // Amid a wide color's lost numbers are the records of its other shards.
            is_repaired |= records.iter().any(|(number, _)| !lost.iter().any(|range| range.contains(number)));
        }
        if is_repaired {
            let before = entry.chunks.iter().rfind(|chunk| chunk.last < numbers.start);
            entry.settled = before.map_or(SeqNum::MIN, |chunk| chunk.last.above());
            break;
        }
    }
    lost.truncate(entry.settled);
    entry.lost_records = lost;
    Ok(())
}

/// The colors of those `reads` whose first record no replica serves within `wait`, with the causes.
pub(super) async fn unreadable_colors(
    cluster: &Cluster,
    reads: Vec<ReadStart>,
    wait: Duration,
) -> BTreeMap<Color, Error> {
    let begun = Instant::now();
    let probes = reads.into_iter().map(|(shard, color, from)| async move {
        loop {
            match Error::from(cluster.client().probe_record(shard, color, from).await.err()?) {
                error if !error.is_transient() => return None,
                error if begun.elapsed() >= wait => return Some((color, error)),
                _ => sleep(RETRY_AFTER).await,
            }
        }
    });
    join_all(probes).await.into_iter().flatten().collect()
}
