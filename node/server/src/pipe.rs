//! Connections between the threads of a process: channels that carry whole batches without encoding them.
//!
//! A channel holds one batch, so a side that stops reading blocks the other, as a socket would. Its memory is therefore
//! bounded by the limit on a batch, however large the messages are.

use std::mem;

use async_trait::async_trait;
use flexlog_protocol::api::Hello;
use flexlog_protocol::net::{Connection, NetError, Receiver, Sender};
use tokio::sync::mpsc;

/// Both ends of a new connection. Each reports `name` as its peer.
pub(crate) fn pair<A: Send + 'static, B: Send + 'static>(
    name: &str,
    hello: &Hello,
) -> (Connection<A, B>, Connection<B, A>) {
    let (a_out, a_in) = one_way(name);
    let (b_out, b_in) = one_way(name);
    (
        Connection { sender: a_out, receiver: b_in, hello: hello.clone(), peer: name.to_owned() },
        Connection { sender: b_out, receiver: a_in, hello: hello.clone(), peer: name.to_owned() },
    )
}

fn one_way<M: Send + 'static>(name: &str) -> (Box<dyn Sender<M>>, Box<dyn Receiver<M>>) {
    let (batches, received) = mpsc::channel(1);
    (
        Box::new(PipeSender { batches: Some(batches), pending: Vec::new(), name: name.to_owned() }),
        Box::new(PipeReceiver(received)),
    )
}

struct PipeSender<M> {
    /// `None` after `finish`.
    batches: Option<mpsc::Sender<Vec<M>>>,
    /// Keeps the batch if `send` is cancelled while it waits.
    pending: Vec<M>,
    name: String,
}

#[async_trait]
impl<M: Send> Sender<M> for PipeSender<M> {
    async fn send(&mut self, batch: &mut Vec<M>) -> Result<(), NetError> {
        self.pending.append(batch);
        if self.pending.is_empty() {
            return Ok(());
        }
        if let Some(batches) = &self.batches
            && let Ok(permit) = batches.reserve().await
        {
            permit.send(mem::take(&mut self.pending));
            return Ok(());
        }
        Err(NetError::Closed { peer: self.name.clone() })
    }

    async fn finish(&mut self) -> Result<(), NetError> {
        let sent = self.send(&mut Vec::new()).await;
        self.batches = None;
        sent
    }
}

struct PipeReceiver<M>(mpsc::Receiver<Vec<M>>);

#[async_trait]
impl<M: Send> Receiver<M> for PipeReceiver<M> {
    async fn recv(&mut self, into: &mut Vec<M>) -> Result<bool, NetError> {
        Ok(self.0.recv().await.map(|batch| into.extend(batch)).is_some())
    }

    async fn discard(&mut self) {
        while self.0.recv().await.is_some() {}
    }
}
