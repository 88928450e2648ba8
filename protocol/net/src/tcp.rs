//! Connections over TCP with Nagle's algorithm disabled, for one host or a trusted network. A connection to a vanished
//! machine fails after about ten seconds, even with data in flight. If both sides enable [`shm`], it replaces TCP.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};

use super::accepted::Stream;
use super::presence::{Monitored, enable_keepalive, monitor};
use super::proof::{Proof, SharedKey};
use super::stream::{Halves, Keyed, with_timeout};
use super::{
    Accepted, ClientConnection, Connect, ConnectError, Connection, NetError, NodeConnection, Shown, address, resolver,
    shm,
};
use flexlog_protocol::api::Hello;
use flexlog_protocol::wire::{self, Message};

/// Connects to a node by TCP.
#[derive(Debug, Clone)]
pub struct Connector {
    address: String,
    patience: Duration,
}

impl Connector {
    /// Creates a connector for `address` (`host:port`). `patience` is the timeout for connecting plus the handshake.
    pub fn new(address: impl Into<String>, patience: Duration) -> Self {
        Self { address: address.into(), patience }
    }
}

#[async_trait]
impl Connect for Connector {
    async fn connect(&self, hello: &Hello) -> Result<ClientConnection, ConnectError> {
        connect(&self.address, hello, self.patience).await
    }

    fn address(&self) -> String {
        self.address.clone()
    }
}

/// Connects as a client to the node at `address` (`host:port`), with the timeout `patience`.
///
/// # Errors
/// See [`ConnectError::is_retryable`] for the errors that are worth a retry.
pub async fn connect(address: &str, hello: &Hello, patience: Duration) -> Result<ClientConnection, ConnectError> {
    connect_as(address, hello, patience).await
}

/// Connects to the node at `address` (`host:port`), with the timeout `patience`. The message types must be those that
/// the node expects for the role in `hello`.
///
/// # Errors
/// See [`ConnectError::is_retryable`] for the errors that are worth a retry.
pub async fn connect_as<Out: Message, In: Message>(
    address: &str,
    hello: &Hello,
    patience: Duration,
) -> Result<Connection<Out, In>, ConnectError> {
    connect_with_key(address, hello, None, patience).await
}

/// Like [`connect_as`], for a node. A `node_key` that is not empty is sent in the clear, as 0.1.3 needs it.
///
/// # Errors
/// A `ConnectError`, as for [`connect_as`].
pub async fn connect_with_key<Out: Message, In: Message>(
    address: &str,
    hello: &Hello,
    node_key: Option<Bytes>,
    patience: Duration,
) -> Result<Connection<Out, In>, ConnectError> {
    connect_via(address, address::split(address).0, hello, node_key, patience).await
}

/// Like [`connect_with_key`], but connects to the socket address `via` instead of the `HOST:PORT` of `address`.
///
/// # Errors
/// A `ConnectError`, as for [`connect_as`].
pub async fn connect_via<Out: Message, In: Message>(
    address: &str,
    via: &str,
    hello: &Hello,
    node_key: Option<Bytes>,
    patience: Duration,
) -> Result<Connection<Out, In>, ConnectError> {
    let handshake = async {
        if shm::is_wanted()
            && let Some(mut halves) = shm::dial(address, via).await
        {
            let theirs = halves.dial(hello, node_key).await?;
            return Ok(halves.connection(theirs));
        }
        let mut halves = halves(reach(address, via).await?, address)?;
        let theirs = halves.dial(hello, node_key).await?;
        Ok(halves.connection(theirs))
    };
    with_timeout(patience, address, handshake).await
}

/// Like [`connect_via`], for a node that [proves](super::proof) its key instead of sending it.
///
/// # Errors
/// A `ConnectError`, as for [`connect_as`].
pub async fn connect_proving<Out: Message, In: Message>(
    address: &str,
    via: &str,
    hello: &Hello,
    key: &dyn SharedKey,
    patience: Duration,
) -> Result<Proof<Connection<Out, In>>, ConnectError> {
    let handshake = async {
        if shm::is_wanted()
            && let Some(mut halves) = shm::dial(address, via).await
        {
            let proof = halves.dial_proving(hello, Keyed { key, listener: "" }).await?;
            return Ok(proof.map(|theirs| halves.connection(theirs)));
        }
        let stream = reach(address, via).await?;
        let listener = canonical(stream.peer_addr(), address)?;
        let mut halves = halves(stream, address)?;
        let proof = halves.dial_proving(hello, Keyed { key, listener: &listener }).await?;
        Ok(proof.map(|theirs| halves.connection(theirs)))
    };
    with_timeout(patience, address, handshake).await
}

async fn reach(address: &str, via: &str) -> Result<TcpStream, ConnectError> {
    resolver::connect(via).await.map_err(|source| ConnectError::Unreachable { address: address.to_owned(), source })
}

/// The text of a socket address, which is the same at both ends of a direct connection to `peer`.
fn canonical(address: io::Result<SocketAddr>, peer: &str) -> Result<String, NetError> {
    let address = address.map_err(|source| NetError::Io { peer: peer.to_owned(), source })?;
    Ok(SocketAddr::new(address.ip().to_canonical(), address.port()).to_string())
}

/// Does the handshake on an accepted socket within `patience`. A peer that is refused is told why.
///
/// # Errors
/// A [`ConnectError`], which affects only this connection.
pub async fn accept(stream: TcpStream, hello: &Hello, patience: Duration) -> Result<Accepted, ConnectError> {
    accept_if(stream, hello, patience, |_| None).await
}

/// Like [`accept`], but also refuses a peer for which `judge` gives a reason.
///
/// # Errors
/// A `ConnectError` that affects only this connection, as for [`accept`].
pub async fn accept_if(
    stream: TcpStream,
    hello: &Hello,
    patience: Duration,
    judge: impl Fn(&Hello) -> Option<String>,
) -> Result<Accepted, ConnectError> {
    accept_shown(stream, hello, None, patience, move |theirs, _| judge(theirs)).await
}

/// Like [`accept_if`], but `judge` also receives the peer's credentials. A node's claim is checked with `key`.
///
/// # Errors
/// A `ConnectError` that affects only this connection, as for [`accept`].
pub async fn accept_shown(
    stream: TcpStream,
    hello: &Hello,
    key: Option<&dyn SharedKey>,
    patience: Duration,
    judge: impl Fn(&Hello, Shown<'_>) -> Option<String>,
) -> Result<Accepted, ConnectError> {
    let peer = peer_of(&stream);
    let handshake = async {
        let listener = canonical(stream.local_addr(), &peer)?;
        let mut halves = halves(stream, &peer)?;
        let own = key.map(|key| Keyed { key, listener: &listener });
        let greeting = halves.welcome_keyed(hello, None, own, judge).await?;
        Ok(Accepted { greeting, stream: Stream::Tcp(halves) })
    };
    with_timeout(patience, &peer, handshake).await
}

/// Like [`accept`], but refuses every peer that is not a client.
///
/// # Errors
/// A `ConnectError` that affects only this connection, as for [`accept`].
pub async fn accept_client(
    stream: TcpStream,
    hello: &Hello,
    patience: Duration,
) -> Result<NodeConnection, ConnectError> {
    Ok(accept_if(stream, hello, patience, wire::not_a_client).await?.into_connection())
}

/// Lets as many connections wait to be accepted as the system allows (`net.core.somaxconn`). Beyond the default of 128,
/// a client of a burst would wait a second for its retransmission.
pub fn raise_backlog(listener: &tokio::net::TcpListener) {
    // A failure only adds latency.
    let _ = rustix::net::listen(listener, i32::MAX);
}

pub(super) type ReadHalf = Monitored<OwnedReadHalf>;
pub(super) type WriteHalf = Monitored<OwnedWriteHalf>;
/// Both directions of a socket.
pub(super) type TcpHalves = Halves<ReadHalf, WriteHalf>;

/// The human-readable address of an accepted socket's peer.
pub(super) fn peer_of(stream: &TcpStream) -> String {
    stream.peer_addr().map_or_else(|_| "a client".to_owned(), |address| address.to_string())
}

/// Sets the socket's options, and splits it.
pub(super) fn split(stream: TcpStream) -> io::Result<(ReadHalf, WriteHalf)> {
    stream.set_nodelay(true)?;
    enable_keepalive(&stream)?;
    Ok(monitor(stream))
}

fn halves(stream: TcpStream, peer: &str) -> Result<TcpHalves, NetError> {
    let (read, write) = split(stream).map_err(|source| NetError::Io { peer: peer.to_owned(), source })?;
    Ok(Halves::new(read, write, peer, map_io_error).over_tcp())
}

/// Converts an I/O error on the stream to `peer` into a connection error.
pub(super) fn map_io_error(peer: String, source: io::Error) -> NetError {
    match source.kind() {
        // A reset means that the peer has closed the connection.
        io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe => NetError::Closed { peer },
        _ => NetError::Io { peer, source },
    }
}

/// Moves the socket to the calling thread's runtime.
pub(super) fn register_here(halves: TcpHalves) -> Result<TcpHalves, NetError> {
    halves.replace_handles(move_socket)
}

/// Registers a socket with the calling thread's runtime.
pub(super) fn move_socket(read: ReadHalf, write: WriteHalf) -> io::Result<(ReadHalf, WriteHalf)> {
    let stream = read.into_half().reunite(write.into_half()).map_err(io::Error::other)?;
    Ok(monitor(TcpStream::from_std(stream.into_std()?)?))
}
