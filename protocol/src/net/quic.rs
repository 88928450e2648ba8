//! Connections over QUIC, for nodes and clients on different machines: TLS 1.3, and both sides show a certificate of
//! the cluster's own CA.
//!
//! A connection carries one stream in both directions, with the same frames and the same handshake as TCP. A peer without
//! a valid certificate is refused, and both sides learn why ([`ConnectError`]). A port that listens by QUIC listens by TCP
//! too, to tell TCP clients so; a side that dials by QUIC and is not answered probes the port by TCP. There is no 0-RTT and
//! no resumption. A node that checks rights may also let clients in that have no certificate, only an [`Authority`].

mod authority;
pub mod certificate;
pub mod credentials;
mod renewal;
#[cfg(test)]
pub(super) mod tests;
mod verify;

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use quinn::{ConnectionError, Endpoint, EndpointConfig, RecvStream, SendStream, TokioRuntime, VarInt};
use quinn_proto::HashedConnectionIdGenerator;
use ring::hmac;
use rustls::pki_types::CertificateDer;
use tokio::io::AsyncWrite;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;

pub use self::authority::Authority;
use self::certificate::Certificate;
use self::credentials::Side;
pub use self::credentials::{Credentials, CredentialsError};
use super::accepted::Stream;
use super::stream::{Halves, within};
use super::{
    Accepted, CLOSING_TIME, ClientConnection, Connect, ConnectError, Connection, NetError, NodeConnection, Shown, tcp,
};
use crate::api::Hello;
use crate::wire::{self, Message};

/// The protocol, as TLS names it. The same for all of its versions: which one is spoken is agreed on in the handshake.
const ALPN: &[u8] = b"flexlog/1";
/// Bytes that may be on their way in each direction, and that each side keeps for a peer that does not read: 4 MiB.
const WINDOW_BYTES: u32 = 4 << 20;
/// A side that has nothing to say says so this often.
const KEEP_ALIVE: Duration = Duration::from_secs(3);
/// A side that was not heard for this long is gone.
const IDLE: Duration = Duration::from_secs(10);
/// The least time between two stateless resets. After a restart all peers need one at once.
const RESET_INTERVAL: Duration = Duration::from_millis(1);
/// Connections that may wait to be accepted.
const BACKLOG: usize = 1024;
/// Free ports that are tried before one is taken that another process has by TCP.
const OFFERS: usize = 16;
/// Addresses that a name is tried at, and the head start of each before the next.
const ADDRESSES: (usize, Duration) = (4, Duration::from_millis(100));

fn transport() -> Arc<quinn::TransportConfig> {
    let mut transport = quinn::TransportConfig::default();
    transport
        .max_concurrent_bidi_streams(VarInt::from_u32(1))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .datagram_receive_buffer_size(None)
        .stream_receive_window(VarInt::from_u32(WINDOW_BYTES))
        .receive_window(VarInt::from_u32(WINDOW_BYTES))
        .send_window(WINDOW_BYTES.into())
        .send_fairness(false)
        .keep_alive_interval(Some(KEEP_ALIVE))
        .max_idle_timeout(Some(VarInt::from_u32(IDLE.as_millis() as u32).into()));
    Arc::new(transport)
}

/// Connects to a node by QUIC.
#[derive(Debug, Clone)]
pub struct Connector {
    address: String,
    identity: Identity,
    patience: Duration,
}

#[derive(Debug, Clone)]
enum Identity {
    Certificate(Credentials),
    None(Authority),
}

impl Connector {
    /// Connects to `address`, `host:port`, whose host the node's certificate must name; connection and handshake
    /// together may take `patience`.
    pub fn new(address: impl Into<String>, credentials: Credentials, patience: Duration) -> Self {
        Self { address: address.into(), identity: Identity::Certificate(credentials), patience }
    }

    /// As [`Connector::new`] for a client that has no certificate. Only a node that checks rights lets it in.
    pub fn without_certificate(address: impl Into<String>, authority: Authority, patience: Duration) -> Self {
        Self { address: address.into(), identity: Identity::None(authority), patience }
    }
}

#[async_trait]
impl Connect for Connector {
    async fn connect(&self, hello: &Hello) -> Result<ClientConnection, ConnectError> {
        let side = match &self.identity {
            Identity::Certificate(credentials) => Arc::new(credentials.current().side()),
            Identity::None(authority) => authority.side(),
        };
        connect(&self.address, &side, hello, None, self.patience).await
    }

    fn address(&self) -> String {
        self.address.clone()
    }
}

/// A connection to the node at `address`, `host:port`, within `patience`. What is said on it goes by the role in
/// `hello`, and the node has to know it as the same.
///
/// # Errors
/// [`ConnectError`]; all but `Refused` may go well later.
pub async fn connect_as<Out: Message, In: Message>(
    address: &str,
    credentials: &Credentials,
    hello: &Hello,
    patience: Duration,
) -> Result<Connection<Out, In>, ConnectError> {
    connect_with_key(address, credentials, hello, None, patience).await
}

/// As [`connect_as`], for a node that shows its [node key](Shown::node_key).
///
/// # Errors
/// As those of [`connect_as`].
pub async fn connect_with_key<Out: Message, In: Message>(
    address: &str,
    credentials: &Credentials,
    hello: &Hello,
    node_key: Option<Bytes>,
    patience: Duration,
) -> Result<Connection<Out, In>, ConnectError> {
    connect(address, &credentials.current().side(), hello, node_key, patience).await
}

async fn connect<Out: Message, In: Message>(
    address: &str,
    side: &Side,
    hello: &Hello,
    node_key: Option<Bytes>,
    patience: Duration,
) -> Result<Connection<Out, In>, ConnectError> {
    // The last part is for finding out why there is no answer.
    let spare = (patience / 4).min(Duration::from_secs(1));
    let greet = async {
        let connection = dial(address, side).await?;
        let spoken = async {
            let stream = connection.open_bi().await.map_err(|error| trouble(address, side, &error))?;
            let mut halves = halves(stream, address, connection.clone());
            let theirs = halves.dial(hello, node_key).await?;
            Ok(halves.connection(theirs))
        };
        // This side may be refused only now.
        spoken.await.map_err(|error| refusal(address, side, connection.close_reason().as_ref()).unwrap_or(error))
    };
    match timeout(patience - spare, greet).await {
        Ok(done) => done,
        Err(_) => Err(silence(address, patience, spare).await),
    }
}

/// Why there is no answer by QUIC, as far as `spare` is enough to find out.
async fn silence(address: &str, patience: Duration, spare: Duration) -> ConnectError {
    match timeout(spare, TcpStream::connect(address)).await {
        Ok(Ok(_)) => ConnectError::Refused {
            address: address.to_owned(),
            reason:
                "nobody answers by QUIC, and somebody does by TCP: is it a node without certificates (connect without \
                     them), or does something in between hold UDP back?"
                    .to_owned(),
        },
        Ok(Err(source)) if source.kind() == io::ErrorKind::ConnectionRefused => {
            ConnectError::Unreachable { address: address.to_owned(), source }
        }
        _ => ConnectError::TimedOut { address: address.to_owned(), after: patience },
    }
}

/// The host of `host:port`, without the brackets of an IPv6 address.
fn host(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host)
}

/// The first of the addresses behind `address` that shows a good certificate.
async fn dial(address: &str, side: &Side) -> Result<quinn::Connection, ConnectError> {
    let unreachable = |source| ConnectError::Unreachable { address: address.to_owned(), source };
    let found = tokio::net::lookup_host(address).await.map_err(unreachable)?;
    let mut attempts = JoinSet::new();
    for (nth, socket) in (0..).zip(found.take(ADDRESSES.0)) {
        let (peer, host) = (address.to_owned(), host(address).to_owned());
        let side = side.clone();
        attempts.spawn(async move {
            tokio::time::sleep(ADDRESSES.1 * nth).await;
            let unreachable = |source| ConnectError::Unreachable { address: peer.clone(), source };
            let endpoint = Endpoint::client(unspecified(socket)).map_err(unreachable)?;
            let connecting = endpoint
                .connect_with(side.client.clone(), socket, &host)
                .map_err(|error| unreachable(io::Error::new(io::ErrorKind::InvalidInput, error.to_string())))?;
            connecting.await.map_err(|error| trouble(&peer, &side, &error))
        });
    }
    let nowhere = || unreachable(io::Error::new(io::ErrorKind::NotFound, "the name has no address"));
    let mut first = None;
    while let Some(ended) = attempts.join_next().await {
        match ended {
            Ok(Ok(connected)) => return Ok(connected),
            // A peer is there, and is refused: the others may be silent for long.
            Ok(Err(error @ ConnectError::Refused { .. })) => return Err(error),
            Ok(Err(error)) => first = first.or(Some(error)),
            // Attempts do not panic, and are not aborted while this waits for them.
            Err(_) => {}
        }
    }
    Err(first.unwrap_or_else(nowhere))
}

/// Where to dial `to` from.
fn unspecified(to: SocketAddr) -> SocketAddr {
    let any = if to.is_ipv4() { IpAddr::from(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
    SocketAddr::new(any, 0)
}

/// A port that listens by QUIC.
#[derive(Debug)]
pub struct Listener {
    endpoint: Endpoint,
    credentials: Credentials,
    local: SocketAddr,
    /// For clients that come by TCP; `None` where another process has that port.
    signpost: Option<TcpListener>,
}

/// A connection to a [`Listener`] before its handshake, which [`accept`] does.
#[derive(Debug)]
pub struct Incoming(Kind);

#[derive(Debug)]
enum Kind {
    Quic(Box<quinn::Incoming>, Credentials),
    Tcp(TcpStream),
}

impl Listener {
    /// Listens at `address`, `host:port`; port 0 takes a free one.
    ///
    /// # Errors
    /// Those of the system, with the address.
    pub async fn bind(address: &str, credentials: Credentials) -> io::Result<Self> {
        let cannot =
            |error: io::Error| io::Error::new(error.kind(), format!("cannot listen by QUIC at {address}: {error}"));
        let found = tokio::net::lookup_host(address).await.map_err(cannot)?.next();
        let wanted = found.ok_or_else(|| cannot(io::Error::other("the name has no address")))?;
        // Port 0 is any port, but one that is free by TCP too: the system looks at UDP only when it offers one.
        let mut offers = if wanted.port() == 0 { OFFERS } else { 1 };
        loop {
            let endpoint = listen(wanted, &credentials).map_err(cannot)?;
            let local = endpoint.local_addr().map_err(cannot)?;
            let signpost = TcpListener::bind(local).await.ok();
            offers -= 1;
            if signpost.is_some() || offers == 0 {
                return Ok(Self { endpoint, credentials, local, signpost });
            }
        }
    }

    /// Where it listens.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.local
    }

    /// The next incoming connection. Nothing is lost when this is dropped.
    ///
    /// # Errors
    /// The port is lost, or the system is out of something for the moment: wait a little before the next call.
    pub async fn accept(&self) -> io::Result<Incoming> {
        let by_tcp = async {
            match &self.signpost {
                Some(signpost) => signpost.accept().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            incoming = self.endpoint.accept() => match incoming {
                Some(incoming) => Ok(Incoming(Kind::Quic(Box::new(incoming), self.credentials.current()))),
                None => Err(io::Error::other(format!("the UDP port {} is lost: start the node again", self.local))),
            },
            by_tcp = by_tcp => by_tcp.map(|(stream, _)| Incoming(Kind::Tcp(stream))),
        }
    }
}

/// An endpoint whose keys follow from the private key and the address. So after a restart it answers a packet of an earlier
/// connection with a stateless reset (RFC 9000, section 10.3), and the peer need not wait for [`IDLE`].
fn listen(address: SocketAddr, credentials: &Credentials) -> io::Result<Endpoint> {
    let socket = UdpSocket::bind(address)?;
    let local = socket.local_addr()?;
    let derive = |purpose: &str| hmac::sign(&credentials.parts.secret, format!("{purpose} at {local}").as_bytes());
    let reset_key = hmac::Key::new(hmac::HMAC_SHA256, derive("stateless resets").as_ref());
    let id_key = derive("connection ids").as_ref().first_chunk().copied().map_or(0, u64::from_le_bytes);
    let mut config = EndpointConfig::new(Arc::new(reset_key));
    config.cid_generator(move || Box::new(HashedConnectionIdGenerator::from_key(id_key)));
    config.min_reset_interval(RESET_INTERVAL);
    Endpoint::new(config, Some(credentials.parts.server.clone()), socket, Arc::new(TokioRuntime))
}

/// Checks the peer's certificate and does the handshake, both within `patience`. A peer that is refused is told why.
///
/// # Errors
/// [`ConnectError`]. All of them are about this connection alone.
pub async fn accept(incoming: Incoming, hello: &Hello, patience: Duration) -> Result<Accepted, ConnectError> {
    accept_if(incoming, hello, patience, |_| None).await
}

/// As [`accept`], and also refuses a peer for which `judge` gives a reason.
///
/// # Errors
/// As those of [`accept`].
pub async fn accept_if(
    incoming: Incoming,
    hello: &Hello,
    patience: Duration,
    judge: impl Fn(&Hello) -> Option<String>,
) -> Result<Accepted, ConnectError> {
    accept_shown(incoming, hello, patience, ClientCertificate::Required, move |theirs, _| judge(theirs)).await
}

/// Whether the side that dials has to show a certificate. One that it shows is checked in any case.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum ClientCertificate {
    /// Without one it is refused by TLS.
    Required,
    /// It is for the judge to refuse it.
    Optional,
}

/// As [`accept_if`], with a `judge` that also sees what the peer has shown.
///
/// # Errors
/// As those of [`accept`].
pub async fn accept_shown(
    incoming: Incoming,
    hello: &Hello,
    patience: Duration,
    certificate: ClientCertificate,
    judge: impl Fn(&Hello, Shown<'_>) -> Option<String>,
) -> Result<Accepted, ConnectError> {
    let (incoming, credentials) = match incoming.0 {
        Kind::Quic(incoming, credentials) => (incoming, credentials),
        Kind::Tcp(stream) => {
            let words = |_: &Hello| {
                Some(
                    "it came by plain TCP, and this port is for QUIC: connect with certificates (--certs DIR), or with \
                     --ca FILE and a token"
                        .to_owned(),
                )
            };
            return tcp::accept_if(stream, hello, patience, words).await;
        }
    };
    let (peer, side) = (incoming.remote_address().to_string(), credentials.side());
    let greet = async {
        // As the files are now: those that the endpoint was made with may have been renewed.
        let server = Arc::new(match certificate {
            ClientCertificate::Required => credentials.parts.server.clone(),
            ClientCertificate::Optional => credentials.parts.lenient_server.clone(),
        });
        let connected = async { incoming.accept_with(server)?.await }.await;
        let connection = connected.map_err(|error| trouble(&peer, &side, &error))?;
        let name = name_of(&peer, &connection)?;
        let stream = connection.accept_bi().await.map_err(|error| trouble(&peer, &side, &error))?;
        let mut halves = halves(stream, &peer, connection.clone());
        let certified = name.clone();
        let judge =
            move |theirs: &Hello, shown: Shown<'_>| judge(theirs, Shown { certificate: certified.as_deref(), ..shown });
        let theirs = halves.welcome(hello, judge).await.map_err(|error| match error {
            ConnectError::Broken(_) => refusal(&peer, &side, connection.close_reason().as_ref()).unwrap_or(error),
            other => other,
        })?;
        Ok(Accepted { hello: theirs, stream: Stream::Quic(halves, name) })
    };
    within(patience, &peer, greet).await
}

/// As [`accept`] where only clients are served.
///
/// # Errors
/// As those of [`accept`].
pub async fn accept_client(
    incoming: Incoming,
    hello: &Hello,
    patience: Duration,
) -> Result<NodeConnection, ConnectError> {
    Ok(accept_if(incoming, hello, patience, wire::not_a_client).await?.into_connection())
}

/// The name in the certificate that the other side has shown, if any; TLS has checked it.
fn name_of(peer: &str, connection: &quinn::Connection) -> Result<Option<String>, ConnectError> {
    let shown = connection.peer_identity().and_then(|shown| shown.downcast::<Vec<CertificateDer<'static>>>().ok());
    let refused = |reason| ConnectError::Refused { address: peer.to_owned(), reason };
    let Some(der) = shown.as_ref().and_then(|shown| shown.first()) else {
        return Ok(None);
    };
    match Certificate::parse(der) {
        Ok(certificate) => Ok(Some(certificate.name)),
        Err(fault) => {
            let reason = format!("its certificate names nobody: {fault}");
            connection.close(VarInt::from_u32(0), reason.as_bytes());
            Err(refused(reason))
        }
    }
}

/// Why there is no connection, by what QUIC says.
fn trouble(peer: &str, side: &Side, error: &ConnectionError) -> ConnectError {
    refusal(peer, side, Some(error)).unwrap_or_else(|| lost(peer, error).into())
}

/// Why a connection has `ended`, if it has, and for a certificate.
fn refusal(peer: &str, side: &Side, ended: Option<&ConnectionError>) -> Option<ConnectError> {
    let reason = verify::refusal(ended?, side.own.as_ref(), &side.trust)?;
    Some(ConnectError::Refused { address: peer.to_owned(), reason })
}

/// What QUIC says of a connection that is at its end.
fn lost(peer: &str, error: &ConnectionError) -> NetError {
    let peer = peer.to_owned();
    match error {
        ConnectionError::ApplicationClosed(close) if close.reason.is_empty() => NetError::Closed { peer },
        ConnectionError::LocallyClosed | ConnectionError::Reset => NetError::Closed { peer },
        ConnectionError::TimedOut => {
            let words = format!("nothing was heard for {} s", IDLE.as_secs());
            NetError::Io { peer, source: io::Error::new(io::ErrorKind::TimedOut, words) }
        }
        other => NetError::Io { peer, source: io::Error::other(certificate::printable(&other.to_string())) },
    }
}

/// Both directions of the stream.
pub(super) type QuicHalves = Halves<RecvStream, Lingering>;

fn halves((write, read): (SendStream, RecvStream), peer: &str, connection: quinn::Connection) -> QuicHalves {
    Halves::new(read, Lingering(write), peer, move |peer, source| match connection.close_reason() {
        Some(reason) => lost(&peer, &reason),
        // The other side has let go of the stream.
        None if source.kind() == io::ErrorKind::ConnectionReset => NetError::Closed { peer },
        None => NetError::Io { peer, source },
    })
}

/// The half to write to. When it is dropped, what was written still goes out for a while, as it does by TCP: without
/// that, QUIC would throw it away together with the connection.
#[derive(Debug)]
pub(super) struct Lingering(SendStream);

impl AsyncWrite for Lingering {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        AsyncWrite::poll_write(Pin::new(&mut self.0), context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        AsyncWrite::poll_flush(Pin::new(&mut self.0), context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        AsyncWrite::poll_shutdown(Pin::new(&mut self.0), context)
    }
}

impl Drop for Lingering {
    fn drop(&mut self) {
        // It may have been finished before, and the connection may be gone.
        let _ = self.0.finish();
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            let taken_in = self.0.stopped();
            runtime.spawn(async move {
                let _ = timeout(CLOSING_TIME, taken_in).await;
            });
        }
    }
}
