//! What is wrong with a process, and how badly. Anybody may ask, so the texts name no path, address or color.

use std::time::{Duration, Instant};

use flexlog_engine::Slow;
use flexlog_protocol::api::ReplicaStatus;
use flexlog_protocol::peer::Peer;
use serde::Serialize;

use super::View;
use super::forecast::roughly;
use super::report::{Phase, PositionState, ShardState, Snapshot};

/// A thread that has published nothing for so long is stuck, and so is a memory fence that takes so long.
const STUCK_AFTER: Duration = Duration::from_secs(10);

/// Storage that lasts less at the present rate is a finding.
const FILLING_WITHIN: Duration = Duration::from_secs(24 * 3600);
/// The findings that no other part of the process logs or tells `flexlog status`.
const FORESIGHTS: [&str; 2] = ["slow_replica", "filling"];

/// The reasons that a [`Finding`] may have.
pub(super) const REASONS: [&str; 16] = [
    "stuck",
    "starting",
    "stopping",
    "no_leader",
    "not_in_view",
    "full",
    "storage_failed",
    "sync_stuck",
    "peer_away",
    "degraded",
    "slow_replica",
    "filling",
    "nearly_full",
    "records_lost",
    "metadata_away",
    "certificate",
];

/// How bad a finding is.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Severity {
    /// The process does its work.
    Warning,
    /// It cannot do its part in appends now.
    Unready,
    /// Only a restart is likely to help.
    Unhealthy,
}

/// One thing that is wrong.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub(crate) struct Finding {
    pub(crate) reason: &'static str,
    pub(super) severity: Severity,
    /// What is the matter, and what to do.
    pub(crate) detail: String,
}

impl Finding {
    /// Whether an operator hears of it only from here.
    pub(crate) fn is_foresight(&self) -> bool {
        FORESIGHTS.contains(&self.reason)
    }
}

#[derive(Default)]
struct Findings(Vec<Finding>);

/// What is wrong with a server whose newest snapshot this is.
pub(crate) fn findings(snapshot: &Snapshot, now: Instant) -> Vec<Finding> {
    let mut found = Findings::default();
    let silent = now.saturating_duration_since(snapshot.taken);
    if silent >= STUCK_AFTER {
        let detail =
            format!("its thread has not run for {} s: if that lasts, start the process again", silent.as_secs());
        found.add(Severity::Unhealthy, "stuck", detail);
    }
    match snapshot.phase {
        Phase::Starting => found.add(Severity::Unready, "starting", "it has not served yet"),
        Phase::Running => {}
        Phase::Stopping => found.add(Severity::Unready, "stopping", "it was told to stop"),
    }
    if let Some(position) = &snapshot.position {
        found.position(snapshot, position);
    }
    for shard in &snapshot.shards {
        found.shard(snapshot, shard);
        shard.status.replicas.iter().for_each(|replica| found.replica(snapshot, shard, replica));
    }
    if snapshot.is_metadata_away {
        let detail = "the metadata does not answer, so no color is found or created and no view changes: start the root, most voters, or etcd";
        found.add(Severity::Warning, "metadata_away", detail);
    }
    if snapshot.has_certificate_warning {
        found.add(Severity::Warning, "certificate", "a certificate has to be renewed: see `flexlog status`");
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
        let (name, awaited) = (&status.name, awaited.join(", "));
        // A standby has done its part while it is ready to take over.
        if status.standby {
            return;
        }
        if !status.serving {
            let why = match (position.is_held, awaited.is_empty()) {
                (false, _) => "is not claimed yet: the metadata has to answer for that".to_owned(),
                (true, false) => format!("waits for {awaited}: start what does not run"),
                (true, true) => "does not lead its shards yet: if that lasts, see `flexlog status`".to_owned(),
            };
            self.add(Severity::Unready, "no_leader", format!("position '{name}' {why}"));
        } else if let Some(link) = position.parent.and_then(|parent| snapshot.broken_link(parent)) {
            let detail =
                format!("{} is out of reach, so the colors that it or one above it owns wait: start it", link.name);
            self.add(Severity::Warning, "peer_away", detail);
        }
    }

    fn shard(&mut self, snapshot: &Snapshot, shard: &ShardState) {
        let id = shard.status.shard;
        if let Some(Slow { replica, micros, others_micros }) = shard.slow {
            let (own, others) = (micros / 1000, others_micros as f64 / 1e3);
            let detail = format!(
                "replica {replica} is slow, and appends to shard {id} wait for it: it takes {own} ms for a write, the others \
                 {others:.1}. Check its disk, load and network, or replace it"
            );
            self.add(Severity::Warning, "slow_replica", detail);
        }
        for (replica, lasts) in shard.full_in.iter().filter(|(_, lasts)| *lasts < FILLING_WITHIN) {
            let lasts = roughly(*lasts);
            let detail = format!(
                "replica {replica} is full in about {lasts} at the present rate: trim colors, or give it more room"
            );
            self.add(Severity::Warning, "filling", detail);
        }
        if let Some(lags) = &shard.lags {
            for link in shard.view.iter().filter_map(|member| snapshot.broken_link(Peer::Replica(*member))) {
                let detail =
                    format!("{} is in the view of shard {id} and out of reach, so appends wait: start it", link.name);
                self.add(Severity::Unready, "peer_away", detail);
            }
            if shard.view.len() < lags.len() {
                let (members, all) = (shard.view.len(), lags.len());
                let detail =
                    format!("shard {id} goes on with {members} of its {all} replicas: start or replace the others");
                self.add(Severity::Warning, "degraded", detail);
            }
        } else if snapshot.position.is_none() {
            let is_led = shard.members.iter().all(|member| member.is_led || !shard.view.contains(&member.replica));
            if !is_led || snapshot.broken_link(shard.leaf).is_some() {
                self.add(
                    Severity::Unready,
                    "no_leader",
                    format!("shard {id} is not led: start its sequencer, or a standby"),
                );
            }
        }
    }

    fn replica(&mut self, snapshot: &Snapshot, shard: &ShardState, status: &ReplicaStatus) {
        let id = status.replica;
        let state = shard.members.iter().find(|member| member.replica == id).copied().unwrap_or_default();
        let is_in_view = shard.view.contains(&id);
        // A process with all replicas of a shard serves without those that the view does without.
        let severity = if is_in_view || snapshot.position.is_none() { Severity::Unready } else { Severity::Warning };
        if !status.is_ok() {
            let detail = format!("the storage of replica {id} has failed: `flexlog status` says why");
            self.add(severity, "storage_failed", detail);
        } else if !is_in_view || state.is_outside {
            let what = if state.is_learning { "it copies what it lacks" } else { "it waits to be taken in" };
            let detail = format!("replica {id} is not in the view of shard {}: {what}", shard.status.shard);
            self.add(severity, "not_in_view", detail);
        }
        if status.full {
            self.add(
                severity,
                "full",
                format!("replica {id} is full and refuses appends: trim colors, or give it more room"),
            );
        } else if !status.shortage.is_empty() {
            let detail = format!("replica {id} is nearly full: trim colors, or give it more room");
            self.add(Severity::Warning, "nearly_full", detail);
        }
        let syncing = Duration::from_micros(state.fence_micros);
        if syncing >= STUCK_AFTER {
            let detail =
                format!("replica {id} has waited {} s for its disk: is that full, or failing?", syncing.as_secs());
            self.add(severity, "sync_stuck", detail);
        }
        if status.lost > 0 {
            let detail = format!("replica {id} has damaged records that no other one has whole: its log names them");
            self.add(Severity::Warning, "records_lost", detail);
        }
    }
}

/// The answer of `/health` and `/ready`.
#[derive(Serialize)]
pub(super) struct Verdict {
    pub(super) ok: bool,
    /// The worst first.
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
    /// It is ok if nothing is as bad as `limit`.
    pub(super) fn of(view: &View, limit: Severity) -> Self {
        let mut problems = Vec::new();
        if view.is_opening {
            let detail = "it recovers its stores, or waits for the metadata".to_owned();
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
