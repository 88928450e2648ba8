//! The sending side of a connection, for use on one thread. The task that has a message writes it at once; only data
//! that the peer does not accept yet is left to the connection's task.
//!
//! It relies on a [`Sender`] that has consumed its whole batch by the time it first waits, and on the connection's task
//! to call [`Writer::open`], run [`Writer::write`], and finally [`Writer::take`] the sender. Messages are pulled from a
//! closure when they can be written, so all that accumulated meanwhile goes out in one write. It promises that they are
//! written in order, or that the task gets the error.

use std::cell::Cell;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use flexlog_net::{NetError, Sender};
use tokio::sync::Notify;

/// The sending half of a connection; empty while it is in use or there is no connection.
type Slot<M> = Cell<Option<Box<dyn Sender<M>>>>;

/// Writes messages to one peer.
pub(crate) struct Writer<M> {
    sender: Slot<M>,
    /// The connection's task has data or an error to handle.
    has_backlog: Cell<bool>,
    failed: Cell<Option<NetError>>,
    wake: Notify,
}

impl<M> Default for Writer<M> {
    fn default() -> Self {
        Self { sender: Cell::default(), has_backlog: Cell::new(false), failed: Cell::default(), wake: Notify::new() }
    }
}

/// A borrowed sender. Dropping it returns the sender to its slot, even if the task is cancelled.
struct Borrowed<'a, M> {
    slot: &'a Slot<M>,
    sender: Option<Box<dyn Sender<M>>>,
}

impl<M> Drop for Borrowed<'_, M> {
    fn drop(&mut self) {
        self.slot.set(self.sender.take());
    }
}

impl<M> Writer<M> {
    /// Writes the batches that `next` produces, until one is empty or the write would block. Does nothing if the
    /// connection's task is already writing or there is no connection.
    pub(crate) fn write_now(&self, mut next: impl FnMut(&mut Vec<M>)) {
        if self.has_backlog.get() {
            return;
        }
        let mut borrowed = Borrowed { slot: &self.sender, sender: self.sender.take() };
        let Some(sender) = &mut borrowed.sender else { return };
        let mut batch = Vec::new();
        loop {
            next(&mut batch);
            if batch.is_empty() {
                return;
            }
            match pin!(sender.send(&mut batch)).poll(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(Ok(())) => continue,
                Poll::Ready(Err(error)) => self.failed.set(Some(error)),
                Poll::Pending => {}
            }
            self.has_backlog.set(true);
            return self.wake.notify_one();
        }
    }

    /// Installs the sender of a new connection. The connection's task must then run [`Writer::write`].
    pub(crate) fn open(&self, sender: Box<dyn Sender<M>>) {
        self.sender.set(Some(sender));
        self.failed.take();
        // Messages may have accumulated before the connection.
        self.has_backlog.set(true);
    }

    /// Writes the batches that `next` produces, at first and whenever [`Writer::write_now`] would block, until the
    /// connection fails.
    pub(crate) async fn write(&self, mut next: impl FnMut(&mut Vec<M>)) -> NetError {
        let mut batch = Vec::new();
        loop {
            while !self.has_backlog.get() {
                self.wake.notified().await;
            }
            if let Some(error) = self.failed.take() {
                return error;
            }
            let mut borrowed = Borrowed { slot: &self.sender, sender: self.sender.take() };
            // The sender is present: only this function and `write_now` borrow it, and they never overlap.
            let Some(sender) = &mut borrowed.sender else { return std::future::pending().await };
            // The first batch is empty, which flushes the remainder of an earlier attempt.
            loop {
                if let Err(error) = sender.send(&mut batch).await {
                    return error;
                }
                next(&mut batch);
                if batch.is_empty() {
                    break;
                }
            }
            self.has_backlog.set(false);
        }
    }

    /// Takes the sending half of a connection that is closing.
    pub(crate) fn take(&self) -> Option<Box<dyn Sender<M>>> {
        self.sender.take()
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::future::poll_fn;
    use std::pin::Pin;
    use std::sync::{Arc, Mutex};

    use async_trait::async_trait;

    use super::*;

    /// The state of a fake peer.
    #[derive(Default)]
    struct PeerState {
        accepts: bool,
        is_closed: bool,
        buffered: Vec<u32>,
        received: Vec<u32>,
    }

    #[derive(Clone, Default)]
    struct FakeSender(Arc<Mutex<PeerState>>);

    impl FakeSender {
        fn set(&self, accepts: bool, is_closed: bool) {
            let mut peer = self.0.lock().unwrap();
            peer.accepts = accepts;
            peer.is_closed = is_closed;
        }

        fn received(&self) -> Vec<u32> {
            self.0.lock().unwrap().received.clone()
        }
    }

    #[async_trait]
    impl Sender<u32> for FakeSender {
        async fn send(&mut self, batch: &mut Vec<u32>) -> Result<(), NetError> {
            self.0.lock().unwrap().buffered.append(batch);
            poll_fn(|_| {
                let peer = &mut *self.0.lock().unwrap();
                if peer.is_closed {
                    return Poll::Ready(Err(NetError::Closed { peer: "the other side".into() }));
                }
                if !peer.accepts {
                    return Poll::Pending;
                }
                peer.received.append(&mut peer.buffered);
                Poll::Ready(Ok(()))
            })
            .await
        }

        async fn finish(&mut self) -> Result<(), NetError> {
            self.send(&mut Vec::new()).await
        }
    }

    fn poll_once<T>(task: &mut Pin<&mut impl Future<Output = T>>) -> Poll<T> {
        task.as_mut().poll(&mut Context::from_waker(Waker::noop()))
    }

    #[test]
    fn messages_are_written_at_once_or_in_order_by_the_task() {
        let writer = Writer::default();
        let peer = FakeSender::default();
        let queue = RefCell::new(vec![1]);
        let next = |batch: &mut Vec<u32>| batch.append(&mut queue.borrow_mut());
        let send = |message| {
            queue.borrow_mut().push(message);
            writer.write_now(next);
        };
        send(2);
        assert_eq!(*queue.borrow(), [1, 2], "there is no connection");
        peer.set(true, false);
        writer.open(Box::new(peer.clone()));
        send(3);
        assert_eq!(peer.received(), Vec::<u32>::new(), "the task begins");
        let mut task = pin!(writer.write(next));
        assert!(poll_once(&mut task).is_pending());
        assert_eq!(peer.received(), [1, 2, 3]);
        send(4);
        assert_eq!(peer.received(), [1, 2, 3, 4], "at once");

        peer.set(false, false);
        send(5);
        send(6);
        assert_eq!(*queue.borrow(), [6], "nothing is pulled while the peer is blocked");
        assert!(poll_once(&mut task).is_pending());
        send(7);
        peer.set(true, false);
        assert_eq!(peer.received(), [1, 2, 3, 4]);
        assert!(poll_once(&mut task).is_pending());
        assert_eq!(peer.received(), [1, 2, 3, 4, 5, 6, 7]);
        send(8);
        assert_eq!(peer.received(), [1, 2, 3, 4, 5, 6, 7, 8], "at once again");
    }

    #[test]
    fn the_task_gets_write_errors_and_the_sender_is_returned() {
        let writer = Writer::default();
        let peer = FakeSender::default();
        peer.set(true, false);
        writer.open(Box::new(peer.clone()));
        {
            let mut task = pin!(writer.write(|_| {}));
            assert!(poll_once(&mut task).is_pending());
            peer.set(true, true);
            writer.write_now(|batch| batch.push(1));
            assert!(matches!(poll_once(&mut task), Poll::Ready(NetError::Closed { .. })));
        }
        assert!(writer.take().is_some());
        assert!(writer.take().is_none());

        // A task that is cancelled while it waits for the peer.
        peer.set(false, false);
        writer.open(Box::new(peer));
        {
            let mut task = pin!(writer.write(|batch| batch.push(1)));
            assert!(poll_once(&mut task).is_pending());
            assert!(writer.take().is_none(), "it is being used");
        }
        assert!(writer.take().is_some());
    }
}
