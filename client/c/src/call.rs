//! [`Call`]: a request's future, polled on the caller's thread.

use std::ffi::c_void;
use std::ptr;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

use flexlog_client::SeqNum;
use parking_lot::{Condvar, Mutex};

use crate::error::Error;
use crate::outcome::{Content, Outcome, Step};
use crate::process::guarded;
use crate::result::{Published, ResultView, Status};
use crate::runtime::Runtime;

/// A request in progress, and its latest result. One thread at a time may use it.
pub struct Call {
    state: State,
    published: Published,
    signal: Arc<Signal>,
    /// Last, so that the future is dropped while the runtime runs.
    runtime: Option<Arc<Runtime>>,
}

enum State {
    Running(Step),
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
        let mut state = self.state.lock();
        let is_asleep = |state: &mut SignalState| !state.is_woken;
        match deadline {
            Some(deadline) => _ = self.woken.wait_while_until(&mut state, is_asleep, deadline),
            None => self.woken.wait_while(&mut state, is_asleep),
        }
        state.is_woken
    }

    fn notify(&self) {
        let mut state = self.state.lock();
        state.is_woken = true;
        if let Some(callback) = state.callback.take() {
            // Under the lock, so that the caller may free the context as soon as the call is freed.
            (callback.function)(ptr::with_exposed_provenance_mut(callback.context));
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
        Self { state, published: Published::new(), signal: Arc::default(), runtime }
    }

    /// Starts a request. An error of `request`, a panic or a fork becomes the call's result.
    pub(crate) fn start(request: impl FnOnce() -> Result<Self, Error>) -> Box<Self> {
        Box::new(guarded(request).flatten().unwrap_or_else(|error| Self::new(State::Ready(Err(error)), None)))
    }

    /// Runs `work` on the caller's thread: once now, and then whenever the caller waits. This spares appends and
    /// subscriptions a switch of threads. `work` must not touch a socket.
    pub(crate) fn inline(runtime: &Arc<Runtime>, work: Step) -> Self {
        let mut call = Self::new(State::Running(work), Some(Arc::clone(runtime)));
        call.advance();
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
        let polled = guarded(|| {
            self.signal.reset(callback);
            self.advance();
            self.publish();
            if callback.is_some() && self.published.view().status != Status::Pending {
                self.signal.reset(None);
            }
        });
        if let Err(error) = polled {
            // After a fork or a panic, the future's destructor could block or panic.
            std::mem::forget(std::mem::replace(&mut self.state, State::Finished));
            self.published.set_error(&error);
        }
        self.published.view()
    }

    /// Waits for the next result, without a limit if there is no timeout.
    pub(crate) fn wait(&mut self, timeout: Option<Duration>) -> &ResultView {
        let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        while self.poll(None).status == Status::Pending && self.signal.wait(deadline) {}
        self.published.view()
    }

    fn advance(&mut self) {
        let State::Running(step) = &mut self.state else { return };
        let _entered = self.runtime.as_deref().map(Runtime::enter);
        let waker = Waker::from(Arc::clone(&self.signal));
        if let Poll::Ready(result) = step.as_mut().poll(&mut Context::from_waker(&waker)) {
            self.state = State::Ready(result);
        }
    }

    fn publish(&mut self) {
        match std::mem::replace(&mut self.state, State::Finished) {
            State::Running(step) => {
                self.state = State::Running(step);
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
        self.signal.reset(None);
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
