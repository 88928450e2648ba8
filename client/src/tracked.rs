//! What became of an append whose answer did not come in time.

use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use flexlog_protocol::{Condition, Guard, Record, SeqNum};

use crate::core::AppendFailure;
use crate::error::{AppendError, ReadError};
use crate::feed::FeedOptions;
use crate::log::{Log, Pending, numbers_of};
use crate::subscription::Event;

/// How long a tracked append stays open behind its deadline, in microseconds: less than a session may be idle.
const TRACKED_MICROS: u64 = 10 * 60 * 1_000_000;

/// An append that stays open under its token for ten minutes behind its deadline, so that its outcome can be asked for again.
/// [`Client::close`](crate::Client::close) waits for it, as for any other.
#[derive(Debug)]
#[must_use = "the append goes on, but its outcome is not learned"]
pub struct Tracked {
    pending: Pending,
    count: usize,
    outcome: Option<Result<SeqNum, Box<AppendError>>>,
}

impl Tracked {
    /// The numbers of its records. Waits as long as an append does; loses nothing when dropped.
    ///
    /// # Errors
    /// As [`Log::append_batch_if`]. After `OutcomeUnknown`, ask again unless it [is final](Tracked::is_final).
    pub async fn outcome(&mut self) -> Result<Range<SeqNum>, AppendError> {
        // Most are answered by the time they are asked for, and need no timer.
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

    /// Whether [`Tracked::outcome`] says the same from now on. An outcome that is unknown even then is found by [`Log::find`].
    pub fn is_final(&mut self) -> bool {
        if self.outcome.is_none()
            && let Poll::Ready(outcome) = Pin::new(&mut self.pending).poll(&mut Context::from_waker(Waker::noop()))
        {
            self.outcome = Some(outcome.map_err(Box::new));
        }
        self.outcome.is_some()
    }

    /// Its first number, or why it has none, if that is known by now.
    pub(crate) fn known(&mut self) -> Option<Result<SeqNum, Box<AppendError>>> {
        self.is_final().then(|| self.outcome.clone()).flatten()
    }
}

impl Log {
    /// As [`Log::submit_batch`], on these conditions, for an append whose outcome can be asked for more than once.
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

    /// The number of the first record from `from` on that equals this one: for an append of unknown outcome, also one of a process
    /// that has died. It reads the record's first tag, or else the color. `None`: it is not there now, or is trimmed.
    ///
    /// # Errors
    /// [`ReadError`].
    pub async fn find(&self, record: &Record, from: SeqNum) -> Result<Option<SeqNum>, ReadError> {
        let options = FeedOptions { tag: record.tags().first().cloned(), ..FeedOptions::from(from) };
        let mut feed = self.feed(options).await?;
        loop {
            match feed.next().await? {
                Event::Record { number, record: found } if found == *record => return Ok(Some(number)),
                Event::Progress { .. } => return Ok(None),
                Event::Record { .. } | Event::Trimmed { .. } => {}
            }
        }
    }
}
