//! Appends with several conditions, and finding the record that made one false.

use std::ops::Range;

use flexlog_protocol::limits::MAX_CONDITIONS;
use flexlog_protocol::{Condition, Guard, Record, SeqNum};

use crate::error::AppendError;
use crate::log::{Log, numbers_of};
use crate::read::NextOutcome;

/// The outcome of [`Log::append_or_read`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Conditional {
    /// The records have these numbers; the end is exclusive.
    Appended(Range<SeqNum>),
    /// Nothing was appended, because another record was appended first.
    Conflict {
        /// The index of the false condition, from 0.
        condition: usize,
        /// The number of the conflicting record.
        number: SeqNum,
        /// The first untrimmed record that contradicts the condition.
        record: Record,
    },
}

impl Log {
    /// Like [`Log::append_batch`], but commits only if all conditions (at most 32) hold when the records are numbered.
    ///
    /// # Errors
    /// As [`Log::append_if`]; `ConditionFailed` has the number that the first false condition found. `NoSession` if
    /// there are too many conditions.
    pub async fn append_batch_if(
        &self,
        records: Vec<Record>,
        conditions: &[Condition],
    ) -> Result<Range<SeqNum>, AppendError> {
        let (count, guard) = (records.len(), self.guard(conditions).await?);
        let first = self.append_guarded(records, guard).await?;
        Ok(numbers_of(first, count))
    }

    /// Like [`Log::append_batch_if`], but returns the conflicting record if a condition is false.
    ///
    /// # Errors
    /// As [`Log::append_batch_if`]; `ConditionFailed` only if the conflicting record is trimmed or cannot be read now.
    pub async fn append_or_read(
        &self,
        records: Vec<Record>,
        conditions: &[Condition],
    ) -> Result<Conditional, AppendError> {
        let failed = match self.append_batch_if(records, conditions).await {
            Err(failed @ AppendError::ConditionFailed { .. }) => failed,
            other => return other.map(Conditional::Appended),
        };
        for (nth, condition) in conditions.iter().enumerate() {
            let (tag, mut from) = match condition {
                Condition::Tag { tag, last } => (Some(tag), last.map_or(SeqNum::MIN, SeqNum::above)),
                Condition::Tail(tail) => (None, *tail),
                Condition::Decided(_) => continue,
            };
            loop {
                match self.next_of(tag, from).await {
                    Ok(NextOutcome::Record { number, record }) => {
                        return Ok(Conditional::Conflict { condition: nth, number, record });
                    }
                    Ok(NextOutcome::Trimmed { point }) => from = point.above(),
                    Ok(NextOutcome::NotYet { .. }) => break,
                    Err(_) => return Err(failed),
                }
            }
        }
        Err(failed)
    }

    pub(crate) async fn guard(&self, conditions: &[Condition]) -> Result<Option<Guard>, AppendError> {
        let guard = Guard::all(conditions.to_vec());
        if conditions.len() > 1 {
            if guard.is_none() {
                let what = format!(
                    "these {} conditions on one append: give at most {MAX_CONDITIONS}, on tags or the tail",
                    conditions.len()
                );
                return Err(self.unsupported(what));
            }
            self.require_one_shard("several conditions on one append").await?;
        }
        Ok(guard)
    }
}
