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
use flexlog_protocol::net::{NetError, Sender};
use tokio::sync::{Notify, Semaphore};

use crate::outlet::Outlet;

/// Questions of one client that wait for the metadata at once.
const MAX_ASKED: usize = 64;

/// How often a client hears that the node is there while nothing more is read from it.
const SIGN_EVERY: Duration = Duration::from_secs(1);

/// Who is at the other end, as far as can be told from what came.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Came {
    #[default]
    Nothing,
    /// Nothing but questions whether this process is there: it is a standby, and no client.
    Heartbeats,
    Requests,
}

/// Answers on their way to one client.
pub(super) struct Outbox {
    answers: RefCell<Vec<Answer>>,
    /// Of those, and of those being written.
    bytes: Cell<usize>,
    writing: Cell<usize>,
    outlet: Outlet<Answer>,
    emptied: Notify,
    /// What came by the connection.
    pub(super) came: Cell<Came>,
    /// One for each question to the metadata that may be under way.
    pub(super) asking: Arc<Semaphore>,
}

impl Default for Outbox {
    fn default() -> Self {
        Self {
            answers: RefCell::default(),
            bytes: Cell::default(),
            writing: Cell::default(),
            outlet: Outlet::default(),
            emptied: Notify::new(),
            came: Cell::default(),
            asking: Arc::new(Semaphore::new(MAX_ASKED)),
        }
    }
}

impl Outbox {
    /// Puts an answer to those that [`Outbox::write_now`] writes.
    pub(super) fn put(&self, answer: Answer) {
        self.bytes.set(self.bytes.get() + cost(&answer));
        self.answers.borrow_mut().push(answer);
    }

    /// Writes what there is as far as the client takes it; the rest is [`Outbox::write`]'s.
    pub(super) fn write_now(&self) {
        self.outlet.write_now(|batch| self.next(batch));
    }

    /// There is a connection, by this `sender`.
    pub(super) fn open(&self, sender: Box<dyn Sender<Answer>>) {
        self.outlet.open(sender);
    }

    /// Writes what is not written at once, until the connection fails.
    pub(super) async fn write(&self) -> NetError {
        self.outlet.write(|batch| self.next(batch)).await
    }

    /// Takes the sender of a connection that is at its end.
    pub(super) fn take(&self) -> Option<Box<dyn Sender<Answer>>> {
        self.outlet.take()
    }

    /// Whether the client has to take some first.
    pub(super) fn is_full(&self) -> bool {
        self.bytes.get() > FULL_BYTES
    }

    /// Waits while the client has to take some first.
    pub(super) async fn room(&self) {
        while self.is_full() {
            self.emptied.notified().await;
        }
    }

    /// Waits until there is room again where there was none.
    pub(super) async fn emptied(&self) {
        self.emptied.notified().await;
    }

    /// Says now and then that the node is there. To be run while a request keeps those behind it waiting, such as the client's
    /// question whether it is.
    pub(super) async fn show_signs(&self) -> Infallible {
        loop {
            tokio::time::sleep(SIGN_EVERY).await;
            // It hears what waits for it otherwise.
            if self.bytes.get() == 0 {
                // No question has this name, so it is nobody's answer.
                self.put(Answer::Pong { id: 0, holder: false });
                self.write_now();
            }
        }
    }

    /// What is to be written next. What was before is on its way.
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
