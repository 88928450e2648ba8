//! Detects that the store is unavailable, so that callers can be told.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus::IntCounter;

use super::outside::{Host, StoreError};

/// The pause after a request to the store has failed.
pub(super) const PAUSE: Duration = Duration::from_millis(200);
/// Failures count as an outage once they have lasted this long, and until this long after the last one.
const FAILURE_MILLIS: u64 = 3000;
/// Requests without any reply count as an outage after this long. It exceeds a failover of the log.
pub(super) const SILENCE_MILLIS: u64 = 5000;

struct Failures {
    why: String,
    first: u64,
    last: u64,
    logged: u64,
}

#[derive(Default)]
struct StoreHealth {
    failures: Option<Failures>,
    in_flight: usize,
    /// Since when requests have been made without a success.
    silent_since: Option<u64>,
    /// When the last request ended.
    last_end: u64,
}

/// A request in flight. One that is dropped counts as neither a success nor a failure.
struct InFlight<'a>(&'a StoreWatch);

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        let mut health = self.0.health.lock();
        health.in_flight -= 1;
        health.last_end = self.0.host.now();
    }
}

/// Observes the requests to the store.
pub(crate) struct StoreWatch {
    host: Arc<dyn Host>,
    health: Mutex<StoreHealth>,
    errors: IntCounter,
}

impl StoreWatch {
    pub(super) fn new(host: Arc<dyn Host>, errors: IntCounter) -> Self {
        Self { host, health: Mutex::default(), errors }
    }

    /// Awaits a request to the store, and notes how long it stays without a reply.
    pub(super) async fn watch<T>(&self, request: impl Future<Output = Result<T, StoreError>>) -> Result<T, StoreError> {
        {
            let now = self.host.now();
            let mut health = self.health.lock();
            if health.in_flight == 0 && (health.silent_since.is_none() || health.last_end + FAILURE_MILLIS < now) {
                health.silent_since = Some(now);
            }
            health.in_flight += 1;
        }
        let _in_flight = InFlight(self);
        let reply = request.await;
        if reply.is_ok() {
            let mut health = self.health.lock();
            health.silent_since = (health.in_flight > 1).then(|| self.host.now());
        }
        reply
    }

    /// Notes a failure of the store, and waits before the next try.
    pub(super) async fn pause(&self, error: &StoreError) {
        self.errors.inc();
        {
            let now = self.host.now();
            let failures = &mut self.health.lock().failures;
            failures.take_if(|failures| failures.last + FAILURE_MILLIS < now);
            let failures = failures.get_or_insert(Failures { why: String::new(), first: now, last: now, logged: 0 });
            failures.why = error.to_string();
            failures.last = now;
            if failures.logged + FAILURE_MILLIS <= now {
                failures.logged = now;
                tracing::warn!(%error, "the store is asked again");
            }
        }
        self.host.sleep(PAUSE).await;
    }

    /// Why the store counts as unavailable.
    pub fn store_trouble(&self) -> Option<String> {
        let now = self.host.now();
        let health = self.health.lock();
        let recent = health.failures.as_ref().filter(|failures| now <= failures.last + FAILURE_MILLIS);
        let is_asked = health.in_flight > 0 || recent.is_some();
        let silence = health.silent_since.filter(|_| is_asked).map_or(0, |since| now.saturating_sub(since));
        match recent {
            Some(failures) if failures.first + FAILURE_MILLIS <= failures.last || silence >= SILENCE_MILLIS => {
                Some(failures.why.clone())
            }
            _ => (silence >= SILENCE_MILLIS).then(|| format!("the store has not answered for {} s", silence / 1000)),
        }
    }
}
