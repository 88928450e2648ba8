//! The HTTP routes for monitoring systems.

use axum::Router;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::routing::get;
use flexlog_service::http::response::Response;
use flexlog_service::http::{health, metrics};

use super::auth::require_role;
use super::health::{Severity, Verdict};
use super::{Monitoring, export, system};

impl Monitoring {
    /// The routes `/metrics`, `/health` and `/ready` of this cluster.
    pub fn router(&self) -> Router {
        system::start_time();
        let metrics = Router::new().route("/metrics", get(scrape));
        #[cfg(feature = "kafka")]
        let metrics = metrics.route("/metrics/kafka", get(super::kafka::lags));
        let probes = Router::new()
            .route("/health", get(async |State(cluster): State<Self>| probe(&cluster, Severity::Unhealthy)))
            .route("/ready", get(async |State(cluster): State<Self>| probe(&cluster, Severity::Unready)));
        require_role(metrics, self.clone()).merge(probes.with_state(self.clone()))
    }
}

async fn scrape(State(cluster): State<Monitoring>, _headers: HeaderMap) -> Response {
    let families = export::Families::default();
    #[cfg(feature = "kafka")]
    let families = super::kafka::export(families, &cluster, &_headers);
    #[cfg(feature = "raft")]
    let families = cluster.node().placement.export(families);
    metrics::response(&export::families(&cluster.view(), families))
}

/// Answers a health probe, which fails if any finding reaches the severity `limit`.
fn probe(cluster: &Monitoring, limit: Severity) -> Response {
    let verdict = Verdict::of(&cluster.view(), limit);
    // Serializing a struct of strings and booleans cannot fail.
    health::with_body(verdict.ok, serde_json::to_string(&verdict).unwrap_or_default())
}
