//! [`Writer`]: pipelined appends to a tag, each of which commits only directly after the previous one.

use std::collections::VecDeque;

use flexlog_protocol::api::{Answer, Failure, Request, RetentionChange};
use flexlog_protocol::limits::TOKEN_WINDOW;
use flexlog_protocol::{Condition, Extended, Guard, Record, SeqNum};

use crate::core::{AppendFailure, To};
use crate::error::{AppendError, CallError};
use crate::log::Log;
use crate::payload::IntoPayload;
use crate::tagged::Tagged;
use crate::tracked::Tracked;

/// The exclusive writer of a tag, until someone else appends to that tag. Its committed records are always a prefix of
/// those submitted.
///
/// It has its own connections and session, so its failures are isolated from other appends.
///
/// ```no_run
/// # async fn example(journal: flexlog_client::Tagged) -> Result<(), Box<dyn std::error::Error>> {
/// // Any append to the tag fences off the previous writer.
/// let fence = journal.append("taken over").await?;
/// let mut writer = journal.writer(Some(fence)).await?;
/// for step in 0..10_000 {
///     writer.submit(format!("step {step}")).await?;
/// }
/// println!("up to {:?}", writer.flush().await?);
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Writer {
    tagged: Tagged,
    open: VecDeque<Tracked>,
    counted: u64,
    last: Option<SeqNum>,
    stopped: Option<AppendError>,
}

/// A [`Writer`] could not continue. If the outcome is [unknown](Self::is_outcome_unknown), more records may commit, and
/// [`Writer::flush`] waits for them again. Otherwise no further record commits.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the first {counted} records of the writer are committed; for the next one: {source}")]
#[non_exhaustive]
pub struct WriterError {
    /// How many of the writer's records are known to be committed.
    pub counted: u64,
    /// The number of the last committed record, or the number after which the writer started.
    pub last: Option<SeqNum>,
    /// The error of the next record; `ConditionFailed` if the tag was taken over.
    pub source: AppendError,
}

impl WriterError {
    /// Whether a new writer that starts after [`last`](Self::last) may succeed with the remaining records. This writer
    /// has stopped.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        self.source.is_retryable()
    }

    /// Whether more than [`counted`](Self::counted) records may have committed.
    #[must_use]
    pub fn is_outcome_unknown(&self) -> bool {
        self.source.is_outcome_unknown()
    }
}

impl Tagged {
    /// Creates a [`Writer`] that continues after `last`; pass `None` for a tag that never had a record.
    ///
    /// # Errors
    /// `NoSession` if the color is on several shards; `NotSent` if no node is reachable.
    pub async fn writer(&self, last: Option<SeqNum>) -> Result<Writer, AppendError> {
        let log = self.log();
        log.require_one_shard("ordered writers").await?;
        let (handle, name) = (log.handle().fork(), log.name().to_owned());
        let lookup =
            |id| Request::Lookup { id, name: name.clone(), create: None, retention: RetentionChange::default() };
        let error = |error| match error {
            CallError::Failed(why) => log.append_error(AppendFailure::NoSession(why), None),
            _ => log.append_error(AppendFailure::NotSent, None),
        };
        let color = log.color();
        let info = match handle.call(handle.deadline(), To::Home, lookup).await {
            Ok(Answer::Color { info, .. }) if !info.shards.is_empty() => info,
            other => return Err(error(CallError::of(other))),
        };
        if info.color != color {
            if !log.handle().leads_on(color).await.map_err(error)? {
                return Err(error(CallError::Failed(Failure::deleted(color))));
            }
            log.require_one_shard("ordered writers").await?;
        }
        let shards = info.shards.iter().map(|info| info.shard).collect();
        let tagged = Log::new(handle, info.color, name, shards).tag(self.tag().clone());
        Ok(Writer { tagged, open: VecDeque::new(), counted: 0, last, stopped: None })
    }
}

impl Writer {
    /// Submits the next record. With 4096 [outstanding](Writer::outstanding) it first waits for the oldest.
    ///
    /// # Errors
    /// [`WriterError`]; this record was not submitted.
    pub async fn submit(&mut self, payload: impl IntoPayload) -> Result<(), WriterError> {
        let record = self.tagged.record(payload);
        self.push(record).await
    }

    /// Like [`Writer::submit`], for a record with tags, headers or a time. The writer's tag is added.
    ///
    /// # Errors
    /// As [`Writer::submit`].
    pub async fn submit_record(&mut self, record: Record) -> Result<(), WriterError> {
        if record.has_tag(self.tagged.tag()) {
            return self.push(Ok(record)).await;
        }
        let record = record.with_tag(self.tagged.tag().clone());
        self.push(record.map_err(|source| self.tagged.log().invalid(source))).await
    }

    async fn push(&mut self, record: Result<Record, AppendError>) -> Result<(), WriterError> {
        if self.open.len() as u64 >= TOKEN_WINDOW {
            self.next().await?;
        }
        if self.stopped.is_none() {
            let tag = self.tagged.tag().clone();
            // Prefer an explicit number if it is known: unlike a chain, it survives the expiry of the session.
            let guard = match self.open.back_mut().map(Tracked::known) {
                None => Guard::One(Condition::Tag { tag, last: self.last }),
                Some(Some(Ok(last))) => Guard::One(Condition::Tag { tag, last: Some(last) }),
                Some(Some(Err(_))) => return self.flush().await.map(|_| ()),
                Some(None) => Guard::Extended(Extended::Chained(tag)),
            };
            match async { self.tagged.log().track(vec![record?], Some(guard)).await }.await {
                Ok(tracked) => {
                    self.open.push_back(tracked);
                    return Ok(());
                }
                Err(error) => self.stopped = Some(error),
            }
        }
        self.flush().await.map(|_| ())
    }

    /// How many submitted records [`Writer::next`] has not yet returned a number for.
    #[must_use]
    pub fn outstanding(&self) -> usize {
        self.open.len()
    }

    /// Waits for the number of the oldest outstanding record, if there is one. Cancel safe.
    ///
    /// # Errors
    /// [`WriterError`].
    pub async fn next(&mut self) -> Result<Option<SeqNum>, WriterError> {
        let Some(oldest) = self.open.front_mut() else {
            return self.stopped.clone().map_or(Ok(None), |source| Err(self.error(source)));
        };
        match oldest.outcome().await {
            Ok(numbers) => {
                self.open.pop_front();
                (self.counted, self.last) = (self.counted + 1, Some(numbers.start));
                Ok(self.last)
            }
            // The record stays at the front, so that the next call waits for it again.
            Err(source) => {
                if !source.is_outcome_unknown() {
                    self.stopped = Some(source.clone());
                }
                Err(self.error(source))
            }
        }
    }

    /// Waits for all outstanding records. Returns the number of the last.
    ///
    /// # Errors
    /// [`WriterError`].
    pub async fn flush(&mut self) -> Result<Option<SeqNum>, WriterError> {
        while self.next().await?.is_some() {}
        Ok(self.last)
    }

    fn error(&self, source: AppendError) -> WriterError {
        WriterError { counted: self.counted, last: self.last, source }
    }
}
