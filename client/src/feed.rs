//! [`Feed`]: a subscription that reports when it has caught up.

use std::time::Duration;

use flexlog_protocol::limits::MAX_CREDIT_BYTES;
use flexlog_protocol::{Record, SeqNum, Tag};
use tokio::task::JoinHandle;

use crate::error::{CallError, ReadError, SubscribeError};
use crate::log::Log;
use crate::read::PrevOutcome;
use crate::read_end::ReadEnd;
use crate::subscription::{Event, Subscription};
use crate::tagged::Tagged;

/// How long a feed that is catching up waits before it checks whether its last record was trimmed.
const PATIENCE: Duration = Duration::from_millis(250);

/// Selects the records of a [`Feed`]. Created from the start number.
#[derive(Debug, Clone)]
pub struct FeedOptions {
    pub(crate) from: SeqNum,
    pub(crate) tag: Option<Tag>,
    pub(crate) omitted: Vec<Tag>,
}

impl From<SeqNum> for FeedOptions {
    fn from(from: SeqNum) -> Self {
        Self { from, tag: None, omitted: Vec::new() }
    }
}

impl FeedOptions {
    /// Only records with this tag.
    #[must_use]
    pub fn tag(self, tag: Tag) -> Self {
        Self { tag: Some(tag), ..self }
    }

    /// Records with one of these tags come with empty payloads. For the first 32 tags the replica leaves them out.
    #[must_use]
    pub fn without_payloads(self, tags: impl IntoIterator<Item = Tag>) -> Self {
        Self { omitted: tags.into_iter().collect(), ..self }
    }
}

/// A [`Subscription`] whose first [`Event::Progress`] follows all records that were acknowledged before the feed began.
/// That event also arrives for an empty color, and however fast new records follow.
///
/// In a compacted color it also follows the replacements of records that were removed meanwhile, so the reader then has
/// every key. It does not arrive while compaction stays ahead of the reader.
#[derive(Debug)]
pub struct Feed {
    log: Log,
    /// `from` is the first number not yet delivered.
    options: FeedOptions,
    subscription: Subscription,
    /// The end of the records at the start of the round; `None` once the feed has caught up.
    end: Option<SeqNum>,
    /// `None` if no further round can follow.
    round: Option<ReadEnd>,
    /// Finds the end of the next round. It is a task, so that cancelling [`Feed::next`] does not restart it.
    next_end: Option<JoinHandle<Result<Option<SeqNum>, ReadError>>>,
}

/// The records of a tag up to its end.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Records {
    /// In order, all above `trimmed`.
    pub records: Vec<(SeqNum, Record)>,
    /// The trim point of the color or the tag, if requested records may have been trimmed.
    pub trimmed: Option<SeqNum>,
    /// The number at which to resume.
    pub next: SeqNum,
}

impl Feed {
    /// Changes how many unconsumed bytes the feed may buffer, from 64 KiB to 4 MiB. Buffered records are read again.
    pub fn set_window(&mut self, bytes: u64) {
        self.subscription.restart(self.options.from, bytes.clamp(64 << 10, MAX_CREDIT_BYTES));
    }

    /// Waits for the next event. Cancel-safe.
    ///
    /// # Errors
    /// [`ReadError`]. The feed continues after `NoAnswer`; any other error ends it.
    pub async fn next(&mut self) -> Result<Event, ReadError> {
        loop {
            let next = self.options.from;
            if self.end.is_some_and(|end| end <= next) {
                self.end = match self.next_end().await {
                    Err(error @ ReadError::Failed { .. }) if error.is_retryable() => {
                        tokio::time::sleep(PATIENCE).await;
                        continue;
                    }
                    end => end?.filter(|end| *end > next),
                };
                self.round = self.end.map(|end| ReadEnd::new(next..end));
                if self.end.is_none() {
                    return Ok(Event::Progress { upto: next });
                }
            }
            let event = match self.end.and_then(SeqNum::below) {
                None => self.subscription.next().await,
                // A timer would cost more than the record.
                Some(_) if self.subscription.has_record() => self.subscription.next().await,
                Some(last) => match tokio::time::timeout(PATIENCE, self.subscription.next()).await {
                    Ok(event) => event,
                    Err(_) => {
                        self.end = Some(self.log.end_of(self.options.tag.as_ref(), last).await?);
                        continue;
                    }
                },
            };
            let failed = |error| self.log.read_error(error, format!("what follows {next}"));
            let mut event = match event {
                Some(Ok(event)) => event,
                Some(Err(SubscribeError::Failed { why, .. })) => return Err(failed(CallError::Failed(why))),
                Some(Err(_)) | None => return Err(failed(CallError::Stopped)),
            };
            self.options.from = match &mut event {
                Event::Record { number, record } => {
                    record.omit_payload_of(&self.options.omitted);
                    if let Some(round) = &mut self.round {
                        round.on_record(*number);
                    }
                    number.above()
                }
                Event::Trimmed { point } => point.above(),
                Event::Progress { upto } => *upto,
            };
            if self.end.is_none() || !matches!(event, Event::Progress { .. }) {
                return Ok(event);
            }
        }
    }

    async fn collect(mut self) -> Result<Records, ReadError> {
        let (mut records, mut trimmed) = (Vec::new(), None);
        loop {
            match self.next().await? {
                Event::Record { number, record } => records.push((number, record)),
                Event::Trimmed { point } => (records, trimmed) = (Vec::new(), Some(point)),
                Event::Progress { upto } => return Ok(Records { records, trimmed, next: upto }),
            }
        }
    }

    /// The current end, if the round that has ended may have passed a removed record.
    async fn next_end(&mut self) -> Result<Option<SeqNum>, ReadError> {
        let Some(mut round) = self.round.clone() else { return Ok(None) };
        round.skip_to(self.options.from);
        if round.is_dense() {
            return Ok(None);
        }
        let task = self.next_end.get_or_insert_with(|| {
            let log = self.log.clone();
            let tag = self.options.tag.clone();
            tokio::spawn(async move {
                if !round.has_passed_removed(&log).await? {
                    return Ok(None);
                }
                log.end_of(tag.as_ref(), SeqNum::MAX).await.map(Some)
            })
        });
        let end = task.await;
        self.next_end = None;
        end.unwrap_or_else(|_| Err(self.log.read_error(CallError::Stopped, "the end")))
    }
}

impl Log {
    /// Begins a [`Feed`].
    ///
    /// # Errors
    /// [`ReadError`] if the color's end cannot be read, or the start is in a future epoch.
    pub async fn feed(&self, options: impl Into<FeedOptions>) -> Result<Feed, ReadError> {
        let options: FeedOptions = options.into();
        let subscription = self.follow_unchecked(options.tag.as_ref(), options.from, &options.omitted);
        let end = Some(self.end_of(options.tag.as_ref(), SeqNum::MAX).await?);
        if Some(options.from) > end {
            self.check_start(options.from).await?;
        }
        let round = end.map(|end| ReadEnd::new(options.from..end));
        Ok(Feed { log: self.clone(), options, subscription, end, round, next_end: None })
    }

    /// The number after the last record or trim point at or before `upto`.
    async fn end_of(&self, tag: Option<&Tag>, upto: SeqNum) -> Result<SeqNum, ReadError> {
        Ok(match self.prev_of(tag, upto).await? {
            PrevOutcome::Record { number, .. } | PrevOutcome::Trimmed { point: number } => number.above(),
            PrevOutcome::Nothing => SeqNum::MIN,
        })
    }
}

impl Tagged {
    /// Reads into memory all records of the sub-stream from `from` on that were acknowledged before the call. A
    /// [`Feed`] streams them instead. The call uses one of a connection's 256 subscriptions.
    ///
    /// # Errors
    /// [`ReadError`].
    pub async fn read_all(&self, from: SeqNum) -> Result<Records, ReadError> {
        self.feed(from).await?.collect().await
    }

    /// Like [`Tagged::read_all`], with one request less, for records that have no keys and so are never compacted.
    #[doc(hidden)]
    pub async fn read_all_keyless(&self, from: SeqNum) -> Result<Records, ReadError> {
        Feed { round: None, ..self.feed(from).await? }.collect().await
    }

    async fn feed(&self, from: SeqNum) -> Result<Feed, ReadError> {
        self.log().feed(FeedOptions::from(from).tag(self.tag().clone())).await
    }
}
