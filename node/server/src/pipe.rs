//! Connections between the threads of a process: channels that carry whole batches, nothing encoded.
//!
//! A channel holds one batch, so a side that does not read stops the other one as a socket would. What its messages may take of
//! memory is thus bounded by what bounds a batch, however large each of them is.

use std::mem;

use async_trait::async_trait;
use flexlog_protocol::api::Hello;
use flexlog_protocol::net::{Connection, NetError, Receiver, Sender};
use tokio::sync::mpsc;

/// Both ends of a connection, which is called `name` at either.
pub(crate) fn pair<A: Send + 'static, B: Send + 'static>(
    name: &str,
    hello: &Hello,
) -> (Connection<A, B>, Connection<B, A>) {
    let ((a_out, a_in), (b_out, b_in)) = (one_way(name), one_way(name));
    (
        Connection { sender: a_out, receiver: b_in, hello: hello.clone(), peer: name.to_owned() },
        Connection { sender: b_out, receiver: a_in, hello: hello.clone(), peer: name.to_owned() },
    )
}

fn one_way<M: Send + 'static>(name: &str) -> (Box<dyn Sender<M>>, Box<dyn Receiver<M>>) {
    let (batches, received) = mpsc::channel(1);
    (Box::new(Inlet { batches: Some(batches), taken: Vec::new(), name: name.to_owned() }), Box::new(Outlet(received)))
}

struct Inlet<M> {
    /// `None` once it has finished.
    batches: Option<mpsc::Sender<Vec<M>>>,
    /// Stays here if a call is dropped while it waits.
    taken: Vec<M>,
    name: String,
}

#[async_trait]
impl<M: Send> Sender<M> for Inlet<M> {
    async fn send(&mut self, batch: &mut Vec<M>) -> Result<(), NetError> {
        self.taken.append(batch);
        if self.taken.is_empty() {
            return Ok(());
        }
        if let Some(batches) = &self.batches
            && let Ok(place) = batches.reserve().await
        {
            place.send(mem::take(&mut self.taken));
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

struct Outlet<M>(mpsc::Receiver<Vec<M>>);

#[async_trait]
impl<M: Send> Receiver<M> for Outlet<M> {
    async fn recv(&mut self, into: &mut Vec<M>) -> Result<bool, NetError> {
        Ok(self.0.recv().await.map(|batch| into.extend(batch)).is_some())
    }

    async fn discard(&mut self) {
        while self.0.recv().await.is_some() {}
    }
}
