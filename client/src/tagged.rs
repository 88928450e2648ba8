//! [`Tagged`]: the records of a color that have one tag.

use std::time::SystemTime;

use flexlog_protocol::{Condition, Record, SeqNum, Tag};

use crate::error::{AppendError, ReadError, TrimError};
use crate::log::Log;
use crate::payload::IntoPayload;
use crate::read::{NextOutcome, PrevOutcome};
use crate::subscription::Subscription;

/// The sub-stream of a color's records that have one tag. Reads return only these records, and appends add the tag. The
/// numbers are those of the color, so they increase but have gaps.
///
/// ```no_run
/// # async fn example(log: flexlog_client::Log) -> Result<(), Box<dyn std::error::Error>> {
/// use flexlog_client::Tag;
///
/// let order = log.tag(Tag::new("order 17")?);
/// let placed = order.append("placed").await?;
/// // Commits if nobody else has written to this order since.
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

    /// Builds a record with only this tag, for the append methods of [`Log`]. For several tags see
    /// [`Record::with_tags`].
    ///
    /// # Errors
    /// [`AppendError::Invalid`] if the payload is too large.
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

    /// Appends one record if the sub-stream's last number is still `last`; pass `None` if it never had a record.
    /// Trimming does not change the last number.
    ///
    /// After a [release](Tagged::release), both `None` and the number of [`Tagged::last`] are accepted. The latter costs
    /// a read and a second append, and misses a record that is both appended and released between those two.
    ///
    /// # Errors
    /// As [`Log::append_if`].
    pub async fn append_after(&self, last: Option<SeqNum>, payload: impl IntoPayload) -> Result<SeqNum, AppendError> {
        let record = self.record(payload)?;
        let after = |last| Condition::Tag { tag: self.tag.clone(), last };
        let outcome = self.log.append_if(record.clone(), after(last)).await;
        let has_no_slot = last.is_some() && matches!(outcome, Err(AppendError::ConditionFailed { last: None, .. }));
        if has_no_slot {
            // Conditions count all records.
            let found = self.log.uncommitted().tag(self.tag.clone()).last().await;
            if found.is_ok_and(|found| found.map(|(number, _)| number) == last) {
                return self.log.append_if(record, after(None)).await;
            }
        }
        outcome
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
    /// [`Tagged::append_after`] may require a later number: that of a trimmed record, or of a record of an aborted
    /// atomic append. Its error contains that number.
    ///
    /// # Errors
    /// [`ReadError`].
    pub async fn last(&self) -> Result<Option<(SeqNum, Record)>, ReadError> {
        Ok(match self.read_prev(SeqNum::MAX).await? {
            PrevOutcome::Record { number, record } => Some((number, record)),
            PrevOutcome::Trimmed { .. } | PrevOutcome::Nothing => None,
        })
    }

    /// Trims the sub-stream up to and including `upto`, which must be below the color's tail. A record with other tags
    /// stays readable under those until they are trimmed too. Any other record is removed, and its number becomes a
    /// hole. Readers of the tag that start at or below `upto` are told, as after [`Log::trim`].
    ///
    /// # Errors
    /// [`TrimError`], and always for a color on several shards.
    pub async fn trim(&self, upto: SeqNum) -> Result<(), TrimError> {
        self.log.trim_tags([self.tag.clone()], upto, false).await
    }

    /// Like [`Tagged::trim`], and also forgets the tag's last number, unless the tag has a record above `upto`. The
    /// next [`Tagged::append_after`] must then pass `None`.
    ///
    /// For conditions, a shard remembers the last numbers of only so many tags. A client that uses a tag per call
    /// or per order should forget each when it is finished. The space is freed once the color is trimmed that far too.
    ///
    /// # Errors
    /// As [`Tagged::trim`].
    pub async fn forget(&self, upto: SeqNum) -> Result<(), TrimError> {
        self.log.trim_tags([self.tag.clone()], upto, true).await
    }

    /// Frees the tag's slot, unless the tag has a record above `upto`, which must be below the color's tail. Its
    /// records stay readable, also by tag. Conditions treat it as unused, so release only tags that no writer is
    /// using. [`Tagged::append_after`] still accepts the number of its last record.
    ///
    /// # Errors
    /// As [`Tagged::trim`].
    pub async fn release(&self, upto: SeqNum) -> Result<(), TrimError> {
        self.log.release_tags([self.tag.clone()], upto).await
    }

    /// Like [`Log::subscribe`], for the sub-stream. While no record arrives, progress is reported only occasionally.
    #[must_use]
    pub fn subscribe(&self, from: SeqNum) -> Subscription {
        self.log.follow(Some(&self.tag), from, &[])
    }

    /// As [`Log::subscribe_from_now`], for the records of the sub-stream.
    ///
    /// # Errors
    /// [`ReadError`] if the tail cannot be read.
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
