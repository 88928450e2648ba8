//! Counts of responses and followers, summed over the HTTP ports of this process.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use axum::http::StatusCode;
use parking_lot::Mutex;

use crate::problem::Code;

static RESPONSES: Mutex<BTreeMap<u16, u64>> = Mutex::new(BTreeMap::new());
pub(crate) static FOLLOWERS: Gauge = Gauge(AtomicU64::new(0));
pub(crate) static PAUSED_FOLLOWERS: Gauge = Gauge(AtomicU64::new(0));

/// The number of responses below `/v1`, by status. Every status of the API is present from the start, so that its first
/// occurrence shows as an increase.
#[must_use]
pub fn responses() -> BTreeMap<u16, u64> {
    let mut counts = RESPONSES.lock().clone();
    for status in Code::ALL.iter().map(|code| code.status.as_u16()).chain([200, 201, 204]) {
        counts.entry(status).or_default();
    }
    counts
}

/// The number of open event streams.
#[must_use]
pub fn followers() -> u64 {
    FOLLOWERS.0.load(Ordering::Relaxed)
}

/// The number of followers that have dropped their subscription because the memory for followers is exhausted.
#[must_use]
pub fn paused_followers() -> u64 {
    PAUSED_FOLLOWERS.0.load(Ordering::Relaxed)
}

pub(crate) fn count_response(status: StatusCode) {
    *RESPONSES.lock().entry(status.as_u16()).or_default() += 1;
}

pub(crate) struct Gauge(AtomicU64);

/// Counts in its gauge until it is dropped.
pub(crate) struct Counted(&'static Gauge);

impl Gauge {
    pub(crate) fn count(&'static self) -> Counted {
        self.0.fetch_add(1, Ordering::Relaxed);
        Counted(self)
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::Relaxed);
    }
}
