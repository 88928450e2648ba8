//! The metrics of a site. `docs/operate/cache.md` describes them.
//!
//! Events are counted where they happen. Gauges, and the gate's counters, are read at each scrape.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use flexlog_cache_core::message::ToCache;
use flexlog_cache_core::site::{Mark, Report};
use flexlog_cache_core::{Refusal, SiteId};
use flexlog_service::http::metrics::register;
use futures::FutureExt;
use parking_lot::Mutex;
use prometheus::proto::MetricFamily;
use prometheus::{
    GaugeVec, Histogram, HistogramOpts, IntCounter, IntCounterVec, IntGauge, Opts, Registry, exponential_buckets,
};

use super::config::Compactor;

/// A gate's contribution to the metrics.
#[derive(Debug, Default)]
pub struct GateStats {
    pub(super) tokens: Option<TokenStats>,
    pub(super) key_sources: Vec<KeySourceStats>,
}

#[derive(Debug)]
pub(super) struct TokenStats {
    pub(super) accepted: u64,
    pub(super) rejected: Vec<(&'static str, u64)>,
}

#[derive(Debug)]
pub(super) struct KeySourceStats {
    pub(super) name: String,
    pub(super) keys: usize,
    pub(super) age: Duration,
    pub(super) successes: u64,
    pub(super) failures: u64,
}

/// A gauge's name, its description, and its value in a report.
type ReportGauge = (&'static str, &'static str, fn(&Report) -> usize);

const REPORT_GAUGES: [ReportGauge; 8] = [
    ("serving", "1 if this process serves caches.", |report| report.unavailable.is_none().into()),
    ("writer", "1 if this process is the site's writer.", |report| report.is_writer.into()),
    ("problems", "Current problems with the log, snapshots and other sites.", |report| report.problems.len()),
    ("connected_caches", "Connected caches.", |report| report.caches),
    ("objects", "Stable objects.", |report| report.objects),
    ("object_bytes", "Memory that counts against --memory.", |report| report.bytes),
    ("unstable_transactions", "Transactions not yet known to be at enough sites.", |report| report.unstable),
    ("open_calls", "Procedure calls without an answer.", |report| report.open_calls),
];
const REFUSALS: [&str; 4] = ["denied", "too_large", "invalid", "expired"];
const OUTCOMES: [&str; 2] = ["ok", "failed"];

pub(super) struct Metrics {
    registry: Registry,
    accepted: IntCounter,
    refused: IntCounterVec,
    deferred: IntCounter,
    pub(super) received_bytes: IntCounter,
    pub(super) sent_bytes: IntCounter,
    appended_bytes: IntCounter,
    append_seconds: Histogram,
    snapshots: IntCounterVec,
    merges: IntCounterVec,
    merge_seconds: Histogram,
    /// For each other site, when the newest record that was read from it was written.
    peers: Mutex<BTreeMap<SiteId, SystemTime>>,
}

fn new_registry() -> prometheus::Result<Registry> {
    Registry::new_custom(Some("flexlog_cache".to_owned()), None)
}

fn outcome(is_ok: bool) -> [&'static str; 1] {
    [OUTCOMES[usize::from(!is_ok)]]
}

impl Metrics {
    #[expect(clippy::expect_used, reason = "only constant names can be wrong")]
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self::register().expect("the names of metrics are valid and distinct"))
    }

    fn register() -> prometheus::Result<Self> {
        let registry = new_registry()?;
        let counter = |name: &str, help: &str| register(&registry, IntCounter::new(name, help));
        // Each series starts at 0, so that its first event shows as an increase.
        let counters = |name: &str, help: &str, label: &str, values: &[&str]| {
            let counters = register(&registry, IntCounterVec::new(Opts::new(name, help), &[label]))?;
            values.iter().for_each(|value| counters.with_label_values(&[value]).reset());
            prometheus::Result::Ok(counters)
        };
        let seconds = |name: &str, help: &str| {
            let options = HistogramOpts::new(name, help).buckets(exponential_buckets(0.00025, 4.0, 9)?);
            register(&registry, Histogram::with_opts(options))
        };
        Ok(Self {
            accepted: counter("transactions_accepted_total", "Transactions and calls accepted from caches.")?,
            refused: counters("transactions_refused_total", "Transactions refused for good.", "reason", &REFUSALS)?,
            deferred: counter("transactions_deferred_total", "Times that a cache was told to send its writes later.")?,
            received_bytes: counter("received_bytes_total", "Bytes received from caches.")?,
            sent_bytes: counter("sent_bytes_total", "Bytes sent to caches.")?,
            appended_bytes: counter("appended_bytes_total", "Bytes appended to the history.")?,
            append_seconds: seconds("append_seconds", "Duration of appends to the history.")?,
            snapshots: counters("snapshots_total", "Attempts to write a snapshot.", "outcome", &OUTCOMES)?,
            merges: counters("merges_total", "Attempts to merge the updates of a text.", "outcome", &OUTCOMES)?,
            merge_seconds: seconds("merge_seconds", "Duration of merges.")?,
            peers: Mutex::default(),
            registry,
        })
    }

    /// Counts the refusals among the messages to caches.
    pub(super) fn on_send(&self, message: &ToCache) {
        let reason = match message {
            ToCache::Later(_) => return self.deferred.inc(),
            ToCache::Refused(_, _, Refusal::Denied(_)) => "denied",
            ToCache::Refused(_, _, Refusal::TooLarge(_)) => "too_large",
            ToCache::Refused(_, _, Refusal::Expired) => "expired",
            ToCache::Refused(..) => "invalid",
            _ => return,
        };
        self.refused.with_label_values(&[reason]).inc();
    }

    pub(super) async fn time_append<E>(
        &self,
        bytes: usize,
        append: impl Future<Output = Result<(), E>>,
    ) -> Result<(), E> {
        let started = Instant::now();
        let appended = append.await;
        self.append_seconds.observe(started.elapsed().as_secs_f64());
        appended.inspect(|()| self.appended_bytes.inc_by(bytes as u64))
    }

    pub(super) fn on_snapshot(&self, is_written: bool) {
        self.snapshots.with_label_values(&outcome(is_written)).inc();
    }

    pub(super) fn on_peer_record(&self, site: SiteId, written: Option<SystemTime>) {
        self.peers.lock().insert(site, written.unwrap_or_else(SystemTime::now));
    }

    /// `accepted` is the number of transactions since the last call.
    pub(super) fn on_tick(&self, mark: &Mark, accepted: u64) {
        self.accepted.inc_by(accepted);
        let mut peers = self.peers.lock();
        peers.retain(|site, _| mark.group.members.contains_key(site));
        // A site that was never reached lags too.
        for site in mark.group.members.keys().filter(|site| **site != mark.site) {
            peers.entry(*site).or_insert_with(SystemTime::now);
        }
    }

    /// Wraps a compactor, to count and time its merges.
    pub(super) fn observe_merges(self: Arc<Self>, compactor: Compactor) -> Compactor {
        Arc::new(move |updates| {
            let metrics = self.clone();
            let started = Instant::now();
            let observe = move |merged: &Option<Vec<u8>>| {
                metrics.merge_seconds.observe(started.elapsed().as_secs_f64());
                metrics.merges.with_label_values(&outcome(merged.is_some())).inc();
            };
            compactor(updates).inspect(observe).boxed()
        })
    }

    /// All metrics. While the site loads there is no report, and its gauges are 0.
    pub(super) fn gather(&self, report: Option<&Report>, gate: &GateStats) -> Vec<MetricFamily> {
        let mut families = self.registry.gather();
        match self.sample(report, gate) {
            Ok(sampled) => families.extend(sampled.gather()),
            Err(error) => tracing::warn!("some metrics are missing: {error}"),
        }
        families
    }

    fn sample(&self, report: Option<&Report>, gate: &GateStats) -> prometheus::Result<Registry> {
        let registry = new_registry()?;
        let gauges =
            |name: &str, help: &str, label| register(&registry, GaugeVec::new(Opts::new(name, help), &[label]));
        let counters = |name: &str, help: &str, labels: &[&str]| {
            register(&registry, IntCounterVec::new(Opts::new(name, help), labels))
        };
        for (name, help, value) in REPORT_GAUGES {
            register(&registry, IntGauge::new(name, help))?.set(report.map_or(0, value) as i64);
        }

        // Only the writer reads other sites.
        if report.is_some_and(|report| report.is_writer) {
            let lag = gauges("replication_lag_seconds", "Age of the newest record read from another site.", "site")?;
            for (site, written) in self.peers.lock().iter() {
                lag.with_label_values(&[site.to_string()]).set(written.elapsed().unwrap_or_default().as_secs_f64());
            }
        }

        if let Some(tokens) = &gate.tokens {
            register(&registry, IntCounter::new("tokens_accepted_total", "Accepted tokens."))?.inc_by(tokens.accepted);
            let rejected = counters("tokens_rejected_total", "Rejected tokens.", &["reason"])?;
            for (reason, count) in &tokens.rejected {
                rejected.with_label_values(&[reason]).inc_by(*count);
            }
        }
        let keys = gauges("signing_keys", "Usable keys of a key file or JWKS URL.", "source")?;
        let age = gauges("signing_keys_age_seconds", "Time since those keys were last loaded.", "source")?;
        let refreshes = counters("key_refreshes_total", "Attempts to load those keys.", &["source", "outcome"])?;
        for source in &gate.key_sources {
            let name = source.name.as_str();
            keys.with_label_values(&[name]).set(source.keys as f64);
            age.with_label_values(&[name]).set(source.age.as_secs_f64());
            for (outcome, count) in OUTCOMES.into_iter().zip([source.successes, source.failures]) {
                refreshes.with_label_values(&[name, outcome]).inc_by(count);
            }
        }
        Ok(registry)
    }
}
