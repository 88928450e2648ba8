//! A thread with a runtime of its own, so that the processor time of what runs there can be told from the rest.

use std::net::SocketAddr;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use flexlog_testkit::proxy::{Delay, Proxy};
use rustix::time::{ClockId, clock_gettime};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::Outcome;
use crate::measure::runtime;

/// To drop it ends its tasks, and waits for the thread.
pub(crate) struct Worker {
    pub(crate) handle: Handle,
    running: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
}

impl Worker {
    /// One that only runs what it is given later.
    pub(crate) fn idle(name: &str) -> Outcome<Self> {
        Self::start(name, async |stopped| _ = stopped.await)
    }

    /// `body` must end once its argument is ready.
    pub(crate) fn start(name: &str, body: impl AsyncFnOnce(oneshot::Receiver<()>) + Send + 'static) -> Outcome<Self> {
        let (runtime, (stop, stopped)) = (runtime()?, oneshot::channel());
        let handle = runtime.handle().clone();
        let thread = thread::Builder::new().name(name.to_owned()).spawn(move || runtime.block_on(body(stopped)))?;
        Ok(Self { handle, running: Some((stop, thread)) })
    }

    /// Runs a proxy on this thread that adds `round_trip` to each exchange with `target`.
    pub(crate) fn proxy(&self, target: SocketAddr, round_trip: Duration) -> Outcome<Proxy> {
        Ok(Proxy::delaying(&self.handle, target, Delay { round_trip, is_precise: false })?)
    }

    /// Since its start, in the kernel too.
    pub(crate) async fn processor_time(&self) -> Outcome<Duration> {
        Ok(self.handle.spawn(async { clock_gettime(ClockId::ThreadCPUTime) }).await?.try_into()?)
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.running.take() {
            drop(stop);
            // A panic has been printed already.
            let _ = thread.join();
        }
    }
}
