//! [`Call`]: a request's future, polled on the caller's thread.

use std::ffi::c_void;
use std::pin::Pin;
use std::ptr;
use std::sync::{Arc, Condvar, PoisonError};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

use flexlog_client::fork::Mutex;
use flexlog_client::{Pending, SeqNum};

use crate::error::Error;
use crate::outcome::{Content, Outcome, Step};
use crate::process::guarded;
use crate::result::{Published, ResultView, Status};
use crate::runtime::Runtime;

/// A request in progress, and its latest result. One thread at a time may use it.
pub struct Call {
    state: State,
    published: Published,
    /// `None` until the caller first has to wait, which it never does for most pipelined appends.
    signal: Option<Arc<Signal>>,
    /// Last, so that the future is dropped while the runtime runs.
    runtime: Option<Arc<Runtime>>,
}

enum State {
    Running(Step),
    /// A pipelined append, before the caller has seen its first result.
    Submitted(Pending),
    /// The same append after that.
    Appending(Pending),
    /// A result that the caller has not seen.
    Ready(Result<Outcome, Error>),
    /// The last result is published.
    Finished,
}

/// A function of the caller, and its argument.
#[derive(Clone, Copy)]
pub(crate) struct Callback {
    pub function: extern "C" fn(*mut c_void),
    /// The pointer's address, which unlike a pointer may move between threads.
    pub context: usize,
}

/// Wakes the caller: the thread that waits, or its callback.
#[derive(Default)]
struct Signal {
    state: Mutex<SignalState>,
    woken: Condvar,
}

#[derive(Default)]
struct SignalState {
    is_woken: bool,
    callback: Option<Callback>,
}

impl Signal {
    /// Forgets earlier wakes, and replaces the callback. The earlier callback is not running when this returns.
    fn reset(&self, callback: Option<Callback>) {
        *self.state.lock() = SignalState { is_woken: false, callback };
    }

    /// Returns whether there was a wake between the reset and the deadline.
    fn wait(&self, deadline: Option<Instant>) -> bool {
        let timeout = deadline.map_or(Duration::MAX, |deadline| deadline.saturating_duration_since(Instant::now()));
        let waited = self.woken.wait_timeout_while(self.state.lock(), timeout, |state| !state.is_woken);
        waited.unwrap_or_else(PoisonError::into_inner).0.is_woken
    }

    fn notify(&self) {
        let mut state = self.state.lock();
        state.is_woken = true;
        if let Some(callback) = state.callback.take() {
            // Under the lock, so that the caller may free the context as soon as the call is freed.
            (callback.function)(ptr::with_exposed_provenance_mut(callback.context));
            return;
        }
        drop(state);
        self.woken.notify_one();
    }
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        // The running task may have more results. On the same core the caller would preempt it, and get them one by one.
        match tokio::runtime::Handle::try_current() {
            Ok(runtime) => drop(runtime.spawn(async move { self.notify() })),
            Err(_) => self.notify(),
        }
    }
}

impl Call {
    fn new(state: State, runtime: Option<Arc<Runtime>>) -> Self {
        Self { state, published: Published::new(), signal: None, runtime }
    }

    /// A pipelined append that has its place in the window.
    pub(crate) fn submitted(runtime: &Arc<Runtime>, pending: Pending) -> Self {
        Self::new(State::Submitted(pending), Some(Arc::clone(runtime)))
    }

    pub(crate) fn is_inherited(&self) -> bool {
        self.runtime.as_deref().is_some_and(Runtime::is_inherited)
    }

    /// Starts a request. An error of `request` or a panic becomes the call's result.
    pub(crate) fn start(request: impl FnOnce() -> Result<Self, Error>) -> Box<Self> {
        Box::new(guarded(request).flatten().unwrap_or_else(|error| Self::new(State::Ready(Err(error)), None)))
    }

    /// Runs `work` on the caller's thread: once now, and then whenever the caller waits. This spares appends and
    /// subscriptions a switch of threads. `work` must not touch a socket.
    pub(crate) fn inline(runtime: &Arc<Runtime>, work: Step) -> Self {
        let mut call = Self::new(State::Running(work), Some(Arc::clone(runtime)));
        call.advance(Waker::noop());
        call
    }

    /// Runs `work` on the runtime's thread, whether or not the caller waits.
    pub(crate) fn spawned(
        runtime: &Arc<Runtime>,
        work: impl Future<Output = Result<Outcome, Error>> + Send + 'static,
    ) -> Self {
        Self::inline(runtime, Box::pin(runtime.spawn(work)))
    }

    /// Returns the next result if it is ready. Otherwise `callback` runs once it may be.
    pub(crate) fn poll(&mut self, callback: Option<Callback>) -> &ResultView {
        let polled = if self.is_inherited() { Err(Error::forked()) } else { guarded(|| self.step(callback)) };
        if let Err(error) = polled {
            // After a fork or a panic, the future's destructor could block or panic.
            std::mem::forget(std::mem::replace(&mut self.state, State::Finished));
            self.published.set_error(&error);
        }
        self.published.view()
    }

    /// Waits for the next result, without a limit if there is no timeout.
    pub(crate) fn wait(&mut self, timeout: Option<Duration>) -> &ResultView {
        if self.poll(None).status == Status::Pending {
            let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
            let signal = Arc::clone(self.signal.get_or_insert_default());
            while signal.wait(deadline) && self.poll(None).status == Status::Pending {}
        }
        self.published.view()
    }

    fn step(&mut self, callback: Option<Callback>) {
        if self.signal.is_none() {
            self.advance(Waker::noop());
        }
        if matches!(self.state, State::Running(_) | State::Appending(_)) {
            let signal = Arc::clone(self.signal.get_or_insert_default());
            signal.reset(callback);
            self.advance(&Waker::from(signal));
        }
        self.publish();
        if callback.is_some() && self.published.view().status != Status::Pending {
            self.remove_callback();
        }
    }

    fn remove_callback(&self) {
        if let Some(signal) = &self.signal {
            signal.reset(None);
        }
    }

    fn advance(&mut self, waker: &Waker) {
        let context = &mut Context::from_waker(waker);
        let polled = match &mut self.state {
            State::Running(step) => {
                let _entered = self.runtime.as_deref().map(Runtime::enter);
                step.as_mut().poll(context)
            }
            State::Appending(pending) => Pin::new(pending).poll(context).map(|number| Ok(Outcome::number(number?))),
            State::Submitted(_) | State::Ready(_) | State::Finished => return,
        };
        if let Poll::Ready(result) = polled {
            self.state = State::Ready(result);
        }
    }

    fn publish(&mut self) {
        match std::mem::replace(&mut self.state, State::Finished) {
            State::Submitted(pending) => {
                self.state = State::Appending(pending);
                self.published.set(Status::Submitted, SeqNum::MIN, Content::Nothing);
            }
            waiting @ (State::Running(_) | State::Appending(_)) => {
                self.state = waiting;
                self.runtime.iter().for_each(|runtime| runtime.end_burst());
                self.published.set(Status::Pending, SeqNum::MIN, Content::Nothing);
            }
            State::Ready(Ok(outcome)) => {
                self.state = outcome.next.map_or(State::Finished, State::Running);
                self.published.set(outcome.status, outcome.number, outcome.content);
            }
            State::Ready(Err(error)) => self.published.set_error(&error),
            State::Finished => {}
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.remove_callback();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn panicking() -> Result<Outcome, Error> {
        panic!("planted")
    }

    fn assert_internal(mut call: Call) {
        for _ in 0..2 {
            let result = call.wait(None);
            assert_eq!((result.status, result.outcome_unknown), (Status::Internal, true));
        }
    }

    #[test]
    fn a_panic_on_the_callers_thread_is_the_calls_last_result() {
        let first = async { Ok(Outcome::bare(Status::Submitted).followed_by(Box::pin(panicking()))) };
        let mut call = Call::inline(&Runtime::start().unwrap(), Box::pin(first));
        assert_eq!(call.wait(None).status, Status::Submitted);
        assert_internal(call);
    }

    #[test]
    fn a_panic_at_the_start_is_the_calls_last_result() {
        let runtime = Runtime::start().unwrap();
        assert_internal(*Call::start(|| Ok(Call::inline(&runtime, Box::pin(panicking())))));
    }

    #[test]
    fn a_panic_on_the_runtimes_thread_fails_only_its_call() {
        let runtime = Runtime::start().unwrap();
        assert_internal(Call::spawned(&runtime, panicking()));
        let mut next = Call::spawned(&runtime, async { Ok(Outcome::bare(Status::Ok)) });
        assert_eq!(next.wait(None).status, Status::Ok);
    }
}
