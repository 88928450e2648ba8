//! The HTTP routes for monitoring systems.

use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::routing::get;
use flexlog_service::http::response::Response;
use flexlog_service::http::{health, metrics};

use super::auth::require_role;
use super::health::{Severity, Verdict};
use super::{Monitoring, View, export, system};
use crate::access::Access;

/// The clusters that routes report on.
#[derive(Clone)]
pub(super) enum Scope {
    Cluster(Monitoring),
    Process,
}

impl Scope {
    fn clusters(&self) -> Vec<Monitoring> {
        match self {
            Self::Cluster(monitoring) => vec![monitoring.clone()],
            Self::Process => Monitoring::of_all_clusters(),
        }
    }

    pub(super) fn accesses(&self) -> Vec<Arc<Access>> {
        self.clusters().iter().flat_map(Monitoring::accesses).collect()
    }
}

/// The routes `/metrics`, `/health` and `/ready`, for all clusters in this process together. For one of several, use
/// [`Monitoring::router`].
pub fn router() -> Router {
    routes(Scope::Process)
}

impl Monitoring {
    /// The routes `/metrics`, `/health` and `/ready` of this cluster.
    pub fn router(&self) -> Router {
        routes(Scope::Cluster(self.clone()))
    }
}

fn routes(scope: Scope) -> Router {
    system::start_time();
    let metrics = Router::new().route("/metrics", get(scrape));
    #[cfg(feature = "kafka")]
    let metrics = metrics.route("/metrics/kafka", get(super::kafka::lags));
    let probes = Router::new()
        .route("/health", get(async |State(scope): State<Scope>| probe(&scope, Severity::Unhealthy)))
        .route("/ready", get(async |State(scope): State<Scope>| probe(&scope, Severity::Unready)));
    require_role(metrics, scope.clone()).merge(probes.with_state(scope))
}

async fn scrape(State(scope): State<Scope>, _headers: HeaderMap) -> Response {
    let clusters = scope.clusters();
    let families = export::Families::default();
    #[cfg(feature = "kafka")]
    let families = super::kafka::export(families, &scope, &_headers);
    #[cfg(feature = "raft")]
    let families = clusters.iter().fold(families, |families, cluster| cluster.node().placement.export(families));
    metrics::response(&export::families(&View::of(&clusters), families))
}

/// Answers a health probe, which fails if any finding reaches the severity `limit`.
fn probe(scope: &Scope, limit: Severity) -> Response {
    let verdict = Verdict::of(&View::of(&scope.clusters()), limit);
    // Serializing a struct of strings and booleans cannot fail.
    health::with_body(verdict.ok, serde_json::to_string(&verdict).unwrap_or_default())
}
