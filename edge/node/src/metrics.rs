//! What a node counts, for Prometheus.

use std::sync::Arc;

use prometheus::core::Collector;
use prometheus::{HistogramOpts, HistogramVec, IntCounterVec, IntGaugeVec, Opts, Registry, TextEncoder};

use crate::{Result, net, say, server};

pub(crate) struct Metrics {
    registry: Registry,
    pub(crate) calls: IntCounterVec,
    pub(crate) call_seconds: HistogramVec,
    pub(crate) runs: IntCounterVec,
    pub(crate) fuel: IntCounterVec,
    pub(crate) events: IntCounterVec,
    pub(crate) connected: IntGaugeVec,
    pub(crate) cache_bytes: IntGaugeVec,
    pub(crate) leading: IntGaugeVec,
    pub(crate) data_bytes: IntGaugeVec,
    pub(crate) intents: IntGaugeVec,
    pub(crate) waiting: IntGaugeVec,
}

fn register<C: Collector + Clone + 'static>(registry: &Registry, made: prometheus::Result<C>) -> Result<C> {
    let collector = made?;
    registry.register(Box::new(collector.clone()))?;
    Ok(collector)
}

impl Metrics {
    /// Serves `/metrics` if there is an address.
    pub(crate) async fn start(address: Option<&str>) -> Result<Arc<Self>> {
        let registry = Registry::new_custom(Some("flexlog_edge".to_owned()), None)?;
        let counter = |name, help, labels| register(&registry, IntCounterVec::new(Opts::new(name, help), labels));
        let gauge = |name, help| register(&registry, IntGaugeVec::new(Opts::new(name, help), &["domain"]));
        let seconds = HistogramOpts::new("call_seconds", "From a call's arrival at the edge to its answer.");
        let seconds = seconds.buckets(prometheus::exponential_buckets(0.001, 2.0, 16)?);
        let metrics = Arc::new(Self {
            calls: counter("calls_total", "Calls at this edge, by how they ended.", &["domain", "function", "end"])?,
            call_seconds: register(&registry, HistogramVec::new(seconds, &["domain", "function"]))?,
            runs: counter("runs_total", "Runs on this node, by how they ended.", &["domain", "function", "end"])?,
            fuel: counter("fuel_total", "The fuel that runs on this node have used.", &["domain", "function"])?,
            events: counter("events_total", "What has happened to a domain.", &["domain", "event"])?,
            connected: gauge("connected", "1 if this edge has a leader.")?,
            cache_bytes: gauge("cache_bytes", "What this edge's cache takes.")?,
            leading: gauge("leading", "1 if this primary leads.")?,
            data_bytes: gauge("data_bytes", "What the domain's values take.")?,
            intents: gauge("intents", "Intents that have no commit yet.")?,
            waiting: gauge("waiting_calls", "Calls in the leader's list.")?,
            registry,
        });
        if let Some(address) = address {
            let (listener, metrics) = (net::bind(address).await?, metrics.clone());
            say(format_args!("metrics {}", listener.local_addr()?));
            tokio::spawn(server::serve(listener, move |request| {
                std::future::ready(metrics.page(request.uri().path()))
            }));
        }
        Ok(metrics)
    }

    fn page(&self, path: &str) -> server::Response {
        match (path, TextEncoder::new().encode_to_string(&self.registry.gather())) {
            ("/metrics", Ok(page)) => server::text(200, page),
            ("/metrics", Err(error)) => server::text(500, format!("{error}\n")),
            _ => server::text(404, "this port has only /metrics\n"),
        }
    }

    pub(crate) fn event(&self, domain: &str, event: &str) {
        self.events.with_label_values(&[domain, event]).inc();
    }
}
