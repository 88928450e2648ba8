//! The state of one connection, shared by its handler and the accept loop.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use tokio::sync::watch;

#[derive(Clone, Copy)]
pub(super) enum State {
    /// The server is working on a request.
    Busy,
    /// Waiting for the client since this time.
    Idle(Instant),
    /// Waiting since this time for the client to read part of a stream.
    Streaming(Instant),
}

/// A client's connection.
pub struct Connection {
    peer: SocketAddr,
    is_spare: bool,
    state: Mutex<State>,
    shutdown: watch::Receiver<()>,
}

/// Keeps a connection busy until it is dropped. A connection has at most one at a time.
#[must_use]
pub struct Busy(Arc<Connection>);

impl Drop for Busy {
    fn drop(&mut self) {
        self.0.mark_idle();
    }
}

impl Connection {
    pub(super) fn new(peer: SocketAddr, is_spare: bool, shutdown: watch::Receiver<()>) -> Arc<Self> {
        Arc::new(Self { peer, is_spare, state: Mutex::new(State::Idle(Instant::now())), shutdown })
    }

    /// The address of the client, or of its proxy.
    #[must_use]
    pub fn peer(&self) -> SocketAddr {
        self.peer
    }

    /// Whether it is beyond its port's share. It then serves one request, such as a probe, and must not stream.
    #[doc(hidden)]
    #[must_use]
    pub fn is_spare(&self) -> bool {
        self.is_spare
    }

    pub(super) fn state(&self) -> State {
        *self.state.lock()
    }

    pub(super) fn mark_idle(&self) {
        *self.state.lock() = State::Idle(Instant::now());
    }

    /// Exempts the connection from the idle timeout and from eviction.
    pub fn busy(self: &Arc<Self>) -> Busy {
        *self.state.lock() = State::Busy;
        Busy(Arc::clone(self))
    }

    /// Restarts the idle timeout, and exempts the connection from eviction until its next request. Call it for each
    /// part of a streamed response. The handler must limit the number of such streams.
    pub fn mark_streaming(&self) {
        *self.state.lock() = State::Streaming(Instant::now());
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.shutdown.has_changed().is_err()
    }

    /// Completes when the server begins to shut down.
    pub async fn stopped(&self) {
        // No value is ever sent: the sender is dropped.
        let _ = self.shutdown.clone().changed().await;
    }
}
