//! A thread that runs futures for blocking callers, whose own threads may or may not belong to a runtime.

use std::fmt::Display;
use std::sync::mpsc::sync_channel;

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

use crate::error::{ErrorKind, Failure};

pub(super) struct Worker {
    runtime: Handle,
    /// Dropping it ends the thread.
    _alive: oneshot::Sender<()>,
}

impl Worker {
    pub(super) fn start() -> Result<Self, Failure> {
        let (alive, dropped) = oneshot::channel();
        let (sender, receiver) = sync_channel(1);
        // Built on the new thread: if that failed to start, the runtime would be dropped within the caller's.
        let serve = move || match Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => {
                let _ = sender.send(Ok(runtime.handle().clone()));
                let _ = runtime.block_on(dropped);
            }
            Err(error) => drop(sender.send(Err(error))),
        };
        std::thread::Builder::new().name("objects".to_owned()).spawn(serve).map_err(failed)?;
        Ok(Self { runtime: receiver.recv().map_err(failed)?.map_err(failed)?, _alive: alive })
    }

    pub(super) fn run<T: Send + 'static>(&self, job: impl Future<Output = T> + Send + 'static) -> Result<T, Failure> {
        let (sender, receiver) = sync_channel(1);
        self.runtime.spawn(async move { sender.send(job.await).is_ok() });
        receiver.recv().map_err(failed)
    }
}

fn failed(error: impl Display) -> Failure {
    let cause = format!("the thread for requests failed: {error}");
    Failure::new(ErrorKind::Refused, cause, "Check the limits on threads and open files")
}
