//! A TCP proxy on loopback. Its address stays while the server behind it restarts, and it can stall or cut connections.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};

/// How a proxy treats its connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wire {
    /// It forwards all bytes.
    Open,
    /// It keeps connections open, and forwards nothing.
    Silent,
    /// It closes existing and new connections.
    Closed,
}

/// A running proxy. Dropping it closes its port and its connections.
pub struct Proxy {
    /// The address that clients connect to.
    pub address: SocketAddr,
    target: watch::Sender<Option<SocketAddr>>,
    wire: watch::Sender<Wire>,
    connections: Arc<Mutex<JoinSet<Option<()>>>>,
    task: JoinHandle<()>,
}

impl Proxy {
    /// Starts a proxy without a target. It closes all connections until it [has one](Self::point_at).
    pub async fn new() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (target, targets) = watch::channel(None);
        let (wire, wires) = watch::channel(Wire::Open);
        let connections = Arc::new(Mutex::new(JoinSet::new()));
        let shared = Arc::clone(&connections);
        let task = tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let mut connections = shared.lock().unwrap();
                connections.spawn(relay(client, *targets.borrow(), wires.clone()));
                while connections.try_join_next().is_some() {}
            }
        });
        Self { address, target, wire, connections, task }
    }

    /// Starts a proxy in front of `target`.
    pub async fn to(target: SocketAddr) -> Self {
        let proxy = Self::new().await;
        proxy.point_at(target);
        proxy
    }

    /// Forwards new connections to `target`.
    pub fn point_at(&self, target: SocketAddr) {
        self.target.send_replace(Some(target));
    }

    /// Changes the treatment of existing and new connections.
    pub fn set(&self, wire: Wire) {
        self.wire.send_replace(wire);
    }

    /// Closes the existing connections, losing the bytes in flight, and returns their number. New connections work.
    pub fn cut(&self) -> usize {
        // Dropping the set aborts its tasks.
        let mut connections = std::mem::take(&mut *self.connections.lock().unwrap());
        while connections.try_join_next().is_some() {}
        connections.len()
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
