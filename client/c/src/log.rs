//! [`Log`], and the requests of one color.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use flexlog_client::{
    Bytes, Condition, Event, LabelOutcome, Labels, Pending, Record, SeqNum, SubscribeError, Subscription, Tag,
};

use crate::call::Call;
use crate::closing::Closing;
use crate::error::Error;
use crate::outcome::{Content, Outcome, Step};
use crate::result::Status;
use crate::runtime::Runtime;

/// A client's handle to a color. Threads may share it.
pub struct Log {
    inner: flexlog_client::Log,
    closing: Closing,
    runtime: Arc<Runtime>,
}

impl Log {
    pub(crate) fn new(inner: flexlog_client::Log, closing: Closing, runtime: Arc<Runtime>) -> Self {
        Self { inner, closing, runtime }
    }

    pub(crate) fn committed(&self) -> Self {
        Self::new(self.inner.committed(), self.closing.clone(), Arc::clone(&self.runtime))
    }

    pub(crate) fn uncommitted(&self) -> Self {
        Self::new(self.inner.uncommitted(), self.closing.clone(), Arc::clone(&self.runtime))
    }

    pub(crate) fn is_inherited(&self) -> bool {
        self.runtime.is_inherited()
    }

    pub(crate) fn check_open(&self) -> Result<(), Error> {
        self.runtime.check_process()?;
        self.closing.check_open()
    }

    pub(crate) fn inner(&self) -> &flexlog_client::Log {
        &self.inner
    }

    fn spawn<F>(&self, request: impl FnOnce(flexlog_client::Log) -> F) -> Call
    where
        F: Future<Output = Result<Outcome, Error>> + Send + 'static,
    {
        Call::spawned(&self.runtime, request(self.inner.clone()))
    }

    pub(crate) fn append(&self, records: Vec<Record>, conditions: &[Condition]) -> Call {
        if conditions.len() > 1 {
            // The client may first connect to the replicas to check their versions.
            let conditions = conditions.to_vec();
            let closing = self.closing.clone();
            return self.spawn(|log| async move {
                let appended = log.append_batch_if(records, &conditions).await;
                Ok(Outcome::number(appended.map_err(|error| closing.append_error(error))?.start))
            });
        }
        let log = self.inner.clone();
        let condition = conditions.first().cloned();
        let work = async move { Ok(Outcome::number(submit(&log, records, condition).await?.await?)) };
        Call::inline(&self.runtime, Box::pin(work))
    }

    /// `records` is called again if the append has to wait for space in the window.
    pub(crate) fn submit(
        &self,
        records: impl Fn() -> Result<Vec<Record>, Error>,
        conditions: &[Condition],
    ) -> Result<Call, Error> {
        if conditions.len() > 1 {
            return Err(Error::invalid("a pipelined append has several conditions: give it one, or append the batch"));
        }
        let condition = conditions.first().cloned();
        self.runtime.extend_burst();
        // Most appends find space, and need no future on the heap. An attempt that has to wait has appended nothing.
        {
            let _entered = self.runtime.enter();
            let attempt = pin!(submit(&self.inner, records()?, condition.clone()));
            if let Poll::Ready(pending) = attempt.poll(&mut Context::from_waker(Waker::noop())) {
                return Ok(Call::submitted(&self.runtime, pending?));
            }
        }
        let log = self.inner.clone();
        let records = records()?;
        let work = async move {
            let pending = submit(&log, records, condition).await?;
            Ok(Outcome::bare(Status::Submitted).followed_by(Box::pin(async { Ok(Outcome::number(pending.await?)) })))
        };
        Ok(Call::inline(&self.runtime, Box::pin(work)))
    }

    pub(crate) fn read(&self, number: SeqNum) -> Call {
        self.spawn(|log| async move { Ok(Outcome::of_read(number, log.read(number).await?)) })
    }

    pub(crate) fn read_next(&self, tag: Option<Tag>, from: SeqNum) -> Call {
        self.spawn(|log| async move {
            match tag {
                Some(tag) => Ok(log.tag(tag).read_next(from).await?.into()),
                None => Ok(log.read_next(from).await?.into()),
            }
        })
    }

    pub(crate) fn read_prev(&self, tag: Option<Tag>, upto: SeqNum) -> Call {
        self.spawn(|log| async move {
            match tag {
                Some(tag) => Ok(log.tag(tag).read_prev(upto).await?.into()),
                None => Ok(log.read_prev(upto).await?.into()),
            }
        })
    }

    pub(crate) fn tail(&self) -> Call {
        self.spawn(|log| async move { Ok(Outcome::number(log.tail().await?)) })
    }

    pub(crate) fn subscribe(&self, tag: Option<Tag>, from: SeqNum, skips_trimmed: bool) -> Call {
        let subscription = match tag {
            Some(tag) => self.inner.tag(tag).subscribe(from),
            None => self.inner.subscribe(from),
        };
        let subscription = if skips_trimmed { subscription } else { subscription.fail_on_trim() };
        Call::inline(&self.runtime, next_event(Box::new(subscription)))
    }

    pub(crate) fn trim(&self, upto: SeqNum) -> Call {
        self.spawn(|log| async move { Ok(Outcome::number(log.trim(upto).await?)) })
    }

    pub(crate) fn trim_tag(&self, tag: Tag, upto: SeqNum, forget: bool) -> Call {
        self.spawn(|log| async move {
            let tagged = log.tag(tag);
            if forget {
                tagged.forget(upto).await?;
            } else {
                tagged.trim(upto).await?;
            }
            Ok(Outcome::bare(Status::Ok))
        })
    }

    pub(crate) fn labels(&self) -> Call {
        self.spawn(|log| async move {
            let labels = log.labels().await.map_err(|error| Error::from(error).without_effect())?;
            Ok(Outcome::content(Content::labels(&labels)))
        })
    }

    pub(crate) fn replace_labels(&self, expected: Labels, labels: Labels) -> Call {
        self.spawn(|log| async move {
            let LabelOutcome::Conflict(current) = log.replace_labels(&expected, &labels).await? else {
                return Ok(Outcome::bare(Status::Ok));
            };
            let color = log.name();
            let message =
                format!("the labels of color '{color}' are not the expected ones: retry with the current ones");
            Err(Error { labels: Some(current), ..Error::new(Status::ConditionFailed, message) })
        })
    }

    pub(crate) fn aux(&self, number: SeqNum) -> Call {
        self.spawn(|log| async move {
            let value = log.aux(number).await.map_err(|error| Error::from(error).without_effect())?;
            Ok(value.map_or_else(|| Outcome::bare(Status::NotFound), |value| Outcome::content(Content::Value(value))))
        })
    }

    pub(crate) fn set_aux(&self, number: SeqNum, value: Bytes) -> Call {
        self.spawn(|log| async move {
            log.set_aux(number, value).await?;
            Ok(Outcome::bare(Status::Ok))
        })
    }
}

/// Waits for space in the window. After an error nothing was sent.
async fn submit(
    log: &flexlog_client::Log,
    records: Vec<Record>,
    condition: Option<Condition>,
) -> Result<Pending, Error> {
    let submitted = match condition {
        Some(condition) => log.submit_if(records, condition).await,
        None => log.submit_batch(records).await,
    };
    submitted.map_err(|error| Error::from(error).without_effect())
}

fn next_event(mut subscription: Box<Subscription>) -> Step {
    Box::pin(async {
        let ended = || Error::new(Status::Closed, "the subscription has ended: subscribe again");
        let event = match subscription.next().await.ok_or_else(ended)? {
            // The point comes as after any read, and then the error, which a loop that ignores it cannot miss.
            Err(error @ SubscribeError::Trimmed { point, .. }) => {
                return Ok(Outcome::new(Status::Trimmed, point).followed_by(Box::pin(async { Err(error.into()) })));
            }
            event => event?,
        };
        let outcome = match event {
            Event::Record { number, record } => Outcome::record(number, record),
            Event::Trimmed { point } => Outcome::new(Status::Trimmed, point),
            Event::Progress { upto } => Outcome::new(Status::Progress, upto),
        };
        Ok(outcome.followed_by(next_event(subscription)))
    })
}
