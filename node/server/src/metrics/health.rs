//! Health checks: the problems of a process and their severity. They need no token, so their texts name no path,
//! address or color.

use std::time::{Duration, Instant};

use flexlog_engine::Slow;
use flexlog_protocol::api::ReplicaStatus;
use flexlog_protocol::peer::Peer;
use serde::Serialize;

use super::View;
use super::forecast::roughly;
use super::report::{Phase, PositionState, ShardState, Snapshot};

/// A thread that publishes no snapshot for this long is stuck, and so is a memory fence that takes this long.
const STUCK_AFTER: Duration = Duration::from_secs(10);

/// Storage that will be full within this time is reported.
const FILLING_WITHIN: Duration = Duration::from_secs(24 * 3600);
/// The findings that no other part of the process logs or reports to `flexlog status`.
const ADVISORIES: [&str; 2] = ["slow_replica", "filling"];

/// The findings that do not make a node unready, because their cause may be at another node or outlast a restart. If
/// they did, one failure could stall a rolling update, or take all nodes out of a load balancer.
const TOLERATED_BY_NODES: [&str; 4] = ["no_leader", "stalled", "peer_away", "full"];

/// The reasons that a [`Finding`] may have.
pub(super) const REASONS: [&str; 17] = [
    "stuck",
    "starting",
    "stopping",
    "no_leader",
    "not_in_view",
    "full",
    "storage_failed",
    "sync_stuck",
    "stalled",
    "peer_away",
    "degraded",
    "slow_replica",
    "filling",
    "nearly_full",
    "records_lost",
    "metadata_away",
    "certificate",
];

/// The severity of a finding.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Severity {
    /// The process still works.
    Warning,
    /// The process cannot take part in appends now.
    Unready,
    /// Only a restart is likely to help.
    Unhealthy,
}

/// One problem of a server.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub(crate) struct Finding {
    pub(crate) reason: &'static str,
    pub(super) severity: Severity,
    /// The problem and its remedy, for the operator.
    pub(crate) detail: String,
}

impl Finding {
    /// A problem of a whole node that makes it unready.
    pub(crate) fn unready(reason: &'static str, detail: impl Into<String>) -> Self {
        debug_assert!(REASONS.contains(&reason), "{reason} is not listed");
        Self { reason, severity: Severity::Unready, detail: detail.into() }
    }

    /// Whether only the health checks report this problem.
    pub(crate) fn is_advisory(&self) -> bool {
        ADVISORIES.contains(&self.reason)
    }
}

#[derive(Default)]
struct Findings(Vec<Finding>);

/// The problems that a server's latest snapshot shows.
pub(crate) fn findings(snapshot: &Snapshot, now: Instant) -> Vec<Finding> {
    let mut found = Findings::default();
    let silent = now.saturating_duration_since(snapshot.taken);
    if silent >= STUCK_AFTER {
        let detail =
            format!("its thread has not run for {} s: if that lasts, start the process again", silent.as_secs());
        found.add(Severity::Unhealthy, "stuck", detail);
    }
    match snapshot.phase {
        // A position above the leaves serves only once all of them have answered, on whichever nodes they are.
        Phase::Starting if snapshot.is_hosted && snapshot.shards.is_empty() => {}
        Phase::Starting => found.add(Severity::Unready, "starting", "it has not served yet"),
        Phase::Running => {}
        Phase::Stopping => found.add(Severity::Unready, "stopping", "it is shutting down"),
    }
    if let Some(position) = &snapshot.position {
        found.position(snapshot, position);
    }
    for shard in &snapshot.shards {
        found.shard(snapshot, shard);
        shard.status.replicas.iter().for_each(|replica| found.replica(snapshot, shard, replica));
    }
    if snapshot.is_metadata_unreachable {
        let detail = "the metadata does not answer, so no color is found or created and no view changes: start the root, \
             most voters, or etcd";
        found.add(Severity::Warning, "metadata_away", detail);
    }
    if snapshot.has_certificate_warning {
        found.add(Severity::Warning, "certificate", "a certificate has to be renewed: see `flexlog status`");
    }
    if snapshot.is_hosted {
        let tolerated = found.0.iter_mut().filter(|finding| TOLERATED_BY_NODES.contains(&finding.reason));
        tolerated.for_each(|finding| finding.severity = Severity::Warning);
    }
    found.0
}

impl Findings {
    fn add(&mut self, severity: Severity, reason: &'static str, detail: impl Into<String>) {
        debug_assert!(REASONS.contains(&reason), "{reason} is not listed");
        self.0.push(Finding { reason, severity, detail: detail.into() });
    }

    fn position(&mut self, snapshot: &Snapshot, position: &PositionState) {
        let PositionState { status, awaited, .. } = position;
        let name = &status.name;
        let awaited = awaited.join(", ");
        // A standby is ready as long as it can take over.
        if status.standby {
            return;
        }
        if !status.serving {
            let why = match (position.is_held, awaited.is_empty()) {
                (false, _) => "is not claimed yet: the metadata has to answer for that".to_owned(),
                (true, false) => format!("waits for {awaited}: start the processes that are down"),
                (true, true) => "does not lead its shards yet: if that lasts, see `flexlog status`".to_owned(),
            };
            self.add(Severity::Unready, "no_leader", format!("position '{name}' {why}"));
        } else if let Some(link) = position.parent.and_then(|parent| snapshot.broken_link(parent)) {
            let detail = format!("{} is unreachable, so colors owned by it or its ancestors wait: start it", link.name);
            self.add(Severity::Warning, "peer_away", detail);
        }
    }

    fn shard(&mut self, snapshot: &Snapshot, shard: &ShardState) {
        let id = shard.status.shard;
        if let Some(wait) = shard.stall {
            self.add(Severity::Unready, "stalled", format!("shard {id} cannot append: {wait}"));
        }
        if let Some(Slow { replica, micros, others_micros }) = shard.slow {
            let own = micros / 1000;
            let others = others_micros as f64 / 1e3;
            let detail = format!(
                "replica {replica} is slow, and appends to shard {id} wait for it while it is a member: it takes {own} \
                 ms for a write, the others {others:.1}. Check its disk, load and network, or replace it"
            );
            self.add(Severity::Warning, "slow_replica", detail);
        }
        for (replica, lasts) in shard.full_in.iter().filter(|(_, lasts)| *lasts < FILLING_WITHIN) {
            let lasts = roughly(*lasts);
            let detail = format!(
                "replica {replica} is full in about {lasts} at the present rate: trim colors, or give it more space"
            );
            self.add(Severity::Warning, "filling", detail);
        }
        if let Some(lags) = &shard.lags {
            for link in shard.view.iter().filter_map(|member| snapshot.broken_link(Peer::Replica(*member))) {
                let detail =
                    format!("{} is in the view of shard {id} and unreachable, so appends wait: start it", link.name);
                self.add(Severity::Unready, "peer_away", detail);
            }
            if shard.view.len() < lags.len() {
                let members = shard.view.len();
                let all = lags.len();
                let detail =
                    format!("shard {id} continues with {members} of its {all} replicas: start or replace the others");
                self.add(Severity::Warning, "degraded", detail);
            }
        } else if snapshot.position.is_none() || snapshot.is_hosted {
            let is_led = shard.members.iter().all(|member| member.is_led || !shard.view.contains(&member.replica));
            if !is_led || snapshot.broken_link(shard.leaf).is_some() {
                let absent = if snapshot.is_hosted { "the nodes that are down" } else { "its sequencer, or a standby" };
                self.add(Severity::Unready, "no_leader", format!("shard {id} has no leader: start {absent}"));
            }
        }
    }

    fn replica(&mut self, snapshot: &Snapshot, shard: &ShardState, status: &ReplicaStatus) {
        let id = status.replica;
        let state = shard.members.iter().find(|member| member.replica == id).copied().unwrap_or_default();
        let is_in_view = shard.view.contains(&id);
        // A process with all replicas of a shard can serve without those that are outside the view.
        let has_all = snapshot.position.is_some() && !snapshot.is_hosted;
        let severity = if is_in_view || !has_all { Severity::Unready } else { Severity::Warning };
        if !status.is_ok() {
            let detail = format!("the storage of replica {id} has failed: `flexlog status` says why");
            self.add(severity, "storage_failed", detail);
        } else if !is_in_view || state.is_outside {
            let activity = if state.is_learning { "it is catching up" } else { "it is waiting to join" };
            let detail = format!("replica {id} is not in the view of shard {}: {activity}", shard.status.shard);
            self.add(severity, "not_in_view", detail);
        }
        if status.full {
            self.add(
                severity,
                "full",
                format!("replica {id} is full and refuses appends: trim colors, or give it more space"),
            );
        } else if !status.shortage.is_empty() {
            let detail = format!("replica {id} is nearly full: trim colors, or give it more space");
            self.add(Severity::Warning, "nearly_full", detail);
        }
        let syncing = Duration::from_micros(state.fence_micros);
        if syncing >= STUCK_AFTER {
            let detail =
                format!("replica {id} has waited {} s for its disk: is that full, or failing?", syncing.as_secs());
            self.add(severity, "sync_stuck", detail);
        }
        if status.lost > 0 {
            let detail = format!("replica {id} has damaged records with no intact copy: its log names them");
            self.add(Severity::Warning, "records_lost", detail);
        }
    }
}

/// The response of `/health` and `/ready`.
#[derive(Serialize)]
pub(super) struct Verdict {
    pub(super) ok: bool,
    /// Most severe first.
    problems: Vec<Problem>,
}

#[derive(Serialize)]
struct Problem {
    #[serde(skip_serializing_if = "Option::is_none")]
    process: Option<String>,
    #[serde(flatten)]
    finding: Finding,
}

impl Verdict {
    /// Checks the process. It is ok if no finding reaches the severity `limit`.
    pub(super) fn of(view: &View, limit: Severity) -> Self {
        let mut problems = Vec::new();
        problems.extend(view.node.iter().map(|finding| Problem { process: None, finding: finding.clone() }));
        if view.is_opening && view.node.is_empty() {
            let detail = "it is recovering its stores or waiting for the metadata".to_owned();
            let finding = Finding { reason: "starting", severity: Severity::Unready, detail };
            problems.push(Problem { process: None, finding });
        }
        for (report, snapshot) in &view.servers {
            let problem = |finding| Problem { process: Some(report.process.clone()), finding };
            problems.extend(findings(snapshot, view.now).into_iter().map(problem));
        }
        problems.sort_by_key(|problem| std::cmp::Reverse(problem.finding.severity));
        Self { ok: problems.iter().all(|problem| problem.finding.severity < limit), problems }
    }
}
