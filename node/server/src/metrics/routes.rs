//! The HTTP routes for monitoring systems.

use axum::Router;
use axum::routing::get;
use flexlog_service::http::response::Response;
use flexlog_service::http::{health, metrics};

use super::auth::require_role;
use super::health::{Severity, Verdict};
use super::{View, export, system};

/// The routes `/metrics`, `/health` and `/ready`.
pub fn router() -> Router {
    system::start_time();
    require_role(Router::new().route("/metrics", get(async || metrics::response(&export::families(&View::now())))))
        .route("/health", get(async || probe(Severity::Unhealthy)))
        .route("/ready", get(async || probe(Severity::Unready)))
}

/// Answers a health probe, which fails if any finding reaches the severity `limit`.
fn probe(limit: Severity) -> Response {
    let verdict = Verdict::of(&View::now(), limit);
    // Serializing a struct of strings and booleans cannot fail.
    health::with_body(verdict.ok, serde_json::to_string(&verdict).unwrap_or_default())
}
