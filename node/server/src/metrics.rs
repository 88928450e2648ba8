//! The monitoring routes: `/metrics` in Prometheus' text format, `/health` and `/ready`.
//!
//! Each server of the process has a `Report`, which its thread writes and the routes read: counters as they change, and
//! everything else as a `Snapshot` once a second. A request therefore never waits for a server or the metadata, and
//! causes a server no work; a stale snapshot reveals a stuck thread. Labels name shards, replicas, processes and
//! reasons, but nothing that a client chooses, apart from the groups and topics of Kafka's lag.

#[cfg(feature = "http")]
mod auth;
#[cfg(feature = "http")]
mod export;
mod forecast;
mod health;
#[cfg(feature = "kafka")]
mod kafka;
mod meter;
#[cfg(feature = "raft")]
pub(crate) mod placement;
#[cfg(feature = "http")]
pub(crate) mod recent;
mod report;
#[cfg(feature = "http")]
mod routes;
mod stalls;
#[cfg(feature = "http")]
mod system;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Instant;

use parking_lot::Mutex;

pub(crate) use self::forecast::Forecast;
pub(crate) use self::health::{Finding, findings};
pub(crate) use self::meter::Meter;
pub(crate) use self::report::{Link, Phase, PositionState, Report, ShardState, Snapshot};
#[cfg(feature = "http")]
pub use self::routes::router;
pub(crate) use self::stalls::{Stalls, Wait};

/// The reports of the servers in this process.
static REPORTS: Mutex<Vec<Weak<Report>>> = Mutex::new(Vec::new());
/// The number of starting servers that have no report yet.
static OPENING: AtomicUsize = AtomicUsize::new(0);

/// The problems of this process's node that none of its servers reports.
static NODE: Mutex<Vec<Finding>> = Mutex::new(Vec::new());

/// Replaces the problems of this process's node.
pub(crate) fn set_node_findings(findings: Vec<Finding>) {
    *NODE.lock() = findings;
}

pub(crate) fn node_findings() -> Vec<Finding> {
    NODE.lock().clone()
}

/// The servers that must run and be in their views for the node to be ready; `None` means all.
///
/// A node that is ready stays so while placement gives it a new replica. Otherwise a new shard, or the replacement of
/// one lost node, would take all nodes out of a load balancer.
static REQUIRED: Mutex<Option<BTreeSet<String>>> = Mutex::new(None);

pub(crate) fn is_required(server: &str) -> bool {
    REQUIRED.lock().as_ref().is_none_or(|required| required.contains(server))
}

/// Returns whether `/ready` succeeds. If it does, only those of `needed` that have joined are required from now on.
pub(crate) fn update_readiness(needed: Option<Vec<String>>) -> bool {
    let (is_ready, required) = readiness(View::now(), needed);
    *REQUIRED.lock() = required;
    is_ready
}

/// Whether the node is ready, and the next value of [`REQUIRED`].
fn readiness(mut view: View, needed: Option<Vec<String>>) -> (bool, Option<BTreeSet<String>>) {
    if let Some((required, needed)) = view.required.as_mut().zip(needed.as_ref()) {
        required.retain(|name| needed.contains(name));
    }
    let verdict = health::Verdict::of(&view, health::Severity::Unready);
    if !verdict.ok {
        // The replacement of a lost replica has another name, and is not an additional one.
        let requires_all = view.is_opening || needed.is_none() || verdict.has("storage_failed");
        return (false, view.required.filter(|_| !requires_all));
    }
    let has_joined = |name: &String| {
        view.is_required(name)
            || view.snapshot(name).is_some_and(|it| !findings(it, view.now).iter().any(Finding::is_about_joining))
    };
    (true, needed.map(|all| all.into_iter().filter(has_joined).collect()))
}

/// Why the replica of this server, which is outside its view, does not copy.
pub(crate) fn hindrance(server: &str) -> Option<&'static str> {
    let view = View::now();
    health::hindrance(view.snapshot(server)?, view.now)
}

/// Exposes a report until it is dropped.
pub(crate) fn register(report: &Arc<Report>) {
    let mut reports = REPORTS.lock();
    reports.retain(|report| report.strong_count() > 0);
    reports.push(Arc::downgrade(report));
}

/// The access control state of each server in this process.
pub(crate) fn accesses() -> Vec<Arc<crate::access::Access>> {
    REPORTS.lock().iter().filter_map(Weak::upgrade).map(|report| Arc::clone(&report.access)).collect()
}

/// A guard that keeps the process unready while one of its servers opens its stores or waits for the metadata.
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

/// The state of all servers of the process at one moment.
struct View {
    now: Instant,
    is_opening: bool,
    node: Vec<Finding>,
    required: Option<BTreeSet<String>>,
    servers: Vec<(Arc<Report>, Arc<Snapshot>)>,
}

impl View {
    fn now() -> Self {
        // Read this first, because a server registers its report before its guard is dropped.
        let is_opening = OPENING.load(Ordering::SeqCst) > 0;
        let mut reports: Vec<_> = REPORTS.lock().iter().filter_map(Weak::upgrade).collect();
        reports.sort_by(|a, b| a.process.cmp(&b.process));
        let servers: Vec<_> = reports.iter().map(|report| (Arc::clone(report), report.snapshot())).collect();
        let required = REQUIRED.lock().clone();
        // A node reports by itself that a required server does not run.
        let is_opening = is_opening && required.is_none() || servers.is_empty();
        Self { now: Instant::now(), is_opening, node: node_findings(), required, servers }
    }

    fn is_required(&self, server: &str) -> bool {
        self.required.as_ref().is_none_or(|required| required.contains(server))
    }

    fn snapshot(&self, server: &str) -> Option<&Snapshot> {
        self.servers.iter().find(|(report, _)| report.process == server).map(|(_, snapshot)| &**snapshot)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_replica_is_required_after_a_lost_one_but_not_after_a_passing_problem() {
        let old = Some(BTreeSet::from(["r1".to_owned()]));
        for (reason, expected) in [("cut_off", old.clone()), ("storage_failed", None)] {
            let node = vec![Finding::unready(reason, "")];
            let view =
                View { now: Instant::now(), is_opening: false, node, required: old.clone(), servers: Vec::new() };
            assert_eq!(readiness(view, Some(vec!["r1".to_owned(), "r2".to_owned()])), (false, expected));
        }
    }
}
