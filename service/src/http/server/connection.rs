//! The state of one connection, shared by its handler and the accept loop.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Instant;

use parking_lot::Mutex;
use tokio::sync::watch;

#[derive(Clone, Copy, PartialEq)]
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
    /// Locked while its task runs, so that no request begins between the decision to close it and the closing.
    is_closed: Mutex<bool>,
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
        let state = Mutex::new(State::Idle(Instant::now()));
        Arc::new(Self { peer, is_spare, state, is_closed: Mutex::new(false), shutdown })
    }

    /// The address of the client, or of its proxy.
    #[must_use]
    pub fn peer(&self) -> SocketAddr {
        self.peer
    }

    /// Whether it is beyond its port's share. It then serves one request, such as a probe, and must not stream.
    #[must_use]
    pub fn is_spare(&self) -> bool {
        self.is_spare
    }

    pub(super) fn state(&self) -> State {
        *self.state.lock()
    }

    /// Runs `task`, but no further once [`Connection::close_if`] has succeeded.
    pub(super) async fn until_closed(self: Arc<Self>, mut task: Pin<Box<impl Future<Output = ()>>>) {
        poll_fn(|cx| {
            let is_closed = self.is_closed.lock();
            if *is_closed { Poll::Ready(()) } else { task.as_mut().poll(cx) }
        })
        .await;
    }

    /// Returns whether it is closed now. It stays open if its task is running.
    pub(super) fn close_if(&self, is_due: impl FnOnce(State) -> bool) -> bool {
        self.is_closed.try_lock().is_some_and(|mut is_closed| {
            *is_closed = is_due(self.state());
            *is_closed
        })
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn it_is_closed_only_between_the_steps_of_its_task() {
        let connection = Connection::new(([127, 0, 0, 1], 1).into(), false, watch::channel(()).1);
        let task = async { assert!(!connection.close_if(|_| true)) };
        Arc::clone(&connection).until_closed(Box::pin(task)).await;
        assert!(connection.close_if(|_| true));
        connection.until_closed(Box::pin(async { panic!("a request begins") })).await;
    }
}
