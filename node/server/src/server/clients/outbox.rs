//! The queue of answers to one client. They are written at once if possible, and otherwise by the connection's task.
//!
//! It provides backpressure: a client that does not read is not read from, because its connection waits in
//! [`Outbox::wait_for_space`].

use std::cell::{Cell, RefCell};
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use flexlog_engine::{FULL_BYTES, cost};
use flexlog_net::NetError;
use flexlog_protocol::api::{Answer, Request};
use tokio::sync::Notify;

use crate::metrics::{Meter, Report};
use crate::writer::Writer;

/// Interval between keep-alives while the server is not reading from a client.
const KEEP_ALIVE_EVERY: Duration = Duration::from_secs(1);
/// The capacity for requests, and for answers, that a connection keeps after a burst.
pub(crate) const KEPT_MESSAGES: usize = 8;

thread_local! {
    /// An empty vector that has outgrown [`KEPT_MESSAGES`], for the next batch of any connection.
    static SPARE: Cell<Vec<Answer>> = const { Cell::new(Vec::new()) };
}

/// The answers queued for one client.
#[derive(Default)]
pub(crate) struct Outbox {
    answers: RefCell<Vec<Answer>>,
    /// Bytes of the queued answers and of those being written.
    bytes: Cell<usize>,
    writing: Cell<usize>,
    pub(crate) writer: Writer<Answer>,
    /// Notified when the outbox stops being full.
    pub(crate) emptied: Notify,
    meter: RefCell<Option<Meter>>,
}

impl Outbox {
    /// Counts the client's requests and answers in `report` from now on.
    pub(crate) fn report_to(&self, report: &Arc<Report>) {
        self.meter.replace(Some(Meter::new(report)));
    }

    /// Counts a request, and possibly starts timing it.
    pub(crate) fn on_request(&self, request: &Request) {
        self.meter.borrow_mut().iter_mut().for_each(|meter| meter.on_request(request));
    }

    /// Writes as many answers as the connection accepts, and leaves the rest to [`Outbox::write_backlog`].
    pub(crate) fn send(&self, answers: impl IntoIterator<Item = Answer>) {
        let count = |answer: &Answer| self.meter.borrow_mut().iter_mut().for_each(|meter| meter.on_answer(answer));
        self.forward(answers.into_iter().inspect(count));
    }

    /// Like [`Outbox::send`], for answers that another thread has already counted.
    pub(crate) fn forward(&self, answers: impl IntoIterator<Item = Answer>) {
        for answer in answers {
            self.bytes.set(self.bytes.get() + cost(&answer));
            let mut queued = self.answers.borrow_mut();
            if queued.capacity() == 0 {
                *queued = SPARE.take();
            }
            queued.push(answer);
        }
        self.writer.write_now(|batch| self.next(batch));
    }

    /// Writes the answers that could not be written at once, until the connection fails.
    pub(crate) async fn write_backlog(&self) -> NetError {
        self.writer.write(|batch| self.next(batch)).await
    }

    /// Whether the client must read some answers before more requests are handled.
    pub(crate) fn is_full(&self) -> bool {
        self.bytes.get() > FULL_BYTES
    }

    /// Waits until the outbox is not full.
    pub(crate) async fn wait_for_space(&self) {
        while self.is_full() {
            self.emptied.notified().await;
        }
    }

    /// Sends keep-alives to the client. Run it while one request delays later ones, such as the client's ping.
    pub(crate) async fn keep_alive(&self) -> ! {
        loop {
            tokio::time::sleep(KEEP_ALIVE_EVERY).await;
            // Queued answers already serve as a keep-alive.
            if self.bytes.get() == 0 {
                // No request has this id.
                self.send([Answer::Pong { id: 0, holder: false }]);
            }
        }
    }

    /// Takes the next batch, after the previous one was written.
    fn next(&self, batch: &mut Vec<Answer>) {
        let was_full = self.is_full();
        let remaining = self.bytes.get().saturating_sub(self.writing.get());
        if batch.capacity() > KEPT_MESSAGES {
            batch.clear();
            SPARE.set(mem::take(batch));
        }
        mem::swap(batch, &mut *self.answers.borrow_mut());
        // All remaining bytes are in this batch.
        self.bytes.set(remaining);
        self.writing.set(remaining);
        if was_full && !self.is_full() {
            self.emptied.notify_waiters();
        }
    }
}
