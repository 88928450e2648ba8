//! Where a reader may stop without lacking a key of a compacted color.
//!
//! Compaction removes a record only after a later one with its key is committed. So a tail that is read after a reader
//! has passed a removed record is above that record's replacement. A reader therefore reads in *rounds*, each up to
//! such a tail, until one passes no removed record. A round without gaps costs no request.

use std::ops::Range;

use flexlog_protocol::compaction::POLICY_LABEL;
use flexlog_protocol::labels::KAFKA_OFFSETS;
use flexlog_protocol::{Epoch, SeqNum};

use crate::error::ReadError;
use crate::log::Log;
use crate::read::ReadOutcome;

/// One round of a reader that stops at an end.
#[derive(Debug, Clone)]
pub struct ReadEnd {
    unread: Range<SeqNum>,
    /// From the first to the last number that the round has passed without a record.
    gaps: Option<Range<SeqNum>>,
    /// The first record that the reader got.
    first: Option<SeqNum>,
}

impl ReadEnd {
    /// After this many rounds, a reader is taken to be slower than the writers.
    pub const MAX_ROUNDS: usize = 8;

    /// Begins a round.
    #[must_use]
    pub fn new(numbers: Range<SeqNum>) -> Self {
        // Epoch 0 has no records.
        Self { unread: numbers.start.max(SeqNum::first_of(Epoch(1)))..numbers.end, gaps: None, first: None }
    }

    /// Notes the next record that the reader got.
    #[inline]
    pub fn on_record(&mut self, number: SeqNum) {
        self.skip_to(number);
        self.first.get_or_insert(number);
        self.unread.start = number.above();
    }

    /// Notes that the reader gets no more records below `number`.
    #[inline]
    pub(crate) fn skip_to(&mut self, number: SeqNum) {
        if self.unread.start < number {
            self.gaps.get_or_insert(self.unread.start..number).end = number;
            self.unread.start = number;
        }
    }

    /// Whether each number of the round had a record.
    pub(crate) fn is_dense(&self) -> bool {
        self.gaps.is_none() && self.unread.is_empty()
    }

    /// Ends the round, and returns whether it may have passed a removed record.
    pub(crate) async fn has_passed_removed(mut self, log: &Log) -> Result<bool, ReadError> {
        self.skip_to(self.unread.end);
        let Some(gaps) = self.gaps else { return Ok(false) };
        let extents = log.removed_extents().await?;
        if extents.iter().any(|extent| *extent.start() < gaps.end && gaps.start <= *extent.end()) {
            return Ok(!log.has_only_aborts().await);
        }
        // A trim during the round also takes replaced records away, and the extents below it.
        let Some(first) = self.first.filter(|first| *first < gaps.end) else { return Ok(false) };
        Ok(matches!(log.read(first).await?, ReadOutcome::Trimmed { .. }) && !matches!(log.compaction().await, Ok(None)))
    }

    /// Ends the round. Returns the numbers of the next one, if they may have keys that the reader lacks.
    ///
    /// # Errors
    /// The color's shards do not answer, or refuse.
    pub async fn next_round(self, log: &Log) -> Result<Option<Range<SeqNum>>, ReadError> {
        let end = self.unread.end;
        if !self.has_passed_removed(log).await? {
            return Ok(None);
        }
        let tail = log.tail().await?;
        Ok((end < tail).then_some(end..tail))
    }
}

impl Log {
    /// Whether it is a Kafka partition that is not compacted. Nothing replaces the records that its aborts remove.
    #[doc(hidden)]
    pub async fn has_only_aborts(&self) -> bool {
        self.labels().await.is_ok_and(|labels| labels.contains_key(KAFKA_OFFSETS) && !labels.contains_key(POLICY_LABEL))
    }
}
