//! A group of threads, each with its own runtime and each running what would otherwise be a process. They are started,
//! awaited until they serve, and stopped together.
//!
//! It promises to report the end of every thread, including by a panic, and that no thread outlives its [`Threads`].

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::thread::{self, JoinHandle};

use tokio::runtime::Builder;
use tokio::sync::{mpsc, watch};

use crate::error::StartError;

enum Event<R> {
    Ready(R),
    Ended(Result<(), StartError>),
}

/// A thread's means to report readiness and to learn of a stop, in place of standard output and signals.
pub(crate) struct ThreadContext<R> {
    events: mpsc::Sender<Event<R>>,
    stop: watch::Receiver<bool>,
}

impl<R> ThreadContext<R> {
    /// Reports that the thread serves. Call it at most once.
    pub(crate) fn ready(&self, ready: R) {
        self.report(Event::Ready(ready));
    }

    /// Completes when the thread must stop.
    pub(crate) async fn stopped(&self) {
        // A dropped sender also means stop.
        let _ = self.stop.clone().wait_for(|stop| *stop).await;
    }

    fn report(&self, event: Event<R>) {
        // Cannot fail: the channel has space for both events of every thread, and the receiver outlives the threads.
        let _ = self.events.try_send(event);
    }
}

/// A group of threads that stop together. `R` is the value that a thread reports when it is ready.
pub(crate) struct Threads<R> {
    handles: Vec<JoinHandle<()>>,
    /// Number of threads whose end has not been received from `events` yet.
    running: usize,
    sender: mpsc::Sender<Event<R>>,
    events: mpsc::Receiver<Event<R>>,
    stop: watch::Sender<bool>,
}

impl<R: Send + 'static> Threads<R> {
    /// An empty group for at most `capacity` threads.
    pub(crate) fn new(capacity: usize) -> Self {
        let (sender, events) = mpsc::channel(2 * capacity.max(1));
        Self { handles: Vec::new(), running: 0, sender, events, stop: watch::Sender::new(false) }
    }

    /// Starts a thread with this name, which runs all of its tasks itself.
    pub(crate) fn spawn(
        &mut self,
        name: String,
        body: impl AsyncFnOnce(&ThreadContext<R>) -> Result<(), StartError> + Send + 'static,
    ) -> Result<(), StartError> {
        self.spawn_on(Builder::new_current_thread(), name, body)
    }

    /// Starts a thread with this name and runtime.
    pub(crate) fn spawn_on(
        &mut self,
        mut runtime: Builder,
        name: String,
        body: impl AsyncFnOnce(&ThreadContext<R>) -> Result<(), StartError> + Send + 'static,
    ) -> Result<(), StartError> {
        let context = ThreadContext { events: self.sender.clone(), stop: self.stop.subscribe() };
        let builder = thread::Builder::new().name(name.clone());
        let failed = move |why: String| StartError::Thread(format!("{name}: {why}"));
        let not_started = failed.clone();
        let thread = builder.spawn(move || {
            let run = || match runtime.enable_all().build() {
                Ok(runtime) => runtime.block_on(body(&context)),
                Err(error) => Err(failed(error.to_string())),
            };
            let ended = catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|_| Err(failed("it panicked".to_owned())));
            context.report(Event::Ended(ended));
        });
        self.handles.push(thread.map_err(|error| not_started(error.to_string()))?);
        self.running += 1;
        Ok(())
    }

    /// Waits until another thread is ready; forever if all are.
    ///
    /// # Errors
    /// A thread has ended.
    pub(crate) async fn next_ready(&mut self) -> Result<R, StartError> {
        match self.next().await {
            Event::Ready(ready) => Ok(ready),
            Event::Ended(ended) => ended.and(Err(StartError::Thread("it ended unexpectedly".to_owned()))),
        }
    }

    /// Tells all threads to stop, without waiting.
    pub(crate) fn stop(&self) {
        self.stop.send_replace(true);
    }

    /// Stops all threads, and waits until their files are closed.
    ///
    /// # Errors
    /// The error of the first thread that fails meanwhile.
    pub(crate) async fn join(mut self) -> Result<(), StartError> {
        self.stop();
        let mut all = Ok(());
        while self.running > 0 {
            if let Event::Ended(ended) = self.next().await {
                all = all.and(ended);
            }
        }
        all
    }

    async fn next(&mut self) -> Event<R> {
        // `self` has a sender, so the channel is never closed.
        let Some(event) = self.events.recv().await else { return std::future::pending().await };
        self.running -= usize::from(matches!(event, Event::Ended(_)));
        event
    }
}

impl<R> Drop for Threads<R> {
    fn drop(&mut self) {
        self.stop.send_replace(true);
        // Their panics were caught.
        self.handles.drain(..).for_each(|thread| _ = thread.join());
    }
}
