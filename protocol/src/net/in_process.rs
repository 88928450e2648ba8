//! Connections within one process: bounded channels that carry messages without encoding them.

use std::collections::VecDeque;
use std::io;

use async_trait::async_trait;
use tokio::sync::mpsc;

use super::{
    ClientConnection, Connect, ConnectError, Connection, NetError, NodeConnection, Receiver, Sender, internal,
};
use crate::api::Hello;
use crate::wire;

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
    incoming: mpsc::Sender<internal::NodeConnection>,
}

/// Accepts client connections for as long as a [`Connector`] exists.
#[derive(Debug)]
pub struct Listener {
    accepted: mpsc::Receiver<internal::NodeConnection>,
}

impl Listener {
    /// The next connection; `None` when there is no [`Connector`] left.
    pub async fn accept(&mut self) -> Option<NodeConnection> {
        self.accept_internal().await.map(internal::released)
    }

    /// [`Self::accept`] with internal messages.
    #[doc(hidden)]
    pub async fn accept_internal(&mut self) -> Option<internal::NodeConnection> {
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
        let (requests, node_in) = mpsc::channel(MESSAGES);
        let (answers, client_in) = mpsc::channel(MESSAGES);
        let node = connection(answers, node_in, hello.clone(), "a client in this process".to_owned());
        if self.incoming.send(node).await.is_err() {
            let source = io::Error::new(io::ErrorKind::ConnectionRefused, "the node in this process has stopped");
            return Err(ConnectError::Unreachable { address: self.name.clone(), source });
        }
        Ok(internal::released(connection(requests, client_in, self.hello.clone(), self.name.clone())))
    }

    fn address(&self) -> String {
        self.name.clone()
    }
}

fn connection<Out: Send + 'static, In: Send + 'static>(
    out: mpsc::Sender<Out>,
    messages: mpsc::Receiver<In>,
    hello: Hello,
    peer: String,
) -> Connection<Out, In> {
    Connection {
        sender: Box::new(ChannelSender { out: Some(out), pending: VecDeque::new(), peer: peer.clone() }),
        receiver: Box::new(ChannelReceiver { messages }),
        hello,
        peer,
    }
}

struct ChannelSender<M> {
    /// `None` after `finish`.
    out: Option<mpsc::Sender<M>>,
    /// Messages that were taken from a batch and are not yet in the channel.
    pending: VecDeque<M>,
    peer: String,
}

#[async_trait]
impl<M: Send + 'static> Sender<M> for ChannelSender<M> {
    async fn send(&mut self, batch: &mut Vec<M>) -> Result<(), NetError> {
        let closed = || NetError::Closed { peer: self.peer.clone() };
        let out = self.out.as_ref().ok_or_else(closed)?;
        self.pending.extend(batch.drain(..));
        while let Some(message) = self.pending.pop_front() {
            match out.try_send(message) {
                Ok(()) => {}
                Err(mpsc::error::TrySendError::Closed(_)) => return Err(closed()),
                Err(mpsc::error::TrySendError::Full(message)) => {
                    self.pending.push_front(message);
                    // If the call is cancelled during this wait, the messages stay in `pending`.
                    drop(out.reserve().await.map_err(|_| closed())?);
                }
            }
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

    fn capabilities(&self) -> wire::Capabilities {
        wire::Capabilities::ALL
    }
}

struct ChannelReceiver<M> {
    messages: mpsc::Receiver<M>,
}

#[async_trait]
impl<M: Send + 'static> Receiver<M> for ChannelReceiver<M> {
    async fn recv(&mut self, into: &mut Vec<M>) -> Result<bool, NetError> {
        Ok(self.messages.recv_many(into, MESSAGES).await > 0)
    }

    async fn discard(&mut self) {
        while self.messages.recv().await.is_some() {}
    }
}
