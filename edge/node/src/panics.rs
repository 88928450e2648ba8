//! Confines a panic to the task of one domain: it is logged and counted, and the task is restarted.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use flexlog_protocol::backoff::Backoff;
use futures::FutureExt;
use tokio::time::Instant;

use crate::metrics::Metrics;

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(5));
/// A task that has run this long is restarted with the first backoff again.
const STABLE_AFTER: Duration = Duration::from_secs(60);

/// Catches the panics of one domain. Its callers discard the state that the interrupted code was changing.
#[derive(Clone)]
pub(crate) struct Supervisor {
    domain: Arc<str>,
    /// `None` in a command.
    metrics: Option<Arc<Metrics>>,
}

impl Supervisor {
    pub(crate) fn new(domain: &str, metrics: Option<Arc<Metrics>>) -> Self {
        Self { domain: domain.into(), metrics }
    }

    /// `None` if `work` panics.
    pub(crate) fn catch<T>(&self, work: impl FnOnce() -> T) -> Option<T> {
        catch_unwind(AssertUnwindSafe(work)).map_err(|panic| self.report(&*panic)).ok()
    }

    /// `None` if `work` panics.
    pub(crate) async fn catch_async<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        AssertUnwindSafe(work).catch_unwind().await.map_err(|panic| self.report(&*panic)).ok()
    }

    /// Runs a task forever. Whenever it panics or returns, calls `clean_up`, and starts it again after a backoff.
    pub(crate) async fn keep_running<F: Future>(&self, start: impl Fn() -> F, clean_up: impl Fn()) -> ! {
        let mut failures = 0;
        loop {
            let started = Instant::now();
            self.catch_async(start()).await;
            self.catch(&clean_up);
            if started.elapsed() >= STABLE_AFTER {
                failures = 0;
            }
            tokio::time::sleep(BACKOFF.delay(failures)).await;
            failures += 1;
        }
    }

    fn report(&self, panic: &(dyn Any + Send)) {
        let cause = panic.downcast_ref::<&str>().copied().or_else(|| panic.downcast_ref().map(String::as_str));
        tracing::error!(domain = &*self.domain, cause, "a task has panicked, and is restarted: report this bug");
        if let Some(metrics) = &self.metrics {
            metrics.event(&self.domain, "panic");
        }
    }
}

/// For tests of debug builds: if `FLEXLOG_EDGE_TEST_PANICS` is set, the first call of the function `panic-PLACE` panics
/// at that place.
#[cfg(debug_assertions)]
pub(crate) fn inject(place: &'static str, function: &str) {
    static REACHED: parking_lot::Mutex<Vec<&str>> = parking_lot::Mutex::new(Vec::new());
    if function.strip_prefix("panic-") == Some(place) && std::env::var_os("FLEXLOG_EDGE_TEST_PANICS").is_some() {
        let mut reached = REACHED.lock();
        if !reached.contains(&place) {
            reached.push(place);
            panic!("injected at {place}");
        }
    }
}

#[cfg(not(debug_assertions))]
pub(crate) fn inject(_place: &'static str, _function: &str) {}
