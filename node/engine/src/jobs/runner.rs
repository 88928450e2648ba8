//! Runs jobs in turns. It owns their timers, retries and scopes, and keeps their outcomes.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::task::{Poll, Waker};
use std::time::Duration;

use flexlog_protocol::Time;
use flexlog_protocol::api::JobStatus;
use flexlog_protocol::backoff::Backoff;
use futures::future::{LocalBoxFuture, join_all, select};

use super::{Host, JobState};

/// The interval between checks of a scope that the server is not in.
const SCOPE_EVERY: Duration = Duration::from_secs(1);
/// The consecutive failures from which a job is reported. A failover or a move causes fewer.
const REPORTED_FAILURES: u32 = 3;

/// The servers that run a job. While the metadata changes, two may take themselves for the same one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Scope {
    /// Each that has a replica.
    EachMember,
    /// For each shard, the one with the first member of its view.
    FirstMember,
    /// The one that holds the root.
    Root,
}

/// Why a turn has failed. It names what could not be done.
pub type JobError = Box<dyn std::error::Error>;

/// A background job. Its state starts from the default whenever the server enters its scope.
#[expect(async_fn_in_trait, reason = "jobs stay on their server's thread")]
pub trait Job<H>: Default {
    /// Its name in the status, the metrics and the log.
    const NAME: &'static str;
    const SCOPE: Scope;
    /// The pause after a failed turn.
    const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(8));

    /// Does a bounded amount of work, and returns the pause before the next turn.
    async fn turn(&mut self, host: &H) -> Result<Duration, JobError>;
}

#[derive(Debug, Default)]
struct Slot {
    is_woken: bool,
    waker: Option<Waker>,
    is_running: bool,
    last_success: Option<Time>,
    last_error: Option<(Time, String)>,
    /// The failed turns since the last success.
    failures: u32,
}

#[derive(Debug, Default)]
pub(super) struct Slots(BTreeMap<&'static str, Slot>);

impl JobState {
    fn slot<T>(&self, name: &'static str, use_slot: impl FnOnce(&mut Slot) -> T) -> T {
        use_slot(self.slots.borrow_mut().0.entry(name).or_default())
    }

    /// Ends the present or next pause of the job with this name, unless that follows a failure.
    pub fn wake(&self, name: &'static str) {
        let waker = self.slot(name, |slot| {
            slot.is_woken = true;
            slot.waker.take()
        });
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Completes once the job with this name has been woken.
    pub async fn woken(&self, name: &'static str) {
        poll_fn(|context| {
            self.slot(name, |slot| {
                slot.waker = Some(context.waker().clone());
                if std::mem::take(&mut slot.is_woken) { Poll::Ready(()) } else { Poll::Pending }
            })
        })
        .await;
    }

    /// The jobs that this server runs now, by name.
    #[must_use]
    pub fn statuses(&self, now: Time) -> Vec<JobStatus> {
        let ago = |at: Time| now.0.saturating_sub(at.0);
        let status = |(name, slot): (&&str, &Slot)| JobStatus {
            name: (*name).to_owned(),
            success_ago_micros: slot.last_success.map(ago),
            error_ago_micros: slot.last_error.as_ref().map(|(at, _)| ago(*at)),
            error: slot.last_error.as_ref().map(|(_, error)| error.clone()).unwrap_or_default(),
            failures: slot.failures,
        };
        self.slots.borrow().0.iter().filter(|(_, slot)| slot.is_running).map(status).collect()
    }

    /// A warning for each job that keeps failing.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let slots = self.slots.borrow();
        let failing = slots.0.iter().filter(|(_, slot)| slot.failures >= REPORTED_FAILURES);
        failing
            .filter_map(|(name, slot)| Some(format!("the job '{name}' keeps failing: {}", slot.last_error.as_ref()?.1)))
            .collect()
    }
}

/// The jobs of one server. Dropping its future stops them.
pub struct Runner<'a, H> {
    host: &'a H,
    jobs: Vec<LocalBoxFuture<'a, ()>>,
}

impl<'a, H: Host> Runner<'a, H> {
    #[must_use]
    pub fn new(host: &'a H) -> Self {
        Self { host, jobs: Vec::new() }
    }

    #[must_use]
    pub fn with<J: Job<H> + 'a>(mut self) -> Self {
        self.jobs.push(Box::pin(run::<H, J>(self.host)));
        self
    }

    pub async fn run(self) {
        join_all(self.jobs).await;
    }
}

async fn run<H: Host, J: Job<H>>(host: &H) {
    let state = host.state();
    let pause = async |duration| _ = select(pin!(state.woken(J::NAME)), pin!(host.sleep(duration))).await;
    loop {
        let mut job = J::default();
        while host.is_in(J::SCOPE) {
            state.slot(J::NAME, |slot| slot.is_running = true);
            match job.turn(host).await {
                Ok(duration) => {
                    state.slot(J::NAME, |slot| (slot.last_success, slot.failures) = (Some(host.now()), 0));
                    pause(duration).await;
                }
                Err(error) => {
                    let earlier = state.slot(J::NAME, |slot| {
                        slot.last_error = Some((host.now(), error.to_string()));
                        slot.failures = slot.failures.saturating_add(1);
                        slot.failures - 1
                    });
                    if earlier == REPORTED_FAILURES - 1 {
                        tracing::warn!(job = J::NAME, %error, "a job keeps failing; will retry");
                    } else {
                        tracing::debug!(job = J::NAME, %error, "a job has failed; will retry");
                    }
                    host.sleep(J::RETRY.delay(earlier)).await;
                }
            }
            host.yield_now().await;
        }
        drop(job);
        state.slot(J::NAME, |slot| (slot.is_running, slot.failures) = (false, 0));
        pause(SCOPE_EVERY).await;
    }
}
