//! Client connections that carry the messages of [`crate::internal`].
//!
//! [`Connect`](super::Connect) is released with the types of [`crate::api`], and programs implement and wrap it. So a
//! client holds such a connection, and uses it through [`send`] and [`recv`]. With this crate's transports they convert
//! nothing. Any other transport carries the released forms, and has no capabilities.

use std::any::Any;

use async_trait::async_trait;

use super::{CLOSING_TIME, Connection, NetError, Receiver, Sender};
use crate::api;
use crate::internal::{Answer, Extends, Request};
use crate::wire::Capabilities;

/// A connection from the client's side.
pub type ClientConnection = Connection<Request, Answer>;
/// A connection from the node's side.
pub type NodeConnection = Connection<Answer, Request>;

/// [`Sender::send`] for internal requests, which must be within the sender's capabilities.
pub async fn send(sender: &mut dyn Sender<api::Request>, batch: &mut Vec<Request>) -> Result<(), NetError> {
    if let Some(sender) = sender.as_internal() {
        return sender.send(batch).await;
    }
    let mut released = batch.drain(..).filter_map(Extends::<api::Request>::into_released).collect();
    sender.send(&mut released).await
}

/// [`Receiver::recv`] for internal answers.
pub async fn recv(receiver: &mut dyn Receiver<api::Answer>, into: &mut Vec<Answer>) -> Result<bool, NetError> {
    if let Some(receiver) = receiver.as_internal() {
        return receiver.recv(into).await;
    }
    let mut received = Received { released: Vec::new(), into };
    receiver.recv(&mut received.released).await
}

/// Converts answers when it is dropped, since a transport may have appended some before it is cancelled.
struct Received<'a> {
    released: Vec<api::Answer>,
    into: &'a mut Vec<Answer>,
}

impl Drop for Received<'_> {
    fn drop(&mut self) {
        self.into.extend(self.released.drain(..).map(Answer::from));
    }
}

/// [`super::close`] for either type of messages.
pub async fn close<A: From<api::Answer>, R>(
    sender: &mut dyn Sender<A>,
    receiver: &mut dyn Receiver<R>,
    reason: String,
) {
    let shutdown = async {
        if sender.send(&mut vec![api::Answer::Closing { reason }.into()]).await.is_ok() && sender.finish().await.is_ok()
        {
            receiver.discard().await;
        }
    };
    // The connection ends whether or not the client received the reason.
    let _ = tokio::time::timeout(CLOSING_TIME, shutdown).await;
}

/// Gives a connection of internal messages their released types.
#[must_use]
pub fn released<Out, In, ReleasedOut, ReleasedIn>(
    connection: Connection<Out, In>,
) -> Connection<ReleasedOut, ReleasedIn>
where
    Out: Extends<ReleasedOut> + Send + 'static,
    In: Extends<ReleasedIn> + Send + 'static,
    ReleasedOut: Send,
    ReleasedIn: Send,
{
    let Connection { sender, receiver, hello, peer } = connection;
    Connection { sender: Box::new(ReleasedSender(sender)), receiver: Box::new(ReleasedReceiver(receiver)), hello, peer }
}

struct ReleasedSender<M>(Box<dyn Sender<M>>);

#[async_trait]
impl<R: Send, M: Extends<R> + Send + 'static> Sender<R> for ReleasedSender<M> {
    async fn send(&mut self, batch: &mut Vec<R>) -> Result<(), NetError> {
        let mut batch = batch.drain(..).map(M::from_released).collect();
        self.0.send(&mut batch).await
    }

    async fn finish(&mut self) -> Result<(), NetError> {
        self.0.finish().await
    }

    fn capabilities(&self) -> Capabilities {
        self.0.capabilities()
    }

    fn as_internal(&mut self) -> Option<&mut dyn Sender<Request>> {
        Some(&mut *<dyn Any>::downcast_mut::<ReleasedSender<Request>>(self)?.0)
    }
}

struct ReleasedReceiver<M>(Box<dyn Receiver<M>>);

#[async_trait]
impl<R: Send, M: Extends<R> + Send + 'static> Receiver<R> for ReleasedReceiver<M> {
    async fn recv(&mut self, into: &mut Vec<R>) -> Result<bool, NetError> {
        let before = into.len();
        while into.len() == before {
            let mut messages = Vec::new();
            let is_open = self.0.recv(&mut messages).await;
            into.extend(messages.into_iter().filter_map(M::into_released));
            if !is_open? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn discard(&mut self) {
        self.0.discard().await;
    }

    fn as_internal(&mut self) -> Option<&mut dyn Receiver<Answer>> {
        Some(&mut *<dyn Any>::downcast_mut::<ReleasedReceiver<Answer>>(self)?.0)
    }
}
