//! A worker's HTTP server: its limits, its health routes and its shutdown.

mod signals;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::serve::ListenerExt as _;
use axum::{Extension, Router};
use flexlog_protocol::SeqNum;
use flexlog_service::freeze::Freezes;
use flexlog_service::http::health;
use flexlog_service::http::server::{self, Config};
use futures::FutureExt;
use tokio::net::TcpListener;
use tokio::sync::{OnceCell, Semaphore};

use super::access::ServedAt;
use super::functions::Functions;
use super::http::waiting::BlockerCache;
use super::http::{call_route, not_allowed};
use super::traces::Exporter;
use crate::core::Host;
use crate::{Error, Worker};

/// Concurrent searches of ended calls. Each takes one of the subscriptions that the worker's connection may have.
const MAX_SEARCHES: usize = 4;

/// The settings of a [`Worker`].
pub(super) struct Options {
    drain_timeout: Duration,
    pub blocked_timeout: Duration,
}

impl Default for Options {
    fn default() -> Self {
        // Kubernetes kills a process 30 s after SIGTERM.
        Self { drain_timeout: Duration::from_secs(25), blocked_timeout: Duration::from_secs(15) }
    }
}

/// The state that the requests to a worker share.
pub(super) struct Serving {
    pub options: Options,
    pub blockers: BlockerCache,
    pub searches: Semaphore,
    pub freezes: Arc<Freezes>,
    exporter: Option<Exporter>,
    drained: OnceCell<()>,
}

impl Serving {
    pub fn new(options: Options, exporter: Option<Exporter>, host: &dyn Host) -> Self {
        let freezes = Arc::new(Freezes::default());
        let watched = Arc::clone(&freezes);
        host.spawn(Box::pin(async move {
            watched.watch().await;
        }));
        let searches = Semaphore::new(MAX_SEARCHES);
        Self { options, blockers: BlockerCache::default(), searches, freezes, exporter, drained: OnceCell::new() }
    }

    pub fn exports_traces(&self) -> bool {
        self.exporter.is_some()
    }

    pub fn has_drained(&self) -> bool {
        self.drained.initialized()
    }
}

impl Worker {
    /// How long a [drain](Functions::drain) waits for running effects; 25 s by default.
    pub fn drain_timeout(mut self, timeout: Duration) -> Self {
        self.serving.drain_timeout = timeout;
        self
    }

    /// How long an HTTP client or [`Functions::result`] waits for a call that needs a missing worker or an unreachable
    /// handler, before it gets an error that says so; 15 s by default. Choose more than a restart takes.
    pub fn blocked_timeout(mut self, timeout: Duration) -> Self {
        self.serving.blocked_timeout = timeout;
        self
    }
}

/// Accepts every origin, since workers run behind proxies. The routes refuse forged requests themselves.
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

/// Completes at Ctrl-C, and at SIGTERM unless the program handles that itself.
pub(super) async fn interrupted() {
    tokio::select! {
        _ = tokio::signal::ctrl_c() => {}
        () = signals::terminated() => {}
    }
}

pub(super) async fn listen(address: &str) -> Result<(TcpListener, SocketAddr), Error> {
    let listener = server::bind(address).await.map_err(Error::of)?;
    let address = listener.local_addr().map_err(Error::of)?;
    // Users' log filters name this target.
    tracing::info!(target: "flexlog_functions::shell::http", %address, "listens");
    Ok((listener, address))
}

impl Functions {
    /// Prepares this worker for its exit. It refuses new calls, lets running effects finish and journals their results,
    /// for at most [`Worker::drain_timeout`], and hands its calls to the other workers or to its next start. Clients
    /// that still wait then get 503 with their call's id. An idle worker drains at once.
    ///
    /// [`Worker::serve`] does this by itself. A program with its own server calls it before it stops that server.
    pub async fn drain(&self) {
        let drain = async {
            let _exit_postponed = signals::postpone_exit().await;
            self.engine.drain(self.serving.options.drain_timeout).await;
            if let Some(exporter) = &self.serving.exporter {
                exporter.flush().await;
            }
        };
        self.serving.drained.get_or_init(|| drain).await;
    }

    /// Serves a program's own routes with [`axum::serve()`]. Unfinished calls continue after the next start.
    ///
    /// The worker's routes among them refuse [unknown hosts](Worker::http_host), and beyond loopback need
    /// [`Worker::require_tokens`] or [`Worker::open_access`]. The program protects its own routes itself.
    ///
    /// At Ctrl-C it returns at once, and the worker stays usable: call [`Functions::drain`] before the program exits.
    /// At SIGTERM it drains and then returns, unless the program handles that signal itself.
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
        let routes = routes.layer(Extension(ServedAt(listener.local_addr().map_err(Error::of)?)));
        // A failure only adds latency.
        let listener = listener.tap_io(|stream| _ = stream.set_nodelay(true));
        let (shut_down, shutdown) = tokio::sync::oneshot::channel::<()>();
        let served = axum::serve(listener, routes).with_graceful_shutdown(shutdown.map(|_| ()));
        let timed_out = async {
            signals::terminated().await;
            self.drain().await;
            drop(shut_down);
            tokio::time::sleep(server::SHUTDOWN_TIMEOUT).await;
        };
        tokio::select! {
            served = served.into_future() => served.map_err(Error::of),
            failed = self.engine.reach(SeqNum::MAX) => failed.map_err(Error::of),
            () = timed_out => Ok(()),
            _ = tokio::signal::ctrl_c() => Ok(()),
        }
    }

    /// Serves until `stopped` has completed and the worker has drained. Requests are still answered during the drain.
    pub(super) async fn serve_until(
        &self,
        listener: TcpListener,
        routes: Router,
        stopped: impl Future<Output = ()>,
    ) -> Result<(), Error> {
        let mut result = Ok(());
        let drained = async {
            tokio::select! {
                failed = self.engine.reach(SeqNum::MAX) => result = failed.map_err(Error::of),
                () = stopped => self.drain().await,
            }
        };
        server::serve(listener, Config::clone(&self.http), routes.into(), drained).await;
        result
    }

    fn failure(&self) -> Option<String> {
        self.engine.check_running().err().map(|error| error.to_string())
    }

    /// Why a load balancer should send calls elsewhere.
    fn unreadiness(&self) -> Option<String> {
        let draining = || self.engine.heartbeat.is_draining().then(|| "this worker is shutting down".to_owned());
        self.failure().or_else(draining).or_else(|| self.engine.trouble())
    }

    /// `GET /health` and `GET /ready`. They are not among [`Functions::routes`], where they would collide with a
    /// program's own.
    pub(super) fn health_routes(&self) -> Router {
        let health = async |State(functions): State<Self>| health::response(functions.failure());
        let ready = async |State(functions): State<Self>| health::response(functions.unreadiness());
        Router::new()
            .route("/health", call_route("health").get(health))
            .route("/ready", call_route("ready").get(ready))
            .method_not_allowed_fallback(not_allowed)
            .with_state(self.clone())
    }
}
