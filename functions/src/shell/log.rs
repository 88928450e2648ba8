//! A color of FlexLog as the runtime's log.

use std::time::{Duration, Instant};

use async_trait::async_trait;
use flexlog_client::{AppendError, Condition, Event, PrevOutcome, Record};
use flexlog_protocol::{SeqNum, Tag};
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::core::{Appended, Followed, Last, Log, NotAppended, Read};

/// The pause after the log did not do what it was asked.
const PAUSE: Duration = Duration::from_millis(200);

pub(super) type Delay = fn() -> BoxFuture<'static, ()>;

pub(super) struct Color {
    log: flexlog_client::Log,
    /// Each read of a whole tag is one of a connection's 256 subscriptions.
    reads: Semaphore,
    delay: Option<Delay>,
}

async fn again(error: impl std::fmt::Display) {
    static REPORTED: Mutex<Option<Instant>> = Mutex::new(None);
    if REPORTED.lock().is_none_or(|at| at.elapsed().as_secs() >= 3) {
        *REPORTED.lock() = Some(Instant::now());
        tracing::warn!(%error, "the log is asked again");
    }
    tokio::time::sleep(PAUSE).await;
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
                Err(error) => again(error).await,
            }
        }
    }

    async fn read(&self, tag: &Tag, from: SeqNum) -> Read {
        let (tagged, _turn) = (self.log.tag(tag.clone()), self.reads.acquire().await);
        loop {
            match tagged.read_all(from).await {
                Ok(all) => {
                    let records = all.records.into_iter().map(|(number, record)| (number, record.into_payload()));
                    return Read { records: records.collect(), is_trimmed: all.trimmed.is_some() };
                }
                Err(error) => again(error).await,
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
                Err(error) => again(error).await,
            }
        }
    }

    fn follow(&self, tag: Option<&Tag>, from: SeqNum) -> BoxStream<'static, Followed> {
        let (log, tag) = (self.log.clone(), tag.cloned());
        let subscribe = move |from| match &tag {
            Some(tag) => log.tag(tag.clone()).subscribe(from),
            None => log.subscribe(from),
        };
        let subscription = subscribe(from);
        futures::stream::unfold((subscribe, subscription, from), async |(subscribe, mut subscription, mut next)| {
            loop {
                match subscription.next().await {
                    Some(Ok(Event::Record { number, record })) => {
                        let followed = Followed::Record(number, record.payload().clone());
                        return Some((followed, (subscribe, subscription, number.above())));
                    }
                    Some(Ok(Event::Trimmed { point })) => {
                        return Some((Followed::Trimmed(point), (subscribe, subscription, point.above())));
                    }
                    Some(Ok(Event::Progress { upto })) => next = next.max(upto),
                    Some(Err(error)) => {
                        again(error).await;
                        subscription = subscribe(next);
                    }
                    None => return None,
                }
            }
        })
        .boxed()
    }

    async fn trim(&self, upto: SeqNum, keep: &Tag) {
        while let Err(error) = self.trim_once(upto, keep).await {
            again(error).await;
        }
    }
}

impl Color {
    pub fn new(log: flexlog_client::Log, delay: Option<Delay>) -> Self {
        Self { log, reads: Semaphore::new(64), delay }
    }

    async fn trim_once(&self, upto: SeqNum, keep: &Tag) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        self.log.trim(upto).await?;
        loop {
            let mut spent = self.log.spent_tags().await?;
            spent.tags.retain(|tag| tag != keep);
            if spent.tags.is_empty() {
                return Ok(());
            }
            self.log.forget_tags(spent.tags, spent.point).await?;
        }
    }
}
