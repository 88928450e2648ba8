//! [`Log`]: a client's handle to a color, and its append methods.

use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use flexlog_protocol::api::Failure;
use flexlog_protocol::limits::{MAX_RECORDS_PER_TOKEN, MAX_TOKEN_BYTES};
use flexlog_protocol::record::AppendHints;
use flexlog_protocol::transaction::remove_hold;
use flexlog_protocol::transfer::Placement;
use flexlog_protocol::{Color, Condition, Guard, Record, RecordError, SeqNum, ShardId, Time};

use crate::committed::Isolation;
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
    isolation: Isolation,
}

#[derive(Debug)]
struct Inner {
    handle: Arc<Handle>,
    name: String,
    /// The location at lookup time. Appends are always submitted to it, and the core keeps their order across moves.
    first: Arc<ColorLocation>,
    /// Counts appends, to choose shards round-robin.
    turn: AtomicUsize,
}

impl Log {
    pub(crate) fn new(handle: Arc<Handle>, color: Color, name: String, shards: Vec<ShardId>) -> Self {
        let first = Arc::new(ColorLocation { color, shards });
        let inner = Inner { handle, name, first, turn: 0.into() };
        Self { inner: Arc::new(inner), isolation: Isolation::Committed }
    }

    pub(crate) fn with_isolation(&self, isolation: Isolation) -> Self {
        Self { inner: Arc::clone(&self.inner), isolation }
    }

    pub(crate) fn isolation(&self) -> Isolation {
        self.isolation
    }

    pub(crate) fn handle(&self) -> &Arc<Handle> {
        &self.inner.handle
    }

    /// Where the color was when it was looked up.
    pub(crate) fn first_location(&self) -> Arc<ColorLocation> {
        Arc::clone(&self.inner.first)
    }

    /// The color's latest location known to this client.
    pub(crate) fn location(&self) -> Arc<ColorLocation> {
        self.handle().moved(self.inner.first.color).unwrap_or_else(|| self.first_location())
    }

    /// The color's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.inner.name
    }

    /// The color's id. Moving a color changes its id, and this returns the new one once a request has noticed the move.
    #[must_use]
    pub fn color(&self) -> Color {
        self.location().color
    }

    /// Appends one record and returns its number, once it is on all replicas.
    ///
    /// Dropping the future does not cancel the append.
    ///
    /// # Errors
    /// [`AppendError`]; [`AppendError::is_outcome_unknown`] says whether the record may be in the log nevertheless.
    pub async fn append(&self, payload: impl IntoPayload) -> Result<SeqNum, AppendError> {
        let record = Record::new(payload.into_payload()).map_err(|source| self.invalid(source))?;
        self.append_record(record).await
    }

    /// Like [`Log::append`], for a [`Record`], which may have tags.
    ///
    /// # Errors
    /// [`AppendError`].
    pub async fn append_record(&self, record: Record) -> Result<SeqNum, AppendError> {
        self.append_guarded(vec![record], None).await
    }

    /// Appends 1 to 4096 records, of at most 4 MiB in total, atomically and with consecutive numbers. Returns the
    /// numbers; the end is exclusive.
    ///
    /// # Errors
    /// [`AppendError`].
    pub async fn append_batch(&self, records: impl IntoIterator<Item = Record>) -> Result<Range<SeqNum>, AppendError> {
        let records = records.into_iter().collect();
        self.append_batch_if(records, &[]).await
    }

    /// Appends one record if `condition` holds when the record is numbered, and otherwise nothing. Of several appends
    /// with the same [`Condition::Tag`] or [`Condition::Tail`], at most one commits.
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
    /// [`AppendError::ConditionFailed`] if the condition was false; `Refused` for a tag condition in a color on several
    /// shards; otherwise as [`Log::append`]. An append whose outcome is unknown may have committed.
    pub async fn append_if(&self, record: Record, condition: Condition) -> Result<SeqNum, AppendError> {
        self.append_guarded(vec![record], Some(Guard::One(condition))).await
    }

    /// Submits one record without waiting for its number, so that many appends can be in flight.
    ///
    /// The first `await` applies backpressure: at most 4096 appends, and 32 MiB of records, are in flight, and fewer
    /// bytes while the shard is overloaded. Await the returned [`Pending`] for the number, or drop it: the append
    /// continues either way.
    ///
    /// In a color on one shard, a client's appends are stored in submission order. If one fails because the color
    /// accepts no appends, later ones that no replica has received fail too, until the first one's [`Pending`] is
    /// awaited or dropped. An append that is refused for its own content, such as a false condition, fails alone.
    ///
    /// Appends with equal tags that are waiting to be sent may be merged into one request. That delays none of them.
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
    /// [`AppendError::NotSent`] if backpressure lasted until the deadline, and `Stopped`.
    pub async fn submit(&self, record: Record) -> Result<Pending, AppendError> {
        self.submit_batch(vec![record]).await
    }

    /// Like [`Log::submit`], for 1 to 4096 records in one append. The [`Pending`] returns the first record's number.
    ///
    /// # Errors
    /// As [`Log::submit`], and `Invalid` if the batch is empty or exceeds the limits of an append.
    pub async fn submit_batch(&self, records: Vec<Record>) -> Result<Pending, AppendError> {
        self.submit_with(records, None, self.handle().append_deadline()).await
    }

    /// Like [`Log::submit_batch`], but commits only if `condition` holds when the records are numbered. In a color on
    /// one shard, all earlier submissions are numbered by then.
    ///
    /// # Errors
    /// As [`Log::submit_batch`]; [`Pending`] says whether the condition held.
    pub async fn submit_if(&self, records: Vec<Record>, condition: Condition) -> Result<Pending, AppendError> {
        self.submit_with(records, Some(Guard::One(condition)), self.handle().append_deadline()).await
    }

    /// Like [`Log::submit_batch`], but servers count each record as an append.
    #[doc(hidden)]
    pub async fn submit_merged(&self, records: Vec<Record>) -> Result<Pending, AppendError> {
        let merged = records.len().saturating_sub(1) as u32;
        self.submit_as(Submission { merged, ..self.submission(records, None, self.handle().append_deadline()) }).await
    }

    /// Like [`Log::submit_if`], for a gateway. The append is neither sent nor resent after `timeout`.
    #[doc(hidden)]
    pub async fn submit_within(
        &self,
        records: Vec<Record>,
        guard: Option<Guard>,
        hints: AppendHints,
        timeout: Duration,
    ) -> Result<Pending, AppendError> {
        let deadline = self.handle().append_deadline_within(timeout);
        let submission = self.submission(records, guard, deadline);
        self.submit_verbatim(Submission { hints: hints.shared(), ..submission }).await
    }

    pub(crate) async fn submit_with(
        &self,
        records: Vec<Record>,
        guard: Option<Guard>,
        deadline: Time,
    ) -> Result<Pending, AppendError> {
        self.submit_as(self.submission(records, guard, deadline)).await
    }

    pub(crate) async fn append_guarded(
        &self,
        records: Vec<Record>,
        guard: Option<Guard>,
    ) -> Result<SeqNum, AppendError> {
        let submission = self.submission(records, guard, self.handle().append_deadline());
        self.submit_as(Submission { is_awaited: true, ..submission }).await?.await
    }

    fn submission(&self, records: Vec<Record>, guard: Option<Guard>, deadline: Time) -> Submission<'_> {
        let (color, name) = (self.inner.first.color, &self.inner.name);
        Submission { color, name, records, guard, deadline, merged: 0, hints: None, is_awaited: false }
    }

    fn submit_as(&self, mut append: Submission<'_>) -> impl Future<Output = Result<Pending, AppendError>> {
        if append.guard.as_ref().and_then(Placement::of).is_none() {
            for record in &mut append.records {
                // A record with fewer tags is valid too.
                let _ = remove_hold(record);
            }
        }
        self.submit_verbatim(append)
    }

    async fn submit_verbatim(&self, append: Submission<'_>) -> Result<Pending, AppendError> {
        check_bounds(&append.records)
            .and_then(|()| append.guard.iter().flat_map(Guard::conditions).try_for_each(Condition::check))
            .map_err(|source| self.invalid(source))?;
        let inner = &self.inner;
        let turn = inner.turn.fetch_add(1, Ordering::Relaxed);
        match inner.handle.submit(&inner.first.shards, turn, append).await {
            Some(Ok(submitted)) => Ok(Pending { submitted, outcome: None, log: self.clone() }),
            Some(Err(why)) => Err(self.append_error(why, None)),
            None => Err(AppendError::Stopped { address: inner.handle.address() }),
        }
    }

    /// Refuses the feature `what` unless the color is on one shard.
    pub(crate) async fn require_one_shard(&self, what: &str) -> Result<(), AppendError> {
        if self.location().shards.len() > 1 {
            // The request reveals whether the color has since moved to a single shard.
            let _ = self.ask_tail().await;
        }
        if self.location().shards.len() > 1 {
            return Err(self.unsupported(format!("{what} in a color on several shards: create it with width 1")));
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

/// Checks that the records fit into one append.
pub(crate) fn check_bounds(records: &[Record]) -> Result<(), RecordError> {
    if records.is_empty() || records.len() > MAX_RECORDS_PER_TOKEN {
        return Err(RecordError::RecordCount { records: records.len() });
    }
    let bytes = open_cost(records) as usize;
    if bytes > MAX_TOKEN_BYTES { Err(RecordError::AppendTooLarge { bytes }) } else { Ok(()) }
}

/// The numbers of an append of `count` records; the end is exclusive.
pub(crate) fn numbers_of(first: SeqNum, count: usize) -> Range<SeqNum> {
    // An append never spans epochs, so the end stays in the same epoch.
    first..first.plus(count as u32).unwrap_or(SeqNum::new(first.epoch(), u32::MAX))
}

/// An append in flight, which resolves to its first number. Dropping it does not cancel the append.
#[derive(Debug)]
#[must_use = "the append continues, but its outcome is lost"]
pub struct Pending {
    submitted: Submitted,
    /// The outcome, once it has arrived.
    outcome: Option<Result<SeqNum, Box<AppendError>>>,
    pub(crate) log: Log,
}

impl Pending {
    /// Waits until the append is acknowledged: its records and their numbers are persisted on all members of the
    /// shard's view. That takes as long as awaiting the `Pending`, which afterwards returns the number at once. Cancel
    /// safe.
    ///
    /// ```no_run
    /// # async fn example(log: flexlog_client::Log) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut pending = log.submit(flexlog_client::Record::new("paid")?).await?;
    /// pending.durable().await?;
    /// println!("stored as {}", pending.await?);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// The same as awaiting the `Pending`, which then returns that error too.
    pub async fn durable(&mut self) -> Result<(), AppendError> {
        self.await.map(drop)
    }
}

impl Future for Pending {
    type Output = Result<SeqNum, AppendError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        if let Some(outcome) = &self.outcome {
            return Poll::Ready(outcome.clone().map_err(|error| *error));
        }
        if self.log.handle().is_inherited() {
            return Poll::Ready(Err(AppendError::Stopped { address: self.log.handle().address() }));
        }
        let outcome = match ready!(Pin::new(&mut self.submitted).poll(context)) {
            Ok(Ok(number)) => Ok(number),
            Ok(Err(Failed { why, cause, .. })) => Err(self.log.append_error(why, cause)),
            Err(_) => Err(AppendError::Stopped { address: self.log.handle().address() }),
        };
        // The channel delivers only once, and `durable` may be called after an `await` by reference.
        self.outcome = Some(outcome.clone().map_err(Box::new));
        Poll::Ready(outcome)
    }
}
