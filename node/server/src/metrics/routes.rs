//! The HTTP routes for monitoring systems.

use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};

use super::auth::require_role;
use super::health::{Severity, Verdict};
use super::{View, export, system};

/// The routes `/metrics`, `/health` and `/ready`.
pub fn router() -> Router {
    system::start_time();
    require_role(Router::new().route("/metrics", get(async || metrics())))
        .route("/health", get(async || probe(Severity::Unhealthy)))
        .route("/ready", get(async || probe(Severity::Unready)))
}

fn metrics() -> Response {
    match export::text(&View::now()) {
        Ok(text) => ([(header::CONTENT_TYPE, prometheus::TEXT_FORMAT)], text).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

/// Answers a health probe, which fails if any finding reaches the severity `limit`.
fn probe(limit: Severity) -> Response {
    let verdict = Verdict::of(&View::now(), limit);
    let status = if verdict.ok { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (status, [(header::CACHE_CONTROL, "no-store")], Json(verdict)).into_response()
}
