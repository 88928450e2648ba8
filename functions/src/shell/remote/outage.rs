//! Retries while a handler is unreachable.

use std::time::Duration;

use flexlog_protocol::backoff::Backoff;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::endpoint::Fault;
use crate::core::context::TryError;
use crate::{Ctx, Retry};

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));
/// After this time the call is stuck. Until then it keeps the log from being trimmed.
const GIVE_UP_AFTER: Duration = Duration::from_secs(600);
/// After this many attempts in a row without a report, from a handler that is up, the fault is taken to be lasting.
const LASTING_FAULTS: u32 = 3;

/// The handler's report on an attempt, or the reason why there is none.
pub(super) type Outcome = Result<Result<String, TryError>, Fault>;

/// Consecutive failures of one request.
#[derive(Default)]
pub(in crate::shell) struct Outage {
    began: Option<Instant>,
    failures: u32,
}

impl Outage {
    pub(super) fn has_begun(&self) -> bool {
        self.began.is_some()
    }

    /// Counts a failure, and returns the pause before the next request.
    pub fn next_pause(&mut self) -> Duration {
        self.began.get_or_insert_with(Instant::now);
        self.failures = self.failures.saturating_add(1);
        BACKOFF.delay(self.failures - 1)
    }

    /// The reason why the call is stuck, if it is.
    fn check(&self, url: &str, fault: &Fault) -> Result<(), String> {
        if matches!(fault, Fault::Invalid(_) | Fault::InvalidBeforeAttempt(_)) {
            return Err(format!("the handler at {url}: {fault}"));
        }
        if self.began.is_some_and(|began| began.elapsed() > GIVE_UP_AFTER) {
            return Err(format!("the handler at {url} has not answered for ten minutes: {fault}"));
        }
        Ok(())
    }

    /// Shows the failure to operators, and pauses. The error is the reason why the call is stuck.
    pub(super) async fn wait(&mut self, ctx: &Ctx, url: &str, fault: &Fault) -> Result<(), String> {
        self.check(url, fault)?;
        let pause = self.next_pause();
        let failures = self.failures;
        tracing::warn!(%url, call = %ctx.id(), why = %fault, failures, "a request to a handler failed, and is retried");
        let times = if failures == 1 { "time" } else { "times" };
        ctx.set_note(Some(format!("its handler at {url}, which has failed {failures} {times}: {fault}")));
        tokio::time::sleep(pause).await;
        Ok(())
    }

    pub(super) fn end(self, ctx: &Ctx) {
        if self.has_begun() {
            ctx.set_note(None);
        }
    }
}

/// The same for the attempts of one effect, which the core repeats.
pub(super) struct EffectOutage {
    url: String,
    has_attempt_limit: bool,
    set_note: Box<dyn Fn(Option<String>) + Send + Sync>,
    faults: Mutex<Faults>,
}

/// The faults since the handler's last report.
#[derive(Default)]
struct Faults {
    /// Of the latest attempts, if they were not sent.
    unsent: Outage,
    sent: u32,
    rejected: u32,
}

impl EffectOutage {
    pub fn new(ctx: &Ctx, url: &str, retry: &Retry) -> Self {
        let has_attempt_limit = retry.tries != u32::MAX;
        Self { url: url.to_owned(), has_attempt_limit, set_note: Box::new(ctx.note_setter()), faults: Mutex::default() }
    }

    /// Whether the last attempt had no report.
    pub fn has_begun(&self) -> bool {
        let faults = self.faults.lock();
        faults.unsent.has_begun() || faults.sent > 0
    }

    /// Makes an attempt if `probe`, a request without effect, succeeds. So an outage uses up no attempts, even behind a
    /// proxy whose errors do not say whether the handler has seen the request.
    pub async fn attempt(
        &self,
        probe: impl Future<Output = Result<(), Fault>>,
        attempt: impl Future<Output = Outcome>,
    ) -> Result<String, TryError> {
        if let Err(fault) = probe.await {
            return self.judge(Err(fault.before_attempt()));
        }
        // The attempt may take long, and its callers should wait for it.
        if self.has_begun() && self.faults.lock().sent < LASTING_FAULTS {
            (self.set_note)(None);
        }
        self.judge(attempt.await)
    }

    fn judge(&self, outcome: Outcome) -> Result<String, TryError> {
        let fault = match outcome {
            Ok(report) => {
                self.end();
                return report;
            }
            Err(fault) => fault,
        };
        let why = format!("{}: {fault}", self.url);
        (self.set_note)(Some(why.clone()));
        let mut faults = self.faults.lock();
        let was_sent = !matches!(fault, Fault::NotSent(_) | Fault::Unauthorized(_) | Fault::InvalidBeforeAttempt(_));
        if !was_sent || matches!(fault, Fault::Invalid(_)) {
            faults.unsent.check(&self.url, &fault).map_err(|why| TryError::Stuck { why, was_sent })?;
            faults.unsent.began.get_or_insert_with(Instant::now);
            return Err(TryError::NotSent(why));
        }
        faults.unsent = Outage::default();
        faults.sent = faults.sent.saturating_add(1);
        faults.rejected = if matches!(fault, Fault::Rejected { .. }) { faults.rejected.saturating_add(1) } else { 0 };
        if faults.rejected >= LASTING_FAULTS && !self.has_attempt_limit {
            let why = format!(
                "the handler at {} may have run an effect {LASTING_FAULTS} times, but {fault}. It must report an \
                 attempt with status 200 and a JSON body",
                self.url
            );
            return Err(TryError::Stuck { why, was_sent });
        }
        Err(TryError::Retry { why, after: None, stack: None })
    }

    fn end(&self) {
        if self.has_begun() {
            *self.faults.lock() = Faults::default();
            (self.set_note)(None);
        }
    }
}

impl Drop for EffectOutage {
    fn drop(&mut self) {
        self.end();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_effect_that_cannot_be_sent_for_ten_minutes_is_stuck() {
        let url = "http://127.0.0.1:9000/".to_owned();
        let refused = || Err(Fault::NotSent("refused".to_owned()));
        let outage = EffectOutage { url, has_attempt_limit: false, set_note: Box::new(drop), faults: Mutex::default() };
        assert!(matches!(outage.judge(refused()), Err(TryError::NotSent(_))));
        // A clock that began less than eleven minutes ago may be unable to express this time.
        let Some(long_ago) = Instant::now().checked_sub(Duration::from_secs(660)) else { return };
        outage.faults.lock().unsent.began = Some(long_ago);
        assert!(
            matches!(outage.judge(refused()), Err(TryError::Stuck { why, was_sent: false }) if why.contains("ten minutes"))
        );
        assert!(matches!(outage.judge(Err(Fault::Interrupted("reset".to_owned()))), Err(TryError::Retry { .. })));
        assert!(matches!(outage.judge(refused()), Err(TryError::NotSent(_))));
    }
}
