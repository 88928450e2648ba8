//! [`Log::stats`]: the number and size of a color's records.

use std::sync::Arc;
use std::time::SystemTime;

use flexlog_protocol::SeqNum;
use flexlog_protocol::api::{Answer, Request, StatsReport, Tally};

use crate::core::To;
use crate::core::moves::ColorLocation;
use crate::error::{CallError, ReadError};
use crate::log::Log;
use crate::shell::join;

/// Statistics of the records that a reader would get from the start of a color.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct ColorStats {
    /// The number of records.
    pub count: u64,
    /// The total size of their payloads and headers, without replication.
    pub bytes: u64,
    /// The first record's number; `None` if there is no record.
    pub first: Option<SeqNum>,
    /// The last record's number; `None` if there is no record.
    pub last: Option<SeqNum>,
    /// The first record's [time](crate::Record::time), if it has one.
    pub first_time: Option<SystemTime>,
    /// The last record's time, if it has one.
    pub last_time: Option<SystemTime>,
}

impl Log {
    /// The color's statistics, reflecting every append and trim acknowledged before this call. Holes, void records and
    /// trimmed records are excluded.
    ///
    /// A replica adds up stored sums, and reads only the records that have none, once. The request timeout applies to
    /// each step of a few MiB.
    ///
    /// ```no_run
    /// # async fn example(log: flexlog_client::Log) -> Result<(), Box<dyn std::error::Error>> {
    /// let stats = log.stats().await?;
    /// println!("{} records, {} bytes, the last at {:?}", stats.count, stats.bytes, stats.last_time);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`ReadError`].
    pub async fn stats(&self) -> Result<ColorStats, ReadError> {
        let Tally { records, bytes, first, last } = self
            .following(|location| self.tally(location))
            .await
            .map_err(|error| self.read_error(error, "the statistics"))?;
        Ok(ColorStats {
            count: records,
            bytes,
            first: first.map(|(number, _)| number),
            last: last.map(|(number, _)| number),
            first_time: first.and_then(|(_, time)| time).map(SystemTime::from),
            last_time: last.and_then(|(_, time)| time).map(SystemTime::from),
        })
    }

    /// The sum over all shards, which are queried concurrently.
    async fn tally(&self, location: Arc<ColorLocation>) -> Result<Tally, CallError> {
        let (handle, color, mut sum) = (self.handle(), location.color, Tally::default());
        let mut left: Vec<_> = location.shards.iter().map(|shard| (*shard, SeqNum::MAX)).collect();
        while !left.is_empty() {
            let ask = |&(shard, upto)| {
                handle.call(handle.deadline(), To::Shard(shard), move |id| Request::Stats { id, color, upto })
            };
            let calls = left.iter().map(ask).collect();
            let answers = join(calls).await;
            for ((shard, _), answer) in std::mem::take(&mut left).into_iter().zip(answers) {
                match answer? {
                    Answer::Stats { report: StatsReport::Counted(tally), .. } => sum = sum.plus(tally),
                    Answer::Stats { report: StatsReport::Counting(upto), .. } => left.push((shard, upto)),
                    _ => return Err(CallError::Unexpected),
                }
            }
        }
        Ok(sum)
    }
}
