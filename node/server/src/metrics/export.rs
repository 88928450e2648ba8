//! The names, labels and help texts of the process's metrics, in Prometheus' text format.
//!
//! They are rebuilt for each scrape, so the series of a replaced replica or a lost position disappear with it.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use flexlog_protocol::api::ReplicaStatus;
use prometheus::Histogram;
use prometheus::core::Metric as _;
use prometheus::proto::{Counter, Gauge, LabelPair, Metric, MetricFamily, MetricType};

use super::health::{REASONS, Severity, Verdict, findings};
use super::meter::{FAILURES, REFUSALS};
use super::report::{PositionState, Report, ShardState, Snapshot};
use super::{View, system};
use crate::telemetry::{EXPORTED, FAILED, OVERFLOWED};

/// Adds the series that every caller sees to `families`.
pub(super) fn families(view: &View, mut families: Families) -> Vec<MetricFamily> {
    let version = env!("CARGO_PKG_VERSION");
    families.with(&[("version", version)]).gauge("flexlog_build_info", "Always 1.", true);
    let mut out = families.with(&[]);
    out.gauge("flexlog_ready", "Whether /ready succeeds.", Verdict::of(view, Severity::Unready).ok);
    if let Some(colors) = view.servers.iter().filter_map(|(_, snapshot)| snapshot.colors).max() {
        out.gauge("flexlog_colors", "Colors of the cluster.", colors);
    }
    out.counter("flexlog_spans_exported_total", "Spans accepted by the collector.", EXPORTED.load(Ordering::Relaxed));
    for (reason, count) in [("overflow", &OVERFLOWED), ("export_failed", &FAILED)] {
        let mut out = families.with(&[("reason", reason)]);
        out.counter("flexlog_spans_dropped_total", "Spans that were dropped.", count.load(Ordering::Relaxed));
    }
    system::export(&mut families);
    http(&mut families);
    for (report, snapshot) in &view.servers {
        process(&mut families, view, report, snapshot);
        // A node has two replicas of a shard while it replaces one, or after a conversion.
        let replicas = view.servers.iter().filter(|(other, _)| other.shard.is_some() && other.shard == report.shard);
        families.server = (snapshot.is_hosted && replicas.count() > 1).then(|| report.process.clone());
        traffic(&mut families, report);
        snapshot.position.iter().for_each(|state| position(&mut families, state));
        for state in &snapshot.shards {
            shard(&mut families, state);
            state.status.replicas.iter().for_each(|status| replica(&mut families, report, state, status));
        }
        families.server = None;
    }
    families.by_name.into_values().collect()
}

fn http(families: &mut Families) {
    use flexlog_http::metrics::{followers, paused_followers, responses};
    for (status, count) in responses() {
        let mut out = families.with(&[("status", &status.to_string())]);
        out.counter("flexlog_http_responses_total", "Responses of the HTTP API.", count);
    }
    let mut out = families.with(&[]);
    out.gauge("flexlog_http_followers", "Open event streams.", followers());
    out.gauge("flexlog_http_followers_paused", "Followers that are paused for lack of memory.", paused_followers());
}

fn process(families: &mut Families, view: &View, report: &Report, snapshot: &Snapshot) {
    let name = ("process", report.process.as_str());
    let counts = &report.counts;
    let cluster = report.cluster.to_string();
    families.with(&[name, ("cluster_id", &cluster)]).gauge("flexlog_process_info", "Always 1.", true);
    let mut out = families.with(&[name]);
    let silent = view.now.saturating_duration_since(snapshot.taken).as_secs_f64();
    out.gauge("flexlog_snapshot_age_seconds", "Age of the server's gauges.", silent);
    out.gauge("flexlog_connections", "Open connections of clients.", snapshot.connections);
    out.counter("flexlog_connections_opened_total", "Connections that clients have opened.", counts.connections.get());
    out.gauge("flexlog_metadata_up", "Whether the metadata answers.", !snapshot.is_metadata_unreachable);
    let mut found = findings(snapshot, view.now);
    if snapshot.is_gateway {
        found.extend(view.node.iter().cloned());
    }
    for reason in REASONS {
        let has_it = found.iter().any(|finding| finding.reason == reason);
        families.with(&[name, ("reason", reason)]).gauge(
            "flexlog_problem",
            "Whether /health lists the problem.",
            has_it,
        );
    }
    for (reason, count) in REFUSALS.into_iter().zip(&counts.refusals) {
        let help = "Refused appends, counted once for each refusing replica.";
        families.with(&[name, ("reason", reason)]).counter("flexlog_append_refusals_total", help, count.get());
    }
    for (reason, count) in FAILURES.into_iter().zip(&counts.failures) {
        let help = "Requests other than appends that failed.";
        families.with(&[name, ("reason", reason)]).counter("flexlog_request_failures_total", help, count.get());
    }
    for job in &snapshot.jobs {
        let mut out = families.with(&[name, ("task", &job.name)]);
        out.gauge(
            "flexlog_job_failures",
            "Failed turns of a job since its last successful one.",
            u64::from(job.failures),
        );
        if let Some(micros) = job.success_ago_micros {
            out.gauge(
                "flexlog_job_success_age_seconds",
                "Time since a job's last successful turn.",
                micros / 1_000_000,
            );
        }
        if let Some(micros) = job.error_ago_micros {
            out.gauge("flexlog_job_error_age_seconds", "Time since a job's last failed turn.", micros / 1_000_000);
        }
    }
    for link in &snapshot.links {
        let mut out = families.with(&[name, ("peer", &link.name)]);
        out.gauge("flexlog_link_up", "Whether there is a connection to the peer.", link.is_up);
        out.gauge("flexlog_link_queued_bytes", "Bytes that the peer has not acknowledged.", link.queued_bytes);
    }
}

fn traffic(families: &mut Families, report: &Report) {
    let Some(shard) = report.shard else { return };
    let mut out = families.with(&[("shard", &shard.to_string())]);
    let counts = &report.counts;
    for (name, help, count) in [
        ("flexlog_appends_total", "Appends that were given numbers.", &counts.appends),
        ("flexlog_appended_records_total", "Records that were given numbers.", &counts.records),
        ("flexlog_appended_bytes_total", "Payload that was staged.", &counts.bytes),
        ("flexlog_reads_total", "Reads of single records.", &counts.reads),
        ("flexlog_read_bytes_total", "Payload that reads returned.", &counts.read_bytes),
        ("flexlog_delivered_records_total", "Records sent to subscribers.", &counts.delivered),
        ("flexlog_delivered_bytes_total", "Payload sent to subscribers.", &counts.delivered_bytes),
    ] {
        out.counter(name, help, count.get());
    }
    out.histogram(
        "flexlog_append_duration_seconds",
        "Sampled time from an append to its number.",
        &report.append_seconds,
    );
    out.histogram("flexlog_read_duration_seconds", "Sampled time from a read to its answer.", &report.read_seconds);
    let oldest = report.holds.lock().iter().map(|hold| hold.since.elapsed().as_secs()).max();
    let help = "How long the oldest Kafka transaction has been open in this shard.";
    out.gauge("flexlog_oldest_transaction_seconds", help, oldest.unwrap_or(0));
    let stats = report.compaction.lock().clone();
    out.gauge("flexlog_compaction_colors", "Colors that this process compacts.", stats.colors);
    out.gauge(
        "flexlog_compaction_queued_colors",
        "Colors that wait for the cleaner or are being cleaned.",
        stats.queued,
    );
    out.gauge("flexlog_compaction_failing_colors", "Colors whose compaction keeps failing.", stats.failing);
    out.counter("flexlog_compaction_passes_total", "Completed passes over compacted colors.", stats.passes);
    out.counter("flexlog_compaction_removed_records_total", "Records that compaction removed.", stats.removed_records);
}

fn position(families: &mut Families, state: &PositionState) {
    let mut out = families.with(&[("position", &state.status.name)]);
    let status = &state.status;
    out.gauge("flexlog_position_held", "Whether this process holds the position.", state.is_held);
    out.gauge("flexlog_position_serving", "Whether it assigns numbers and leads all its shards.", status.serving);
    out.gauge("flexlog_position_epoch", "The epoch in which it holds the position, or 0.", u64::from(status.epoch.0));
    out.counter("flexlog_position_claims_total", "Epochs that this process has begun.", state.claims);
    out.counter("flexlog_failovers_total", "Times that it took the position over from another.", state.failovers);
    out.counter("flexlog_granted_numbers_total", "Numbers given to the colors that it owns.", status.granted);
}

fn shard(families: &mut Families, state: &ShardState) {
    let status = &state.status;
    let id = state.status.shard.to_string();
    let shard = ("shard", id.as_str());
    let mut out = families.with(&[shard]);
    // A standby exports this too, so that its first change shows as an increase.
    out.counter("flexlog_view_changes_total", "Changes of the view that this process made.", state.view_changes);
    if !state.members.is_empty() {
        out.gauge("flexlog_shard_tags", "Tags whose last numbers the shard keeps.", status.tags);
        out.gauge("flexlog_shard_tags_limit", "The most tags that it can keep.", state.max_tags);
    }
    let Some(lags) = &state.lags else { return };
    out.gauge("flexlog_shard_view", "The number of the view.", u64::from(status.view));
    out.gauge("flexlog_shard_view_members", "Replicas in the view.", state.view.len() as u64);
    out.gauge("flexlog_shard_min_view_members", "The fewest members that a view may have.", u64::from(state.min_view));
    out.gauge("flexlog_shard_sessions", "Open sessions.", status.sessions);
    for (replica, lag) in lags {
        let mut out = families.with(&[shard, ("replica", &replica.to_string())]);
        out.gauge("flexlog_replica_in_view", "Whether the replica is a member.", state.view.contains(replica));
        let is_slow = state.slow.is_some_and(|slow| slow.replica == *replica);
        out.gauge("flexlog_replica_slow", "Whether it delays the other members, or was dropped for that.", is_slow);
        out.gauge("flexlog_replica_lag_entries", "Entries of the shard log that it has not acknowledged.", *lag);
    }
}

fn replica(families: &mut Families, report: &Report, state: &ShardState, status: &ReplicaStatus) {
    let shard = state.status.shard.to_string();
    let replica = status.replica.to_string();
    let shard = ("shard", shard.as_str());
    let replica = ("replica", replica.as_str());
    let mut out = families.with(&[shard, replica]);
    out.gauge("flexlog_storage_failed", "Whether the store has failed, or did not open.", !status.is_ok());
    let Some(member) = state.members.iter().find(|member| member.replica == status.replica) else { return };
    out.gauge("flexlog_storage_full", "Whether it refuses appends for lack of space.", status.full);
    out.gauge("flexlog_storage_available_bytes", "Free space for appends, SSD files included.", status.left_bytes);
    let lasts = state.full_in.iter().find(|(of, _)| *of == status.replica);
    let lasts = lasts.map_or(if status.full { 0.0 } else { f64::INFINITY }, |(_, lasts)| lasts.as_secs_f64());
    out.gauge("flexlog_storage_full_in_seconds", "Time until full; infinite if not filling.", lasts);
    out.gauge("flexlog_storage_area_limit_bytes", "Size limit of the area.", status.limit_bytes);
    out.gauge("flexlog_storage_index_bytes", "Memory that the indexes take.", status.index_bytes);
    out.gauge("flexlog_storage_ssd_files", "SSD files.", status.ssd_files);
    out.gauge("flexlog_staged_appends", "Appends that are persisted and have no number yet.", status.staged);
    out.counter("flexlog_damaged_records_total", "Records that were found damaged.", status.damaged);
    out.counter("flexlog_repaired_records_total", "Damaged records repaired from another replica.", status.repaired);
    out.counter("flexlog_lost_records_total", "Damaged records with no intact copy.", status.lost);
    out.counter("flexlog_scrubbed_bytes_total", "Payload that was read to find damage.", status.scrubbed_bytes);
    out.counter("flexlog_scrub_passes_total", "Completed scrub passes.", status.scrub_passes);
    out.counter("flexlog_syncs_total", "Memory fences: flushes of cache lines, or fdatasync.", member.fences);
    if let Some((_, seconds)) = report.sync_seconds.iter().find(|(of, _)| *of == status.replica) {
        out.histogram("flexlog_sync_duration_seconds", "Sampled duration of memory fences.", seconds);
    }
    let tiers = [("area", status.used_bytes, status.records), ("ssd", status.ssd_bytes, status.ssd_records)];
    for (tier, bytes, records) in tiers {
        let mut out = families.with(&[shard, replica, ("tier", tier)]);
        out.gauge("flexlog_storage_used_bytes", "Bytes that the tier occupies.", bytes);
        out.gauge("flexlog_storage_records", "Records in the tier.", records);
    }
}

/// The metric families of one scrape.
#[derive(Default)]
pub(super) struct Families {
    by_name: BTreeMap<&'static str, MetricFamily>,
    /// If set, new series also get this as their label `process`.
    server: Option<String>,
}

impl Families {
    /// A builder for series with these labels.
    pub(super) fn with(&mut self, labels: &[(&str, &str)]) -> Series<'_> {
        let pair = |&(name, value): &(&str, &str)| {
            let mut pair = LabelPair::default();
            pair.set_name(name.to_owned());
            pair.set_value(value.to_owned());
            pair
        };
        let server = self.server.as_deref().map(|server| pair(&("process", server)));
        let labels = labels.iter().map(pair).chain(server).collect();
        Series { families: self, labels }
    }
}

/// Adds series with one set of labels.
pub(super) struct Series<'a> {
    families: &'a mut Families,
    labels: Vec<LabelPair>,
}

impl Series<'_> {
    pub(super) fn gauge(&mut self, name: &'static str, help: &str, value: impl Value) {
        let mut gauge = Gauge::default();
        gauge.set_value(value.float());
        self.add(name, help, MetricType::GAUGE, Metric::from_gauge(gauge));
    }

    pub(super) fn counter(&mut self, name: &'static str, help: &str, value: impl Value) {
        let mut metric = Metric::default();
        let mut counter = Counter::default();
        counter.set_value(value.float());
        metric.set_counter(counter);
        self.add(name, help, MetricType::COUNTER, metric);
    }

    fn histogram(&mut self, name: &'static str, help: &str, histogram: &Histogram) {
        self.add(name, help, MetricType::HISTOGRAM, histogram.metric());
    }

    fn add(&mut self, name: &'static str, help: &str, kind: MetricType, mut metric: Metric) {
        let family = self.families.by_name.entry(name).or_insert_with(|| {
            let mut family = MetricFamily::default();
            family.set_name(name.to_owned());
            family.set_help(help.to_owned());
            family.set_field_type(kind);
            family
        });
        metric.set_label(self.labels.clone());
        family.mut_metric().push(metric);
    }
}

/// A value that converts to a sample.
pub(super) trait Value {
    fn float(self) -> f64;
}

impl Value for f64 {
    fn float(self) -> f64 {
        self
    }
}

impl Value for u64 {
    fn float(self) -> f64 {
        self as f64
    }
}

impl Value for bool {
    fn float(self) -> f64 {
        self.into()
    }
}
