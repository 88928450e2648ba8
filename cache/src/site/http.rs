//! A site's port for users: WebSockets at `/cache`, and `/health` and `/ready`.

use std::sync::Arc;
use std::time::Duration;

use flexlog_service::http::health;
use flexlog_service::http::response::{self, Response};
use flexlog_service::http::server::{self, Config, Connection, Handler, WhenFull};
use hyper::body::Incoming;
use hyper::header::{self, HeaderValue};
use hyper::upgrade::OnUpgrade;
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use serde_json::json;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::server::create_response_with_body;
use tokio_tungstenite::tungstenite::protocol::Role;

use super::SiteConfig;
use super::connection::{Acceptor, HANDSHAKE_TIMEOUT};
use super::metered::Metered;
use super::metrics::Metrics;

pub(super) const PATH: &str = "/cache";

/// Accepts every origin: pages of other origins use a site, and authenticate with a token, not a cookie.
pub(super) fn default_config() -> Config {
    Config {
        connections: SiteConfig::DEFAULT_CONNECTIONS,
        // A connection is idle until it has shown a token, and such sockets must not keep users out.
        evict_after: Duration::ZERO,
        when_full: WhenFull::Close,
        // For the TLS handshake and the request.
        idle_timeout: 2 * HANDSHAKE_TIMEOUT,
        buffer_bytes: 32 << 10,
        ..Config::default()
    }
}

pub(super) fn handler(acceptor: Acceptor, metrics: Arc<Metrics>) -> Handler {
    let acceptor = Arc::new(acceptor);
    Handler::with_connection(move |request, connection| {
        std::future::ready(respond(request, &acceptor, &metrics, connection))
    })
}

fn respond(
    mut request: Request<Incoming>,
    acceptor: &Arc<Acceptor>,
    metrics: &Arc<Metrics>,
    connection: Arc<Connection>,
) -> Response {
    let mut response = match request.uri().path() {
        PATH => match create_response_with_body(&request, Default::default) {
            Ok(mut response) => {
                let upgrade = hyper::upgrade::on(&mut request);
                server::after_upgrade(
                    &mut response,
                    run_session(upgrade, acceptor.clone(), metrics.clone(), connection),
                );
                return response;
            }
            Err(_) => {
                response::error(StatusCode::BAD_REQUEST, "this is a WebSocket for caches: give its address to one")
            }
        },
        "/health" | "/ready" => match acceptor.unavailable() {
            None => health::with_body(true, format!("{}\n", json!({ "serving": true }))),
            Some(why) => health::with_body(false, format!("{}\n", json!({ "serving": false, "why": why }))),
        },
        _ => response::error(
            StatusCode::NOT_FOUND,
            "this port has only /cache, /health and /ready: for /metrics use --metrics",
        ),
    };
    response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    response
}

async fn run_session(upgrade: OnUpgrade, acceptor: Arc<Acceptor>, metrics: Arc<Metrics>, connection: Arc<Connection>) {
    // The upgrade fails if the client has gone.
    let Ok(stream) = upgrade.await else { return };
    let config = Some(crate::client::socket::config());
    let stream = Metered { stream: TokioIo::new(stream), metrics };
    let socket = WebSocketStream::from_raw_socket(stream, Role::Server, config).await;
    acceptor.serve_connection(socket, &connection).await;
}
