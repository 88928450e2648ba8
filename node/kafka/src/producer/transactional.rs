//! What a batch of a transaction needs besides the checks of an idempotent one.

use std::time::Instant;

use flexlog_client::{Condition, SeqNum};
use flexlog_planted::planted_bug;
use flexlog_protocol::transaction::{Kind, Note, hold_of};

use super::Sequence;
use super::history::History;
use super::parts::Part;
use super::target::Target;
use crate::error::{Code, Error, Result};
use crate::transaction::state::Producer;

/// The transaction that was open, with a batch's partition, when the batch arrived.
pub(crate) struct Membership {
    pub id: String,
    pub count: u64,
    /// The check has seen every change from before this time.
    pub checked_at: Instant,
}

/// A transaction's hold in a partition, as of a value of its producer's tag.
#[derive(Clone, Copy)]
pub(super) struct Joined {
    pub count: u64,
    /// `None` before its first record.
    pub hold: Option<SeqNum>,
}

impl Membership {
    /// What follows from the producer's last append, which this gateway has made at the time `appended_at`.
    pub(super) fn continues(&self, last: Joined, appended_at: Instant) -> Option<Joined> {
        // An abort that the check has missed changes the tag. A hold that is guessed wrongly fails its condition.
        match last.count == self.count {
            true => Some(last),
            false => (appended_at <= self.checked_at).then_some(Joined { count: self.count, hold: None }),
        }
    }

    /// Finds the hold, and checks the transaction again (T1). `last` is the number that was read for the producer's tag.
    pub(super) async fn join(&self, target: &Target, batch: Sequence, last: Option<SeqNum>) -> Result<Joined> {
        let (log, session) = (&target.partition.log, &target.source.session);
        let hold = log.stable(Some(hold_of(batch.producer)?)).await?.hold.map(|(_, number)| number);
        let joined = Joined { count: self.count, hold };
        planted_bug!(ChecksOnlyAtArrival => return Ok(joined));
        session.gateway.groups.store.catch_up().await.map_err(|error| Error::unavailable(error.message))?;
        let producer = Producer { id: batch.producer, epoch: batch.epoch };
        if session.check_open(&self.id, producer, |it| it.has_partition(&target.topic, target.index))? != self.count {
            return Err(Code::INVALID_TXN_STATE.because("a batch has arrived after the end of its transaction"));
        }
        if hold.is_some() {
            let note = History::new(log, batch.producer)?.note_at(last).await?;
            if note.is_some_and(|note| note.transaction != self.count || note.is_marker()) {
                let why = "the partition has open records of an earlier transaction: abort, and begin again";
                return Err(Code::INVALID_TXN_STATE.because(why));
            }
        }
        Ok(joined)
    }
}

impl Joined {
    /// Adds the notes and any new hold to an append, and returns its condition on the hold.
    pub(super) fn prepare(self, part: &mut Part, producer: i64) -> Result<Condition> {
        // It was made from the records as they were.
        part.compressed = None;
        let (tag, others) = (hold_of(producer)?, part.records.len().saturating_sub(1));
        for before in [0, others].into_iter().take(part.records.len()) {
            let kind = Kind::Append { before: before as u32, after: (others - before) as u32 };
            part.records[before] = Note { transaction: self.count, kind }.put_on(&part.records[before])?;
        }
        if let (None, Some(first)) = (self.hold, part.records.first_mut()) {
            *first = first.clone().with_tag(tag.clone())?;
        }
        Ok(Condition::Tag { tag, last: self.hold })
    }
}
