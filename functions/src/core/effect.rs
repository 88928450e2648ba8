//! External effects, and their retries.

use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flexlog_planted::planted_bug;
use futures::FutureExt;
use futures::future::{BoxFuture, Either, select};

use super::attempt::Task;
use super::diagnosis::{Failure, MAX_ANSWER_BYTES};
use super::journal::Stop;
use super::record::{Answer, Progress, bounded, preview};
use crate::Error;

/// The retry policy of an effect.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Retry {
    /// The first pause.
    pub first: Duration,
    /// The factor by which each pause exceeds the last.
    pub factor: f32,
    /// The longest pause.
    pub longest: Duration,
    /// The maximum number of tries, across restarts. Unless it is `u32::MAX`, each try costs an append before it
    /// begins.
    pub tries: u32,
    /// The time limit of one try.
    pub timeout: Duration,
}

impl Default for Retry {
    fn default() -> Self {
        Self {
            first: Duration::from_millis(100),
            factor: 2.0,
            longest: Duration::from_secs(60),
            tries: u32::MAX,
            timeout: Duration::from_secs(600),
        }
    }
}

impl Retry {
    /// The pause after this many failures in a row.
    fn pause(&self, failures: u32) -> Duration {
        if failures <= 1 || self.first.is_zero() {
            return self.first;
        }
        let seconds = self.first.as_secs_f64() * f64::from(self.factor.max(1.0)).powf(f64::from(failures - 1));
        Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX).min(self.longest)
    }
}

/// The error of one try of a [`Ctx::effect`](crate::Ctx::effect). `?` turns any other error into a retry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EffectError(pub(crate) TryError);

impl EffectError {
    /// The effect is tried again by its policy.
    pub fn retry(why: impl std::fmt::Display) -> Self {
        Self(TryError::Retry { why: why.to_string(), after: None, stack: None })
    }

    /// The effect is tried again after this pause, as a `Retry-After` header may ask.
    pub fn retry_after(why: impl std::fmt::Display, pause: Duration) -> Self {
        Self(TryError::Retry { why: why.to_string(), after: Some(pause), stack: None })
    }

    /// The effect fails now, with [`Error::Failed`].
    pub fn fatal(why: impl std::fmt::Display) -> Self {
        Self(TryError::Final { why: why.to_string(), stack: None })
    }
}

impl<E: std::error::Error> From<E> for EffectError {
    fn from(error: E) -> Self {
        Self::retry(error)
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum TryError {
    Retry {
        why: String,
        after: Option<Duration>,
        stack: Option<String>,
    },
    Final {
        why: String,
        stack: Option<String>,
    },
    /// The try has not reached the effect's code, so it is not counted.
    NotSent(String),
    /// The call needs an operator. A try that was not sent is left for the retry.
    Stuck {
        why: String,
        was_sent: bool,
    },
}

/// The arguments of one try.
#[derive(Clone, Debug)]
pub(crate) struct Try {
    /// The idempotency key.
    pub once: String,
    /// From 1.
    pub number: u32,
}

/// Makes one try, which is dropped when it times out. The result is JSON.
pub(crate) type Effect = Arc<dyn Fn(Try) -> BoxFuture<'static, Result<String, TryError>> + Send + Sync>;

pub(super) fn panic_message(panic: &(dyn std::any::Any + Send)) -> &str {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message")
}

/// The answer of an effect that was stopped between two tries.
fn stopped(task: &Task, last_error: Option<String>) -> Answer {
    match last_error {
        Some(why) if task.has_returned => bounded("an effect's error", Err(Error::Failed(why))),
        _ => Err(Error::Cancelled),
    }
}

/// Has the effect's next record carry this failure. Returns whether it differs from the one before.
fn note_failure(task: &mut Task, why: &str, stack: Option<&str>) -> bool {
    // The error may become the effect's answer.
    let failure = (why.len() <= MAX_ANSWER_BYTES).then(|| Box::new(Failure::new(why, stack)));
    let is_new = task.signature.failure != failure;
    task.signature.failure = failure;
    is_new
}

fn with_advice(why: &str, position: u32) -> String {
    format!(
        "{}. A plain retry repeats the effect: if it has taken place, give its result with `retry ID --from {position} \
         --answer JSON`",
        preview(why, 800)
    )
}

/// An effect that an attempt runs.
pub(super) struct Tries {
    pub effect: Effect,
    pub retry: Retry,
    pub once: String,
    /// A handler has already begun the first try.
    pub is_started: bool,
    /// The first failure is recorded, to show that the effect does not kill its worker.
    pub is_suspect: bool,
    /// The most tries if `retry` has no limit. They are not recorded, so a takeover may add some.
    pub default_limit: u32,
}

impl Tries {
    /// Tries the effect until it succeeds, fails for good, or is stopped between two tries.
    pub async fn run(mut self, task: &mut Task) -> Result<Answer, Stop> {
        let engine = Arc::clone(&task.engine);
        let is_counted = self.retry.tries != u32::MAX;
        let limit = if is_counted { self.retry.tries.max(1) } else { self.default_limit };
        let (mut count, not_before) = match task.progress {
            Some(Progress::Tries { count, not_before }) => (count, not_before),
            _ => (0, 0),
        };
        planted_bug!(ForgetsTries => count = 0);
        if is_counted && count >= limit {
            let why = format!("its worker stopped during try {count} of {limit}, so the outcome is unknown");
            return Ok(Err(Error::Failed(why)));
        }
        let mut pause = Duration::from_millis(not_before.saturating_sub(engine.host.now()));
        let mut failures = count;
        let report = task.status.failure_report(Some(task.position));
        if let Some(failure) = &task.signature.failure {
            report.set(task.signature.name(), &failure.error, count, not_before);
        }
        let mut last_error = None;
        loop {
            if !std::mem::take(&mut self.is_started) && !task.pause_before_try(pause, count > 0).await {
                return Ok(stopped(task, last_error));
            }
            let in_flight = engine.heartbeat.track_try();
            count += 1;
            if is_counted {
                task.record(Progress::Tries { count, not_before: 0 }).await;
            }
            task.executing.fetch_add(1, Ordering::Relaxed);
            let outcome = self.try_once(task, count).await;
            task.executing.fetch_sub(1, Ordering::Relaxed);
            drop(in_flight);
            if failures > 0 {
                task.status.set_note(None);
            }
            let mut must_record = std::mem::take(&mut self.is_suspect);
            let (why, after, stack) = match outcome {
                Ok(json) => {
                    task.signature.failure = None;
                    return Ok(bounded("an effect's result", Ok(json)));
                }
                Err(TryError::Stuck { why, was_sent }) => {
                    // This takes back a try that was not sent, or shows operators which effect it was.
                    if is_counted != was_sent {
                        task.record(Progress::Tries { count: count - u32::from(!was_sent), not_before: 0 }).await;
                    }
                    return Err(Stop::Stuck(if was_sent { with_advice(&why, task.position) } else { why }));
                }
                Err(TryError::NotSent(why)) => {
                    count -= 1;
                    must_record |= is_counted;
                    (why, None, None)
                }
                Err(TryError::Retry { why, after, stack }) if count < limit => {
                    // So that the call's timeline has the effect.
                    must_record |= !is_counted && failures == 0;
                    (why, after, stack)
                }
                Err(TryError::Retry { why, stack, .. } | TryError::Final { why, stack }) => {
                    note_failure(task, &why, stack.as_deref());
                    return Ok(bounded("an effect's error", Err(Error::Failed(why))));
                }
            };
            let is_other_failure = note_failure(task, &why, stack.as_deref());
            last_error = Some(why.clone());
            if task.is_stopped(count > 0) {
                return Ok(stopped(task, last_error));
            }
            failures = failures.saturating_add(1);
            pause = after.unwrap_or_else(|| self.retry.pause(failures));
            engine.metrics.retries.inc();
            tracing::warn!(once = self.once, why, "an effect failed, and is tried again");
            task.status.set_note(Some(format!("failure {failures}: {why}")));
            report.set(task.signature.name(), &why, failures, engine.host.now().saturating_add(super::millis(pause)));
            // A takeover must not shorten a long pause that protects limited tries, or that the effect asked for.
            // Operators should see the failure that caused a long pause.
            if must_record || pause >= Duration::from_secs(1) && (is_counted || after.is_some() || is_other_failure) {
                let not_before = engine.host.now().saturating_add(super::millis(pause));
                task.record(Progress::Tries { count, not_before }).await;
            }
        }
    }

    async fn try_once(&self, task: &Task, number: u32) -> Result<String, TryError> {
        let arguments = Try { once: self.once.clone(), number };
        let outcome = AssertUnwindSafe(async { (self.effect)(arguments).await }).catch_unwind();
        let why = match select(pin!(outcome), task.engine.host.sleep(self.retry.timeout)).await {
            Either::Left((Ok(outcome), _)) => return outcome,
            Either::Left((Err(panic), _)) => format!("it panicked: {}", panic_message(&*panic)),
            Either::Right(_) => format!("it took longer than {} s", self.retry.timeout.as_secs_f32()),
        };
        Err(TryError::Retry { why, after: None, stack: None })
    }
}
