//! The connections of an instance, which can be lost without its client noticing.
//!
//! All sockets belong to a runtime of their own, and the client reaches them through channels. So the client's runtime
//! holds nothing of the kernel, and works in a child of `fork` as it would in a restored snapshot.

use std::future::pending;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use flexlog_client::{ClientConnection, Connect, ConnectError, Dialer, Hello};
use flexlog_net::{Connection, NetError, Receiver, Sender, tcp};
use flexlog_protocol::api::{Answer, Request};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{Notify, mpsc};
use tokio::time::timeout;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const BATCHES_IN_FLIGHT: usize = 64;

/// The sockets that are lost together.
#[derive(Debug)]
struct Sockets {
    runtime: Runtime,
    are_lost: Arc<AtomicBool>,
}

impl Default for Sockets {
    fn default() -> Self {
        Self { runtime: Builder::new_current_thread().enable_all().build().unwrap(), are_lost: Arc::default() }
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Network(Arc<Mutex<Sockets>>);

impl Network {
    /// Moves messages between the channels and the sockets for a moment.
    pub(super) fn step(&self) {
        let moment = async { timeout(Duration::from_millis(2), pending::<()>()).await };
        self.0.lock().unwrap().runtime.block_on(moment).unwrap_err();
    }

    /// Makes each existing connection silent until the client writes to it, which resets it. The nodes see the
    /// connections end when the result is dropped.
    pub(super) fn lose_connections(&self) -> Runtime {
        let old = std::mem::take(&mut *self.0.lock().unwrap());
        old.are_lost.store(true, Ordering::Relaxed);
        old.runtime
    }
}

impl Dialer for Network {
    fn dial(&self, address: &str) -> Box<dyn Connect> {
        Box::new(Connector { network: self.clone(), address: address.to_owned() })
    }
}

struct Connector {
    network: Network,
    address: String,
}

#[async_trait]
impl Connect for Connector {
    async fn connect(&self, hello: &Hello) -> Result<ClientConnection, ConnectError> {
        let attempt = {
            let sockets = self.network.0.lock().unwrap();
            sockets.runtime.spawn(relay(self.address(), hello.to_owned(), Arc::clone(&sockets.are_lost)))
        };
        match timeout(CONNECT_TIMEOUT, attempt).await {
            Ok(Ok(outcome)) => outcome,
            _ => Err(ConnectError::TimedOut { address: self.address(), after: CONNECT_TIMEOUT }),
        }
    }

    fn address(&self) -> String {
        self.address.clone()
    }
}

/// Connects, and leaves the socket to tasks of the calling runtime.
async fn relay(address: String, hello: Hello, is_lost: Arc<AtomicBool>) -> Result<ClientConnection, ConnectError> {
    let Connection { mut sender, mut receiver, hello, peer } = tcp::connect(&address, &hello, CONNECT_TIMEOUT).await?;
    let (requests, mut outgoing) = mpsc::channel(BATCHES_IN_FLIGHT);
    let (incoming, answers) = mpsc::channel(BATCHES_IN_FLIGHT);
    tokio::spawn(async move {
        while let Some(mut batch) = outgoing.recv().await {
            sender.send(&mut batch).await?;
        }
        sender.finish().await
    });
    tokio::spawn(async move {
        let mut batch = Vec::new();
        while receiver.recv(&mut batch).await.ok()? {
            incoming.send(std::mem::take(&mut batch)).await.ok()?;
        }
        Some(())
    });
    let path = Arc::new(Path { is_lost, reset: Notify::new(), peer: address });
    let sender = Box::new(Requests { channel: Some(requests), path: Arc::clone(&path) });
    let receiver = Box::new(Answers { channel: answers, path });
    Ok(ClientConnection { sender, receiver, hello, peer })
}

/// What both halves of a connection share.
struct Path {
    is_lost: Arc<AtomicBool>,
    reset: Notify,
    peer: String,
}

struct Requests {
    /// `None` once it is finished.
    channel: Option<mpsc::Sender<Vec<Request>>>,
    path: Arc<Path>,
}

#[async_trait]
impl Sender<Request> for Requests {
    async fn send(&mut self, batch: &mut Vec<Request>) -> Result<(), NetError> {
        let batch = std::mem::take(batch);
        if self.path.is_lost.load(Ordering::Relaxed) || self.channel.as_ref().unwrap().send(batch).await.is_err() {
            self.path.reset.notify_one();
        }
        Ok(())
    }

    async fn finish(&mut self) -> Result<(), NetError> {
        self.channel = None;
        Ok(())
    }
}

struct Answers {
    channel: mpsc::Receiver<Vec<Answer>>,
    path: Arc<Path>,
}

#[async_trait]
impl Receiver<Answer> for Answers {
    async fn recv(&mut self, into: &mut Vec<Answer>) -> Result<bool, NetError> {
        let arrival = async {
            let batch = self.channel.recv().await;
            if self.path.is_lost.load(Ordering::Relaxed) { pending().await } else { batch }
        };
        tokio::select! {
            () = self.path.reset.notified() => Err(NetError::Closed { peer: self.path.peer.clone() }),
            batch = arrival => {
                let Some(batch) = batch else { return Ok(false) };
                into.extend(batch);
                Ok(true)
            }
        }
    }

    async fn discard(&mut self) {
        while let Ok(true) = self.recv(&mut Vec::new()).await {}
    }
}
