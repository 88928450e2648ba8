//! [`Tagged`]: a color seen through one tag.

use std::time::SystemTime;

use flexlog_protocol::{Condition, Record, SeqNum, Tag};

use crate::error::{AppendError, ReadError, TrimError};
use crate::log::Log;
use crate::payload::IntoPayload;
use crate::read::{NextOutcome, PrevOutcome};
use crate::subscription::Subscription;

/// The sub-stream of a color's records that have one tag: what is read is theirs alone, and what is appended has it. Their
/// numbers are those of the color, so they are in order and have gaps.
///
/// ```no_run
/// # async fn example(log: flexlog_client::Log) -> Result<(), Box<dyn std::error::Error>> {
/// use flexlog_client::Tag;
///
/// let order = log.tag(Tag::new("order 17")?);
/// let placed = order.append("placed").await?;
/// // Counts if nobody else has written to this order since.
/// let paid = order.append_after(Some(placed), "paid").await?;
/// assert_eq!(order.last().await?.map(|(n, _)| n), Some(paid));
/// order.trim(placed).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Tagged {
    log: Log,
    tag: Tag,
}

impl Log {
    /// The sub-stream of the records that have this tag.
    #[must_use]
    pub fn tag(&self, tag: Tag) -> Tagged {
        Tagged { log: self.clone(), tag }
    }
}

impl Tagged {
    /// The whole color.
    #[must_use]
    pub fn log(&self) -> &Log {
        &self.log
    }

    /// The tag.
    #[must_use]
    pub fn tag(&self) -> &Tag {
        &self.tag
    }

    /// A record of this sub-stream alone, for the ways to append that [`Log`] has. For one of several sub-streams see
    /// [`Record::with_tags`].
    ///
    /// # Errors
    /// [`AppendError::Invalid`] where the payload is too large.
    pub fn record(&self, payload: impl IntoPayload) -> Result<Record, AppendError> {
        let record = Record::with_tags(payload.into_payload(), vec![self.tag.clone()]);
        record.map_err(|source| self.log.invalid(source))
    }

    /// Appends one record to the sub-stream, and returns its number in the color.
    ///
    /// # Errors
    /// As [`Log::append`].
    pub async fn append(&self, payload: impl IntoPayload) -> Result<SeqNum, AppendError> {
        self.log.append_record(self.record(payload)?).await
    }

    /// Appends one record if the sub-stream's last number is still `last`, `None` for one that never had a record. A trim does
    /// not change which number that is.
    ///
    /// # Errors
    /// As [`Log::append_if`].
    pub async fn append_after(&self, last: Option<SeqNum>, payload: impl IntoPayload) -> Result<SeqNum, AppendError> {
        self.log.append_if(self.record(payload)?, Condition::Tag { tag: self.tag.clone(), last }).await
    }

    /// The first record of the sub-stream at or after `from`.
    ///
    /// # Errors
    /// [`ReadError`].
    pub async fn read_next(&self, from: SeqNum) -> Result<NextOutcome, ReadError> {
        self.log.next_of(Some(&self.tag), from).await
    }

    /// The last record of the sub-stream at or before `upto`.
    ///
    /// # Errors
    /// [`ReadError`].
    pub async fn read_prev(&self, upto: SeqNum) -> Result<PrevOutcome, ReadError> {
        self.log.prev_of(Some(&self.tag), upto).await
    }

    /// The last record of the sub-stream and its number. `None`: there is none, or it was trimmed.
    ///
    /// [`Tagged::append_after`] may ask for a later number: of a record that is trimmed, or that was appended to several colors and
    /// given up. Its error says which.
    ///
    /// # Errors
    /// [`ReadError`].
    pub async fn last(&self) -> Result<Option<(SeqNum, Record)>, ReadError> {
        Ok(match self.read_prev(SeqNum::MAX).await? {
            PrevOutcome::Record { number, record } => Some((number, record)),
            PrevOutcome::Trimmed { .. } | PrevOutcome::Nothing => None,
        })
    }

    /// Forgets the sub-stream's records up to and including `upto`, which must be below the color's tail. A record that has other
    /// tags stays under those until they are trimmed too; others are gone, and their numbers name nothing.
    ///
    /// # Errors
    /// [`TrimError`]; for a color that is on several shards always.
    pub async fn trim(&self, upto: SeqNum) -> Result<(), TrimError> {
        self.log.trim_tags([self.tag.clone()], upto, false).await
    }

    /// As [`Tagged::trim`], and forgets that the tag was ever used, unless it has a record above `upto`: the next
    /// [`Tagged::append_after`] counts if it names no last number.
    ///
    /// A shard remembers the last number of each tag, for conditions, and of 1,048,576 tags at the most. A client that uses a tag for each
    /// call or each order has them forgotten when these are over; room comes back once the color is trimmed up to there, too.
    ///
    /// # Errors
    /// As [`Tagged::trim`].
    pub async fn forget(&self, upto: SeqNum) -> Result<(), TrimError> {
        self.log.trim_tags([self.tag.clone()], upto, true).await
    }

    /// As [`Log::subscribe`], for the records of the sub-stream. How far it is, is told only now and then while none comes.
    #[must_use]
    pub fn subscribe(&self, from: SeqNum) -> Subscription {
        self.log.follow(Some(&self.tag), from, &[])
    }

    /// As [`Log::subscribe_from_now`], for the records of the sub-stream.
    ///
    /// # Errors
    /// [`ReadError`]: the tail cannot be had.
    pub async fn subscribe_from_now(&self) -> Result<Subscription, ReadError> {
        Ok(self.subscribe(self.log.tail().await?))
    }

    /// As [`Log::subscribe_since`], for the records of the sub-stream.
    ///
    /// # Errors
    /// As [`Log::since`].
    pub async fn subscribe_since(&self, time: SystemTime) -> Result<Subscription, ReadError> {
        Ok(self.subscribe(self.log.since(time).await?))
    }
}
