//! The part of [`Ctx`] for functions whose code runs in a handler.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use serde_json::value::RawValue;

use super::{Ctx, Delivery, Op, Request, ignore};
#[cfg(test)]
use super::{Effect, Retry, Run};
use crate::core::hazards::Hazards;
use crate::core::json::decode;
use crate::core::record::Id;
use crate::core::status::Status;

/// Tells operators about a call. Unlike a [`Ctx`], it may be held by the call's effects.
#[derive(Clone)]
pub(crate) struct Reporter {
    id: Id,
    function: Arc<str>,
    status: Status,
    hazards: Arc<Hazards>,
}

impl Reporter {
    /// Gives the call a warning, on which not even a test worker fails.
    pub fn warn(&self, text: &str) {
        self.hazards.log(self.id, &self.function, text);
        self.status.warn(text);
    }

    /// Notes where the function is, since the call is about to be stuck.
    pub fn set_stack(&self, stack: Option<&str>) {
        self.status.set_stack(stack);
    }
}

struct Consulting<'a>(&'a Ctx);

impl Drop for Consulting<'_> {
    fn drop(&mut self) {
        self.0.mailbox().consulting -= 1;
    }
}

impl Ctx {
    pub(crate) fn reporter(&self) -> Reporter {
        Reporter {
            id: self.call.id,
            function: Arc::clone(&self.call.function),
            status: self.call.status.clone(),
            hazards: Arc::clone(&self.call.hazards),
        }
    }

    /// Awaits I/O whose outcome follows from the answers so far, as a handler's reply does. Nothing is delivered
    /// meanwhile, and nothing is logged. An error makes the call stuck.
    pub(crate) async fn consult<T>(&self, io: impl Future<Output = Result<T, String>>) -> T {
        self.mailbox().consulting += 1;
        let _consulting = Consulting(self);
        match io.await {
            Ok(value) => value,
            Err(why) => {
                self.mailbox().failure = Some(why);
                std::future::pending().await
            }
        }
    }

    /// See [`Request::Ask`].
    pub(crate) fn ask_marker(&self) -> Op<()> {
        Op::new(self, Ok(Request::Ask), ignore)
    }

    /// Begins an operation as the public methods do.
    pub(crate) fn op_raw(&self, request: Request) -> Op<Box<RawValue>> {
        Op::new(self, Ok(request), decode)
    }

    /// An effect that begins when it is awaited.
    #[cfg(test)]
    pub(crate) fn run_raw(&self, name: &str, effect: Effect, retry: Retry) -> Run<Box<RawValue>> {
        Run::new(self, name, effect, retry)
    }

    /// Begins an operation whose answer comes from [`Ctx::next_delivery`]. Even an invalid one takes the next position.
    pub(crate) fn submit(&self, request: Request, is_shielded: bool) -> u32 {
        let request = request.check().map_or_else(Request::Invalid, |()| request);
        self.mailbox().submit(request, is_shielded)
    }

    /// Drops a submitted operation. One that has taken a message returns it.
    pub(crate) fn abandon(&self, position: u32) {
        let mut mailbox = self.mailbox();
        // A handler of an earlier revision may also drop the winner of a race.
        if !mailbox.expects(position) && self.salt().is_some() {
            mailbox.unread.insert(position);
        }
        mailbox.abandon(position);
    }

    /// Reports that the function has received a [`Delivery`] with `is_cancellation`.
    pub(crate) fn observe_cancellation(&self) {
        self.mailbox().saw_cancellation = true;
    }

    /// The cancellation is still pending for the wait that is about to be submitted at this position.
    pub(crate) fn mark_unaware(&self, position: u32) {
        self.mailbox().unaware.insert(position);
    }

    /// Keeps the memo of the effect that is about to be submitted at this position, unless the journal has one.
    pub(crate) fn keep_memo(&self, position: u32, memo: Box<str>) {
        if !memo.is_empty() {
            self.mailbox().memos.entry(position).or_insert(memo);
        }
    }

    /// Empty if the operation has none.
    pub(crate) fn memo(&self, position: u32) -> Box<str> {
        self.mailbox().memos.get(&position).cloned().unwrap_or_default()
    }

    /// From now on only [`Ctx::observe_cancellation`] does so, and not the completion of an [`Op`].
    pub(crate) fn forward_cancellations(&self) {
        self.mailbox().forwarded_cancellations.get_or_insert_default();
    }

    /// Whether the [`Op`] at this position has completed with an error that stands for the cancellation.
    pub(crate) fn take_forwarded_cancellation(&self, position: u32) -> bool {
        self.mailbox().forwarded_cancellations.as_mut().is_some_and(|positions| positions.remove(&position))
    }

    /// Ends each effect after its running or first try.
    pub(crate) fn stop_retries(&self) {
        self.mailbox().has_returned = true;
    }

    /// Keeps the call in memory while it is parked, unless its worker has more attempts than this.
    pub(crate) fn unload_above(&self, attempts: usize) {
        self.mailbox().unload_above = attempts;
    }

    /// Sets a note for operators that is not a failure, so callers keep waiting.
    pub(crate) fn remark_setter(&self) -> impl Fn(Option<String>) + Send + Sync + use<> {
        let status = self.call.status.clone();
        move |note| status.set_note(note)
    }

    /// The next answer to a submitted operation.
    pub(crate) async fn next_delivery(&self) -> Delivery {
        poll_fn(|context| {
            let mut mailbox = self.mailbox();
            let delivery = mailbox.next_delivery();
            if delivery.is_none() {
                mailbox.receiver = Some(context.waker().clone());
            }
            delivery.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    /// The answers that the journal already has, in order. An unlogged answer may still come between them.
    pub(crate) async fn upcoming(&self) -> Vec<Delivery> {
        poll_fn(|context| {
            let mut mailbox = self.mailbox();
            let upcoming = mailbox.upcoming.take();
            mailbox.wants_upcoming = upcoming.is_none();
            if upcoming.is_none() {
                context.waker().wake_by_ref();
            }
            upcoming.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    /// Whether the next effects are new and wanted, so that a handler may start them without being told.
    pub(crate) fn is_live(&self) -> bool {
        let mailbox = self.mailbox();
        mailbox.is_live && mailbox.deliveries.is_empty()
    }

    /// Tells operators and callers why the handler fails, or that it works again.
    pub(crate) fn set_note(&self, note: Option<String>) {
        self.note_setter()(note);
    }

    /// [`Ctx::set_note`] for an effect. The mailbox holds effects, so one that held the context would form a cycle.
    pub(crate) fn note_setter(&self) -> impl Fn(Option<String>) + Send + Sync + use<> {
        let (status, host) = (self.call.status.clone(), Arc::clone(&self.call.host));
        move |note| status.set_failure(note, host.now())
    }
}
