//! Searches by the records' own times, which may be in any order.

use std::sync::Arc;
use std::time::SystemTime;

use flexlog_protocol::api::{Answer, Failure, Request};
use flexlog_protocol::{Record, SeqNum, UnixNanos};

use crate::core::To;
use crate::core::moves::ColorLocation;
use crate::error::{CallError, ReadError};
use crate::log::Log;
use crate::subscription::Event;

impl Log {
    /// The number of the first record whose [time](Record::time) is at or after `time`, or else the next number to be
    /// assigned. Times are those of the writers, so a later record may have an earlier time.
    ///
    /// # Errors
    /// [`ReadError`].
    pub async fn since(&self, time: SystemTime) -> Result<SeqNum, ReadError> {
        // Read first, so that a record that is appended during the search is either found or follows.
        let tail = self.ask_tail().await?;
        match self.seek_time(Some(time.into())).await {
            Err(ReadError::Failed { why: Failure::Unsupported(_), .. }) => Box::pin(self.scan_for(time, tail)).await,
            found => Ok(found?.map_or(tail, |(number, _)| number)),
        }
    }

    /// Like [`Log::since`], by reading the records below `tail`.
    async fn scan_for(&self, time: SystemTime, tail: SeqNum) -> Result<SeqNum, ReadError> {
        let mut feed = self.verbatim().feed(SeqNum::MIN).await?;
        loop {
            match feed.next().await? {
                Event::Record { number, record } if record.time() >= Some(time) => return Ok(number),
                Event::Record { .. } | Event::Trimmed { .. } => {}
                Event::Progress { .. } => return Ok(tail),
            }
        }
    }

    /// The first record whose [time](Record::time) is at or after `time`; for `None`, the first with the highest time.
    /// Records without a time never match.
    ///
    /// # Errors
    /// [`ReadError`]; `Unsupported` with much data in files without sums.
    #[doc(hidden)]
    pub async fn seek_time(&self, time: Option<UnixNanos>) -> Result<Option<(SeqNum, Record)>, ReadError> {
        self.following(|location| self.seek_at(location, time)).await.map_err(|error| self.read_error(error, "a time"))
    }

    async fn seek_at(
        &self,
        location: Arc<ColorLocation>,
        time: Option<UnixNanos>,
    ) -> Result<Option<(SeqNum, Record)>, CallError> {
        let (handle, color, mut found) = (self.handle(), location.color, Vec::new());
        let mut left: Vec<_> = location.shards.iter().map(|shard| (*shard, SeqNum::MAX)).collect();
        while let Some((shard, upto)) = left.pop() {
            let request = move |id| Request::SeekTime { id, color, time, upto };
            match handle.call(handle.deadline(), To::Shard(shard), request).await? {
                Answer::Record { number, record, .. } => found.push((number, record)),
                Answer::NotYet { tail, .. } => left.push((shard, tail)),
                Answer::NothingBefore { .. } => {}
                _ => return Err(CallError::Unexpected),
            }
        }
        let least = time.or_else(|| found.iter().filter_map(|(_, record)| record.attributes().time).max());
        Ok(found.into_iter().filter(|(_, record)| record.attributes().time >= least).min_by_key(|(number, _)| *number))
    }
}
