//! Connections: accepting them, closing those whose callers do nothing, and the end of the server.
//!
//! A connection is either *working*, while the log does what it asked for, or *waiting* for its caller: to finish a handshake, to
//! send a request, to take an answer. One rule bounds all that a slow caller can do: a connection that has waited for
//! [`Limits::idle`](crate::Limits::idle) is closed, and sooner where another needs its place.

use std::collections::HashMap;
use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::http::{HeaderValue, Request, header};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{self, AbortHandle, JoinError, JoinSet};
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tokio_rustls::TlsAcceptor;

use crate::Config;
use crate::front::Front;

/// The most bytes of a request's head, and of an answer that wait in front of the socket.
const BUFFER_BYTES: usize = 64 << 10;
/// A connection keeps its place until it has waited for so long: its next request may be on the way.
const GRACE: Duration = Duration::from_secs(1);
/// How often a new connection looks for a place, and how long a failed `accept` rests.
const RETRY_AFTER: Duration = Duration::from_millis(20);
/// How long requests may go on when the server stops; and as long again for its clients to close.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy)]
enum State {
    Working,
    Waiting(Instant),
    /// Waiting as well, but followers have a bound of their own, and keep their places.
    Following(Instant),
}

/// A connection as its requests see it.
pub(crate) struct Connection {
    state: Mutex<State>,
    stop: watch::Receiver<()>,
}

impl Connection {
    pub(crate) fn works(&self) {
        *self.state.lock() = State::Working;
    }

    pub(crate) fn waits(&self) {
        *self.state.lock() = State::Waiting(Instant::now());
    }

    pub(crate) fn follows(&self) {
        *self.state.lock() = State::Following(Instant::now());
    }

    /// Done when the server stops.
    pub(crate) async fn stopped(&self) {
        // Nothing is ever sent: the sender is dropped.
        let _ = self.stop.clone().changed().await;
    }
}

/// The open connections.
#[derive(Default)]
struct Connections {
    tasks: JoinSet<()>,
    open: HashMap<task::Id, (Arc<Connection>, AbortHandle)>,
}

impl Connections {
    fn ended(&mut self, task: Result<(task::Id, ()), JoinError>) {
        self.open.remove(&task.map_or_else(|error| error.id(), |(id, ())| id));
    }

    fn close(&mut self, id: task::Id, why: &str) {
        if let Some((_, task)) = self.open.remove(&id) {
            tracing::debug!(why, "an HTTP connection is closed");
            task.abort();
        }
    }

    fn close_idle(&mut self, idle: Duration) {
        let is_idle = |connection: &Connection| match *connection.state.lock() {
            State::Waiting(since) | State::Following(since) => since.elapsed() >= idle,
            State::Working => false,
        };
        let ids: Vec<_> = self.open.iter().filter(|(_, (it, _))| is_idle(it)).map(|(id, _)| *id).collect();
        ids.into_iter().for_each(|id| self.close(id, "its caller does nothing"));
    }

    /// Closes the one that has waited longest, if that is for more than a moment.
    fn make_room(&mut self) {
        let waiting = self.open.iter().filter_map(|(id, (connection, _))| match *connection.state.lock() {
            State::Waiting(since) => Some((since, *id)),
            State::Working | State::Following(_) => None,
        });
        if let Some((_, id)) = waiting.min_by_key(|(since, _)| *since).filter(|(since, _)| since.elapsed() >= GRACE) {
            self.close(id, "another needs its place");
        }
    }
}

/// What all connections share.
struct Server {
    front: Front,
    tls: Option<TlsAcceptor>,
    /// A connection waits for a place, so the next answer gives one up.
    is_crowded: AtomicBool,
}

/// Serves on `listener` until `stopped` is done, then lets open requests finish for a moment. Needs a tokio runtime, and does best
/// on one of its own.
pub async fn serve(listener: TcpListener, config: Config, stopped: impl Future<Output = ()>) {
    let (limits, tls) = (config.limits, config.tls.clone().map(TlsAcceptor::from));
    let is_loopback = listener.local_addr().is_ok_and(|address| address.ip().to_canonical().is_loopback());
    let server = Arc::new(Server { front: Front::new(config, is_loopback), tls, is_crowded: false.into() });
    let (stop, mut stopped) = (watch::Sender::new(()), pin!(stopped));
    let (mut connections, mut accepted) = (Connections::default(), None);
    let mut sweep = interval(limits.idle / 8);
    sweep.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut callers = interval(limits.idle / 2);
    callers.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        if accepted.is_some() && connections.open.len() >= limits.connections {
            tracing::warn!(limit = limits.connections, "HTTP is at its limit of connections: idle ones are closed");
            connections.make_room();
        }
        if let Some(stream) = accepted.take_if(|_| connections.open.len() < limits.connections) {
            let connection =
                Arc::new(Connection { state: State::Waiting(Instant::now()).into(), stop: stop.subscribe() });
            let task = connections.tasks.spawn(Arc::clone(&server).greet(stream, Arc::clone(&connection)));
            connections.open.insert(task.id(), (connection, task));
        }
        server.is_crowded.store(accepted.is_some(), Ordering::Relaxed);
        tokio::select! {
            () = &mut stopped => break,
            Some(task) = connections.tasks.join_next_with_id() => connections.ended(task),
            _ = sweep.tick(), if !connections.open.is_empty() => connections.close_idle(limits.idle),
            _ = callers.tick() => server.front.callers.close_unused(),
            () = sleep(RETRY_AFTER), if accepted.is_some() => {}
            next = listener.accept(), if accepted.is_none() => match next {
                Ok((stream, _)) => accepted = Some(stream),
                Err(error) => {
                    tracing::warn!(%error, "an HTTP connection could not be accepted: is `ulimit -n` high enough?");
                    sleep(RETRY_AFTER).await;
                }
            },
        }
    }
    drop((listener, accepted, stop));
    // What is not done by then ends with its task.
    let _ = timeout(STOP_TIMEOUT, async { while connections.tasks.join_next().await.is_some() {} }).await;
    let _ = timeout(STOP_TIMEOUT, server.front.callers.close()).await;
}

impl Server {
    async fn greet(self: Arc<Self>, stream: TcpStream, connection: Arc<Connection>) {
        // Without it answers are slower, no more.
        let _ = stream.set_nodelay(true);
        match &self.tls {
            None => self.converse(stream, &connection).await,
            Some(tls) => match tls.accept(stream).await {
                Ok(stream) => self.converse(stream, &connection).await,
                Err(error) => tracing::info!(%error, "no TLS handshake with an HTTP caller: does it use https://?"),
            },
        }
    }

    async fn converse(&self, stream: impl AsyncRead + AsyncWrite + Unpin, connection: &Arc<Connection>) {
        let answer = |request: Request<Incoming>| async move {
            connection.waits();
            let mut response = self.front.answer(request.map(Body::new), connection).await;
            connection.waits();
            if self.is_crowded.load(Ordering::Relaxed) {
                response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
            }
            Ok::<_, Infallible>(response)
        };
        let mut http = pin!(
            http1::Builder::new().max_buf_size(BUFFER_BYTES).serve_connection(TokioIo::new(stream), service_fn(answer))
        );
        let ended = tokio::select! {
            biased;
            ended = &mut http => ended,
            () = connection.stopped() => {
                http.as_mut().graceful_shutdown();
                http.await
            }
        };
        if let Err(error) = ended {
            tracing::debug!(%error, "an HTTP connection ends");
        }
    }
}
