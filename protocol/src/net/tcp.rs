//! Connections over TCP, without Nagle's delay: for one host, or where the operator says that the network is trusted.
//! One to a machine that vanished fails within some ten seconds, whatever is under way. Where both sides ask for it,
//! [`shm`] takes its place.

use std::io;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};

use super::accepted::Stream;
use super::presence::{Watched, watch};
use super::stream::{Halves, within};
use super::{Accepted, ClientConnection, Connect, ConnectError, Connection, NetError, NodeConnection, Shown, shm};
use crate::api::Hello;
use crate::wire::{self, Message};

/// Connects to a node by TCP.
#[derive(Debug, Clone)]
pub struct Connector {
    address: String,
    patience: Duration,
}

impl Connector {
    /// Connects to `address`, `host:port`; connection and handshake together may take `patience`.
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

/// A client's connection to the node at `address`, `host:port`, within `patience`.
///
/// # Errors
/// [`ConnectError`]; all but `Refused` may go well later.
pub async fn connect(address: &str, hello: &Hello, patience: Duration) -> Result<ClientConnection, ConnectError> {
    connect_as(address, hello, patience).await
}

/// A connection to the node at `address`, `host:port`, within `patience`. What is said on it goes by the role in
/// `hello`, and the node has to know it as the same.
///
/// # Errors
/// [`ConnectError`]; all but `Refused` may go well later.
pub async fn connect_as<Out: Message, In: Message>(
    address: &str,
    hello: &Hello,
    patience: Duration,
) -> Result<Connection<Out, In>, ConnectError> {
    connect_with_key(address, hello, None, patience).await
}

/// As [`connect_as`], for a node that shows its [node key](Shown::node_key).
///
/// # Errors
/// As those of [`connect_as`].
pub async fn connect_with_key<Out: Message, In: Message>(
    address: &str,
    hello: &Hello,
    node_key: Option<Bytes>,
    patience: Duration,
) -> Result<Connection<Out, In>, ConnectError> {
    let greet = async {
        if shm::is_wanted()
            && let Some(mut halves) = shm::dial(address).await
        {
            let theirs = halves.dial(hello, node_key).await?;
            return Ok(halves.connection(theirs));
        }
        let stream = TcpStream::connect(address)
            .await
            .map_err(|source| ConnectError::Unreachable { address: address.to_owned(), source })?;
        let mut halves = halves(stream, address)?;
        let theirs = halves.dial(hello, node_key).await?;
        Ok(halves.connection(theirs))
    };
    within(patience, address, greet).await
}

/// Does the handshake on an accepted socket within `patience`. A peer that is refused is told why.
///
/// # Errors
/// [`ConnectError`]. All of them are about this connection alone.
pub async fn accept(stream: TcpStream, hello: &Hello, patience: Duration) -> Result<Accepted, ConnectError> {
    accept_if(stream, hello, patience, |_| None).await
}

/// As [`accept`], and also refuses a peer for which `judge` gives a reason.
///
/// # Errors
/// As those of [`accept`].
pub async fn accept_if(
    stream: TcpStream,
    hello: &Hello,
    patience: Duration,
    judge: impl Fn(&Hello) -> Option<String>,
) -> Result<Accepted, ConnectError> {
    accept_shown(stream, hello, patience, move |theirs, _| judge(theirs)).await
}

/// As [`accept_if`], with a `judge` that also sees what the peer has shown.
///
/// # Errors
/// As those of [`accept`].
pub async fn accept_shown(
    stream: TcpStream,
    hello: &Hello,
    patience: Duration,
    judge: impl Fn(&Hello, Shown<'_>) -> Option<String>,
) -> Result<Accepted, ConnectError> {
    let peer = stream.peer_addr().map_or_else(|_| "a client".to_owned(), |address| address.to_string());
    let greet = async {
        let mut halves = halves(stream, &peer)?;
        let theirs = halves.welcome(hello, judge).await?;
        Ok(Accepted { hello: theirs, stream: Stream::Tcp(halves) })
    };
    within(patience, &peer, greet).await
}

/// As [`accept`] where only clients are served.
///
/// # Errors
/// As those of [`accept`].
pub async fn accept_client(
    stream: TcpStream,
    hello: &Hello,
    patience: Duration,
) -> Result<NodeConnection, ConnectError> {
    Ok(accept_if(stream, hello, patience, wire::not_a_client).await?.into_connection())
}

/// Both directions of a socket.
pub(super) type TcpHalves = Halves<Watched<OwnedReadHalf>, Watched<OwnedWriteHalf>>;

fn halves(stream: TcpStream, peer: &str) -> Result<TcpHalves, NetError> {
    let set_up = stream.set_nodelay(true).and_then(|()| watch(&stream));
    set_up.map_err(|source| NetError::Io { peer: peer.to_owned(), source })?;
    let (read, write) = stream.into_split();
    Ok(Halves::new(Watched::new(read), Watched::new(write), peer, broken))
}

/// What an error of a stream to `peer` means.
pub(super) fn broken(peer: String, source: io::Error) -> NetError {
    match source.kind() {
        // A reset is how TCP says that the other side is gone.
        io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe => NetError::Closed { peer },
        _ => NetError::Io { peer, source },
    }
}

/// The same socket, registered with the runtime of the calling thread.
pub(super) fn register_here(halves: TcpHalves) -> Result<TcpHalves, NetError> {
    halves.renewed(|read, write| {
        let stream = read.into_half().reunite(write.into_half()).map_err(io::Error::other)?;
        let (read, write) = TcpStream::from_std(stream.into_std()?)?.into_split();
        Ok((Watched::new(read), Watched::new(write)))
    })
}
