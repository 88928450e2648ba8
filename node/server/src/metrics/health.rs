//! Health checks: the problems of a process and their severity. They need no token, so their texts name no path,
//! address or color.

use std::time::{Duration, Instant};

use flexlog_admin::health::once_per_node;
use flexlog_engine::Slow;
use flexlog_protocol::ReplicaId;
use flexlog_protocol::api::ReplicaStatus;
use flexlog_protocol::limits::MAX_DECISIONS;
use flexlog_protocol::peer::Peer;
use serde::Serialize;

use super::View;
use super::forecast::roughly;
use super::report::{Phase, PositionState, ShardState, Snapshot};

/// A thread that publishes no snapshot for this long is stuck, and so is a memory fence that takes this long.
const STUCK_AFTER: Duration = Duration::from_secs(10);
/// A replica that has waited this long for its thread or its disk does not count as copying.
const HINDERED_AFTER: Duration = Duration::from_secs(3);

/// Storage that will be full within this time is reported.
const FILLING_WITHIN: Duration = Duration::from_secs(24 * 3600);
/// The findings that no other part of the process logs or reports to `flexlog status`.
const ADVISORIES: [&str; 3] = ["slow_replica", "filling", "many_decisions"];
/// The findings that fail `flexlog status --check`, although no field of the status shows them.
const ALARMS: &[&str] =
    &["cut_off", "link_down", "expiring", "objects_missing", "diverged", "decisions_full", "records_lost"];

/// The findings that do not make a node unready, because their cause may be at another node or outlast a restart. If
/// they did, one failure could stall a rolling update, or take all nodes out of a load balancer.
const TOLERATED_BY_NODES: [&str; 4] = ["no_leader", "stalled", "peer_away", "full"];

/// The reasons that a [`Finding`] may have.
pub(super) const REASONS: [&str; 24] = [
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
    "many_decisions",
    "decisions_full",
    "records_lost",
    "objects_missing",
    "metadata_away",
    "certificate",
    "expiring",
    "cut_off",
    "link_down",
    "diverged",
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

    /// A node keeps copies of data that its cluster has lost.
    pub(crate) fn diverged(detail: String) -> Self {
        Self { reason: "diverged", severity: Severity::Warning, detail }
    }

    pub(crate) fn link_down(node: &str) -> Self {
        let detail = format!("it cannot connect to {node}, although other nodes can: check the network between them");
        Self { reason: "link_down", severity: Severity::Warning, detail }
    }

    pub(crate) fn is_alarm(&self) -> bool {
        ALARMS.contains(&self.reason)
    }

    /// Whether every server has this problem when placement adds or removes it.
    pub(super) fn is_about_joining(&self) -> bool {
        matches!(self.reason, "starting" | "not_in_view" | "stopping")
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
        found.decisions(shard);
        found.lost_records(shard);
        shard.status.replicas.iter().for_each(|replica| found.replica(snapshot, shard, replica));
    }
    for replica in &snapshot.lacking_objects {
        let detail = format!("the archive lacks files of replica {replica}: restore them, or replace the replica");
        found.add(Severity::Warning, "objects_missing", detail);
    }
    if snapshot.is_hosted {
        let tolerated = found.0.iter_mut().filter(|finding| TOLERATED_BY_NODES.contains(&finding.reason));
        tolerated.for_each(|finding| finding.severity = Severity::Warning);
    } else {
        found.process(snapshot);
    }
    found.0
}

/// Why a hosted replica that is outside its view does not copy; `None` if it does.
pub(super) fn hindrance(snapshot: &Snapshot, now: Instant) -> Option<&'static str> {
    let shard = snapshot.shards.first()?;
    let (member, status) = shard.members.first().zip(shard.status.replicas.first())?;
    let waited = now.saturating_duration_since(snapshot.taken).max(Duration::from_micros(member.fence_micros));
    if status.full {
        Some("has no space to catch up: trim colors, or free space on its disk")
    } else if !status.is_ok() || waited >= HINDERED_AFTER {
        Some("waits for its disk: check whether that is full, frozen or failing")
    } else if snapshot.broken_link(shard.leaf).is_some() {
        Some("has no link to its leader: check the network")
    } else if member.is_learning {
        None
    } else {
        Some("waits for its leader to admit it: if that lasts a minute, check this node's disk, load and network")
    }
}

/// The names of the nodes of some replicas, in parentheses; empty unless the cluster has nodes.
fn nodes_of(shard: &ShardState, is_named: impl Fn(ReplicaId) -> bool) -> String {
    let nodes = shard.nodes.iter().filter(|(replica, _)| is_named(*replica));
    let names = Vec::from_iter(nodes.map(|(_, name)| name.as_str()));
    if names.is_empty() { String::new() } else { format!(" ({})", names.join(", ")) }
}

impl Findings {
    fn add(&mut self, severity: Severity, reason: &'static str, detail: impl Into<String>) {
        debug_assert!(REASONS.contains(&reason), "{reason} is not listed");
        self.0.push(Finding { reason, severity, detail: detail.into() });
    }

    /// The problems that all servers of a node share.
    fn process(&mut self, snapshot: &Snapshot) {
        if snapshot.is_metadata_unreachable {
            let step = match snapshot.is_gateway {
                true => "`flexlog status` says which nodes are missing",
                false if snapshot.links.is_empty() => "check its disk, or etcd",
                false => "start the root, most voters, or etcd",
            };
            let detail = format!("the metadata does not answer, so no color is created and no view changes: {step}");
            self.add(Severity::Warning, "metadata_away", detail);
        }
        if snapshot.has_certificate_warning {
            self.add(Severity::Warning, "certificate", "a certificate has to be renewed: see `flexlog status`");
        }
        if snapshot.is_certificate_expiring {
            let detail = "its certificate or CA is about to expire, and then nobody can connect: renew it now";
            self.add(Severity::Warning, "expiring", detail);
        }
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
            let it = if snapshot.is_hosted { "the nodes that are down" } else { "it" };
            let detail =
                format!("{} is unreachable, so colors owned by it or its ancestors wait: start {it}", link.name);
            self.add(Severity::Warning, "peer_away", detail);
        }
    }

    fn shard(&mut self, snapshot: &Snapshot, shard: &ShardState) {
        let id = shard.status.shard;
        // The replicas of nodes cannot be started or replaced one by one.
        let (it, others) =
            if snapshot.is_hosted { ("its node", "the nodes of the others") } else { ("it", "the others") };
        if let Some(wait) = shard.stall {
            self.add(Severity::Unready, "stalled", format!("shard {id} cannot append: {wait}"));
        }
        if let Some(Slow { replica, micros, others_micros }) = shard.slow {
            let place = nodes_of(shard, |other| other == replica);
            let own = micros / 1000;
            let others = others_micros as f64 / 1e3;
            let detail = format!(
                "replica {replica}{place} is slow, and appends to shard {id} wait for it while it is a member: it takes \
                 {own} ms for a write, the others {others:.1}. Check its disk, load and network, or replace {it}"
            );
            self.add(Severity::Warning, "slow_replica", detail);
        }
        for (replica, lasts) in shard.full_in.iter().filter(|(_, lasts)| *lasts < FILLING_WITHIN) {
            let lasts = roughly(*lasts);
            let detail = format!(
                "replica {replica} is full in about {lasts} at the present rate: give it more space, or check whether \
                 colors or other programs' files are growing, and trim or remove those"
            );
            self.add(Severity::Warning, "filling", detail);
        }
        if let Some(lags) = &shard.lags {
            for link in shard.view.iter().filter_map(|member| snapshot.broken_link(Peer::Replica(*member))) {
                let detail = format!(
                    "{} is in the view of shard {id} and unreachable: start {it}, or check the network",
                    link.name
                );
                self.add(Severity::Unready, "peer_away", detail);
            }
            if shard.view.len() < lags.len() {
                let members = shard.view.len();
                let all = lags.len();
                let place = nodes_of(shard, |replica| !shard.view.contains(&replica));
                let detail = format!(
                    "shard {id} continues with {members} of its {all} replicas: start, repair or replace {others}{place}"
                );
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

    /// Servers free these slots from half of them on, so a higher use means that they cannot.
    fn decisions(&mut self, shard: &ShardState) {
        let (reason, effect) = match shard.decisions {
            MAX_DECISIONS.. => ("decisions_full", "refuses atomic appends"),
            used if used >= MAX_DECISIONS / 4 * 3 => ("many_decisions", "will soon refuse atomic appends"),
            _ => return,
        };
        let detail = format!(
            "shard {} {effect}, as unfinished ones use {} of its {MAX_DECISIONS} slots. They are freed within seconds \
             once all shards and the metadata serve with this release: start or upgrade their servers, or run `flexlog \
             cluster give-up` for a lost shard",
            shard.status.shard,
            shard.decisions.min(MAX_DECISIONS)
        );
        self.add(Severity::Warning, reason, detail);
    }

    fn lost_records(&mut self, shard: &ShardState) {
        let Some((color, number)) = shard.lost else { return };
        let detail = format!(
            "shard {} has no intact copy of record {number} of color {color} (see `flexlog colors --json`); the log \
             names any others. Restore the color from a backup, or trim it past them",
            shard.status.shard
        );
        self.add(Severity::Warning, "records_lost", detail);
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
            self.add(
                if snapshot.is_hosted && shard.was_member { Severity::Warning } else { severity },
                "not_in_view",
                detail,
            );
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
    pub(super) fn has(&self, reason: &str) -> bool {
        self.problems.iter().any(|problem| problem.finding.reason == reason)
    }

    /// Checks the process. It is ok if no finding reaches the severity `limit`.
    pub(super) fn of(view: &View, limit: Severity) -> Self {
        let mut problems = Vec::new();
        problems.extend(view.node.iter().map(|finding| Problem { process: None, finding: finding.clone() }));
        if view.is_opening && view.node.is_empty() {
            let detail = "it is recovering its stores or waiting for the metadata".to_owned();
            let finding = Finding { reason: "starting", severity: Severity::Unready, detail };
            problems.push(Problem { process: None, finding });
        }
        let mut hosted = Vec::new();
        for (report, snapshot) in &view.servers {
            for mut finding in findings(snapshot, view.now) {
                if finding.is_about_joining() && !view.is_required(&report.process) {
                    finding.severity = Severity::Warning;
                }
                if snapshot.is_hosted && !finding.is_alarm() {
                    hosted.push((report.process.as_str(), finding));
                } else {
                    problems.push(Problem { process: Some(report.process.clone()), finding });
                }
            }
        }
        // Of several alike, the first stays, which must be the most severe.
        hosted.sort_by_key(|(_, finding)| std::cmp::Reverse(finding.severity));
        let texts = Vec::from_iter(hosted.iter().map(|(server, finding)| (*server, finding.detail.as_str())));
        for (index, detail) in once_per_node(&texts) {
            let (server, finding) = &hosted[index];
            problems.push(Problem { process: Some((*server).to_owned()), finding: Finding { detail, ..*finding } });
        }
        problems.sort_by_key(|problem| std::cmp::Reverse(problem.finding.severity));
        Self { ok: problems.iter().all(|problem| problem.finding.severity < limit), problems }
    }
}

#[cfg(test)]
mod tests {
    use flexlog_engine::MemberState;
    use flexlog_protocol::Position;
    use flexlog_protocol::api::ShardStatus;

    use super::super::report::Link;
    use super::*;

    const LEAF: Peer = Peer::Position(Position(1));

    fn hindrance_of_learner(change: fn(&mut Snapshot)) -> Option<&'static str> {
        let replicas = vec![ReplicaStatus { state: "ok".to_owned(), ..ReplicaStatus::default() }];
        let shard = ShardState {
            status: ShardStatus { replicas, ..ShardStatus::default() },
            max_tags: 0,
            decisions: 0,
            lost: None,
            leaf: LEAF,
            view: Vec::new(),
            min_view: 2,
            nodes: Vec::new(),
            was_member: false,
            lags: None,
            view_changes: 0,
            members: vec![MemberState { is_learning: true, ..MemberState::default() }],
            slow: None,
            stall: None,
            full_in: Vec::new(),
        };
        let links = vec![Link { peer: LEAF, name: "leaf".to_owned(), is_up: true, queued_bytes: 0 }];
        let mut snapshot = Snapshot { shards: vec![shard], links, ..Snapshot::starting() };
        let now = snapshot.taken;
        change(&mut snapshot);
        hindrance(&snapshot, now)
    }

    #[test]
    fn a_replica_copies_only_while_its_disk_and_its_link_work() {
        assert_eq!(hindrance_of_learner(|_| {}), None);
        assert!(hindrance_of_learner(|it| it.shards[0].status.replicas[0].full = true).unwrap().contains("no space"));
        assert!(
            hindrance_of_learner(|it| it.shards[0].members[0].fence_micros = 4_000_000).unwrap().contains("frozen")
        );
        assert!(hindrance_of_learner(|it| it.taken -= HINDERED_AFTER).unwrap().contains("frozen"));
        assert!(hindrance_of_learner(|it| it.links[0].is_up = false).unwrap().contains("no link"));
        assert!(hindrance_of_learner(|it| it.shards[0].members[0].is_learning = false).unwrap().contains("admit"));
    }

    #[test]
    fn only_the_gateway_reports_what_all_servers_of_a_node_share() {
        let shared = Snapshot {
            phase: Phase::Running,
            is_metadata_unreachable: true,
            is_certificate_expiring: true,
            ..Snapshot::starting()
        };
        let now = shared.taken;
        assert_eq!(findings(&Snapshot { is_hosted: true, ..shared.clone() }, now), []);
        let found = findings(&Snapshot { is_gateway: true, ..shared }, now);
        let found = Vec::from_iter(found.iter().map(|it| (it.reason, it.severity, it.is_alarm())));
        assert_eq!(found, [("metadata_away", Severity::Warning, false), ("expiring", Severity::Warning, true)]);
    }
}
