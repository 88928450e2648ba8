//! A queue of messages that is bounded in bytes, and can delay each message to simulate a distance.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use flexlog_net::{NetError, Sender};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::net::Frame;

/// The capacity of a queue.
pub(crate) const BYTES: usize = 256 << 20;
/// The size of the batch that is taken out at once.
const BATCH_BYTES: usize = 1 << 20;

/// A message's delivery time, its size, and the message.
type Item<T> = (Instant, usize, T);

pub(crate) struct Outbox<T> {
    queue: mpsc::UnboundedSender<Item<T>>,
    bytes: Arc<AtomicUsize>,
    delay: Duration,
}

pub(crate) struct Drain<T> {
    queue: mpsc::UnboundedReceiver<Item<T>>,
    bytes: Arc<AtomicUsize>,
    first: Option<Item<T>>,
}

pub(crate) fn outbox<T>(delay: Duration) -> (Outbox<T>, Drain<T>) {
    let (sender, receiver) = mpsc::unbounded_channel();
    let bytes = Arc::<AtomicUsize>::default();
    (Outbox { queue: sender, bytes: bytes.clone(), delay }, Drain { queue: receiver, bytes, first: None })
}

impl<T> Outbox<T> {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Returns whether there was space. If not, the connection must end, so that both sides know of the loss.
    #[must_use]
    pub(crate) fn push(&self, message: T, bytes: usize) -> bool {
        self.bytes.fetch_add(bytes, Ordering::Relaxed) < BYTES
            && self.queue.send((Instant::now() + self.delay, bytes, message)).is_ok()
    }
}

impl<T> Drain<T> {
    /// The messages that are due, at least one; `None` once the outbox is dropped and empty.
    pub(crate) async fn next(&mut self) -> Option<Vec<T>> {
        if self.first.is_none() {
            self.first = self.queue.recv().await;
        }
        let due = self.first.as_ref()?.0;
        if due > Instant::now() {
            tokio::time::sleep_until(due).await;
        }
        let now = Instant::now();
        let mut batch = Vec::new();
        let mut taken = 0;
        while let Some((_, bytes, message)) = self.first.take_if(|(due, ..)| *due <= now && taken < BATCH_BYTES) {
            batch.push(message);
            taken += bytes;
            self.first = self.queue.try_recv().ok();
        }
        self.bytes.fetch_sub(taken, Ordering::Relaxed);
        Some(batch)
    }

    /// Sends all messages until the outbox is dropped.
    pub(crate) async fn send_all(&mut self, sender: &mut dyn Sender<Frame<T>>) -> Result<(), NetError> {
        while let Some(batch) = self.next().await {
            sender.send(&mut batch.into_iter().map(Frame).collect()).await?;
        }
        Ok(())
    }
}
