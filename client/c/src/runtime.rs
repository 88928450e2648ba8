//! The thread that does all I/O of one client.

use std::cell::Cell;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use flexlog_client::fork::Process;
use tokio::runtime::{Builder, EnterGuard, Handle};
use tokio::sync::{Notify, oneshot};
use tokio::task::AbortHandle;

use crate::error::Error;
use crate::process::{ForkGuard, with_signals_blocked};

const THREAD_NAME: &str = "flexlog";
/// How long the thread waits at its end for name lookups, which cannot be interrupted.
const LOOKUP_GRACE: Duration = Duration::from_millis(100);

thread_local! {
    /// Held by a thread that resolves a host name.
    static LOOKUP_GUARD: Cell<Option<ForkGuard>> = const { Cell::new(None) };
}

/// A tokio runtime on its own thread, shared by a client and its logs and calls. Dropping it joins the thread, so its
/// own tasks must not hold it.
pub(crate) struct Runtime {
    handle: Handle,
    stop: Arc<Notify>,
    /// The appends that were submitted since the thread last yielded, or a caller had to wait.
    burst: Arc<AtomicU32>,
    thread: Option<JoinHandle<()>>,
    process: Process,
}

impl Runtime {
    pub(crate) fn start() -> io::Result<Arc<Self>> {
        let stop = Arc::new(Notify::new());
        let stopped = Arc::clone(&stop);
        let burst = Arc::new(AtomicU32::new(0));
        let observed = Arc::clone(&burst);
        let (report, started) = oneshot::channel();
        let builder = thread::Builder::new().name(THREAD_NAME.to_owned());
        let thread = with_signals_blocked(|| builder.spawn(move || run(report, &stopped, observed)))?;
        let handle = started.blocking_recv().map_err(io::Error::other)??;
        Ok(Arc::new(Self { handle, stop, burst, thread: Some(thread), process: Process::current() }))
    }

    /// Whether the thread is in a process from which this one was forked. Nothing that uses it may then be touched.
    pub(crate) fn is_inherited(&self) -> bool {
        self.process.is_ancestor()
    }

    pub(crate) fn check_process(&self) -> Result<(), Error> {
        if self.is_inherited() { Err(Error::forked()) } else { Ok(()) }
    }

    /// Lets the calling thread poll futures that use the runtime's timers.
    pub(crate) fn enter(&self) -> EnterGuard<'_> {
        self.handle.enter()
    }

    /// Notes a pipelined append, before it is submitted.
    pub(crate) fn extend_burst(&self) {
        self.burst.fetch_add(1, Ordering::Relaxed);
    }

    /// Notes that a caller has to wait.
    pub(crate) fn end_burst(&self) {
        self.burst.store(0, Ordering::Relaxed);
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
fn run(report: oneshot::Sender<io::Result<Handle>>, stop: &Notify, burst: Arc<AtomicU32>) {
    // On the caller's core this thread would preempt it at each append, and send them one by one.
    let yield_to_burst = move || {
        if burst.load(Ordering::Relaxed) > 1 {
            thread::yield_now();
            burst.store(0, Ordering::Relaxed);
        }
    };
    let built = Builder::new_current_thread()
        .enable_all()
        .thread_name(THREAD_NAME)
        .on_thread_unpark(yield_to_burst)
        // Further threads only resolve host names, and end with their lookups.
        .thread_keep_alive(Duration::ZERO)
        .on_thread_start(|| LOOKUP_GUARD.set(Some(ForkGuard::new())))
        .on_thread_stop(|| LOOKUP_GUARD.set(None))
        .build();
    // `Runtime::start` waits for the report, so it cannot be lost.
    match built {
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
