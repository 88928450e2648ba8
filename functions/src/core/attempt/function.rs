//! Polls a function's future, apart from the task that runs its attempt.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures::FutureExt;
use futures::future::BoxFuture;
use futures::task::AtomicWaker;

use crate::core::context::Ctx;
use crate::core::effect::panic_message;
use crate::core::journal::{Journal, Stop};
use crate::core::record::{Answer, bounded};

/// Why polling has ended.
pub(super) enum Turn {
    /// The function waits for its operations, or has returned.
    Blocked,
    /// It waits for its handler, and the attempt's task will be woken.
    Consulting,
    /// It waits for [`Replay::offer_upcoming`](super::Replay::offer_upcoming).
    WantsUpcoming,
}

#[derive(Default)]
struct Signal {
    is_woken: AtomicBool,
    /// The attempt's task, while the function consults its handler.
    task: AtomicWaker,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::SeqCst);
        self.task.wake();
    }
}

#[derive(Default)]
enum State {
    #[default]
    NotStarted,
    Running(BoxFuture<'static, Answer>),
    Returned(Answer),
}

#[derive(Default)]
pub(super) struct Function {
    state: State,
    signal: Arc<Signal>,
}

impl Function {
    pub fn result(&self) -> Option<&Answer> {
        if let State::Returned(answer) = &self.state { Some(answer) } else { None }
    }

    pub fn finish(&mut self, answer: Answer) {
        self.state = State::Returned(bounded("its result", answer));
    }

    /// Polls until the function no longer wakes itself.
    pub fn poll(&mut self, journal: &Journal, ctx: &Ctx, task: &Waker) -> Result<Turn, Stop> {
        if matches!(self.state, State::NotStarted) {
            self.state =
                State::Running(journal.engine.handlers.start(&journal.head.init, &journal.body.input, ctx.clone())?);
        }
        let waker = Waker::from(Arc::clone(&self.signal));
        while let State::Running(future) = &mut self.state {
            self.signal.is_woken.store(false, Ordering::SeqCst);
            let poll = AssertUnwindSafe(|| future.poll_unpin(&mut Context::from_waker(&waker)));
            let poll = std::panic::catch_unwind(poll)
                .inspect_err(|_| ctx.mark_crashed())
                .map_err(|panic| Stop::Stuck(format!("it panicked: {}", panic_message(&*panic))))?;
            if let Poll::Ready(answer) = poll {
                self.finish(answer);
                break;
            }
            let mut mailbox = ctx.mailbox();
            if let Some(why) = mailbox.failure.take() {
                return Err(Stop::Stuck(why));
            }
            if std::mem::take(&mut mailbox.wants_upcoming) {
                return Ok(Turn::WantsUpcoming);
            }
            if mailbox.consulting > 0 {
                self.signal.task.register(task);
                // Yields instead of polling again, since I/O may wake itself to let other tasks run.
                if self.signal.is_woken.load(Ordering::SeqCst) {
                    task.wake_by_ref();
                }
                return Ok(Turn::Consulting);
            }
            if !self.signal.is_woken.load(Ordering::SeqCst) {
                break;
            }
        }
        self.signal.task.take();
        Ok(Turn::Blocked)
    }
}
