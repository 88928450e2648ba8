//! [`Log`]: a color, seen through a client.

use std::future::Future;
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::SystemTime;

use bytes::Bytes;
use flexlog_protocol::api::{Failure, SpentTags};
use flexlog_protocol::limits::{MAX_RECORDS_PER_TOKEN, MAX_TOKEN_BYTES};
use flexlog_protocol::{Color, Condition, Guard, Record, RecordError, SeqNum, ShardId, Tag, Time};

use crate::core::{AppendFailure, open_cost};
use crate::error::{AppendError, AuxError, CallError, ReadError, TrimError};
use crate::payload::IntoPayload;
use crate::shell::{Asked, Failed, Handle, Waiting};
use crate::subscription::Subscription;
use crate::tagged::Tagged;

/// Tags that are forgotten at once.
const TAGS_AT_ONCE: usize = 1024;

/// A color: one totally ordered log, on one shard or several.
///
/// ```no_run
/// # async fn example(log: flexlog_client::Log) -> Result<(), Box<dyn std::error::Error>> {
/// use flexlog_client::ReadOutcome;
///
/// let n = log.append(b"hello").await?;
/// if let ReadOutcome::Record(record) = log.read(n).await? {
///     assert_eq!(record.payload().as_ref(), b"hello");
/// }
/// assert!(log.tail().await? > n);
/// log.trim(n).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Log {
    inner: Arc<Inner>,
}

#[derive(Debug)]
pub(crate) struct Inner {
    pub handle: Arc<Handle>,
    pub color: Color,
    pub name: String,
    pub shards: Vec<ShardId>,
    /// Whose turn it is to take an append.
    turn: AtomicUsize,
    /// Its members were seen to know extended guards.
    is_current: AtomicBool,
}

/// What a number names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReadOutcome {
    /// This record.
    Record(Record),
    /// Nothing, and never will: the number was lost in a failure, or is behind the end of its epoch.
    Hole,
    /// A record that was trimmed, or may have been one.
    Trimmed {
        /// Everything at or below this is gone.
        point: SeqNum,
    },
    /// Nothing yet.
    NotYet {
        /// The next number that will be given.
        tail: SeqNum,
    },
}

/// The first record at or after a number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NextOutcome {
    /// This one.
    Record {
        /// Its number.
        number: SeqNum,
        /// It.
        record: Record,
    },
    /// Records from that number on were trimmed: ask again from behind `point`.
    Trimmed {
        /// Everything at or below this is gone.
        point: SeqNum,
    },
    /// There is none yet.
    NotYet {
        /// The next number that will be given.
        tail: SeqNum,
    },
}

/// The last record at or before a number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PrevOutcome {
    /// This one.
    Record {
        /// Its number.
        number: SeqNum,
        /// It.
        record: Record,
    },
    /// It was trimmed, if there was one.
    Trimmed {
        /// Everything at or below this is gone.
        point: SeqNum,
    },
    /// There is none.
    Nothing,
}

impl Log {
    pub(crate) fn new(handle: Arc<Handle>, color: Color, name: String, shards: Vec<ShardId>) -> Self {
        Self {
            inner: Arc::new(Inner {
                handle,
                color,
                name,
                shards,
                turn: AtomicUsize::new(0),
                is_current: AtomicBool::new(false),
            }),
        }
    }

    pub(crate) fn inner(&self) -> &Inner {
        &self.inner
    }

    /// The color's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.inner.name
    }

    /// The color's id.
    #[must_use]
    pub fn color(&self) -> Color {
        self.inner.color
    }

    /// Appends one record and returns its number, once it is on all replicas.
    ///
    /// Cancelling the future does not take the append back.
    ///
    /// # Errors
    /// [`AppendError`]; [`AppendError::is_outcome_unknown`] says whether the record may be in the log all the same.
    pub async fn append(&self, payload: impl IntoPayload) -> Result<SeqNum, AppendError> {
        let record = Record::new(payload.into_payload()).map_err(|source| self.invalid(source))?;
        self.append_record(record).await
    }

    /// As [`Log::append`], for a record that was made before, with tags or without.
    ///
    /// # Errors
    /// [`AppendError`].
    pub async fn append_record(&self, record: Record) -> Result<SeqNum, AppendError> {
        self.submit(record).await?.await
    }

    /// Appends 1 to 4096 records as one, 4 MiB together at most: they get neighbouring numbers, or none does. Returns
    /// the numbers; the end is exclusive.
    ///
    /// # Errors
    /// [`AppendError`].
    pub async fn append_batch(&self, records: impl IntoIterator<Item = Record>) -> Result<Range<SeqNum>, AppendError> {
        let records: Vec<_> = records.into_iter().collect();
        let count = records.len();
        let first = self.submit_batch(records).await?.await?;
        Ok(numbers_of(first, count))
    }

    /// Appends one record if `condition` holds when it gets its number; if not, nothing is appended. Of several that name the
    /// same [`Condition::Tag`] or [`Condition::Tail`], one at most counts.
    ///
    /// ```no_run
    /// # async fn example(log: flexlog_client::Log) -> Result<(), Box<dyn std::error::Error>> {
    /// use flexlog_client::{AppendError, Condition, Record, Tag};
    ///
    /// let tag = Tag::new("order 17")?;
    /// let first = Record::with_tags("placed", vec![tag.clone()])?;
    /// let n = log.append_if(first, Condition::Tag { tag: tag.clone(), last: None }).await?;
    /// let next = Record::with_tags("paid", vec![tag.clone()])?;
    /// match log.append_if(next, Condition::Tag { tag, last: Some(n) }).await {
    ///     Ok(n) => println!("paid as of {n}"),
    ///     Err(AppendError::ConditionFailed { last, .. }) => println!("somebody was faster: {last:?}"),
    ///     Err(error) => return Err(error.into()),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`AppendError::ConditionFailed`] where it did not hold; `Refused` for a condition on a tag in a color that is on several
    /// shards; else as [`Log::append`]. An append whose outcome is unknown may have counted.
    pub async fn append_if(&self, record: Record, condition: Condition) -> Result<SeqNum, AppendError> {
        self.submit_if(vec![record], condition).await?.await
    }

    /// Submits one record, without waiting for its number: many can be under way at once.
    ///
    /// The first `await` waits for room: at most 4096 appends, and 32 MiB of records, are open at a time. The
    /// [`Pending`] that it returns can be awaited later, or dropped: the append goes on.
    ///
    /// What one client submits to a color on one shard is there in the order in which it was submitted. Where one fails because
    /// the color takes nothing, those submitted behind it fail too, as far as no replica has them, until the [`Pending`] of the
    /// first has been awaited or dropped. One that is refused for what it is, as by its condition, fails alone.
    ///
    /// ```no_run
    /// # async fn example(log: flexlog_client::Log) -> Result<(), Box<dyn std::error::Error>> {
    /// use flexlog_client::Record;
    ///
    /// let mut open = std::collections::VecDeque::new();
    /// for i in 0..100_000 {
    ///     open.push_back(log.submit(Record::new(format!("record {i}"))?).await?);
    ///     if open.len() == 1000 {
    ///         if let Some(first) = open.pop_front() {
    ///             first.await?;
    ///         }
    ///     }
    /// }
    /// for rest in open {
    ///     rest.await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`AppendError::NotSent`] when there was no room until the deadline, and `Stopped`.
    pub async fn submit(&self, record: Record) -> Result<Pending, AppendError> {
        self.submit_batch(vec![record]).await
    }

    /// As [`Log::submit`], for 1 to 4096 records under one token. The number is that of the first.
    ///
    /// # Errors
    /// As [`Log::submit`], and `Invalid` outside the bounds of an append.
    pub async fn submit_batch(&self, records: Vec<Record>) -> Result<Pending, AppendError> {
        self.submit_with(records, None, self.inner.handle.append_deadline()).await
    }

    /// As [`Log::submit_batch`], for records that count if `condition` holds when they get their numbers. In a color on one
    /// shard those that were submitted before have theirs by then.
    ///
    /// # Errors
    /// As [`Log::submit_batch`]; [`Pending`] says whether the condition held.
    pub async fn submit_if(&self, records: Vec<Record>, condition: Condition) -> Result<Pending, AppendError> {
        self.submit_with(records, Some(Guard::One(condition)), self.inner.handle.append_deadline()).await
    }

    pub(crate) async fn submit_with(
        &self,
        records: Vec<Record>,
        guard: Option<Guard>,
        deadline: Time,
    ) -> Result<Pending, AppendError> {
        check_bounds(&records)
            .and_then(|()| guard.iter().flat_map(Guard::conditions).try_for_each(Condition::check))
            .map_err(|source| self.invalid(source))?;
        let inner = &self.inner;
        let turn = inner.turn.fetch_add(1, Ordering::Relaxed);
        match inner.handle.submit(&inner.shards, turn, inner.color, records, guard, deadline).await {
            Some(Ok(waiting)) => Ok(Pending { waiting, inner: Arc::clone(inner) }),
            Some(Err(failure)) => Err(inner.append_error(failure.into())),
            None => Err(AppendError::Stopped { address: inner.handle.address() }),
        }
    }

    /// Refuses `what` where a member would not understand its guard, and would hold up its shard.
    pub(crate) async fn require_extended(&self, what: &str) -> Result<(), AppendError> {
        let inner = &self.inner;
        let [shard] = inner.shards[..] else {
            return Err(self.unsupported(format!("{what} in a color on several shards: create it with width 1")));
        };
        let deadline = inner.handle.append_deadline();
        while !inner.is_current.load(Ordering::Relaxed) {
            match inner.handle.knows_extended(shard).await {
                Ok(true) => inner.is_current.store(true, Ordering::Relaxed),
                Err(node) => return Err(self.unsupported(format!("{what}: update the node at {node}"))),
                // Waits until a member is back, wherever that is.
                Ok(false) if inner.handle.left(deadline) > 0 && self.tail().await.is_ok() => {}
                Ok(false) => return Err(inner.append_error(AppendFailure::NotSent.into())),
            }
        }
        Ok(())
    }

    pub(crate) fn unsupported(&self, what: String) -> AppendError {
        self.inner.append_error(AppendFailure::NoSession(Failure::Unsupported(what)).into())
    }

    pub(crate) fn invalid(&self, source: RecordError) -> AppendError {
        AppendError::Invalid { color: self.inner.name.clone(), source }
    }

    /// What `number` names. What was appended before this was called is seen by it.
    ///
    /// # Errors
    /// [`ReadError`].
    pub async fn read(&self, number: SeqNum) -> Result<ReadOutcome, ReadError> {
        self.inner.read(number).await.map_err(|error| self.read_error(error, number.to_string()))
    }

    /// The first record at or after `from`.
    ///
    /// # Errors
    /// [`ReadError`].
    pub async fn read_next(&self, from: SeqNum) -> Result<NextOutcome, ReadError> {
        self.next_of(None, from).await
    }

    pub(crate) async fn next_of(&self, tag: Option<&Tag>, from: SeqNum) -> Result<NextOutcome, ReadError> {
        let what = || format!("what follows {from}");
        self.inner.read_next(tag, from).await.map_err(|error| self.read_error(error, what()))
    }

    /// The last record at or before `upto`; with [`SeqNum::MAX`] the last of all.
    ///
    /// # Errors
    /// [`ReadError`].
    pub async fn read_prev(&self, upto: SeqNum) -> Result<PrevOutcome, ReadError> {
        self.prev_of(None, upto).await
    }

    pub(crate) async fn prev_of(&self, tag: Option<&Tag>, upto: SeqNum) -> Result<PrevOutcome, ReadError> {
        let what = || format!("what precedes {upto}");
        self.inner.read_prev(tag, upto).await.map_err(|error| self.read_error(error, what()))
    }

    /// The next number that will be given: above every append that was acknowledged before this was called.
    ///
    /// # Errors
    /// [`ReadError`].
    pub async fn tail(&self) -> Result<SeqNum, ReadError> {
        self.tail_of(self.ask_tail()?).await
    }

    /// Asks for the tail; [`Log::tail_of`] waits for it.
    pub(crate) fn ask_tail(&self) -> Result<Asked, ReadError> {
        self.inner.ask_tail().map_err(|error| self.read_error(error, "the tail".to_owned()))
    }

    pub(crate) async fn tail_of(&self, asked: Asked) -> Result<SeqNum, ReadError> {
        self.inner.tail_of(asked).await.map_err(|error| self.read_error(error, "the tail".to_owned()))
    }

    /// Forgets all records up to and including `upto`, which must be below the tail. Returns the trim point, which may
    /// be above `upto` if more was trimmed before.
    ///
    /// # Errors
    /// [`TrimError`]. Some shards of a color on several may have done it then; to ask again is safe.
    pub async fn trim(&self, upto: SeqNum) -> Result<SeqNum, TrimError> {
        self.inner.trim(upto).await.map_err(|error| self.trim_error(error, upto))
    }

    /// Some of the color's tags whose records are all trimmed, and the trim point; none where there are no more. Once they were
    /// [forgotten](Log::forget_tags) up to that point, there is room for as many new ones, and others are listed.
    ///
    /// # Errors
    /// [`ReadError`].
    pub async fn spent_tags(&self) -> Result<SpentTags, ReadError> {
        let spent = self.inner.spent_tags().await;
        spent.map_err(|error| self.read_error(error, "the tags without records".to_owned()))
    }

    /// How many of its 1,048,576 places for tags the color's shard has taken, for all of its colors together.
    ///
    /// # Errors
    /// [`ReadError`].
    pub async fn tags_in_use(&self) -> Result<u64, ReadError> {
        self.inner.tags_in_use().await.map_err(|error| self.read_error(error, "the count of tags".to_owned()))
    }

    /// As [`Tagged::forget`](crate::Tagged::forget) for many tags at once.
    ///
    /// # Errors
    /// [`TrimError`]. Some may be forgotten then; to ask again is safe.
    pub async fn forget_tags(&self, tags: impl IntoIterator<Item = Tag>, upto: SeqNum) -> Result<(), TrimError> {
        let mut tags = tags.into_iter();
        loop {
            let some: Vec<Tag> = tags.by_ref().take(TAGS_AT_ONCE).collect();
            if some.is_empty() {
                return Ok(());
            }
            let forgotten = self.inner.forget_tags(some, upto).await;
            forgotten.map_err(|error| self.trim_error(error, upto))?;
        }
    }

    pub(crate) async fn trim_tag(&self, tag: &Tag, upto: SeqNum, forget: bool) -> Result<(), TrimError> {
        self.inner.trim_tag(tag, upto, forget).await.map_err(|error| self.trim_error(error, upto))
    }

    fn trim_error(&self, error: CallError, upto: SeqNum) -> TrimError {
        TrimError::new(error, self.inner.handle.address(), self.inner.name.clone(), upto)
    }

    /// Keeps up to 4 KiB beside a record, for whoever comes by it later: a view's state as of there, say. What was there before is
    /// replaced.
    ///
    /// Best effort: a node keeps it in memory as long as there is room, and nobody else has it. So nothing may depend on it, and
    /// whoever finds none must be able to do without.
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

    /// What [`Log::set_aux`] has put beside a record, if the node that is asked remembers it. That is the one that this client
    /// reads from.
    ///
    /// # Errors
    /// [`AuxError`].
    pub async fn aux(&self, number: SeqNum) -> Result<Option<Bytes>, AuxError> {
        self.aux_with(number, None).await
    }

    async fn aux_with(&self, number: SeqNum, set: Option<Bytes>) -> Result<Option<Bytes>, AuxError> {
        let inner = &self.inner;
        let error = |error| AuxError::new(error, inner.handle.address(), inner.name.clone(), number);
        inner.aux(number, set).await.map_err(error)
    }

    /// The sub-stream of the records that have this tag.
    #[must_use]
    pub fn tag(&self, tag: Tag) -> Tagged {
        Tagged::new(self.clone(), tag)
    }

    /// A number that everything has, or a higher one, that was appended after `time`, by the clocks of the cluster's nodes. What
    /// was appended some seconds before may have such a number too.
    ///
    /// # Errors
    /// [`ReadError`].
    pub async fn since(&self, time: SystemTime) -> Result<SeqNum, ReadError> {
        // What is before 1970 is before everything.
        let unix_secs = time.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_secs());
        self.inner.since(unix_secs).await.map_err(|error| self.read_error(error, "a time".to_owned()))
    }

    /// All records from `from` on, in order, as they become stable; [`SeqNum::MIN`] begins with the first there is.
    ///
    /// Returns at once. A subscription outlives lost connections, and ends with the color or when it is dropped.
    #[must_use]
    pub fn subscribe(&self, from: SeqNum) -> Subscription {
        self.follow(None, from)
    }

    pub(crate) fn follow(&self, tag: Option<&Tag>, from: SeqNum) -> Subscription {
        self.follow_without(tag, from, &[])
    }

    pub(crate) fn follow_without(&self, tag: Option<&Tag>, from: SeqNum, omitted: &[Tag]) -> Subscription {
        Subscription::new(Arc::clone(&self.inner), tag.cloned(), from, omitted)
    }

    /// The records that are appended from now on: all whose append was acknowledged after this has returned, and perhaps some
    /// from just before.
    ///
    /// # Errors
    /// [`ReadError`]: the tail cannot be had.
    pub async fn subscribe_from_now(&self) -> Result<Subscription, ReadError> {
        Ok(self.subscribe(self.tail().await?))
    }

    /// All records that were appended after `time`, and what follows; perhaps some from a few seconds before. See
    /// [`Log::since`].
    ///
    /// # Errors
    /// As [`Log::since`].
    pub async fn subscribe_since(&self, time: SystemTime) -> Result<Subscription, ReadError> {
        Ok(self.subscribe(self.since(time).await?))
    }

    pub(crate) fn read_error(&self, error: CallError, what: String) -> ReadError {
        ReadError::new(error, self.inner.handle.address(), self.inner.name.clone(), what)
    }
}

/// Whether these records can be one append.
pub(crate) fn check_bounds(records: &[Record]) -> Result<(), RecordError> {
    if records.is_empty() || records.len() > MAX_RECORDS_PER_TOKEN {
        return Err(RecordError::RecordCount { records: records.len() });
    }
    let bytes = open_cost(records) as usize;
    if bytes > MAX_TOKEN_BYTES { Err(RecordError::AppendTooLarge { bytes }) } else { Ok(()) }
}

/// The numbers of an append of so many records; the end is exclusive.
pub(crate) fn numbers_of(first: SeqNum, count: usize) -> Range<SeqNum> {
    // They are within one epoch, and so is their end.
    first..first.plus(count as u32).unwrap_or(SeqNum::new(first.epoch(), u32::MAX))
}

impl Inner {
    pub(crate) fn append_error(&self, Failed { why: failure, trouble, .. }: Failed) -> AppendError {
        let (color, address) = (self.name.clone(), self.handle.address());
        let source = || self.handle.no_answer(self.handle.settings().append_deadline, trouble);
        match failure {
            AppendFailure::Full => AppendError::Full { color, address },
            AppendFailure::Refused(why) | AppendFailure::NotTaken(why) => AppendError::Refused { color, address, why },
            AppendFailure::NoSession(why) => AppendError::NoSession { color, address, why },
            AppendFailure::ConditionFailed(last) => AppendError::ConditionFailed { color, last },
            AppendFailure::NotSent => AppendError::NotSent { color, source: source() },
            AppendFailure::Deadline => AppendError::OutcomeUnknown { color, source: source() },
            AppendFailure::SessionExpired => AppendError::SessionExpired { color, address },
            AppendFailure::RefusedLater(why) => AppendError::RefusedLater { color, address, why },
        }
    }
}

/// An append under way; resolves to its first number. Dropping it does not take the append back.
#[derive(Debug)]
#[must_use = "the append goes on, but nobody learns what becomes of it"]
pub struct Pending {
    waiting: Waiting,
    pub(crate) inner: Arc<Inner>,
}

impl Future for Pending {
    type Output = Result<SeqNum, AppendError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.waiting).poll(context).map(|outcome| match outcome {
            Ok(Ok(number)) => Ok(number),
            Ok(Err(failed)) => Err(self.inner.append_error(failed)),
            Err(_) => Err(AppendError::Stopped { address: self.inner.handle.address() }),
        })
    }
}
