//! A TCP proxy on loopback that delays each direction by half a round trip. It limits no bandwidth and loses nothing
//! until it is cut.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};

use crate::Outcome;
use crate::timer::Timer;
use crate::worker::Worker;

const CHUNK_BYTES: usize = 16 << 10;

/// What a proxy adds to each direction.
#[derive(Clone, Copy)]
pub(crate) struct Delay {
    pub(crate) one_way: Duration,
    /// Whether to use timers of the kernel, at two more file descriptors a connection. Those of tokio may add a
    /// millisecond each way.
    pub(crate) is_precise: bool,
}

/// To drop it ends its connections.
pub(crate) struct Proxy {
    pub(crate) address: SocketAddr,
    is_cut: watch::Sender<bool>,
}

impl Proxy {
    pub(crate) async fn start(network: &Worker, to: SocketAddr, round_trip: Duration) -> Outcome<Self> {
        let listener = network.handle.spawn(TcpListener::bind((Ipv4Addr::LOCALHOST, 0))).await??;
        Self::on(network, listener, to, Delay { one_way: round_trip / 2, is_precise: false })
    }

    /// A proxy on a listener that belongs to the runtime of `network`.
    pub(crate) fn on(network: &Worker, listener: TcpListener, to: SocketAddr, delay: Delay) -> Outcome<Self> {
        let (address, (is_cut, watched)) = (listener.local_addr()?, watch::channel(false));
        network.handle.spawn(accept(listener, to, delay, watched));
        Ok(Self { address, is_cut })
    }

    /// While it is cut it closes all connections, and what is under way in them is lost.
    pub(crate) fn cut(&self, is_cut: bool) {
        self.is_cut.send_replace(is_cut);
    }
}

async fn accept(listener: TcpListener, to: SocketAddr, delay: Delay, mut is_cut: watch::Receiver<bool>) {
    loop {
        tokio::select! {
            Ok((near, _)) = listener.accept() => {
                let mut is_cut = is_cut.clone();
                tokio::spawn(async move {
                    // However it ends, both sides see their connection close.
                    tokio::select! {
                        biased;
                        _ = is_cut.wait_for(|is_cut| *is_cut) => {}
                        _ = relay(near, to, delay) => {}
                    }
                });
            }
            changed = is_cut.changed() => if changed.is_err() {
                return;
            }
        }
    }
}

async fn relay(mut near: TcpStream, to: SocketAddr, delay: Delay) -> io::Result<()> {
    let mut far = TcpStream::connect(to).await?;
    near.set_nodelay(true)?;
    far.set_nodelay(true)?;
    let ((from_near, to_near), (from_far, to_far)) = (near.split(), far.split());
    tokio::try_join!(carry(from_near, to_far, delay), carry(from_far, to_near, delay)).map(drop)
}

async fn carry(mut from: ReadHalf<'_>, mut to: WriteHalf<'_>, delay: Delay) -> io::Result<()> {
    // The windows of the protocols bound what is under way.
    let (sender, mut under_way) = mpsc::unbounded_channel();
    let read = async move {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let length @ 1.. = from.read(&mut buffer).await? {
            // The receiver lives as long as this.
            let _ = sender.send((Instant::now() + delay.one_way, buffer[..length].to_vec()));
        }
        Ok(())
    };
    let mut timer = delay.is_precise.then(Timer::new).transpose()?;
    let write = async {
        while let Some((due, chunk)) = under_way.recv().await {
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
