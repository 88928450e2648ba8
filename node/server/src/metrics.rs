//! How the process is, for machines: `/metrics` in Prometheus' text format, `/health` and `/ready`.
//!
//! Each server of the process has a `Report`, which its thread writes and the routes read: counters as they change, all else as
//! a `Snapshot` once a second. So a request never waits for a server or the metadata, and gives a server no work; a snapshot
//! that has grown old shows that a thread is stuck. Labels name shards, replicas, processes and reasons, and nothing that a client
//! chooses.

#[cfg(feature = "http")]
mod auth;
#[cfg(feature = "http")]
mod export;
mod forecast;
mod health;
mod meter;
#[cfg(feature = "http")]
pub(crate) mod recent;
mod report;
#[cfg(feature = "http")]
mod routes;
#[cfg(feature = "http")]
mod system;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Instant;

pub(crate) use self::forecast::Forecast;
pub(crate) use self::health::{Finding, findings};
pub(crate) use self::meter::Meter;
pub(crate) use self::report::{Link, Phase, PositionState, Report, ShardState, Snapshot};
#[cfg(feature = "http")]
pub use self::routes::router;

/// The reports of the servers in this process.
static REPORTS: Mutex<Vec<Weak<Report>>> = Mutex::new(Vec::new());
/// Servers that have no report yet.
static OPENING: AtomicUsize = AtomicUsize::new(0);

/// Shows a report for as long as it lives.
pub(crate) fn register(report: &Arc<Report>) {
    let mut reports = lock(&REPORTS);
    reports.retain(|report| report.strong_count() > 0);
    reports.push(Arc::downgrade(report));
}

/// The rights and limits of each server in this process.
pub(crate) fn accesses() -> Vec<Arc<crate::access::Access>> {
    lock(&REPORTS).iter().filter_map(Weak::upgrade).map(|report| Arc::clone(&report.access)).collect()
}

/// The process is not ready while this lives: one of its servers opens its stores, or waits for the metadata.
pub(crate) struct Opening(());

impl Opening {
    pub(crate) fn begin() -> Self {
        OPENING.fetch_add(1, Ordering::SeqCst);
        Self(())
    }
}

impl Drop for Opening {
    fn drop(&mut self) {
        OPENING.fetch_sub(1, Ordering::SeqCst);
    }
}

/// The process at one moment.
struct View {
    now: Instant,
    is_opening: bool,
    servers: Vec<(Arc<Report>, Arc<Snapshot>)>,
}

impl View {
    fn now() -> Self {
        // First: a server registers before its opening ends.
        let is_opening = OPENING.load(Ordering::SeqCst) > 0;
        let mut reports: Vec<_> = lock(&REPORTS).iter().filter_map(Weak::upgrade).collect();
        reports.sort_by(|a, b| a.process.cmp(&b.process));
        let servers: Vec<_> = reports.iter().map(|report| (Arc::clone(report), report.snapshot())).collect();
        Self { now: Instant::now(), is_opening: is_opening || servers.is_empty(), servers }
    }
}

/// Nothing that these locks guard is ever half changed.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
