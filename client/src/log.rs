//! [`Log`]: a color seen through a client, and appends to it.

use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

use flexlog_protocol::api::Failure;
use flexlog_protocol::limits::{MAX_RECORDS_PER_TOKEN, MAX_TOKEN_BYTES};
use flexlog_protocol::{Color, Condition, Guard, Record, RecordError, SeqNum, ShardId, Time};
use tokio::sync::oneshot;

use crate::core::moves::ColorLocation;
use crate::core::{AppendFailure, open_cost};
use crate::error::AppendError;
use crate::payload::IntoPayload;
use crate::shell::{Failed, Handle, Submission, Submitted};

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
struct Inner {
    handle: Arc<Handle>,
    name: String,
    /// As it was looked up. Appends are submitted to it, and the core keeps their order across moves.
    first: Arc<ColorLocation>,
    /// Counts appends, so that the shards take turns.
    turn: AtomicUsize,
    /// Its members were seen to know extended guards.
    knows_extended: AtomicBool,
}

impl Log {
    pub(crate) fn new(handle: Arc<Handle>, color: Color, name: String, shards: Vec<ShardId>) -> Self {
        let first = Arc::new(ColorLocation { color, shards });
        let inner = Inner { handle, name, first, turn: 0.into(), knows_extended: false.into() };
        Self { inner: Arc::new(inner) }
    }

    pub(crate) fn handle(&self) -> &Arc<Handle> {
        &self.inner.handle
    }

    /// Where the color was when it was looked up.
    pub(crate) fn first_location(&self) -> Arc<ColorLocation> {
        Arc::clone(&self.inner.first)
    }

    /// Where the color is, as far as this client has heard.
    pub(crate) fn location(&self) -> Arc<ColorLocation> {
        self.handle().moved(self.inner.first.color).unwrap_or_else(|| self.first_location())
    }

    /// The color's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.inner.name
    }

    /// The color's id. A color that is moved gets another, which this gives once a request has met the move.
    #[must_use]
    pub fn color(&self) -> Color {
        self.location().color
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
        let records = records.into_iter().collect();
        self.append_batch_if(records, &[]).await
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
    /// [`Pending`] that it returns can be awaited later, or dropped: the append goes on. [`Pending::durable`] waits for less than
    /// the number.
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
        self.submit_with(records, None, self.handle().append_deadline()).await
    }

    /// As [`Log::submit_batch`], for records that count if `condition` holds when they get their numbers. In a color on one
    /// shard those that were submitted before have theirs by then.
    ///
    /// # Errors
    /// As [`Log::submit_batch`]; [`Pending`] says whether the condition held.
    pub async fn submit_if(&self, records: Vec<Record>, condition: Condition) -> Result<Pending, AppendError> {
        self.submit_with(records, Some(Guard::One(condition)), self.handle().append_deadline()).await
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
        let append = Submission { color: inner.first.color, records, guard, deadline };
        match inner.handle.submit(&inner.first.shards, turn, append).await {
            Some(Ok(submitted)) => Ok(Pending { submitted, progress: Progress::Unasked, log: self.clone() }),
            Some(Err(why)) => Err(self.append_error(why, None)),
            None => Err(AppendError::Stopped { address: inner.handle.address() }),
        }
    }

    /// Refuses `what` where a member would not understand its guard, and would hold up its shard.
    pub(crate) async fn require_extended(&self, what: &str) -> Result<(), AppendError> {
        let inner = &self.inner;
        if self.location().shards.len() > 1 {
            // Only to hear of a move to one shard.
            let _ = self.tail().await;
        }
        let [_] = self.location().shards[..] else {
            return Err(self.unsupported(format!("{what} in a color on several shards: create it with width 1")));
        };
        let deadline = inner.handle.append_deadline();
        while !inner.knows_extended.load(Ordering::Relaxed) {
            match inner.handle.knows_extended(self.location().nth_shard(0)).await {
                Ok(true) => inner.knows_extended.store(true, Ordering::Relaxed),
                Err(node) => return Err(self.unsupported(format!("{what}: update the node at {node}"))),
                // Waits until a member is back, wherever that is.
                Ok(false) if inner.handle.micros_until(deadline) > 0 && self.tail().await.is_ok() => {}
                Ok(false) => return Err(self.append_error(AppendFailure::NotSent, None)),
            }
        }
        Ok(())
    }

    pub(crate) fn unsupported(&self, what: String) -> AppendError {
        self.append_error(AppendFailure::NoSession(Failure::Unsupported(what)), None)
    }

    pub(crate) fn invalid(&self, source: RecordError) -> AppendError {
        AppendError::Invalid { color: self.inner.name.clone(), source }
    }

    pub(crate) fn append_error(&self, failure: AppendFailure, cause: Option<String>) -> AppendError {
        let (color, address) = (self.name().to_owned(), self.handle().address());
        let source = || self.handle().no_answer(self.handle().settings().append_timeout, cause);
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

/// An append under way; resolves to its first number. Dropping it does not take the append back.
#[derive(Debug)]
#[must_use = "the append goes on, but its outcome is not learned"]
pub struct Pending {
    submitted: Submitted,
    progress: Progress,
    pub(crate) log: Log,
}

/// How far [`Pending::durable`] has come.
#[derive(Debug)]
enum Progress {
    Unasked,
    Asked(oneshot::Receiver<()>),
    /// The replicas will not tell: the outcome has to.
    Untold,
    Durable,
    /// The outcome has come.
    Finished(Result<SeqNum, Box<AppendError>>),
}

impl Pending {
    /// Waits until all replicas have persisted the append. That takes one round trip, and its number a second one: await the
    /// `Pending` itself for that, or drop it. Loses nothing when cancelled.
    ///
    /// After `Ok` the records get their numbers and become readable even if this process and any sequencers die, as long as one of
    /// those replicas keeps its store and stays in the shard's view until then. Do not append them again, even if waiting for the
    /// number fails with an unknown outcome. They have no place in the order yet: a read may miss them, and what another client
    /// appends later may come before them. `docs/develop/appends.md` has the promise in full.
    ///
    /// It waits for the number where the replicas cannot promise that: for a conditional append, while the shard changes its view
    /// or its leader, after half a minute without an append to the shard, and with replicas of an earlier release.
    ///
    /// ```no_run
    /// # async fn example(log: flexlog_client::Log) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut pending = log.submit(flexlog_client::Record::new("paid")?).await?;
    /// pending.durable().await?;
    /// println!("safe");
    /// println!("and numbered {}", pending.await?);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As the `Pending` itself, which then gives the same error.
    pub async fn durable(&mut self) -> Result<(), AppendError> {
        loop {
            self.progress = match &mut self.progress {
                Progress::Unasked => match self.submitted.ticket.filter(|_| self.submitted.outcome.is_empty()) {
                    Some(ticket) => Progress::Asked(self.log.handle().want_durable(ticket)),
                    None => Progress::Untold,
                },
                Progress::Asked(told) => told.await.map_or(Progress::Untold, |()| Progress::Durable),
                Progress::Untold => return (&mut *self).await.map(drop),
                Progress::Durable | Progress::Finished(Ok(_)) => return Ok(()),
                Progress::Finished(Err(error)) => return Err((**error).clone()),
            };
        }
    }
}

impl Future for Pending {
    type Output = Result<SeqNum, AppendError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        if let Progress::Finished(outcome) = &self.progress {
            return Poll::Ready(outcome.clone().map_err(|error| *error));
        }
        let outcome = match ready!(Pin::new(&mut self.submitted.outcome).poll(context)) {
            Ok(Ok(number)) => Ok(number),
            Ok(Err(Failed { why, cause, .. })) => Err(self.log.append_error(why, cause)),
            Err(_) => Err(AppendError::Stopped { address: self.log.handle().address() }),
        };
        // The channel tells once, and `durable` may be called after an `await` by reference.
        self.progress = Progress::Finished(outcome.clone().map_err(Box::new));
        Poll::Ready(outcome)
    }
}
