//! Reads of narrow and wide colors.
//!
//! In a narrow color each read is one call. In a wide color, a read by number asks one shard, and then all others if
//! the record is elsewhere. A search for the next or previous record asks all shards, and
//! [`crate::core::record_search`] merges the answers. All calls of an operation share its deadline.

use std::sync::Arc;

use bytes::Bytes;
use flexlog_protocol::api::{Answer, Failure, Request, RequestId};
use flexlog_protocol::limits::MAX_AUX_NUMBER;
use flexlog_protocol::{Color, Record, SeqNum, Tag, Time};

use crate::committed::Marked;
use crate::core::To;
use crate::core::moves::ColorLocation;
use crate::core::record_search::{self, Nearest};
use crate::error::{AuxError, CallError, ReadError};
use crate::log::Log;
use crate::payload::IntoPayload;
use crate::shell::join;

/// The result of reading a number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReadOutcome {
    /// The record with that number.
    Record(Record),
    /// The number will never have a record: it was skipped, lost in a failure, or is past the end of its epoch.
    Hole,
    /// The number is at or below the trim point.
    Trimmed {
        /// The trim point, inclusive.
        point: SeqNum,
    },
    /// The number has no record yet.
    NotYet {
        /// The next number to be assigned.
        tail: SeqNum,
    },
}

/// The first record at or after a number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NextOutcome {
    /// The record that was found.
    Record {
        /// Its number.
        number: SeqNum,
        /// The record.
        record: Record,
    },
    /// The number is trimmed, in the color or under the reader's tag: continue after `point`.
    Trimmed {
        /// The trim point, inclusive.
        point: SeqNum,
    },
    /// There is none yet.
    NotYet {
        /// The next number to be assigned.
        tail: SeqNum,
    },
}

/// The last record at or before a number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PrevOutcome {
    /// The record that was found.
    Record {
        /// Its number.
        number: SeqNum,
        /// The record.
        record: Record,
    },
    /// Any such record was trimmed.
    Trimmed {
        /// The trim point, inclusive.
        point: SeqNum,
    },
    /// There is none.
    Nothing,
}

impl Log {
    /// Reads the record at `number`. It sees every append that was acknowledged before the call.
    ///
    /// # Errors
    /// [`ReadError`].
    pub async fn read(&self, number: SeqNum) -> Result<ReadOutcome, ReadError> {
        Ok(self.read_or_held(number).await?.0)
    }

    /// Like [`Log::read`], and whether the record exists but waits for an open transaction.
    #[doc(hidden)]
    pub async fn read_or_held(&self, number: SeqNum) -> Result<(ReadOutcome, bool), ReadError> {
        let stored = self.following(|location| self.read_number(location, number)).await;
        let Marked { value, is_committed } = stored.map_err(|error| self.read_error(error, number))?;
        let ReadOutcome::Record(record) = value else { return Ok((value, false)) };
        let outcome = self.confirm(number, record, is_committed).await?;
        let is_held = matches!(outcome, ReadOutcome::NotYet { .. });
        Ok((outcome, is_held))
    }

    async fn read_number(
        &self,
        location: Arc<ColorLocation>,
        number: SeqNum,
    ) -> Result<Marked<ReadOutcome>, CallError> {
        let (color, deadline) = (location.color, self.handle().deadline());
        let ask = |shard| {
            let wait_micros = self.wait_micros(deadline);
            self.handle().call(deadline, To::Shard(shard), move |id| Request::Read { id, color, number, wait_micros })
        };
        let first = location.nth_shard(number.counter().into());
        let answer = ask(first).await?;
        let is_committed = color.is_wide() || matches!(answer, Answer::Record { is_committed: true, .. });
        let said = read_outcome(answer)?;
        if location.shards.len() < 2 || !others_may_know(said.as_ref(), number) {
            return Ok(Marked { value: said.ok_or(CallError::Unexpected)?, is_committed });
        }
        let others = location.shards.iter().copied().filter(|shard| *shard != first).map(ask).collect();
        let others = join(others).await.into_iter().map(|answer| answer.and_then(read_outcome));
        Ok(Marked { value: put_together(std::iter::once(Ok(said)).chain(others))?, is_committed })
    }

    /// The first record at or after `from`.
    ///
    /// # Errors
    /// [`ReadError`].
    pub async fn read_next(&self, from: SeqNum) -> Result<NextOutcome, ReadError> {
        self.next_of(None, from).await
    }

    pub(crate) async fn next_stored(&self, tag: Option<&Tag>, from: SeqNum) -> Result<Marked<NextOutcome>, ReadError> {
        let error = |error| self.read_error(error, format!("what follows {from}"));
        self.following(|location| self.next_at(location, tag, from)).await.map_err(error)
    }

    async fn next_at(
        &self,
        location: Arc<ColorLocation>,
        tag: Option<&Tag>,
        from: SeqNum,
    ) -> Result<Marked<NextOutcome>, CallError> {
        let (handle, color, deadline) = (self.handle(), location.color, self.handle().deadline());
        let mut next = record_search::Next::new(location.shards.len(), from);
        let whole = handle.micros_until(deadline);
        let mut is_committed = color.is_wide();
        loop {
            let asks = next.asks();
            // Reserve the last fifth of the time for the answer's way back.
            if asks.is_empty() || handle.micros_until(deadline) < whole / 5 {
                break;
            }
            let wait_micros = self.wait_micros(deadline);
            let ask = |(nth, from): (usize, SeqNum)| {
                let request = move |id| Request::ReadNext { id, color, tag: tag.cloned(), from, wait_micros };
                handle.call(deadline, To::Shard(location.nth_shard(nth as u64)), request)
            };
            let calls = asks.iter().copied().map(ask).collect();
            let answers = join(calls).await;
            for ((nth, _), answer) in asks.into_iter().zip(answers) {
                is_committed |= matches!(answer, Ok(Answer::Record { is_committed: true, .. }));
                next.answered(
                    nth,
                    match answer? {
                        Answer::Record { number, record, .. } => Nearest::Record(number, record),
                        Answer::Trimmed { point, .. } => Nearest::Trimmed(point),
                        Answer::NotYet { tail, .. } => Nearest::None(tail),
                        _ => return Err(CallError::Unexpected),
                    },
                );
            }
        }
        let value = match next.outcome() {
            Nearest::Record(number, record) => NextOutcome::Record { number, record },
            Nearest::Trimmed(point) => NextOutcome::Trimmed { point },
            Nearest::None(tail) => NextOutcome::NotYet { tail },
        };
        Ok(Marked { value, is_committed })
    }

    /// The last record at or before `upto`; with [`SeqNum::MAX`] the last of all.
    ///
    /// # Errors
    /// [`ReadError`].
    pub async fn read_prev(&self, upto: SeqNum) -> Result<PrevOutcome, ReadError> {
        self.prev_of(None, upto).await
    }

    pub(crate) async fn prev_stored(&self, tag: Option<&Tag>, upto: SeqNum) -> Result<Marked<PrevOutcome>, ReadError> {
        let error = |error| self.read_error(error, format!("what precedes {upto}"));
        self.following(|location| self.prev_at(location, tag, upto)).await.map_err(error)
    }

    async fn prev_at(
        &self,
        location: Arc<ColorLocation>,
        tag: Option<&Tag>,
        upto: SeqNum,
    ) -> Result<Marked<PrevOutcome>, CallError> {
        let (color, deadline) = (location.color, self.handle().deadline());
        let answers = loop {
            let wait_micros = self.wait_micros(deadline);
            let request = |id| Request::ReadPrev { id, color, tag: tag.cloned(), upto, wait_micros };
            let answers = self.ask_all(&location, deadline, request).await;
            // A member stops waiting for numbers to settle before the deadline.
            if !answers.iter().any(|answer| matches!(answer, Ok(Answer::NotYet { .. }))) {
                break answers;
            }
            if wait_micros == 0 {
                let handle = self.handle();
                return Err(CallError::NoAnswer(handle.no_answer(handle.settings().request_timeout, None)));
            }
        };
        let mut said = Vec::new();
        let mut is_committed = color.is_wide();
        for answer in answers {
            is_committed |= matches!(answer, Ok(Answer::Record { is_committed: true, .. }));
            said.push(match answer? {
                Answer::Record { number, record, .. } => Some(Nearest::Record(number, record)),
                Answer::Trimmed { point, .. } => Some(Nearest::Trimmed(point)),
                Answer::NothingBefore { .. } => None,
                _ => return Err(CallError::Unexpected),
            });
        }
        let value = match record_search::previous(said) {
            Some(Nearest::Record(number, record)) => PrevOutcome::Record { number, record },
            Some(Nearest::Trimmed(point)) => PrevOutcome::Trimmed { point },
            Some(Nearest::None(_)) | None => PrevOutcome::Nothing,
        };
        Ok(Marked { value, is_committed })
    }

    /// The next number to be assigned. It is above every append that was acknowledged before the call. While a Kafka
    /// transaction is open, it is that transaction's first number, unless the handle is [`Log::uncommitted`].
    ///
    /// # Errors
    /// [`ReadError`].
    pub async fn tail(&self) -> Result<SeqNum, ReadError> {
        Ok(self.tail_or_held().await?.0)
    }

    /// Like [`Log::tail`], and whether an open transaction begins there.
    #[doc(hidden)]
    pub async fn tail_or_held(&self) -> Result<(SeqNum, bool), ReadError> {
        self.visible_tail(self.ask_marked_tail().await?).await
    }

    /// The tail after all records, committed or not.
    pub(crate) async fn ask_tail(&self) -> Result<SeqNum, ReadError> {
        Ok(self.ask_marked_tail().await?.value)
    }

    /// Sends the request before it is awaited.
    pub(crate) fn ask_marked_tail(&self) -> impl Future<Output = Result<Marked<SeqNum>, ReadError>> {
        let answer = self.ask(self.handle().deadline().0, |id, color| Request::Tail { id, color });
        async {
            match answer.await {
                Ok(Answer::Tail { tail, is_committed, .. }) => Ok(Marked { value: tail, is_committed }),
                other => Err(self.read_error(CallError::of(other), "the tail")),
            }
        }
    }

    /// Sets or replaces a record's auxiliary value: up to 4 KiB for later readers, such as a view's state at that
    /// record.
    ///
    /// Best effort: only one node caches it in memory, and may evict it. Readers must be able to do without it.
    ///
    /// ```no_run
    /// # async fn example(log: flexlog_client::Log, n: flexlog_client::SeqNum) -> Result<(), Box<dyn std::error::Error>> {
    /// log.set_aux(n, "17 orders, 3 open").await?;
    /// match log.aux(n).await? {
    ///     Some(state) => println!("goes on from {state:?}"),
    ///     None => println!("reads all of it again"),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`AuxError`].
    pub async fn set_aux(&self, number: SeqNum, value: impl IntoPayload) -> Result<(), AuxError> {
        self.aux_with(number, Some(value.into_payload())).await.map(|_| ())
    }

    /// A record's [auxiliary value](Log::set_aux), if the node that this client reads from remembers it.
    ///
    /// # Errors
    /// [`AuxError`].
    pub async fn aux(&self, number: SeqNum) -> Result<Option<Bytes>, AuxError> {
        self.aux_with(number, None).await
    }

    /// Uses the shard that a read of this number asks first.
    async fn aux_with(&self, number: SeqNum, set: Option<Bytes>) -> Result<Option<Bytes>, AuxError> {
        let error = |error| AuxError::new(error, self.handle().address(), self.name().to_owned(), number);
        if number > MAX_AUX_NUMBER {
            let why = format!("an auxiliary value at {number}, which no record has: give a record's number");
            return Err(error(CallError::Failed(Failure::Unsupported(why))));
        }
        let request = |id, color| Request::Aux { id, color, number, set: set.clone() };
        match self.ask(number.counter().into(), request).await {
            Ok(Answer::Aux { value, .. }) => Ok(value),
            other => Err(error(CallError::of(other))),
        }
    }

    /// How long a node may wait for a number to settle, so that its answer is back before the deadline.
    fn wait_micros(&self, deadline: Time) -> u64 {
        self.handle().micros_until(deadline) / 5 * 4
    }

    /// See [`Handle::following`](crate::shell::Handle::following).
    pub(crate) fn following<T, F: Future<Output = Result<T, CallError>>>(
        &self,
        attempt: impl Fn(Arc<ColorLocation>) -> F,
    ) -> impl Future<Output = Result<T, CallError>> {
        self.handle().following(self.location(), attempt)
    }

    /// Calls the color's `nth` shard, wherever the color is.
    pub(crate) fn ask(
        &self,
        nth: u64,
        request: impl Fn(RequestId, Color) -> Request + Copy,
    ) -> impl Future<Output = Result<Answer, CallError>> {
        self.following(move |location| {
            let (to, color) = (To::Shard(location.nth_shard(nth)), location.color);
            self.handle().call(self.handle().deadline(), to, move |id| request(id, color))
        })
    }

    /// Calls all shards of a location at once.
    pub(crate) async fn ask_all(
        &self,
        location: &ColorLocation,
        deadline: Time,
        request: impl Fn(RequestId) -> Request + Copy,
    ) -> Vec<Result<Answer, CallError>> {
        let calls =
            location.shards.iter().map(|shard| self.handle().call(deadline, To::Shard(*shard), request)).collect();
        join(calls).await
    }

    pub(crate) fn read_error(&self, error: CallError, what: impl ToString) -> ReadError {
        ReadError::new(error, self.handle().address(), self.name().to_owned(), what.to_string())
    }
}

/// Whether another shard may have the record, given one shard's answer. A number that is assigned but not yet stable is
/// known only to the shard that has it.
fn others_may_know(said: Option<&ReadOutcome>, number: SeqNum) -> bool {
    said.is_none_or(|said| matches!(said, ReadOutcome::NotYet { tail } if number < *tail))
}

/// Merges the shards' answers for one number. An answer takes precedence over errors. If every shard says that the
/// record is elsewhere, the number is a hole.
fn put_together(said: impl Iterator<Item = Result<Option<ReadOutcome>, CallError>>) -> Result<ReadOutcome, CallError> {
    let rank = |outcome: &ReadOutcome| match outcome {
        ReadOutcome::Record(_) => 2,
        ReadOutcome::Hole | ReadOutcome::Trimmed { .. } => 1,
        ReadOutcome::NotYet { .. } => 0,
    };
    let (mut best, mut error) = (None, None);
    for said in said {
        match said {
            Ok(Some(outcome)) if best.as_ref().is_none_or(|best| rank(&outcome) > rank(best)) => best = Some(outcome),
            Ok(_) => {}
            Err(why) => error = Some(why),
        }
    }
    match (best, error) {
        (Some(outcome), _) => Ok(outcome),
        (None, Some(error)) => Err(error),
        (None, None) => Ok(ReadOutcome::Hole),
    }
}

/// Returns `None` if the record is on another shard.
fn read_outcome(answer: Answer) -> Result<Option<ReadOutcome>, CallError> {
    Ok(Some(match answer {
        Answer::Record { record, .. } => ReadOutcome::Record(record),
        Answer::Hole { .. } => ReadOutcome::Hole,
        Answer::Trimmed { point, .. } => ReadOutcome::Trimmed { point },
        Answer::NotYet { tail, .. } => ReadOutcome::NotYet { tail },
        Answer::Elsewhere { .. } => return Ok(None),
        _ => return Err(CallError::Unexpected),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use flexlog_protocol::Epoch;

    fn n(counter: u32) -> SeqNum {
        SeqNum::new(Epoch(1), counter)
    }

    fn not_yet(tail: u32) -> ReadOutcome {
        ReadOutcome::NotYet { tail: n(tail) }
    }

    #[test]
    fn a_number_below_the_tail_that_one_shard_does_not_know_yet_is_asked_for_at_the_others() {
        assert!(others_may_know(None, n(5)));
        assert!(others_may_know(Some(&not_yet(6)), n(5)));
        assert!(!others_may_know(Some(&not_yet(5)), n(5)), "no shard has it");
        assert!(!others_may_know(Some(&ReadOutcome::Hole), n(5)));
    }

    #[test]
    fn the_shard_that_knows_a_number_counts() {
        let record = ReadOutcome::Record(Record::new("it").unwrap());
        let said = |list: Vec<Result<Option<ReadOutcome>, CallError>>| put_together(list.into_iter());
        let away = || Err(CallError::Unexpected);
        assert_eq!(said(vec![Ok(Some(not_yet(6))), Ok(None), Ok(Some(record.clone()))]).unwrap(), record);
        assert_eq!(said(vec![Ok(Some(record.clone())), Ok(Some(not_yet(6))), away()]).unwrap(), record);
        assert_eq!(said(vec![Ok(Some(not_yet(6))), Ok(Some(ReadOutcome::Hole))]).unwrap(), ReadOutcome::Hole);
        assert_eq!(said(vec![Ok(Some(not_yet(6))), Ok(None), away()]).unwrap(), not_yet(6));
        assert_eq!(said(vec![Ok(None), Ok(None)]).unwrap(), ReadOutcome::Hole);
        assert!(said(vec![Ok(None), away()]).is_err(), "the one that is away may have it");
    }
}
