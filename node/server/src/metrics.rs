//! How the process is, for machines: `/metrics` in Prometheus' text format, `/health` and `/ready`.
//!
//! Each server of the process has a `Report`, which its thread writes and the routes read: counters as they change, all else as
//! a `Snapshot` once a second. So a request never waits for a server or the metadata, and gives a server no work; a snapshot
//! that has grown old shows that a thread is stuck. Labels name shards, replicas, processes and reasons, and nothing that a client
//! chooses.

mod export;
mod forecast;
mod guard;
mod health;
mod meter;
pub(crate) mod recent;
mod report;
mod system;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Instant;

use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};

pub(crate) use self::forecast::Forecast;
use self::guard::guarded;
pub(crate) use self::health::{Finding, findings};
use self::health::{Severity, Verdict};
pub(crate) use self::meter::Meter;
pub(crate) use self::report::{Link, Phase, PositionState, Report, ShardState, Snapshot};

/// The reports of the servers in this process.
static REPORTS: Mutex<Vec<Weak<Report>>> = Mutex::new(Vec::new());
/// Servers that have no report yet.
static OPENING: AtomicUsize = AtomicUsize::new(0);

/// `/metrics`, `/health` and `/ready`.
pub fn router() -> Router {
    system::start_time();
    guarded(Router::new().route("/metrics", get(async || metrics())))
        .route("/health", get(async || probe(Severity::Unhealthy)))
        .route("/ready", get(async || probe(Severity::Unready)))
}

fn metrics() -> Response {
    match export::text(&View::now()) {
        Ok(text) => ([(header::CONTENT_TYPE, prometheus::TEXT_FORMAT)], text).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

/// Fails if something is as bad as `limit`.
fn probe(limit: Severity) -> Response {
    let verdict = Verdict::of(&View::now(), limit);
    let status = if verdict.ok { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (status, [(header::CACHE_CONTROL, "no-store")], Json(verdict)).into_response()
}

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
