//! The progress of a server's start, and the signal to stop.

use tokio::sync::watch;

use crate::metrics::Phase;

/// The progress of a server's start.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum State {
    Starting,
    /// Serving, or standing by for another process.
    Ready,
    /// The start failed, for this reason.
    Failed(String),
}

/// Whether a server has started, and whether it must stop.
pub(crate) struct Lifecycle {
    state: watch::Sender<State>,
    stopping: watch::Sender<bool>,
}

impl Lifecycle {
    pub(crate) fn new(state: State) -> Self {
        Self { state: watch::Sender::new(state), stopping: watch::Sender::new(false) }
    }

    pub(crate) fn set(&self, state: State) {
        self.state.send_replace(state);
    }

    pub(crate) fn is_starting(&self) -> bool {
        *self.state.borrow() == State::Starting
    }

    /// Waits until the start has ended. The error says why it failed.
    pub(crate) async fn started(&self) -> Result<(), String> {
        let mut state = self.state.subscribe();
        // The sender lives in `self`, so this ends only with a new state.
        match state.wait_for(|state| *state != State::Starting).await.as_deref() {
            Ok(State::Failed(why)) => Err(why.clone()),
            _ => Ok(()),
        }
    }

    pub(crate) fn stop(&self) {
        self.stopping.send_replace(true);
    }

    pub(crate) fn is_stopping(&self) -> bool {
        *self.stopping.borrow()
    }

    /// Completes when the server is told to stop.
    pub(crate) async fn stopping(&self) {
        // The sender lives in `self`.
        let _ = self.stopping.subscribe().wait_for(|stopping| *stopping).await;
    }

    /// Runs `work`; returns `None` if the server is told to stop first.
    pub(crate) async fn until_stopped<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            done = work => Some(done),
            () = self.stopping() => None,
        }
    }

    pub(crate) fn phase(&self) -> Phase {
        match *self.state.borrow() {
            _ if self.is_stopping() => Phase::Stopping,
            State::Ready => Phase::Running,
            State::Starting | State::Failed(_) => Phase::Starting,
        }
    }
}
