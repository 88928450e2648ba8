//! A worker's HTTP server: its limits, its health routes and its shutdown.

use std::net::SocketAddr;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::routing::get;
use axum::serve::ListenerExt as _;
use flexlog_protocol::SeqNum;
use flexlog_service::http::health;
use flexlog_service::http::server::{self, Config};
use tokio::net::TcpListener;

use super::functions::Functions;
use super::http::not_allowed;
use crate::Error;

/// Accepts every host and origin, since workers run behind proxies.
pub(super) fn default_config() -> Config {
    Config {
        // A caller holds a connection while it waits for a result, which may take months.
        connections: server::most_connections(),
        // Load balancers reuse idle connections for up to ten minutes, and fail a request that races with a close.
        idle_timeout: Duration::from_secs(11 * 60),
        // hyper's default. Keys are part of the path.
        buffer_bytes: 408 << 10,
        ..Config::default()
    }
}

/// Completes at Ctrl-C. A library leaves SIGTERM to its program.
pub(super) async fn interrupted() {
    _ = tokio::signal::ctrl_c().await;
}

pub(super) async fn listen(address: &str) -> Result<(TcpListener, SocketAddr), Error> {
    let listener = server::bind(address).await.map_err(Error::of)?;
    let address = listener.local_addr().map_err(Error::of)?;
    // Users' log filters name this target.
    tracing::info!(target: "flexlog_functions::shell::http", %address, "listens");
    Ok((listener, address))
}

impl Functions {
    /// Serves a program's own routes with [`axum::serve()`] until Ctrl-C. Unfinished calls continue after the next start.
    ///
    /// # Errors
    /// The address cannot be listened on, or the worker has stopped.
    pub async fn serve(&self, address: &str, routes: Router) -> Result<(), Error> {
        self.serve_on(listen(address).await?.0, routes).await
    }

    /// As [`Functions::serve`], on an existing listener.
    ///
    /// # Errors
    /// The worker has stopped.
    pub async fn serve_on(&self, listener: TcpListener, routes: Router) -> Result<(), Error> {
        // A failure only adds latency.
        let listener = listener.tap_io(|stream| _ = stream.set_nodelay(true));
        // Clients may wait for months, so open requests are not awaited.
        tokio::select! {
            served = axum::serve(listener, routes).into_future() => served.map_err(Error::of),
            failed = self.engine.reach(SeqNum::MAX) => failed.map_err(Error::of),
            () = interrupted() => Ok(()),
        }
    }

    pub(super) async fn serve_until(
        &self,
        listener: TcpListener,
        routes: Router,
        stopped: impl Future<Output = ()>,
    ) -> Result<(), Error> {
        let mut result = Ok(());
        let stopped = async {
            tokio::select! {
                failed = self.engine.reach(SeqNum::MAX) => result = failed.map_err(Error::of),
                () = stopped => {}
            }
        };
        server::serve(listener, Config::clone(&self.http), routes.into(), stopped).await;
        result
    }

    /// `GET /health` and `GET /ready`. They are not among [`Functions::routes`], where they would collide with a
    /// program's own.
    pub(super) fn health_routes(&self) -> Router {
        let failure = |functions: &Self| functions.engine.check_running().err().map(|error| error.to_string());
        let is_healthy = move |State(functions): State<Self>| async move { health::response(failure(&functions)) };
        let is_ready = move |State(functions): State<Self>| async move {
            health::response(failure(&functions).or_else(|| functions.engine.store_trouble()))
        };
        // Functions may have these names, too.
        let call = |name: &'static str| {
            move |State(functions): State<Self>, words, headers, body| async move {
                functions.call_by_http((name.to_owned(), None), words, headers, body).await
            }
        };
        Router::new()
            .route("/health", get(is_healthy).post(call("health")))
            .route("/ready", get(is_ready).post(call("ready")))
            .method_not_allowed_fallback(not_allowed)
            .with_state(self.clone())
    }
}
