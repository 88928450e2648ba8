//! Loopback ports for servers that must know their address before they start, or keep it across restarts.

use std::net::{TcpListener, UdpSocket};
use std::sync::atomic::{AtomicU32, Ordering};

const FIRST: u32 = 10_000;
const COUNT: u32 = 22_000;

/// A loopback port that is free for TCP and UDP.
///
/// It is below the ephemeral range, which begins at 32768, so the kernel does not assign it to another socket before the
/// server starts or while the server is down.
pub fn free_port() -> u16 {
    // A process tries each port once, and each process starts at another offset.
    static TRIED: AtomicU32 = AtomicU32::new(0);
    let is_free =
        |port: &u16| TcpListener::bind(("127.0.0.1", *port)).is_ok() && UdpSocket::bind(("127.0.0.1", *port)).is_ok();
    (0..COUNT)
        .map(|_| std::process::id().wrapping_mul(257).wrapping_add(TRIED.fetch_add(1, Ordering::Relaxed)))
        .map(|offset| (FIRST + offset % COUNT) as u16)
        .find(is_free)
        .expect("a free port")
}

/// Loopback addresses, each with its own [`free_port`].
pub fn free_addresses(count: usize) -> Vec<String> {
    (0..count).map(|_| format!("127.0.0.1:{}", free_port())).collect()
}

/// Where a server listens, and where others reach it. The two differ behind a proxy.
#[derive(Clone)]
pub struct Endpoint {
    /// The server's own address.
    pub listen: String,
    /// The address that others connect to.
    pub advertised: String,
}

impl Endpoint {
    /// An address that is reached directly.
    pub fn at(address: &str) -> Self {
        Self { listen: address.to_owned(), advertised: address.to_owned() }
    }

    /// Free addresses that are reached directly.
    pub fn direct(count: usize) -> Vec<Self> {
        free_addresses(count).iter().map(|address| Self::at(address)).collect()
    }
}
