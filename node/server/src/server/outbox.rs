//! Answers on their way to one client: written at once, or by its connection's task where the client does not take them.
//!
//! It promises that a client which does not read is not read from: its connection waits for [`Outbox::room`].

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use flexlog_engine::{FULL_BYTES, cost};
use flexlog_protocol::api::Answer;
use flexlog_protocol::decoded::DecodedRequest;
use flexlog_protocol::net::NetError;
use tokio::sync::Notify;

use crate::metrics::{Meter, Report};
use crate::writer::Writer;

/// How often a client hears from the node while nothing more is read from it.
const KEEP_ALIVE_EVERY: Duration = Duration::from_secs(1);

/// Answers on their way to one client.
#[derive(Default)]
pub(super) struct Outbox {
    answers: RefCell<Vec<Answer>>,
    /// Of those, and of those being written.
    bytes: Cell<usize>,
    writing: Cell<usize>,
    pub(super) writer: Writer<Answer>,
    /// There is room again where there was none.
    pub(super) emptied: Notify,
    meter: RefCell<Option<Meter>>,
}

impl Outbox {
    /// Counts the client's requests and answers in `report` from now on.
    pub(super) fn report_to(&self, report: &Arc<Report>) {
        self.meter.replace(Some(Meter::new(report)));
    }

    /// A request is taken up, whose answer is to be timed.
    pub(super) fn asked(&self, request: &DecodedRequest) {
        self.meter.borrow_mut().iter_mut().for_each(|meter| meter.asked(request));
    }

    /// Writes answers as far as the client takes them; the rest is for [`Outbox::write_backlog`].
    pub(super) fn send(&self, answers: impl IntoIterator<Item = Answer>) {
        let count = |answer: &Answer| self.meter.borrow_mut().iter_mut().for_each(|meter| meter.answered(answer));
        self.forward(answers.into_iter().inspect(count));
    }

    /// As [`Outbox::send`], for answers of another thread, which has counted them.
    pub(super) fn forward(&self, answers: impl IntoIterator<Item = Answer>) {
        for answer in answers {
            self.bytes.set(self.bytes.get() + cost(&answer));
            self.answers.borrow_mut().push(answer);
        }
        self.writer.write_now(|batch| self.next(batch));
    }

    /// Writes what is not written at once, until the connection fails.
    pub(super) async fn write_backlog(&self) -> NetError {
        self.writer.write(|batch| self.next(batch)).await
    }

    /// Whether the client has to take some answers first.
    pub(super) fn is_full(&self) -> bool {
        self.bytes.get() > FULL_BYTES
    }

    /// Waits while it is full.
    pub(super) async fn room(&self) {
        while self.is_full() {
            self.emptied.notified().await;
        }
    }

    /// Shows the client that the node is alive. To be run while a request delays those behind it, such as the client's ping.
    pub(super) async fn keep_alive(&self) -> Infallible {
        loop {
            tokio::time::sleep(KEEP_ALIVE_EVERY).await;
            // Answers that wait show it too.
            if self.bytes.get() == 0 {
                // No request has this id.
                self.send([Answer::Pong { id: 0, holder: false }]);
            }
        }
    }

    /// Takes the next batch; the last one is on its way.
    fn next(&self, batch: &mut Vec<Answer>) {
        let was_full = self.is_full();
        let left = self.bytes.get().saturating_sub(self.writing.get());
        mem::swap(batch, &mut *self.answers.borrow_mut());
        // All that is left is in this batch.
        self.bytes.set(left);
        self.writing.set(left);
        if was_full && !self.is_full() {
            self.emptied.notify_waiters();
        }
    }
}
