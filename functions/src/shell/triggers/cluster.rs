//! The real environment of triggers: the system's time zones, and the cluster's colors.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use flexlog_client::{Client, ColorError, Event, FeedOptions, Log, NextOutcome, PrevOutcome, ReadError, Record};
use flexlog_protocol::labels::{KAFKA_PARTITIONS, MAX_KAFKA_PARTITIONS, RestoredFrom};
use flexlog_protocol::{Compaction, SeqNum, Tag};
use flexlog_text::spelling::nearest;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryFutureExt};
use jiff::tz::TimeZone;

use crate::CallError;
use crate::core::record::Id;
use crate::core::trace::Trace;
use crate::core::triggers::environment::{Backlog, Environment, Source, SourceEvent, SourceId, time_of};
use crate::core::triggers::input::with_kafka_key;
use crate::shell::traces;

/// A tag's backlog is counted up to this many records. Beyond them every record of the color counts.
const MAX_COUNTED: u64 = 10_000;
const POLICY_MAX_AGE: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(super) struct Cluster {
    pub client: Client,
    pub application: String,
}

fn failure(is_retryable: bool, error: &dyn std::error::Error) -> CallError {
    if is_retryable { CallError::Unavailable(error.to_string()) } else { CallError::Conflict(error.to_string()) }
}

fn read_failure(error: ReadError) -> CallError {
    failure(error.is_retryable(), &error)
}

#[async_trait]
impl Environment for Cluster {
    fn application(&self) -> &str {
        &self.application
    }

    fn zone(&self, name: &str) -> Result<TimeZone, String> {
        if name == "UTC" {
            return Ok(TimeZone::UTC);
        }
        TimeZone::get(name).ok().filter(|zone| !zone.is_unknown()).ok_or_else(|| {
            let known: Vec<String> = jiff::tz::db().available().map(|zone| zone.to_string()).collect();
            let advice = match nearest(name, known.iter().map(String::as_str)) {
                Some(guess) => format!("did you mean {guess}?"),
                None => "use an IANA name such as Europe/Berlin, or UTC".to_owned(),
            };
            format!("unknown time zone '{name:.80}': {advice}")
        })
    }

    fn root_trace(&self, call: Id) -> Trace {
        traces::root(call)
    }

    async fn partitions(&self, topic: &str) -> Result<u32, CallError> {
        let labels = match self.client.existing_color(topic).await {
            Ok(log) => log.labels().await,
            Err(error) => Err(error),
        };
        let count = match labels {
            Ok(labels) => labels.get(KAFKA_PARTITIONS).and_then(|count| count.parse::<u32>().ok()),
            Err(error) if error.is_no_such_color() => None,
            Err(error) => return Err(failure(error.is_retryable(), &error)),
        };
        Ok(count.unwrap_or(1).clamp(1, MAX_KAFKA_PARTITIONS))
    }

    fn connect(&self, window: u64) -> Arc<dyn Environment> {
        Arc::new(Self { client: self.client.for_subscriptions(window), application: self.application.clone() })
    }

    async fn source(&self, color: &str, tag: Option<Tag>) -> Result<Option<Box<dyn Source>>, CallError> {
        match self.client.existing_color(color).await {
            Ok(log) => Ok(Some(Box::new(Records { cluster: self.clone(), uncommitted: log.uncommitted(), log, tag }))),
            Err(error) if error.is_no_such_color() => Ok(None),
            Err(error) => Err(failure(error.is_retryable(), &error)),
        }
    }
}

struct Records {
    cluster: Cluster,
    /// A call cannot be taken back, so it must not start for a record whose transaction may still abort.
    log: Log,
    /// Only for the color's bounds.
    uncommitted: Log,
    tag: Option<Tag>,
}

#[async_trait]
impl Source for Records {
    fn id(&self) -> SourceId {
        SourceId::new(self.cluster.client.cluster(), self.log.color())
    }

    async fn is_same(&self, saved: SourceId) -> Result<bool, CallError> {
        if saved.is_in(self.cluster.client.cluster())
            && self.log.is_same_color(saved.color).await.map_err(read_failure)?
        {
            return Ok(true);
        }
        self.is_restored_with_application(saved).await.map_err(|error| failure(error.is_retryable(), &error))
    }

    async fn extent(&self) -> Result<Range<SeqNum>, CallError> {
        let first = match &self.tag {
            Some(tag) => self.uncommitted.tag(tag.clone()).read_next(SeqNum::MIN).await,
            None => self.uncommitted.read_next(SeqNum::MIN).await,
        };
        let start = match first.map_err(read_failure)? {
            NextOutcome::Trimmed { point } => point.above(),
            NextOutcome::Record { .. } | NextOutcome::NotYet { .. } => SeqNum::MIN,
        };
        Ok(start..self.log.tail().await.map_err(read_failure)?.max(start))
    }

    async fn has_reached(&self, position: SeqNum) -> Result<bool, CallError> {
        Ok(position <= self.uncommitted.tail().await.map_err(read_failure)?)
    }

    fn follow(&self, from: SeqNum) -> BoxStream<'static, Result<SourceEvent, String>> {
        let (log, tag) = (self.log.clone(), self.tag.clone());
        let subscribed = async move {
            let policy = Policy::load(log.clone()).await.map_err(|error| error.to_string())?;
            let subscription = match tag {
                Some(tag) => log.tag(tag).subscribe(from),
                None => log.subscribe(from),
            };
            Ok::<_, String>(stream::unfold((subscription, policy), async |(mut subscription, mut policy)| {
                let event = match subscription.next().await? {
                    Ok(Event::Record { number, record }) => Ok(SourceEvent::Record(number, policy.apply(record).await)),
                    Ok(Event::Trimmed { point }) => Ok(SourceEvent::Trimmed(point)),
                    Ok(Event::Progress { upto }) => Ok(SourceEvent::Progress(upto)),
                    Err(error) => Err(error.to_string()),
                };
                Some((event, (subscription, policy)))
            }))
        };
        subscribed.try_flatten_stream().boxed()
    }

    async fn backlog(&self, from: SeqNum) -> Result<Backlog, CallError> {
        match &self.tag {
            Some(tag) => self.backlog_of_tag(tag, from).await,
            None => self.backlog_of_color(from).await,
        }
        .map_err(read_failure)
    }
}

/// A color's compaction policy, which names the headers of its keys.
struct Policy {
    log: Log,
    compaction: Option<Compaction>,
    loaded_at: Instant,
}

impl Policy {
    async fn load(log: Log) -> Result<Self, ColorError> {
        // An invalid policy compacts nothing.
        let compaction = Compaction::of(&log.labels().await?).unwrap_or_default();
        Ok(Self { log, compaction, loaded_at: Instant::now() })
    }

    /// Gives a record its key. The policy can change at any time, but matters only for records with headers.
    async fn apply(&mut self, record: Record) -> Record {
        if record.headers().next().is_some() && self.loaded_at.elapsed() >= POLICY_MAX_AGE {
            match Self::load(self.log.clone()).await {
                Ok(current) => *self = current,
                // The subscription reports a failure that lasts.
                Err(_) => self.loaded_at = Instant::now(),
            }
        }
        with_kafka_key(record, self.compaction.as_ref())
    }
}

impl Records {
    async fn is_restored_with_application(&self, saved: SourceId) -> Result<bool, ColorError> {
        let Some(origin) = RestoredFrom::of(&self.log.labels().await?) else { return Ok(false) };
        if origin.color != saved.color || !saved.is_in(origin.cluster) {
            return Ok(false);
        }
        let application = self.cluster.client.existing_color(&self.cluster.application).await?;
        Ok(RestoredFrom::of(&application.labels().await?).is_some_and(|own| own.run == origin.run))
    }

    /// Counts numbers, epoch by epoch, instead of reading the records. So holes between records count too.
    async fn backlog_of_color(&self, mut from: SeqNum) -> Result<Backlog, ReadError> {
        let mut backlog = Backlog::default();
        loop {
            let (first, record) = match self.log.read_next(from).await? {
                NextOutcome::Record { number, record } => (number, record),
                NextOutcome::Trimmed { point } if point >= from && point < SeqNum::MAX => {
                    from = point.above();
                    continue;
                }
                NextOutcome::Trimmed { .. } | NextOutcome::NotYet { .. } => return Ok(backlog),
            };
            backlog.oldest = backlog.oldest.or(time_of(&record));
            let end_of_epoch = SeqNum::new(first.epoch(), u32::MAX);
            if let PrevOutcome::Record { number: last, .. } = self.log.read_prev(end_of_epoch).await? {
                backlog.records += u64::from(last.counter().saturating_sub(first.counter())) + 1;
            }
            from = end_of_epoch.above();
        }
    }

    async fn backlog_of_tag(&self, tag: &Tag, from: SeqNum) -> Result<Backlog, ReadError> {
        let mut feed = self.log.feed(FeedOptions::from(from).tag(tag.clone()).without_payloads([tag.clone()])).await?;
        let mut backlog = Backlog::default();
        loop {
            match feed.next().await? {
                Event::Record { number, .. } if backlog.records == MAX_COUNTED => {
                    backlog.records += self.backlog_of_color(number).await?.records;
                    return Ok(backlog);
                }
                Event::Record { record, .. } => {
                    backlog.records += 1;
                    backlog.oldest = backlog.oldest.or(time_of(&record));
                }
                Event::Trimmed { .. } => backlog = Backlog::default(),
                Event::Progress { .. } => return Ok(backlog),
            }
        }
    }
}
