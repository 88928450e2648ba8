//! Reads that see only the committed records of Kafka's transactions.
//!
//! A record that was read may be aborted afterwards, and a member that lags may still have it. So a record of a
//! transaction is handed out only once a member has said that it is below every hold and is no hole. Any member's
//! committed state will do for that, since an abort removes its records before it releases its hold.
//!
//! The member that sends a record says so with it if it can. Only an open transaction costs another request.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use flexlog_protocol::api::{Answer, Failure, Request};
use flexlog_protocol::block::Block;
use flexlog_protocol::transaction::{Kind, Note, Stable};
use flexlog_protocol::{Record, SeqNum, Tag};

use crate::core::To;
use crate::error::{CallError, ReadError};
use crate::log::Log;
use crate::read::{NextOutcome, PrevOutcome, ReadOutcome};
use crate::shell::Answered;

/// How long a member waits for a transaction to end, in microseconds. A slower call would be sent to other members too.
const WAIT_MICROS: u64 = 1_000_000;

/// Which records of transactions a [`Log`] reads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Isolation {
    Committed,
    CommittedWithMarkers,
    Uncommitted,
    /// Uncommitted, with markers.
    Verbatim,
}

impl Isolation {
    fn needs_commit(self) -> bool {
        matches!(self, Self::Committed | Self::CommittedWithMarkers)
    }

    fn hides(self, note: Option<Note>) -> bool {
        matches!(self, Self::Committed | Self::Uncommitted) && note.is_some_and(Note::is_marker)
    }
}

/// What a member has answered, and whether it knew that no transaction is open up to there.
pub(crate) struct Marked<T> {
    pub(crate) value: T,
    pub(crate) is_committed: bool,
}

impl Log {
    /// A handle whose reads also see the records of open Kafka transactions, like Kafka's `read_uncommitted`. An abort
    /// may turn them into holes afterwards.
    ///
    /// For any other handle's reads, subscriptions, feeds and [tail](Log::tail), the color ends before the first record
    /// of the oldest open transaction. A color without transactions reads the same through both.
    ///
    /// ```no_run
    /// # async fn example(log: flexlog_client::Log) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut events = log.uncommitted().subscribe(flexlog_client::SeqNum::MIN);
    /// while let Some(event) = events.next().await {
    ///     println!("{:?}", event?);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn uncommitted(&self) -> Self {
        self.with_isolation(Isolation::Uncommitted)
    }

    /// A handle whose reads see only what Kafka's transactions have committed, which is the default. It undoes
    /// [`Log::uncommitted`].
    #[must_use]
    pub fn committed(&self) -> Self {
        self.with_isolation(Isolation::Committed)
    }

    /// Like [`Log::uncommitted`], with abort markers, for the Kafka gateway.
    #[doc(hidden)]
    #[must_use]
    pub fn verbatim(&self) -> Self {
        self.with_isolation(Isolation::Verbatim)
    }

    /// Like [`Log::committed`], for the cleaner, which removes abort markers.
    #[doc(hidden)]
    #[must_use]
    pub fn committed_with_markers(&self) -> Self {
        self.with_isolation(Isolation::CommittedWithMarkers)
    }

    /// The color's end and its lowest hold, or only the hold `tag`.
    ///
    /// # Errors
    /// [`ReadError`].
    #[doc(hidden)]
    pub async fn stable(&self, tag: Option<Tag>) -> Result<Stable, ReadError> {
        self.stable_from(SeqNum::MAX, tag).await
    }

    async fn stable_from(&self, from: SeqNum, tag: Option<Tag>) -> Result<Stable, ReadError> {
        match self.ask(0, |id, color| Request::Stable { id, color, from, tag: tag.clone(), wait_micros: 0 }).await {
            Ok(Answer::Stable { stable, .. }) => Ok(*stable),
            // A wide color has no transactions.
            Err(CallError::Failed(Failure::Unsupported(_))) => {
                Ok(Stable { end: self.ask_tail().await?, ..Stable::default() })
            }
            other => Err(self.read_error(CallError::of(other), "the end of the committed records")),
        }
    }

    /// The end of the color for this handle, and whether an open transaction begins there.
    pub(crate) async fn visible_tail(&self, tail: Marked<SeqNum>) -> Result<(SeqNum, bool), ReadError> {
        if tail.is_committed || !self.isolation().needs_commit() {
            return Ok((tail.value, false));
        }
        let stable = Box::pin(self.stable(None)).await?;
        Ok((stable.bound(), stable.bound() < stable.end))
    }

    /// What this handle gets at the number of a record that was read.
    pub(crate) async fn confirm(
        &self,
        number: SeqNum,
        record: Record,
        is_committed: bool,
    ) -> Result<ReadOutcome, ReadError> {
        if !is_committed && self.isolation().needs_commit() {
            let stable = Box::pin(self.stable_from(number, None)).await?;
            match stable.trim_point {
                Some(point) if number <= point => return Ok(ReadOutcome::Trimmed { point }),
                _ if number >= stable.bound() => return Ok(ReadOutcome::NotYet { tail: stable.bound() }),
                _ if stable.is_hole(number) => return Ok(ReadOutcome::Hole),
                _ => {}
            }
        }
        Ok(if self.isolation().hides(Note::of(&record)) { ReadOutcome::Hole } else { ReadOutcome::Record(record) })
    }

    pub(crate) async fn next_of(&self, tag: Option<&Tag>, mut from: SeqNum) -> Result<NextOutcome, ReadError> {
        loop {
            let Marked { value, is_committed } = self.next_stored(tag, from).await?;
            let NextOutcome::Record { number, record } = value else { return Ok(value) };
            match self.confirm(number, record, is_committed).await? {
                ReadOutcome::Record(record) => return Ok(NextOutcome::Record { number, record }),
                ReadOutcome::NotYet { tail } => return Ok(NextOutcome::NotYet { tail }),
                ReadOutcome::Trimmed { point } => return Ok(NextOutcome::Trimmed { point }),
                ReadOutcome::Hole => from = number.above(),
            }
        }
    }

    pub(crate) async fn prev_of(&self, tag: Option<&Tag>, mut upto: SeqNum) -> Result<PrevOutcome, ReadError> {
        loop {
            let Marked { value, is_committed } = self.prev_stored(tag, upto).await?;
            let PrevOutcome::Record { number, record } = value else { return Ok(value) };
            let end = match self.confirm(number, record, is_committed).await? {
                ReadOutcome::Record(record) => return Ok(PrevOutcome::Record { number, record }),
                ReadOutcome::Trimmed { point } => return Ok(PrevOutcome::Trimmed { point }),
                ReadOutcome::NotYet { tail } => tail,
                ReadOutcome::Hole => number,
            };
            let Some(below) = end.below() else { return Ok(PrevOutcome::Nothing) };
            upto = below;
        }
    }
}

/// What [`Gate::poll`] has decided about the next records.
pub(crate) enum Passage {
    /// These may be handed out. Others of the cost `dropped` never will.
    Records {
        records: Block,
        dropped: u64,
    },
    /// The next record has this number, and must wait. It is said once.
    Waits(SeqNum),
    /// The records from this number on must be read again, since the color was trimmed, moved or deleted.
    Outdated(SeqNum),
    Failed(CallError),
}

/// Holds a subscription's deliveries back until they are known to be committed, and drops markers.
///
/// It asks only about deliveries that are not marked as committed, and there only about appends that have a [`Note`],
/// and about its first records, which may lie within one.
#[derive(Debug, Default)]
pub(crate) struct Gate {
    waiting: Block,
    has_markers: bool,
    /// Whether the member that sent them knew that they are committed.
    is_committed: bool,
    /// Records below this number may belong to a transaction.
    doubted_end: SeqNum,
    /// Whether `doubted_end` also covers an append that began before the first delivery.
    knows_start: bool,
    /// The last answer.
    stable: Stable,
    call: Option<Answered>,
    /// The number of the last [`Passage::Waits`].
    announced: Option<SeqNum>,
}

impl Gate {
    /// Takes the next delivery, once the previous one has passed.
    pub fn put(&mut self, records: Block, is_committed: bool) {
        self.has_markers = false;
        self.is_committed = is_committed;
        for (number, record) in records.iter() {
            match Note::of_stored(record).map(|note| note.kind) {
                Some(Kind::Append { after, .. }) => {
                    let last = number.plus(after).unwrap_or(number);
                    self.doubted_end = self.doubted_end.max(last.above());
                }
                Some(Kind::Marker) => self.has_markers = true,
                None => {}
            }
        }
        self.waiting = records;
    }

    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub fn poll(&mut self, log: &Log, context: &mut Context<'_>) -> Poll<Passage> {
        loop {
            let first = self.waiting.first().unwrap_or(SeqNum::MAX);
            let is_certain = self.is_committed || (self.knows_start && first >= self.doubted_end);
            let bound =
                if is_certain || !log.isolation().needs_commit() { SeqNum::MAX } else { self.stable.listed_bound() };
            if first < bound || self.is_empty() {
                return Poll::Ready(self.pass(bound, log.isolation()));
            }
            if self.announced.replace(first) != Some(first) {
                return Poll::Ready(Passage::Waits(first));
            }
            let answer = ready!(Pin::new(self.call.get_or_insert_with(|| ask(log, first))).poll(context));
            self.call = None;
            self.stable = match log.handle().outcome_of(answer) {
                Ok(Answer::Stable { stable, .. }) if stable.trim_point < Some(first) => *stable,
                Ok(Answer::Stable { .. }) | Err(CallError::Failed(Failure::NoSuchColor(_))) => {
                    return Poll::Ready(Passage::Outdated(first));
                }
                Ok(Answer::NotYet { .. }) | Err(CallError::NoAnswer(_)) => continue,
                // A wide color has no transactions.
                Err(CallError::Failed(Failure::Unsupported(_))) => {
                    Stable { end: self.waiting.last().unwrap_or(first).above(), ..Stable::default() }
                }
                other => return Poll::Ready(Passage::Failed(CallError::of(other))),
            };
            if !std::mem::replace(&mut self.knows_start, true) {
                self.doubted_end = self.doubted_end.max(self.stable.end);
            }
        }
    }

    fn pass(&mut self, bound: SeqNum, isolation: Isolation) -> Passage {
        let count = match self.waiting.last() < Some(bound) {
            true => self.waiting.len(),
            false => self.waiting.iter().take_while(|(number, _)| *number < bound).count(),
        };
        let mut records = self.waiting.split_to(count);
        let cost = records.cost();
        if self.has_markers || self.stable.holes.last().is_some_and(|hole| records.first() < Some(hole.end)) {
            records.retain(|number, record| !self.stable.is_hole(number) && !isolation.hides(Note::of_stored(record)));
        }
        Passage::Records { dropped: cost - records.cost(), records }
    }
}

fn ask(log: &Log, from: SeqNum) -> Answered {
    let (handle, location) = (log.handle(), log.location());
    let wait_micros = WAIT_MICROS.min(handle.micros_until(handle.deadline()) / 2);
    let request = |id| Request::Stable { id, color: location.color, from, tag: None, wait_micros };
    handle.start_call(handle.deadline(), To::Shard(location.nth_shard(0)), request)
}
