//! Finding the outcome of an append that timed out.

use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use flexlog_protocol::{Condition, Guard, Record, SeqNum};

use crate::core::AppendFailure;
use crate::error::{AppendError, ReadError};
use crate::feed::FeedOptions;
use crate::log::{Log, Pending, numbers_of};
use crate::subscription::Event;

/// How long a tracked append stays open after its deadline, in microseconds. Below the idle timeout of a session.
const TRACKED_MICROS: u64 = 10 * 60 * 1_000_000;

/// An append that stays open for ten minutes after its deadline, so that its outcome can be awaited again.
/// [`Client::close`](crate::Client::close) waits for it like for any other append.
#[derive(Debug)]
#[must_use = "the append continues, but its outcome is lost"]
pub struct Tracked {
    pending: Pending,
    count: usize,
    outcome: Option<Result<SeqNum, Box<AppendError>>>,
}

impl Tracked {
    /// Waits up to the append timeout for the numbers of the records. Cancel safe.
    ///
    /// # Errors
    /// As [`Log::append_batch_if`]. After `OutcomeUnknown`, call it again unless the outcome
    /// [is final](Tracked::is_final).
    pub async fn outcome(&mut self) -> Result<Range<SeqNum>, AppendError> {
        // Most appends are answered by now, and need no timer.
        if !self.is_final() {
            let timeout = self.pending.log.handle().settings().append_timeout;
            self.outcome = tokio::time::timeout(timeout, &mut self.pending).await.ok().map(|it| it.map_err(Box::new));
        }
        match &self.outcome {
            Some(Ok(first)) => Ok(numbers_of(*first, self.count)),
            Some(Err(error)) => Err((**error).clone()),
            None => Err(self.pending.log.append_error(AppendFailure::Deadline, None)),
        }
    }

    /// Whether [`Tracked::outcome`] can no longer change. If it is still unknown then, use [`Log::find`].
    pub fn is_final(&mut self) -> bool {
        if self.outcome.is_none()
            && let Poll::Ready(outcome) = Pin::new(&mut self.pending).poll(&mut Context::from_waker(Waker::noop()))
        {
            self.outcome = Some(outcome.map_err(Box::new));
        }
        self.outcome.is_some()
    }

    /// The first number or the error, if the outcome has arrived.
    pub(crate) fn known(&mut self) -> Option<Result<SeqNum, Box<AppendError>>> {
        self.is_final().then(|| self.outcome.clone()).flatten()
    }
}

impl Log {
    /// Like [`Log::submit_batch`], with conditions, for an append whose outcome can be awaited more than once.
    ///
    /// # Errors
    /// As [`Log::submit_batch`] and [`Log::append_batch_if`].
    pub async fn submit_tracked(&self, records: Vec<Record>, conditions: &[Condition]) -> Result<Tracked, AppendError> {
        self.track(records, self.guard(conditions).await?).await
    }

    pub(crate) async fn track(&self, records: Vec<Record>, guard: Option<Guard>) -> Result<Tracked, AppendError> {
        let (count, deadline) = (records.len(), self.handle().append_deadline().after(TRACKED_MICROS));
        Ok(Tracked { pending: self.submit_with(records, guard, deadline).await?, count, outcome: None })
    }

    /// Returns the number of the first record at or after `from` that equals `record`. This resolves an append of
    /// unknown outcome, even one of a process that has died. It scans the record's first tag, or the whole color if it
    /// has none. `None` means that the record is not there now, or is trimmed.
    ///
    /// # Errors
    /// [`ReadError`].
    pub async fn find(&self, record: &Record, from: SeqNum) -> Result<Option<SeqNum>, ReadError> {
        let options = FeedOptions { tag: record.tags().first().cloned(), ..FeedOptions::from(from) };
        // The append may follow an open transaction.
        let mut feed = self.uncommitted().feed(options).await?;
        loop {
            match feed.next().await? {
                Event::Record { number, record: found } if found == *record => return Ok(Some(number)),
                Event::Progress { .. } => return Ok(None),
                Event::Record { .. } | Event::Trimmed { .. } => {}
            }
        }
    }
}
