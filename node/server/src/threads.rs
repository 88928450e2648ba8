//! Threads that each run what is otherwise a process, on a runtime of its own: started, awaited until they serve, and stopped
//! together.
//!
//! It promises that the end of any of them is told, a panic too, and that none outlives its [`Threads`].

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::thread::{self, JoinHandle};

use tokio::sync::{mpsc, watch};

use crate::error::StartError;

enum Event<R> {
    Ready(R),
    Ended(Result<(), StartError>),
}

/// What a thread has in place of standard output and signals.
pub(crate) struct Life<R> {
    events: mpsc::Sender<Event<R>>,
    stop: watch::Receiver<bool>,
}

impl<R> Life<R> {
    /// Says that the thread serves; at most once.
    pub(crate) fn ready(&self, ready: R) {
        self.tell(Event::Ready(ready));
    }

    /// Done when the thread is to stop.
    pub(crate) async fn stopped(&self) {
        // Without a sender it is to stop as well.
        let _ = self.stop.clone().wait_for(|stop| *stop).await;
    }

    fn tell(&self, event: Event<R>) {
        // There is room for both events of every thread, and the receiver outlives them.
        let _ = self.events.try_send(event);
    }
}

/// See the module. `R` is what a thread says when it serves.
pub(crate) struct Threads<R> {
    handles: Vec<JoinHandle<()>>,
    /// Those whose end was not taken from `events` yet.
    running: usize,
    tell: mpsc::Sender<Event<R>>,
    events: mpsc::Receiver<Event<R>>,
    stop: watch::Sender<bool>,
}

impl<R: Send + 'static> Threads<R> {
    /// For at most `most` threads.
    pub(crate) fn new(most: usize) -> Self {
        let (tell, events) = mpsc::channel(2 * most.max(1));
        Self { handles: Vec::new(), running: 0, tell, events, stop: watch::Sender::new(false) }
    }

    /// Starts a thread of this name.
    pub(crate) fn spawn(
        &mut self,
        name: String,
        body: impl AsyncFnOnce(&Life<R>) -> Result<(), StartError> + Send + 'static,
    ) -> Result<(), StartError> {
        let life = Life { events: self.tell.clone(), stop: self.stop.subscribe() };
        let builder = thread::Builder::new().name(name.clone());
        let failed = move |why: String| StartError::Thread(format!("{name}: {why}"));
        let not_started = failed.clone();
        let thread = builder.spawn(move || {
            let run = || match tokio::runtime::Builder::new_current_thread().enable_all().build() {
                Ok(runtime) => runtime.block_on(body(&life)),
                Err(error) => Err(failed(error.to_string())),
            };
            let ended = catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|_| Err(failed("it panicked".to_owned())));
            life.tell(Event::Ended(ended));
        });
        self.handles.push(thread.map_err(|error| not_started(error.to_string()))?);
        self.running += 1;
        Ok(())
    }

    /// Waits for the next thread that serves; for ever if all do.
    ///
    /// # Errors
    /// Why one has ended.
    pub(crate) async fn next_ready(&mut self) -> Result<R, StartError> {
        match self.next().await {
            Event::Ready(ready) => Ok(ready),
            Event::Ended(ended) => ended.and(Err(StartError::Thread("it ended unasked".to_owned()))),
        }
    }

    /// Has all of them stop, without waiting for that.
    pub(crate) fn stop(&self) {
        self.stop.send_replace(true);
    }

    /// Stops all of them, and waits until their files are closed.
    ///
    /// # Errors
    /// That of the first one that fails meanwhile.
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
