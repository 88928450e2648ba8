//! The reports and the readiness of one cluster's servers in this process.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Instant;

use parking_lot::Mutex;

use super::{Finding, Report, Snapshot, findings, health};
use crate::access::Access;
use crate::server::Throttle;

/// The readiness and the metrics of one cluster. Clones refer to the same cluster, and do not keep it running.
#[derive(Clone)]
pub struct Monitoring(Arc<Shared>);

#[derive(Default)]
struct Shared {
    reports: Mutex<Vec<Weak<Report>>>,
    /// The number of starting servers that have no report yet.
    opening: AtomicUsize,
    /// The servers that must run and be in their views for the node to be ready; `None` means all.
    ///
    /// A node that is ready stays so while placement gives it a new replica. Otherwise a new shard, or the replacement
    /// of one lost node, would take all nodes out of a load balancer.
    required: Mutex<Option<BTreeSet<String>>>,
    node: NodeReport,
}

/// What concerns a node of `flexlog serve` rather than one of its servers.
#[derive(Default)]
pub(crate) struct NodeReport {
    pub(crate) findings: Mutex<Vec<Finding>>,
    /// The reasons that it has warned about. Its servers share its disk and network, and so their problems.
    pub(crate) advisories: Mutex<Throttle>,
    /// The outcome of the gateway's probe, which the other servers share. Each probe wakes all voters.
    pub(crate) lacks_metadata: AtomicBool,
    #[cfg(feature = "raft")]
    pub(crate) placement: super::placement::Placement,
}

impl fmt::Debug for Monitoring {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Monitoring").finish_non_exhaustive()
    }
}

impl Monitoring {
    pub(crate) fn new() -> Self {
        Self(Arc::default())
    }

    /// Whether the cluster serves, as `/ready` reports it. `false` before its start and after its stop.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        health::Verdict::of(&self.view(), health::Severity::Unready).ok
    }

    pub(super) fn view(&self) -> View {
        View::of(self)
    }

    pub(crate) fn node(&self) -> &NodeReport {
        &self.0.node
    }

    pub(crate) fn is_required(&self, server: &str) -> bool {
        self.0.required.lock().as_ref().is_none_or(|required| required.contains(server))
    }

    /// Returns whether `/ready` succeeds. If it does, only those of `needed` that have joined are required from now on.
    pub(crate) fn update_readiness(&self, needed: Option<Vec<String>>) -> bool {
        let (is_ready, required) = readiness(self.view(), needed);
        *self.0.required.lock() = required;
        is_ready
    }

    /// Why the replica of this server, which is outside its view, does not copy.
    pub(crate) fn hindrance(&self, server: &str) -> Option<&'static str> {
        let view = self.view();
        health::hindrance(view.snapshot(server)?, view.now)
    }

    /// Exposes a report until it is dropped.
    pub(crate) fn register(&self, report: &Arc<Report>) {
        let mut reports = self.0.reports.lock();
        reports.retain(|known| known.strong_count() > 0);
        reports.push(Arc::downgrade(report));
    }

    pub(crate) fn reports(&self) -> Vec<Arc<Report>> {
        self.0.reports.lock().iter().filter_map(Weak::upgrade).collect()
    }

    /// The access control state of each server. They all follow the same policy.
    pub(crate) fn accesses(&self) -> impl Iterator<Item = Arc<Access>> + use<> {
        self.reports().into_iter().map(|report| Arc::clone(&report.access))
    }

    /// Keeps the cluster unready while one of its servers opens its stores or waits for the metadata.
    pub(crate) fn begin_opening(&self) -> Opening<'_> {
        self.0.opening.fetch_add(1, Ordering::SeqCst);
        Opening(&self.0.opening)
    }
}

/// The guard of [`Monitoring::begin_opening`].
pub(crate) struct Opening<'a>(&'a AtomicUsize);

impl Drop for Opening<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Whether the node is ready, and the servers that are required from now on.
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

/// The state of a cluster's servers at one moment.
pub(super) struct View {
    pub(super) now: Instant,
    pub(super) is_opening: bool,
    pub(super) node: Vec<Finding>,
    required: Option<BTreeSet<String>>,
    pub(super) servers: Vec<(Arc<Report>, Arc<Snapshot>)>,
}

impl View {
    fn of(cluster: &Monitoring) -> Self {
        // Read this first, because a server registers its report before its guard is dropped.
        let is_opening = cluster.0.opening.load(Ordering::SeqCst) > 0;
        let mut reports = cluster.reports();
        reports.sort_by(|a, b| a.process.cmp(&b.process));
        let servers: Vec<_> = reports.iter().map(|report| (Arc::clone(report), report.snapshot())).collect();
        let required = cluster.0.required.lock().clone();
        // A node reports by itself that a required server does not run.
        let is_opening = is_opening && required.is_none() || servers.is_empty();
        let node = cluster.node().findings.lock().clone();
        Self { now: Instant::now(), is_opening, node, required, servers }
    }

    pub(super) fn is_required(&self, server: &str) -> bool {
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
