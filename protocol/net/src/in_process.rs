//! Connections within one process: bounded channels that carry batches without encoding them.
//!
//! A side that stops reading blocks the other, as a socket would.

use std::sync::Arc;
use std::{io, mem};

use async_trait::async_trait;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::{ClientConnection, Connect, ConnectError, Connection, NetError, NodeConnection, Receiver, Sender};
use flexlog_protocol::api::Hello;
use flexlog_protocol::wire;

/// Messages that may wait in each direction of a connection.
pub const MESSAGES: usize = 1024;
/// Connections that may wait to be accepted.
pub const BACKLOG: usize = 64;

/// Creates an in-process endpoint with the human-readable `name` and the node's `hello`.
#[must_use]
pub fn listen(name: impl Into<String>, hello: Hello) -> (Connector, Listener) {
    let (incoming, accepted) = mpsc::channel(BACKLOG);
    (Connector { name: name.into(), hello, incoming }, Listener { accepted })
}

/// Connects to the node that holds the [`Listener`].
#[derive(Debug, Clone)]
pub struct Connector {
    name: String,
    hello: Hello,
    incoming: mpsc::Sender<NodeConnection>,
}

/// Accepts client connections for as long as a [`Connector`] exists.
#[derive(Debug)]
pub struct Listener {
    accepted: mpsc::Receiver<NodeConnection>,
}

impl Listener {
    /// The next connection; `None` when there is no [`Connector`] left.
    pub async fn accept(&mut self) -> Option<NodeConnection> {
        self.accepted.recv().await
    }
}

#[async_trait]
impl Connect for Connector {
    async fn connect(&self, hello: &Hello) -> Result<ClientConnection, ConnectError> {
        let refused = |reason| ConnectError::Refused { address: self.name.clone(), reason };
        if let Some(reason) = wire::mismatch(&self.hello, hello).or_else(|| wire::not_a_client(hello)) {
            return Err(refused(reason));
        }
        let client_name = "a client in this process";
        let (requests, node_in) = channel(&self.name, Capacity::Messages);
        let (answers, client_in) = channel(client_name, Capacity::Messages);
        let node =
            Connection { sender: answers, receiver: node_in, hello: hello.clone(), peer: client_name.to_owned() };
        if self.incoming.send(node).await.is_err() {
            let source = io::Error::new(io::ErrorKind::ConnectionRefused, "the node in this process has stopped");
            return Err(ConnectError::Unreachable { address: self.name.clone(), source });
        }
        let client =
            Connection { sender: requests, receiver: client_in, hello: self.hello.clone(), peer: self.name.clone() };
        Ok(client)
    }

    fn address(&self) -> String {
        self.name.clone()
    }
}

/// Both ends of a connection between the threads of a server. Each reports `name` as its peer.
///
/// One batch may wait in each direction, so the limit on a batch bounds the memory, however large the messages are.
#[must_use]
pub fn pair<A: Send + 'static, B: Send + 'static>(name: &str, hello: &Hello) -> (Connection<A, B>, Connection<B, A>) {
    let (a_out, a_in) = channel(name, Capacity::OneBatch);
    let (b_out, b_in) = channel(name, Capacity::OneBatch);
    (
        Connection { sender: a_out, receiver: b_in, hello: hello.clone(), peer: name.to_owned() },
        Connection { sender: b_out, receiver: a_in, hello: hello.clone(), peer: name.to_owned() },
    )
}

/// How much may wait in a channel.
#[derive(Clone, Copy)]
enum Capacity {
    /// [`MESSAGES`] messages. A longer batch is split.
    Messages,
    /// One batch of any length.
    OneBatch,
}

/// Messages, and the space that they take in their channel.
type Batch<M> = (Vec<M>, OwnedSemaphorePermit);

fn channel<M: Send + 'static>(peer: &str, capacity: Capacity) -> (Box<dyn Sender<M>>, Box<dyn Receiver<M>>) {
    // Each batch holds a permit of `space`, which is the bound.
    let (out, batches) = mpsc::unbounded_channel();
    let space = Arc::new(Semaphore::new(MESSAGES));
    let receiver = ChannelReceiver { batches, space: Arc::clone(&space), received: Vec::new() };
    let sender = ChannelSender { out: Some(out), space, capacity, pending: Vec::new(), peer: peer.to_owned() };
    (Box::new(sender), Box::new(receiver))
}

struct ChannelSender<M> {
    /// `None` after `finish`.
    out: Option<mpsc::UnboundedSender<Batch<M>>>,
    space: Arc<Semaphore>,
    capacity: Capacity,
    /// Messages that were taken from a batch and are not yet in the channel.
    pending: Vec<M>,
    peer: String,
}

#[async_trait]
impl<M: Send + 'static> Sender<M> for ChannelSender<M> {
    async fn send(&mut self, batch: &mut Vec<M>) -> Result<(), NetError> {
        let closed = || NetError::Closed { peer: self.peer.clone() };
        let out = self.out.as_ref().ok_or_else(closed)?;
        self.pending.append(batch);
        while let waiting @ 1.. = self.pending.len() {
            let (count, permits) = match self.capacity {
                Capacity::Messages => (waiting.min(MESSAGES), waiting.min(MESSAGES)),
                Capacity::OneBatch => (waiting, MESSAGES),
            };
            // If the call is cancelled during this wait, the messages stay in `pending`.
            let space = Arc::clone(&self.space).acquire_many_owned(permits as u32).await.map_err(|_| closed())?;
            let rest = self.pending.split_off(count);
            out.send((mem::replace(&mut self.pending, rest), space)).map_err(|_| closed())?;
        }
        Ok(())
    }

    async fn finish(&mut self) -> Result<(), NetError> {
        if self.out.is_some() {
            self.send(&mut Vec::new()).await?;
            self.out = None;
        }
        Ok(())
    }
}

struct ChannelReceiver<M> {
    batches: mpsc::UnboundedReceiver<Batch<M>>,
    space: Arc<Semaphore>,
    /// Empty between calls.
    received: Vec<Batch<M>>,
}

impl<M> Drop for ChannelReceiver<M> {
    fn drop(&mut self) {
        self.space.close();
    }
}

#[async_trait]
impl<M: Send + 'static> Receiver<M> for ChannelReceiver<M> {
    async fn recv(&mut self, into: &mut Vec<M>) -> Result<bool, NetError> {
        let count = self.batches.recv_many(&mut self.received, MESSAGES).await;
        for (messages, _space) in self.received.drain(..) {
            into.extend(messages);
        }
        Ok(count > 0)
    }

    async fn discard(&mut self) {
        while self.batches.recv().await.is_some() {}
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Poll, Waker};

    use super::*;

    /// Polls a future once, and cancels it.
    fn poll_once<T>(future: impl Future<Output = T>) -> Poll<T> {
        std::pin::pin!(future).poll(&mut Context::from_waker(Waker::noop()))
    }

    #[test]
    fn a_full_channel_blocks_until_it_is_read_or_dropped() {
        for (capacity, batches, length) in
            [(Capacity::Messages, MESSAGES, 1), (Capacity::OneBatch, 1, 1), (Capacity::OneBatch, 1, 3 * MESSAGES)]
        {
            let (mut sender, mut receiver) = channel("a thread", capacity);
            for _ in 0..batches {
                assert!(matches!(poll_once(sender.send(&mut vec![1; length])), Poll::Ready(Ok(()))));
            }
            assert!(poll_once(sender.send(&mut vec![2])).is_pending());
            let mut received = Vec::new();
            assert!(poll_once(receiver.recv(&mut received)).is_ready());
            assert_eq!(received, vec![1; batches * length]);

            // An empty batch sends the remainder of the cancelled call, so a long one no longer fits.
            assert!(poll_once(sender.send(&mut Vec::new())).is_ready());
            let mut long = vec![3; MESSAGES];
            let mut blocked = sender.send(&mut long);
            assert!(poll_once(&mut blocked).is_pending());
            drop(receiver);
            assert!(matches!(poll_once(blocked), Poll::Ready(Err(NetError::Closed { .. }))));
        }
    }
}
