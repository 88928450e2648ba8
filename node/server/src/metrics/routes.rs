//! The HTTP routes for monitoring systems.

use axum::Router;
use axum::http::HeaderMap;
use axum::routing::get;
use flexlog_service::http::response::Response;
use flexlog_service::http::{health, metrics};

use super::auth::require_role;
use super::health::{Severity, Verdict};
use super::{View, export, system};

/// The routes `/metrics`, `/health` and `/ready`.
pub fn router() -> Router {
    system::start_time();
    let routes = Router::new().route("/metrics", get(scrape));
    #[cfg(feature = "kafka")]
    let routes = routes.route("/metrics/kafka", get(super::kafka::lags));
    require_role(routes)
        .route("/health", get(async || probe(Severity::Unhealthy)))
        .route("/ready", get(async || probe(Severity::Unready)))
}

async fn scrape(_headers: HeaderMap) -> Response {
    let families = export::Families::default();
    #[cfg(feature = "kafka")]
    let families = super::kafka::export(families, &_headers);
    metrics::response(&export::families(&View::now(), families))
}

/// Answers a health probe, which fails if any finding reaches the severity `limit`.
fn probe(limit: Severity) -> Response {
    let verdict = Verdict::of(&View::now(), limit);
    // Serializing a struct of strings and booleans cannot fail.
    health::with_body(verdict.ok, serde_json::to_string(&verdict).unwrap_or_default())
}
