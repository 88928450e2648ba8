//! The thread that does all I/O of one client.

use std::io;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use tokio::runtime::{Builder, EnterGuard, Handle};
use tokio::sync::{Notify, oneshot};
use tokio::task::AbortHandle;

use crate::error::Error;
use crate::process::{ForkGuard, with_signals_blocked};

const THREAD_NAME: &str = "flexlog";
/// How long the thread waits at its end for name lookups, which cannot be interrupted.
const LOOKUP_GRACE: Duration = Duration::from_millis(100);

/// A tokio runtime on its own thread, shared by a client and its logs and calls. Dropping it joins the thread, so its
/// own tasks must not hold it.
pub(crate) struct Runtime {
    handle: Handle,
    stop: Arc<Notify>,
    thread: Option<JoinHandle<()>>,
    _fork_guard: ForkGuard,
}

impl Runtime {
    pub(crate) fn start() -> io::Result<Arc<Self>> {
        let fork_guard = ForkGuard::new()?;
        let stop = Arc::new(Notify::new());
        let stopped = Arc::clone(&stop);
        let (report, started) = oneshot::channel();
        let builder = thread::Builder::new().name(THREAD_NAME.to_owned());
        let thread = with_signals_blocked(|| builder.spawn(move || run(report, &stopped)))?;
        let handle = started.blocking_recv().map_err(io::Error::other)??;
        Ok(Arc::new(Self { handle, stop, thread: Some(thread), _fork_guard: fork_guard }))
    }

    /// Lets the calling thread poll futures that use the runtime's timers.
    pub(crate) fn enter(&self) -> EnterGuard<'_> {
        self.handle.enter()
    }

    /// Runs `work` on the runtime's thread. Dropping the returned future aborts it.
    pub(crate) fn spawn<T, F>(&self, work: F) -> impl Future<Output = Result<T, Error>> + use<T, F>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        let task = self.handle.spawn(work);
        let abort = AbortOnDrop(task.abort_handle());
        async move {
            let _abort = abort;
            task.await.unwrap_or_else(|_| Err(Error::panicked()))
        }
    }
}

/// Builds the runtime, and runs it. Building it on the program's main thread would allocate a thread handle that is
/// never freed, which leak checkers report.
fn run(report: oneshot::Sender<io::Result<Handle>>, stop: &Notify) {
    // `Runtime::start` waits for the report, so it cannot be lost.
    match Builder::new_current_thread().enable_all().thread_name(THREAD_NAME).build() {
        Ok(runtime) => {
            let _ = report.send(Ok(runtime.handle().clone()));
            runtime.block_on(stop.notified());
            runtime.shutdown_timeout(LOOKUP_GRACE);
        }
        Err(error) => _ = report.send(Err(error)),
    }
}

impl Drop for Runtime {
    fn drop(&mut self) {
        self.stop.notify_one();
        if let Some(thread) = self.thread.take() {
            // A panic of the thread was printed, and no handle is left to report it to.
            let _ = thread.join();
        }
    }
}

struct AbortOnDrop(AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}
