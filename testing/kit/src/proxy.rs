//! A TCP proxy on loopback. Its address stays while the server behind it restarts, and it can delay, stall or cut
//! connections.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep_until};

use crate::timer::Timer;

const CHUNK_BYTES: usize = 16 << 10;
/// The most delayed chunks in one direction. It exceeds the windows of the protocols, so it limits no bandwidth.
const CHUNKS_IN_FLIGHT: usize = 1 << 16;

/// The latency that a proxy adds, half of it in each direction.
#[derive(Clone, Copy)]
pub struct Delay {
    /// The time that is added to a round trip.
    pub round_trip: Duration,
    /// Whether to use timers of the kernel, at two more file descriptors a connection. Those of tokio may add a
    /// millisecond each way.
    pub is_precise: bool,
}

#[derive(Clone)]
struct Delays {
    of_chunk: Arc<dyn Fn([u16; 2]) -> Duration + Send + Sync>,
    is_precise: bool,
}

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
        Self::start(&Handle::current(), None, None).unwrap()
    }

    /// Starts a proxy on `runtime` that delays all bytes to and from `target`.
    pub fn delaying(runtime: &Handle, target: SocketAddr, delay: Delay) -> io::Result<Self> {
        let of_chunk = Arc::new(move |_| delay.round_trip / 2);
        Self::start(runtime, Some(target), Some(Delays { of_chunk, is_precise: delay.is_precise }))
    }

    /// Starts a proxy that asks for the delay of each chunk, with the ports of the connection's dialer and of `target`.
    pub fn delaying_each(
        runtime: &Handle,
        target: SocketAddr,
        of_chunk: impl Fn([u16; 2]) -> Duration + Send + Sync + 'static,
    ) -> io::Result<Self> {
        Self::start(runtime, Some(target), Some(Delays { of_chunk: Arc::new(of_chunk), is_precise: true }))
    }

    fn start(runtime: &Handle, target: Option<SocketAddr>, delay: Option<Delays>) -> io::Result<Self> {
        let _runtime = runtime.enter();
        let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
        listener.set_nonblocking(true)?;
        let listener = TcpListener::from_std(listener)?;
        let address = listener.local_addr()?;
        let (target, targets) = watch::channel(target);
        let (wire, wires) = watch::channel(Wire::Open);
        let connections = Arc::new(Mutex::new(JoinSet::new()));
        let shared = Arc::clone(&connections);
        let task = tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let mut connections = shared.lock();
                connections.spawn(relay(client, *targets.borrow(), delay.clone(), wires.clone()));
                while connections.try_join_next().is_some() {}
            }
        });
        Ok(Self { address, target, wire, connections, task })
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
        let mut connections = std::mem::take(&mut *self.connections.lock());
        while connections.try_join_next().is_some() {}
        connections.len()
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn relay(
    mut client: TcpStream,
    target: Option<SocketAddr>,
    delay: Option<Delays>,
    mut wire: watch::Receiver<Wire>,
) -> Option<()> {
    if *wire.borrow() == Wire::Closed {
        return None;
    }
    let mut server = TcpStream::connect(target?).await.ok()?;
    client.set_nodelay(true).and(server.set_nodelay(true)).ok()?;
    let copy = copy(&mut client, &mut server, delay);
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

async fn copy(client: &mut TcpStream, server: &mut TcpStream, delay: Option<Delays>) -> io::Result<()> {
    let Some(delay) = delay else { return tokio::io::copy_bidirectional(client, server).await.map(drop) };
    let ports = [client.peer_addr()?.port(), server.peer_addr()?.port()];
    let (from_client, to_client) = client.split();
    let (from_server, to_server) = server.split();
    tokio::try_join!(
        copy_delayed(from_client, to_server, &delay, ports),
        copy_delayed(from_server, to_client, &delay, ports)
    )
    .map(drop)
}

async fn copy_delayed(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    delay: &Delays,
    ports: [u16; 2],
) -> io::Result<()> {
    let (sender, mut in_flight) = mpsc::channel(CHUNKS_IN_FLIGHT);
    let read = async move {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let length @ 1.. = from.read(&mut buffer).await? {
            // The receiver lives as long as this.
            let _ = sender.send((Instant::now() + (delay.of_chunk)(ports), buffer[..length].to_vec())).await;
        }
        Ok(())
    };
    let mut timer = delay.is_precise.then(Timer::new).transpose()?;
    let write = async {
        while let Some((due, chunk)) = in_flight.recv().await {
            match &mut timer {
                Some(timer) => timer.sleep_until(due.into_std()).await?,
                None => sleep_until(due).await,
            }
            to.write_all(&chunk).await?;
        }
        to.shutdown().await
    };
    tokio::try_join!(read, write).map(drop)
}
