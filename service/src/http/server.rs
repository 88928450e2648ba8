//! The HTTP/1.1 server: the accept loop, its limits, and graceful shutdown.
//!
//! A connection is either *busy*, while the server works on a request, or *idle*, while it waits for the client to
//! finish the TLS handshake, send a request or read a response. One rule bounds every kind of slow client: a connection
//! that has been idle for [`Config::idle_timeout`] is closed, and sooner if a new connection needs its slot.

mod connection;
mod handler;
mod linger;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::HashMap;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use flexlog_net::open_files::Slot;
use flexlog_net::tcp::raise_backlog;
use hyper::body::Incoming;
use hyper::header::{self, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot, watch};
use tokio::task::{self, AbortHandle, JoinError, JoinHandle, JoinSet};
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tokio_rustls::TlsAcceptor;

use self::connection::State;
pub use self::connection::{Busy, Connection};
use self::handler::BoxResponse;
pub use self::handler::{Handler, after_upgrade};
use self::linger::Lingering;
use super::origin::{KnownHosts, Policy, Refusal, is_on_loopback};
use super::{health, response};
use crate::freeze::{Freezes, Receipt};

/// How long open requests may continue after shutdown begins.
pub const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a waiting connection looks for a slot, and the pause after a failed `accept`.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// The number of [spare](Connection::is_spare) connections of a port.
const SPARE_CONNECTIONS: usize = 2;
/// The target of this module's events, which users name in log filters.
const TARGET: &str = "flexlog_http::server";

/// The limits and policies of a server.
#[derive(Clone, Debug)]
pub struct Config {
    /// The maximum number of open connections. At the limit, a new one evicts the one that has been idle longest.
    pub connections: usize,
    /// A connection is not evicted until it has been idle this long, since its next request may be in flight.
    pub evict_after: Duration,
    /// The fate of a new connection when none can be evicted.
    pub when_full: WhenFull,
    /// How long a connection may be idle. It is closed within a further eighth of this time.
    pub idle_timeout: Duration,
    /// The maximum size of a request's head, and of the write buffer. At least 8 KiB.
    pub buffer_bytes: usize,
    /// Serves HTTPS if set.
    pub tls: Option<Arc<rustls::ServerConfig>>,
    /// Requests that it refuses get status 403, and do not reach the handler. Health probes may name any host. The
    /// server applies [`Policy::for_listener`] to it.
    pub policy: Policy,
    /// Further hosts that the policy accepts.
    pub known_hosts: Option<Arc<dyn KnownHosts>>,
}

impl Config {
    fn for_listener(self, listener: &TcpListener) -> Self {
        let is_loopback = listener.local_addr().is_ok_and(is_on_loopback);
        Self { policy: self.policy.for_listener(is_loopback, self.tls.is_some()), ..self }
    }
}

/// The fate of a new connection at the limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WhenFull {
    /// It waits, and later ones stay in the listen backlog. Responses close their connections to free a slot.
    Wait,
    /// It is closed, so that its client can try another server.
    Close,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            connections: 1024,
            evict_after: Duration::from_secs(1),
            when_full: WhenFull::Wait,
            idle_timeout: Duration::from_secs(60),
            buffer_bytes: 64 << 10,
            tls: None,
            policy: Policy::default(),
            known_hosts: None,
        }
    }
}

/// How a server ends its connections.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Closing {
    /// How long open requests may continue after shutdown begins.
    pub shutdown_timeout: Duration,
    /// After its last response, a connection discards input for at most this time, until the client closes it too.
    /// Otherwise a client that is still sending a refused request gets a reset instead of the response.
    pub linger: Option<Duration>,
}

impl Default for Closing {
    fn default() -> Self {
        Self { shutdown_timeout: SHUTDOWN_TIMEOUT, linger: None }
    }
}

/// The highest useful connection limit: that on open files, less an eighth for the process's other files.
#[must_use]
pub fn most_connections() -> usize {
    let files = getrlimit(Resource::Nofile).current.and_then(|files| usize::try_from(files).ok()).unwrap_or(usize::MAX);
    files - files / 8
}

/// Binds a TCP listener.
///
/// # Errors
/// The address cannot be bound. The message names it.
pub async fn bind(address: &str) -> io::Result<TcpListener> {
    TcpListener::bind(address).await.map_err(|error| {
        let advice = "Is another program running there? Stop it, or choose another address";
        io::Error::new(error.kind(), format!("cannot listen on {address}: {error}. {advice}"))
    })
}

/// Logs a failed `accept`, whose usual cause is the limit on open files, and pauses before the next one.
pub async fn accept_failed(error: io::Error) {
    static LAST_WARNING: Mutex<Option<Instant>> = Mutex::new(None);
    if is_warning_due(&mut LAST_WARNING.lock()) {
        tracing::warn!(target: TARGET, %error, "cannot accept a connection: is `ulimit -n` high enough?");
    }
    sleep(RETRY_INTERVAL).await;
}

/// A server that runs in a background task. Dropping it closes all its connections at once.
#[derive(Debug)]
#[must_use = "the server stops when this is dropped"]
pub struct Server {
    address: SocketAddr,
    stop: Option<oneshot::Sender<()>>,
    task: JoinHandle<()>,
}

impl Server {
    /// Runs [`serve`] in a new task.
    ///
    /// # Errors
    /// The listener's address cannot be determined.
    pub fn spawn(listener: TcpListener, config: Config, handler: Handler) -> io::Result<Self> {
        Self::spawn_with(listener, config, handler, Closing::default())
    }

    /// As [`Server::spawn`], with other rules for ending connections.
    ///
    /// # Errors
    /// The listener's address cannot be determined.
    pub fn spawn_with(listener: TcpListener, config: Config, handler: Handler, closing: Closing) -> io::Result<Self> {
        let address = listener.local_addr()?;
        let config = config.for_listener(&listener);
        let (stop, stopped) = oneshot::channel();
        let task =
            tokio::spawn(serve_with(listener, config, handler, closing, |_| Some(()), async { _ = stopped.await }));
        Ok(Self { address, stop: Some(stop), task })
    }

    /// The address that it listens on.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Shuts it down gracefully, as [`serve`] does.
    pub async fn stop(mut self) {
        self.stop = None;
        // The task fails only if the runtime shuts down.
        let _ = (&mut self.task).await;
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Serves until `stopped` completes. Then it closes the listener and gives open requests [`SHUTDOWN_TIMEOUT`] to
/// finish. Dropping the future closes all connections at once.
pub async fn serve(listener: TcpListener, config: Config, handler: Handler, stopped: impl Future<Output = ()>) {
    let config = config.for_listener(&listener);
    serve_with(listener, config, handler, Closing::default(), |_| Some(()), stopped).await;
}

/// As [`serve`], for a node's port: each connection also needs a [`Slot`] of the process, and the handler applies
/// [`Policy::for_listener`] itself, so that a refusal has the API's format.
pub async fn serve_port(listener: TcpListener, config: Config, handler: Handler, stopped: impl Future<Output = ()>) {
    serve_with(listener, config, handler, Closing::default(), Slot::take_for_port, stopped).await;
}

/// What an open connection holds.
enum Permit<S> {
    Slot { _slot: S },
    Spare { _permit: OwnedSemaphorePermit },
}

/// `take_slot` gets the number of open connections, and returns what a new one holds while it is open.
async fn serve_with<S>(
    listener: TcpListener,
    config: Config,
    handler: Handler,
    closing: Closing,
    take_slot: fn(usize) -> Option<S>,
    stopped: impl Future<Output = ()>,
) {
    let shared =
        Arc::new(Shared { config, handler, closing, is_full: AtomicBool::new(false), freezes: Arc::default() });
    let config = &shared.config;
    let shutdown = watch::Sender::new(());
    let mut stopped = pin!(stopped);
    let mut watching = pin!(shared.freezes.watch());
    raise_backlog(&listener);
    let take_slot =
        |open| if open < config.connections { take_slot(open).map(|slot| Permit::Slot { _slot: slot }) } else { None };
    let spares = Arc::new(Semaphore::new(SPARE_CONNECTIONS));
    let mut connections = Connections { tasks: JoinSet::new(), open: HashMap::new(), idle: Vec::new() };
    let mut waiting = None;
    // When the listen backlog was last seen empty. A long one outlasts the end of a freeze.
    let mut drained = Receipt::now(&shared.freezes);
    let mut last_warning = None;
    let mut sweep = interval(config.idle_timeout / 8);
    sweep.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let mut slot = if waiting.is_some() { take_slot(connections.open.len()) } else { None };
        if waiting.is_some() && slot.is_none() {
            if is_warning_due(&mut last_warning) {
                warn_of_limit(config, connections.open.len());
            }
            slot = connections.evict_one(config.evict_after);
            if slot.is_none() && connections.open.len() < config.connections {
                slot = Arc::clone(&spares).try_acquire_owned().ok().map(|permit| Permit::Spare { _permit: permit });
            }
        }
        if let Some(slot) = slot
            && let Some((stream, peer)) = waiting.take()
        {
            let connection = Connection::new(peer, matches!(slot, Permit::Spare { .. }), shutdown.subscribe());
            let delayed = drained.is_late().then(|| drained.clone());
            let run = Box::pin(Arc::clone(&shared).run(stream, Arc::clone(&connection), delayed));
            let task = connections.tasks.spawn(Arc::clone(&connection).until_closed(run));
            connections.open.insert(task.id(), (connection, task, slot));
        } else if config.when_full == WhenFull::Close {
            waiting = None;
        }
        shared.is_full.store(waiting.is_some(), Ordering::Relaxed);
        let accept = poll_fn(|cx| {
            let accepted = listener.poll_accept(cx);
            if accepted.is_pending() && task::coop::has_budget_remaining() {
                drained = Receipt::now(&shared.freezes);
            }
            accepted
        });
        tokio::select! {
            // Finished connections are removed before a new one is counted against the limit.
            biased;
            () = &mut stopped => break,
            never = &mut watching => never,
            Some(task) = connections.tasks.join_next_with_id() => connections.remove_finished(task),
            _ = sweep.tick(), if !connections.open.is_empty() => connections.close_idle(config.idle_timeout),
            () = sleep(RETRY_INTERVAL), if waiting.is_some() => {}
            accepted = accept, if waiting.is_none() => match accepted {
                Ok(accepted) => waiting = Some(accepted),
                Err(error) => accept_failed(error).await,
            },
        }
    }
    drop((listener, waiting, shutdown));
    // Connections that are still open after the timeout are aborted when their tasks are dropped.
    let _ = timeout(closing.shutdown_timeout, async { while connections.tasks.join_next().await.is_some() {} }).await;
}

/// Allows one warning a minute, since a program that embeds a server may not suppress repeated lines.
fn is_warning_due(last_warning: &mut Option<Instant>) -> bool {
    let is_due = last_warning.is_none_or(|last| last.elapsed() >= Duration::from_secs(60));
    if is_due {
        *last_warning = Some(Instant::now());
    }
    is_due
}

fn warn_of_limit(config: &Config, limit: usize) {
    let fate = if config.when_full == WhenFull::Wait { "wait" } else { "are closed" };
    tracing::warn!(
        target: TARGET,
        limit,
        "HTTP is at its limit of connections: idle ones are closed, or else new ones {fate}. Spread the clients over \
         more servers"
    );
}

/// The open connections and their tasks.
struct Connections<S> {
    tasks: JoinSet<()>,
    open: HashMap<task::Id, (Arc<Connection>, AbortHandle, S)>,
    /// The connections that were idle at the last search, the oldest last. One search serves many evictions.
    idle: Vec<(Instant, task::Id)>,
}

impl<S> Connections<S> {
    fn remove_finished(&mut self, task: Result<(task::Id, ()), JoinError>) {
        self.open.remove(&task.map_or_else(|error| error.id(), |(id, ())| id));
    }

    fn close(&mut self, id: task::Id, why: &str) -> Option<S> {
        let (_, task, slot) = self.open.remove(&id)?;
        tracing::debug!(target: TARGET, why, "closing an HTTP connection");
        task.abort();
        Some(slot)
    }

    fn close_idle(&mut self, idle_timeout: Duration) {
        let has_expired = |state| match state {
            State::Idle(since) | State::Streaming(since) => since.elapsed() >= idle_timeout,
            State::Busy => false,
        };
        let expired = self.open.iter().filter(|(_, (connection, ..))| connection.close_if(has_expired));
        for id in expired.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.close(id, "idle timeout");
        }
    }

    /// Closes the connection that has been idle longest, if that is at least `min_idle`. Returns its slot.
    fn evict_one(&mut self, min_idle: Duration) -> Option<S> {
        let idle_since = |id: &task::Id| match self.open.get(id)?.0.state() {
            State::Idle(since) => Some(since),
            State::Busy | State::Streaming(_) => None,
        };
        while self.idle.pop_if(|(since, id)| idle_since(id) != Some(*since)).is_some() {}
        if self.idle.is_empty() {
            self.idle.extend(self.open.keys().filter_map(|id| Some((idle_since(id)?, *id))));
            self.idle.sort_unstable_by_key(|(since, _)| Reverse(*since));
        }
        let (since, id) = self.idle.pop_if(|(since, _)| since.elapsed() >= min_idle)?;
        self.open.get(&id).filter(|(it, ..)| it.close_if(|state| state == State::Idle(since)))?;
        self.close(id, "a new connection needs its slot")
    }
}

/// A TCP or TLS stream.
trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// The state that all connections of a server share.
struct Shared {
    config: Config,
    handler: Handler,
    closing: Closing,
    /// A new connection is waiting for a slot.
    is_full: AtomicBool,
    freezes: Arc<Freezes>,
}

impl Shared {
    /// `delayed` is the receipt of a connection that has waited to be accepted during a freeze.
    async fn run(self: Arc<Self>, stream: TcpStream, connection: Arc<Connection>, delayed: Option<Receipt>) {
        // A failure only adds latency.
        let _ = stream.set_nodelay(true);
        let stream = Lingering::new(stream, self.closing.linger, Arc::clone(&connection));
        let stream: Box<dyn Stream> = match self.config.tls.clone() {
            None => Box::new(stream),
            Some(tls) => match TlsAcceptor::from(tls).accept(stream).await {
                Ok(stream) => Box::new(stream),
                Err(error) => {
                    tracing::info!(target: TARGET, %error, "TLS handshake failed: does the client use https://?");
                    return;
                }
            },
        };
        let session = Mutex::new(None);
        let service = service_fn(|request| async {
            let receipt = delayed.clone().unwrap_or_else(|| Receipt::now(&self.freezes));
            let mut response = self.respond(request, &connection, receipt).await;
            *session.lock() = handler::take_session(&mut response);
            Ok::<_, !>(response)
        });
        let mut builder = http1::Builder::new();
        builder.max_buf_size(self.config.buffer_bytes);
        let mut http = pin!(builder.serve_connection(TokioIo::new(stream), service).with_upgrades());
        let result = tokio::select! {
            biased;
            result = &mut http => result,
            () = connection.stopped() => {
                http.as_mut().graceful_shutdown();
                http.await
            }
        };
        let session = session.lock().take();
        match (result, session) {
            (Ok(()), Some(session)) => session.await,
            (Ok(()), None) => {}
            (Err(error), _) => tracing::debug!(target: TARGET, %error, "an HTTP connection failed"),
        }
    }

    async fn respond(&self, request: Request<Incoming>, connection: &Arc<Connection>, receipt: Receipt) -> BoxResponse {
        connection.mark_idle();
        let (mut head, body) = request.into_parts();
        head.extensions.insert(receipt.clone());
        let mut response = match self.config.policy.check_with(&head, self.config.known_hosts.as_deref()) {
            Ok(()) => self.handler.call(Request::from_parts(head, body), Arc::clone(connection)).await,
            Err(_) if self.config.policy.is_foreign_probe(&head) => {
                head.extensions.insert(health::ForeignProbe);
                let status = self.handler.call(Request::from_parts(head, body), Arc::clone(connection)).await.status();
                handler::boxed(health::without_reasons(status), None)
            }
            Err(refusal) => forbidden(&refusal),
        };
        // Requests that have waited behind a late one must not pass for new ones.
        let is_last = connection.is_spare() || self.is_full.load(Ordering::Relaxed) || receipt.is_late();
        if is_last && response.status() != StatusCode::SWITCHING_PROTOCOLS {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }
}

fn forbidden(refusal: &Refusal) -> BoxResponse {
    let message = match refusal {
        Refusal::UnknownHost(host) => {
            format!("unknown host '{host}': use localhost or an IP address, or allow the name with --http-host")
        }
        Refusal::CrossOrigin => "a page of another origin sent this request: allow it with --http-origin".to_owned(),
    };
    handler::boxed(response::error(StatusCode::FORBIDDEN, &message), None)
}
