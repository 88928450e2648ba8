//! A color of FlexLog as the runtime's log.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use flexlog_client::{AppendError, Client, Condition, Event, PrevOutcome, Record};
use flexlog_protocol::api::{AppendRefusal, functions_state_of};
use flexlog_protocol::topic::ID_LABEL;
use flexlog_protocol::{RecordError, SeqNum, Tag};
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::Error;
use crate::core::outside::{Foreign, NotAppendedThere};
use crate::core::record::{Entry, tags};
use crate::core::trace::Trace;
use crate::core::{Appended, Followed, Last, Log, NotAppended, Read};

/// The pause before a failed request is repeated.
const PAUSE: Duration = Duration::from_millis(200);
/// Failures are logged at most this often.
const LOG_INTERVAL: Duration = Duration::from_secs(3);
/// The most handles of other colors that are cached.
const MAX_OTHER_COLORS: usize = 1024;

pub(super) type Delay = fn() -> BoxFuture<'static, ()>;

/// The last failure, and when one was last logged.
#[derive(Clone, Default)]
struct Failures(Arc<Mutex<Option<(String, Instant)>>>);

impl Failures {
    async fn pause(&self, error: impl std::fmt::Display) {
        {
            let mut last = self.0.lock();
            let logged = last.as_ref().map(|(_, at)| *at).filter(|at| at.elapsed() < LOG_INTERVAL);
            if logged.is_none() {
                tracing::warn!(%error, "the log is asked again");
            }
            *last = Some((error.to_string(), logged.unwrap_or_else(Instant::now)));
        }
        tokio::time::sleep(PAUSE).await;
    }
}

pub(super) struct Color {
    client: Client,
    log: flexlog_client::Log,
    others: Mutex<HashMap<String, flexlog_client::Log>>,
    /// Each read of a whole tag takes one of a connection's 256 subscriptions.
    reads: Semaphore,
    failures: Failures,
    delay: Option<Delay>,
}

impl Color {
    pub fn new(client: Client, log: flexlog_client::Log, delay: Option<Delay>) -> Self {
        Self { client, log, others: Mutex::default(), reads: Semaphore::new(64), failures: Failures::default(), delay }
    }

    async fn trim_once(&self, upto: SeqNum) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        self.log.trim(upto).await?;
        loop {
            let mut spent = self.log.spent_tags().await?;
            spent.tags.retain(|tag| !tags::is_permanent(tag));
            if spent.tags.is_empty() {
                return Ok(());
            }
            self.log.forget_tags(spent.tags, spent.point).await?;
        }
    }

    /// Looks up another color, or creates it.
    async fn other(&self, name: &str) -> Result<flexlog_client::Log, String> {
        if let Some(log) = self.others.lock().get(name) {
            return Ok(log.clone());
        }
        let log = loop {
            match self.client.color(name).await {
                Ok(log) => break log,
                Err(error) if error.is_retryable() || error.is_outcome_unknown() => self.failures.pause(error).await,
                Err(error) => return Err(error.to_string()),
            }
        };
        if log.name() == self.log.name() {
            return Err(format!("color '{name}' holds the application's journals: append to another one"));
        }
        if log.name() == functions_state_of(self.log.name()) {
            return Err(format!("color '{name}' holds the application's state: append to another one"));
        }
        let mut others = self.others.lock();
        if others.len() >= MAX_OTHER_COLORS {
            others.clear();
        }
        others.insert(name.to_owned(), log.clone());
        Ok(log)
    }
}

/// Refuses a color that is in use, but not by workers, before this one writes to it. They would trim it.
pub(super) async fn check_color(client: &Client, application: &str) -> Result<(), Error> {
    let log = match client.existing_color(application).await {
        Ok(log) => log.uncommitted(),
        Err(error) if error.is_no_such_color() => return Ok(()),
        Err(error) => return Err(Error::of(error)),
    };
    let failures = Failures::default();
    let last_record = async |tag: Option<Tag>| loop {
        let last = match &tag {
            Some(tag) => log.tag(tag.clone()).read_prev(SeqNum::MAX).await,
            None => log.read_prev(SeqNum::MAX).await,
        };
        match last {
            Ok(PrevOutcome::Record { record, .. }) => return Ok(Some(record)),
            Ok(PrevOutcome::Trimmed { .. } | PrevOutcome::Nothing) => return Ok(None),
            Err(error) if error.is_retryable() => failures.pause(error).await,
            Err(error) => return Err(Error::of(error)),
        }
    };
    // In this order, since another worker may write the application's first record meanwhile.
    let has_records = last_record(None).await?.is_some();
    if let Some(indexed) = last_record(Some(tags::index())).await? {
        return Entry::of(indexed.payload()).map(drop).map_err(Error::Failed);
    }
    let user = if has_records {
        "has another program's records"
    } else if log.labels().await.map_err(Error::of)?.contains_key(ID_LABEL) {
        "is a Kafka topic"
    } else {
        return Ok(());
    };
    Err(Error::Failed(format!("the color '{application}' {user}: give the application another name")))
}

/// Whether another program has appended a record. One of a newer release has a tag of the application.
fn is_foreign(record: &Record) -> bool {
    !record.tags().iter().any(tags::is_own) && Entry::of(record.payload()).is_err()
}

/// Reports a record that another program has appended to one of the application's colors.
pub(super) fn warn_of_foreign(log: &flexlog_client::Log, number: SeqNum) {
    let color = log.name();
    tracing::warn!(%number, color, "another program's record is ignored, and will be trimmed: use another color");
}

fn records_of(foreign: &Foreign, lane: &Tag) -> Result<Vec<Record>, RecordError> {
    let records = foreign.records.iter().enumerate().map(|(nth, outgoing)| {
        let mut tags = outgoing.tags.iter().map(|tag| Tag::new(tag.clone())).collect::<Result<Vec<_>, _>>()?;
        tags.extend((nth + 1 == foreign.records.len()).then(|| lane.clone()));
        let headers = outgoing.headers.iter().map(|(name, value)| (name, value.as_ref()));
        let record = Record::with_tags(outgoing.payload.clone(), tags)?.with_headers(headers)?;
        Ok(match foreign.trace.and_then(Trace::context) {
            Some(context) => record.with_trace_context(context),
            None => record,
        })
    });
    records.collect()
}

#[async_trait]
impl Log for Color {
    async fn append(
        &self,
        records: Vec<Appended>,
        after: Option<(Tag, Option<SeqNum>)>,
    ) -> Result<SeqNum, NotAppended> {
        let record = |Appended { tags, payload }| Record::with_tags(payload, tags);
        let records: Result<Vec<_>, _> = records.into_iter().map(record).collect();
        let records = records.map_err(|error| NotAppended::Refused(error.to_string()))?;
        if let Some(delay) = self.delay {
            delay().await;
        }
        let condition = after.map(|(tag, last)| Condition::Tag { tag, last });
        loop {
            let submitted = match &condition {
                Some(condition) => self.log.submit_if(records.clone(), condition.clone()).await,
                None => self.log.submit_batch(records.clone()).await,
            };
            match async { submitted?.await }.await {
                Ok(first) => return Ok(first),
                Err(AppendError::ConditionFailed { .. }) => return Err(NotAppended::Moved),
                Err(error @ (AppendError::Invalid { .. } | AppendError::Stopped { .. })) => {
                    return Err(NotAppended::Refused(error.to_string()));
                }
                Err(error) => self.failures.pause(error).await,
            }
        }
    }

    async fn append_to(&self, foreign: &Foreign, lane: &Tag, last: Option<SeqNum>) -> Result<SeqNum, NotAppendedThere> {
        let records = records_of(foreign, lane).map_err(|error| NotAppendedThere::Refused(error.to_string()))?;
        let mut may_look_up = true;
        loop {
            let log = self.other(&foreign.color).await.map_err(NotAppendedThere::Refused)?;
            let submitted = log.submit_if(records.clone(), Condition::Tag { tag: lane.clone(), last }).await;
            match async { submitted?.await }.await {
                Ok(first) => return Ok(first.plus(records.len() as u32 - 1).unwrap_or(first)),
                Err(AppendError::ConditionFailed { last, .. }) => return Err(NotAppendedThere::Moved(last)),
                // The cached handle may be that of a deleted color.
                Err(AppendError::Refused { why: AppendRefusal::NoSuchColor, .. })
                    if std::mem::take(&mut may_look_up) =>
                {
                    self.others.lock().remove(&foreign.color);
                }
                Err(error)
                    if error.is_retryable()
                        || error.is_outcome_unknown()
                        || matches!(error, AppendError::Full { .. }) =>
                {
                    self.failures.pause(error).await;
                }
                Err(error) => return Err(NotAppendedThere::Refused(error.to_string())),
            }
        }
    }

    async fn read(&self, tag: &Tag, from: SeqNum) -> Read {
        let tagged = self.log.tag(tag.clone());
        let _permit = self.reads.acquire().await;
        loop {
            match tagged.read_all_keyless(from).await {
                Ok(all) => {
                    let records = all.records.into_iter().map(|(number, record)| (number, record.into_payload()));
                    return Read { records: records.collect(), is_trimmed: all.trimmed.is_some() };
                }
                Err(error) => self.failures.pause(error).await,
            }
        }
    }

    async fn last(&self, tag: &Tag, upto: SeqNum) -> Last {
        let tagged = self.log.tag(tag.clone());
        loop {
            match tagged.read_prev(upto).await {
                Ok(PrevOutcome::Record { number, record }) => return Last::Record(number, record.payload().clone()),
                Ok(PrevOutcome::Trimmed { point }) => return Last::Trimmed(point),
                Ok(PrevOutcome::Nothing) => return Last::None,
                Err(error) => self.failures.pause(error).await,
            }
        }
    }

    fn follow(&self, tag: Option<&Tag>, from: SeqNum) -> BoxStream<'static, Followed> {
        let follower =
            Follower { log: self.log.clone(), tag: tag.cloned(), failures: self.failures.clone(), next: from };
        let subscription = follower.subscribe();
        futures::stream::unfold((follower, subscription), async |(mut follower, mut subscription)| {
            let followed = follower.next(&mut subscription).await?;
            Some((followed, (follower, subscription)))
        })
        .boxed()
    }

    async fn trim(&self, upto: SeqNum) {
        while let Err(error) = self.trim_once(upto).await {
            self.failures.pause(error).await;
        }
    }

    fn last_failure(&self) -> Option<String> {
        self.failures.0.lock().as_ref().map(|(why, _)| why.clone())
    }
}

/// Subscribes again after a failure, where the last subscription ended.
struct Follower {
    log: flexlog_client::Log,
    tag: Option<Tag>,
    failures: Failures,
    next: SeqNum,
}

impl Follower {
    fn subscribe(&self) -> flexlog_client::Subscription {
        match &self.tag {
            Some(tag) => self.log.tag(tag.clone()).subscribe(self.next),
            None => self.log.subscribe(self.next),
        }
    }

    async fn next(&mut self, subscription: &mut flexlog_client::Subscription) -> Option<Followed> {
        loop {
            match subscription.next().await? {
                Ok(Event::Record { number, record }) => {
                    self.next = number.above();
                    if !is_foreign(&record) {
                        return Some(Followed::Record(number, record.into_payload()));
                    }
                    warn_of_foreign(&self.log, number);
                }
                Ok(Event::Trimmed { point }) => {
                    self.next = point.above();
                    return Some(Followed::Trimmed(point));
                }
                Ok(Event::Progress { upto }) => self.next = self.next.max(upto),
                Err(error) => {
                    self.failures.pause(error).await;
                    *subscription = self.subscribe();
                }
            }
        }
    }
}
