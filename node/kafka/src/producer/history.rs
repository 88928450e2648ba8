//! Reads what a partition knows of one producer.

use flexlog_client::{Log, PrevOutcome, ReadOutcome, Record, SeqNum, Tag};
use flexlog_protocol::transaction::Note;

use super::transactional::Joined;
use super::{Mark, producer_tag, state_tag};
use crate::error::{Error, Result};
use crate::record::{KafkaRecord, NO_TIMESTAMP};

/// A producer's tag in the log.
#[derive(Clone, Copy, Default)]
pub(super) struct State {
    /// The number of its last record.
    pub last: Option<SeqNum>,
    /// Whether it has lost its slot, so that conditions find no last number.
    pub is_released: bool,
    /// `None` for a new producer, and once both its last record and its state tag are gone.
    pub mark: Option<Mark>,
    /// Known only after this gateway has appended its last record in a transaction.
    pub joined: Option<Joined>,
}

impl State {
    pub fn at(number: SeqNum, record: &Record) -> Self {
        Self { last: Some(number), mark: Mark::of(number, record), ..Self::default() }
    }

    /// What a condition on the tag finds.
    pub fn slot(&self) -> Option<SeqNum> {
        if self.is_released { None } else { self.last }
    }
}

/// A producer's last batch, by its last record.
pub(crate) struct LastBatch {
    pub epoch: i16,
    pub sequence: i32,
    pub timestamp: i64,
}

pub(crate) struct History<'a> {
    log: &'a Log,
    pub tag: Tag,
}

impl<'a> History<'a> {
    pub fn new(log: &'a Log, producer: i64) -> Result<Self> {
        Ok(Self { log, tag: producer_tag(producer)? })
    }

    pub(super) async fn lacks_slot(&self) -> Result<bool> {
        Ok(self.log.has_tag_slot(self.tag.clone()).await == Some(false))
    }

    pub(super) async fn last_upto(&self, upto: SeqNum) -> Result<PrevOutcome> {
        Ok(self.log.tag(self.tag.clone()).read_prev(upto).await?)
    }

    /// The state in the producer's state tag, if it has one.
    async fn kept_state(&self) -> Result<Option<State>> {
        let log = self.log;
        let Some((tag, last)) = log.producer_state(self.tag.clone()).await? else { return Ok(None) };
        let Some(mark) = state_tag::decode(&tag, last) else { return Ok(None) };
        if mark.first == Some(state_tag::UNKNOWN_FIRST)
            && let ReadOutcome::Record(record) = log.read(last).await?
        {
            return Ok(Some(State::at(last, &record)));
        }
        Ok(Some(State { last: Some(last), mark: Some(mark), ..State::default() }))
    }

    pub(super) async fn load(&self) -> Result<State> {
        if let Some(state) = Box::pin(self.kept_state()).await? {
            return Ok(state);
        }
        match self.last_upto(SeqNum::MAX).await? {
            PrevOutcome::Record { number, record } => {
                return Ok(State { is_released: self.lacks_slot().await?, ..State::at(number, &record) });
            }
            // No record tells the number in the slot. If the release fails, a false condition does.
            PrevOutcome::Trimmed { point } if !self.lacks_slot().await? => {
                let _ = self.log.release_tags([self.tag.clone()], point).await;
            }
            PrevOutcome::Trimmed { .. } | PrevOutcome::Nothing => {}
        }
        Ok(State::default())
    }

    /// The state at the number that a false condition has met.
    pub(super) async fn state_at(&self, last: Option<SeqNum>) -> Result<State> {
        // The tag may have been released after another gateway appended to it.
        let Some(number) = last else { return Ok(State { is_released: true, ..self.load().await? }) };
        Ok(match self.log.read(number).await? {
            ReadOutcome::Record(record) => State::at(number, &record),
            // Without a state tag, compaction removes it only once the tag has a later record or no slot. So the next
            // condition fails too.
            ReadOutcome::Hole | ReadOutcome::Trimmed { .. } => {
                Box::pin(self.kept_state()).await?.unwrap_or(State { last, ..State::default() })
            }
            ReadOutcome::NotYet { .. } => {
                return Err(Error::unavailable("the producer's last record is not readable yet"));
            }
        })
    }

    /// The transaction's note on the record with this number, unless that is gone.
    pub(super) async fn note_at(&self, number: Option<SeqNum>) -> Result<Option<Note>> {
        let Some(number) = number else { return Ok(None) };
        Ok(if let ReadOutcome::Record(record) = self.log.read(number).await? { Note::of(&record) } else { None })
    }

    pub async fn last_batch(&self) -> Result<Option<LastBatch>> {
        let State { last: Some(last), mark: Some(Mark { batch, .. }), .. } = self.load().await? else {
            return Ok(None);
        };
        let timestamp = match self.log.read(last).await? {
            ReadOutcome::Record(record) => KafkaRecord::of_owned(&record).timestamp,
            _ => NO_TIMESTAMP,
        };
        Ok(Some(LastBatch { epoch: batch.epoch, sequence: batch.next().wrapping_sub(1) & i32::MAX, timestamp }))
    }
}
