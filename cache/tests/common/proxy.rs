//! An address that stays while the server behind it is started again, and that can fall silent.

use std::net::SocketAddr;

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wire {
    Open,
    /// Connections stay, and nothing passes.
    Silent,
    /// Connections end.
    Closed,
}

pub struct Proxy {
    pub address: SocketAddr,
    target: watch::Sender<Option<SocketAddr>>,
    wire: watch::Sender<Wire>,
    task: JoinHandle<()>,
}

impl Proxy {
    pub async fn new() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let ((target, targets), (wire, wires)) = (watch::channel(None), watch::channel(Wire::Open));
        let task = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                connections.spawn(relay(client, *targets.borrow(), wires.clone()));
                while connections.try_join_next().is_some() {}
            }
        });
        Self { address, target, wire, task }
    }

    pub fn point_at(&self, target: SocketAddr) {
        self.target.send_replace(Some(target));
    }

    pub fn set(&self, wire: Wire) {
        self.wire.send_replace(wire);
    }

    pub fn url(&self) -> String {
        format!("ws://{}/cache", self.address)
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn relay(mut client: TcpStream, target: Option<SocketAddr>, mut wire: watch::Receiver<Wire>) -> Option<()> {
    let mut server = TcpStream::connect(target?).await.ok()?;
    client.set_nodelay(true).and(server.set_nodelay(true)).ok()?;
    let copy = tokio::io::copy_bidirectional(&mut client, &mut server);
    tokio::pin!(copy);
    loop {
        let now = *wire.borrow_and_update();
        if now == Wire::Closed {
            return None;
        }
        tokio::select! {
            biased;
            changed = wire.changed() => changed.ok()?,
            _ = &mut copy, if now == Wire::Open => return None,
        }
    }
}
