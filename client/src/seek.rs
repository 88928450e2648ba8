//! Searches by the records' own times, which may be in any order.

use std::sync::Arc;

use flexlog_protocol::api::{Answer, Request};
use flexlog_protocol::{Record, SeqNum, UnixNanos};

use crate::core::To;
use crate::core::moves::ColorLocation;
use crate::error::{CallError, ReadError};
use crate::log::Log;

impl Log {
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
