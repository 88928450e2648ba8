//! The handle of an operation that runs beside its attempt: a sleep, an effect or an append to another color.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use futures::channel::{mpsc, oneshot};
use futures::future::{Either, select};

use crate::core::engine::Engine;
use crate::core::record::{Event, Progress, Signature};
use crate::core::status::Status;

/// A record to append, and the task that waits until it is in the log.
pub(super) type Recording = (Event, oneshot::Sender<()>);

pub(in crate::core) struct Task {
    pub engine: Arc<Engine>,
    pub status: Status,
    /// The last progress that an earlier attempt recorded.
    pub progress: Option<Progress>,
    pub position: u32,
    pub signature: Signature,
    /// Holds at most one message of each task.
    pub(super) recorder: mpsc::UnboundedSender<Recording>,
    /// Closed when the operation is dropped or cancelled. An effect gets a message when its function has returned.
    pub(super) stopped: oneshot::Receiver<()>,
    pub has_returned: bool,
    /// The number of the attempt's tries that are executing.
    pub executing: Arc<AtomicUsize>,
}

impl Task {
    /// Returns once the journal has this progress.
    pub async fn record(&self, progress: Progress) {
        let (sender, recorded) = oneshot::channel();
        let event =
            Event::Progress { position: self.position, signature: self.signature.clone(), progress, is_dropped: false };
        if self.recorder.unbounded_send((event, sender)).is_err() || recorded.await.is_err() {
            // The attempt is ending, and drops this task.
            std::future::pending().await
        }
    }

    /// Returns `false` if the operation is stopped first.
    pub async fn sleep(&mut self, duration: Duration) -> bool {
        matches!(select(&mut self.stopped, self.engine.host.sleep(duration)).await, Either::Right(_))
    }

    /// Whether an effect gets no further try. After its function has returned, it still gets the first.
    pub fn is_stopped(&mut self, is_retry: bool) -> bool {
        if !self.has_returned {
            let Ok(message) = self.stopped.try_recv() else { return true };
            self.has_returned = message.is_some();
        }
        self.has_returned && is_retry
    }

    /// As [`Task::sleep`], but does not end while the worker is shutting down.
    pub async fn pause_before_try(&mut self, pause: Duration, is_retry: bool) -> bool {
        let engine = &self.engine;
        let may_try = async {
            if !pause.is_zero() {
                engine.host.sleep(pause).await;
            }
            if engine.heartbeat.holds_tries() {
                std::future::pending().await
            }
        };
        let mut may_try = pin!(may_try);
        if !self.has_returned {
            match select(&mut self.stopped, may_try.as_mut()).await {
                Either::Left((Ok(()), _)) => self.has_returned = true,
                Either::Left((Err(_), _)) => return false,
                Either::Right(_) => return true,
            }
        }
        if !is_retry {
            may_try.await;
        }
        !is_retry
    }
}
