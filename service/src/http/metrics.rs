//! `/metrics` in the Prometheus text format, and a separate port for monitoring.

use std::io;

use hyper::StatusCode;
use prometheus::core::Collector;
use prometheus::proto::MetricFamily;
use prometheus::{Registry, TextEncoder};

use super::health;
use super::response::{self, Response};
use super::server::{self, Config, Handler, Server};

/// Adds a newly created collector to a registry, and returns it.
///
/// # Errors
/// The collector's name or labels are invalid, or the name is taken.
pub fn register<C: Collector + Clone + 'static>(
    registry: &Registry,
    collector: prometheus::Result<C>,
) -> prometheus::Result<C> {
    let collector = collector?;
    registry.register(Box::new(collector.clone()))?;
    Ok(collector)
}

/// The response to a scrape.
pub fn response(families: &[MetricFamily]) -> Response {
    match TextEncoder::new().encode_to_string(families) {
        Ok(text) => response::new(StatusCode::OK, prometheus::TEXT_FORMAT, text),
        Err(error) => response::text(StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")),
    }
}

/// Serves `/metrics`, `/health` and `/ready` at `address`, without authentication. `/health` succeeds while the process
/// responds; `/ready` fails while `not_ready` returns a reason.
///
/// # Errors
/// The address cannot be bound.
pub async fn serve(
    address: &str,
    gather: impl Fn() -> Vec<MetricFamily> + Send + Sync + 'static,
    not_ready: impl Fn() -> Option<String> + Send + Sync + 'static,
) -> io::Result<Server> {
    let handler = Handler::new(move |request| {
        std::future::ready(match request.uri().path() {
            "/metrics" => response(&gather()),
            "/health" => health::response(None),
            "/ready" => health::response(not_ready()),
            _ => response::text(StatusCode::NOT_FOUND, "this port has only /metrics, /health and /ready\n"),
        })
    });
    Server::spawn(server::bind(address).await?, Config::default(), handler)
}
