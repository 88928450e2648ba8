//! Connections over QUIC, for nodes and clients on different machines. They use mutual TLS 1.3, with the same
//! certificates as [`tls`].
//!
//! A connection carries one bidirectional stream, with the same frames and handshake as TCP. A peer without a valid
//! certificate is refused, and both sides learn why ([`ConnectError`]). A QUIC listener also binds the TCP port, to
//! tell TCP clients to use QUIC. A dialer that gets no answer over QUIC probes the TCP port. 0-RTT and session
//! resumption are disabled. A node that checks rights may also accept clients that have only an [`Authority`] and no
//! certificate.

#[cfg(test)]
pub(super) mod tests;

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{ConnectionError, Endpoint, EndpointConfig, RecvStream, SendStream, TokioRuntime, VarInt};
use quinn_proto::HashedConnectionIdGenerator;
use ring::hmac;
use rustls::pki_types::CertificateDer;
use tokio::io::AsyncWrite;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::accepted::Stream;
use super::stream::{Halves, PeerCertificate, with_timeout};
use super::tls::credentials::Side;
use super::tls::{self, Identity, verify};
pub use super::tls::{Authority, ClientCertificate, Credentials, CredentialsError, certificate, credentials};
use super::{
    Accepted, CLOSING_TIME, ClientConnection, Connect, ConnectError, Connection, NetError, NodeConnection, Shown,
    address, resolver, tcp,
};
use flexlog_protocol::api::Hello;
use flexlog_protocol::wire::{self, Message};

/// The flow control window: the most bytes in flight or buffered in each direction.
const WINDOW_BYTES: u32 = 4 << 20;
/// The interval between keepalive packets on an idle connection.
const KEEP_ALIVE: Duration = Duration::from_secs(3);
/// A connection is closed after this long without a packet from the peer.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The least time between two stateless resets. After a restart all peers need one at once.
const RESET_INTERVAL: Duration = Duration::from_millis(1);
/// Connections that may wait to be accepted.
const BACKLOG: usize = 1024;
/// How many ephemeral UDP ports are tried to find one that is also free for TCP.
const BIND_ATTEMPTS: usize = 16;
/// The most resolved addresses of a host name that are dialed.
const MAX_ADDRESSES: usize = 4;
/// The delay before the next resolved address is dialed.
const DIAL_STAGGER: Duration = Duration::from_millis(100);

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
        .max_idle_timeout(Some(VarInt::from_u32(IDLE_TIMEOUT.as_millis() as u32).into()));
    Arc::new(transport)
}

fn client_config(side: &Side) -> io::Result<quinn::ClientConfig> {
    let crypto = QuicClientConfig::try_from(Arc::clone(&side.client)).map_err(io::Error::other)?;
    let mut client = quinn::ClientConfig::new(Arc::new(crypto));
    client.transport_config(transport());
    Ok(client)
}

fn server_config(credentials: &Credentials, certificate: ClientCertificate) -> io::Result<quinn::ServerConfig> {
    let crypto = QuicServerConfig::try_from(credentials.server_config(certificate)).map_err(io::Error::other)?;
    let mut server = quinn::ServerConfig::with_crypto(Arc::new(crypto));
    server.transport_config(transport());
    server.max_incoming(BACKLOG);
    Ok(server)
}

/// Connects to a node by QUIC. A [`tls::Dialer`] also reaches nodes that speak TLS over TCP.
#[derive(Debug, Clone)]
pub struct Connector {
    address: String,
    identity: Identity,
    patience: Duration,
}

impl Connector {
    /// Creates a connector for `address` (`host:port`), whose host the node's certificate must name. `patience` is the
    /// timeout for connecting plus the handshake.
    pub fn new(address: impl Into<String>, credentials: Credentials, patience: Duration) -> Self {
        Self { address: address.into(), identity: Identity::Certificate(credentials), patience }
    }

    /// Like [`Connector::new`], for a client without a certificate. Only a node that checks rights accepts it.
    pub fn without_certificate(address: impl Into<String>, authority: Authority, patience: Duration) -> Self {
        Self { address: address.into(), identity: Identity::Anonymous(authority), patience }
    }
}

#[async_trait]
impl Connect for Connector {
    async fn connect(&self, hello: &Hello) -> Result<ClientConnection, ConnectError> {
        let (node, _) = address::split(&self.address);
        connect(&self.address, node, &self.identity.side(), hello, None, self.patience).await
    }

    fn address(&self) -> String {
        self.address.clone()
    }
}

/// Connects to the node at `address` (`host:port`), with the timeout `patience`. The message types must be those that
/// the node expects for the role in `hello`.
///
/// # Errors
/// See [`ConnectError::is_retryable`] for the errors that are worth a retry.
pub async fn connect_as<Out: Message, In: Message>(
    address: &str,
    credentials: &Credentials,
    hello: &Hello,
    patience: Duration,
) -> Result<Connection<Out, In>, ConnectError> {
    connect_with_key(address, credentials, hello, None, patience).await
}

/// Like [`connect_as`], for a node, which [claims](Shown::claim) to be one with an empty `node_key`.
///
/// # Errors
/// A `ConnectError`, as for [`connect_as`].
pub async fn connect_with_key<Out: Message, In: Message>(
    address: &str,
    credentials: &Credentials,
    hello: &Hello,
    node_key: Option<Bytes>,
    patience: Duration,
) -> Result<Connection<Out, In>, ConnectError> {
    connect_via(address, address::split(address).0, credentials, hello, node_key, patience).await
}

/// Like [`connect_with_key`], but connects to the socket address `via`. The certificate must still name the host of
/// `address`.
///
/// # Errors
/// A `ConnectError`, as for [`connect_as`].
pub async fn connect_via<Out: Message, In: Message>(
    address: &str,
    via: &str,
    credentials: &Credentials,
    hello: &Hello,
    node_key: Option<Bytes>,
    patience: Duration,
) -> Result<Connection<Out, In>, ConnectError> {
    connect(address, via, &credentials.current().side(), hello, node_key, patience).await
}

async fn connect<Out: Message, In: Message>(
    address: &str,
    via: &str,
    side: &Side,
    hello: &Hello,
    node_key: Option<Bytes>,
    patience: Duration,
) -> Result<Connection<Out, In>, ConnectError> {
    // Reserve part of the timeout for diagnosing a missing answer.
    let probe_timeout = (patience / 4).min(Duration::from_secs(1));
    let handshake = async {
        let connection = dial(address, via, side).await?;
        exchange_hellos(address, connection, side, hello, node_key).await
    };
    match timeout(patience - probe_timeout, handshake).await {
        Ok(done) => done,
        Err(_) => Err(diagnose_timeout(address, via, patience, probe_timeout).await),
    }
}

pub(super) async fn exchange_hellos<Out: Message, In: Message>(
    address: &str,
    connection: quinn::Connection,
    side: &Side,
    hello: &Hello,
    node_key: Option<Bytes>,
) -> Result<Connection<Out, In>, ConnectError> {
    let exchange = async {
        let stream = connection.open_bi().await.map_err(|error| connect_error(address, side, &error))?;
        let mut halves = halves(stream, address, connection.clone());
        let theirs = halves.dial(hello, node_key).await?;
        Ok(halves.connection(theirs))
    };
    // In TLS 1.3, the refusal of a client certificate may arrive this late.
    exchange.await.map_err(|error| refusal(address, side, connection.close_reason().as_ref()).unwrap_or(error))
}

/// Probes the TCP port for up to `probe_timeout`, to explain why QUIC got no answer.
async fn diagnose_timeout(address: &str, via: &str, patience: Duration, probe_timeout: Duration) -> ConnectError {
    match timeout(probe_timeout, resolver::connect(via)).await {
        Ok(Ok(_)) => ConnectError::Refused {
            address: address.to_owned(),
            reason: "the address answers over TCP but not over QUIC: is it a node without certificates (connect \
                     without them) or one that uses TLS over TCP, or does a firewall block UDP?"
                .to_owned(),
        },
        Ok(Err(source)) if source.kind() == io::ErrorKind::ConnectionRefused => {
            ConnectError::Unreachable { address: address.to_owned(), source }
        }
        _ => ConnectError::TimedOut { address: address.to_owned(), after: patience },
    }
}

/// Completes once it is certain that nothing listens at the UDP port of `node`, and otherwise never. The QUIC library
/// ignores the ICMP message that says so.
pub(super) async fn port_is_closed(node: &str) {
    let Ok(found) = resolver::resolve(node).await else { return };
    for target in found.into_iter().take(MAX_ADDRESSES) {
        let probe = async {
            let socket = tokio::net::UdpSocket::bind(unspecified(target)).await?;
            socket.connect(target).await?;
            // A QUIC endpoint ignores a packet this short.
            socket.send(&[0]).await?;
            socket.recv(&mut [0]).await
        };
        if probe.await.is_ok() {
            return std::future::pending().await;
        }
    }
}

/// Connects to the first resolved address that presents a valid certificate.
pub(super) async fn dial(address: &str, via: &str, side: &Side) -> Result<quinn::Connection, ConnectError> {
    let unreachable = |source| ConnectError::Unreachable { address: address.to_owned(), source };
    let found = resolver::resolve(via).await.map_err(unreachable)?;
    let mut attempts = JoinSet::new();
    for (nth, socket) in (0..).zip(found.into_iter().take(MAX_ADDRESSES)) {
        let (peer, host) = (address.to_owned(), address::host(address).to_owned());
        let side = side.clone();
        attempts.spawn(async move {
            tokio::time::sleep(DIAL_STAGGER * nth).await;
            let unreachable = |source| ConnectError::Unreachable { address: peer.clone(), source };
            let endpoint = Endpoint::client(unspecified(socket)).map_err(unreachable)?;
            let connecting = endpoint
                .connect_with(client_config(&side).map_err(unreachable)?, socket, &host)
                .map_err(|error| unreachable(io::Error::new(io::ErrorKind::InvalidInput, error.to_string())))?;
            connecting.await.map_err(|error| connect_error(&peer, &side, &error))
        });
    }
    let no_address = || unreachable(io::Error::new(io::ErrorKind::NotFound, "the name has no address"));
    let mut first = None;
    while let Some(ended) = attempts.join_next().await {
        match ended {
            Ok(Ok(connected)) => return Ok(connected),
            // Report a refusal at once, since the other addresses may take long to time out.
            Ok(Err(error @ ConnectError::Refused { .. })) => return Err(error),
            Ok(Err(error)) => first = first.or(Some(error)),
            // Attempts do not panic, and are not aborted while this waits for them.
            Err(_) => {}
        }
    }
    Err(first.unwrap_or_else(no_address))
}

/// The wildcard local address in the address family of `to`.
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
    /// Tells TCP clients to use QUIC. `None` if another process has bound the TCP port.
    tcp_listener: Option<TcpListener>,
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
    /// Operating system errors, with the address in the message.
    pub async fn bind(address: &str, credentials: Credentials) -> io::Result<Self> {
        let bind_error =
            |error: io::Error| io::Error::new(error.kind(), format!("cannot listen by QUIC at {address}: {error}"));
        let found = tokio::net::lookup_host(address).await.map_err(bind_error)?.next();
        let wanted = found.ok_or_else(|| bind_error(io::Error::other("the name has no address")))?;
        // For port 0 the kernel picks a free UDP port, which may be taken for TCP. Retry in that case.
        let mut attempts_left = if wanted.port() == 0 { BIND_ATTEMPTS } else { 1 };
        loop {
            let endpoint = listen(wanted, &credentials).map_err(bind_error)?;
            let local = endpoint.local_addr().map_err(bind_error)?;
            let tcp_listener = TcpListener::bind(local).await.ok();
            attempts_left -= 1;
            if tcp_listener.is_some() || attempts_left == 0 {
                return Ok(Self { endpoint, credentials, local, tcp_listener });
            }
        }
    }

    /// The bound address.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.local
    }

    /// Waits for the next incoming connection. Cancellation safe.
    ///
    /// # Errors
    /// The socket was closed, or the system is temporarily out of resources. Back off before the next call.
    pub async fn accept(&self) -> io::Result<Incoming> {
        let by_tcp = async {
            match &self.tcp_listener {
                Some(tcp_listener) => tcp_listener.accept().await,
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

/// An endpoint whose keys follow from the private key and the address. So after a restart it answers a packet of an
/// earlier connection with a stateless reset (RFC 9000, section 10.3), and the peer need not wait for [`IDLE_TIMEOUT`].
fn listen(address: SocketAddr, credentials: &Credentials) -> io::Result<Endpoint> {
    let socket = UdpSocket::bind(address)?;
    let local = socket.local_addr()?;
    let derive = |purpose: &str| hmac::sign(credentials.secret(), format!("{purpose} at {local}").as_bytes());
    let reset_key = hmac::Key::new(hmac::HMAC_SHA256, derive("stateless resets").as_ref());
    let id_key = derive("connection ids").as_ref().first_chunk().copied().map_or(0, u64::from_le_bytes);
    let mut config = EndpointConfig::new(Arc::new(reset_key));
    config.cid_generator(move || Box::new(HashedConnectionIdGenerator::from_key(id_key)));
    config.min_reset_interval(RESET_INTERVAL);
    let server = server_config(credentials, ClientCertificate::Required)?;
    Endpoint::new(config, Some(server), socket, Arc::new(TokioRuntime))
}

/// Checks the peer's certificate and does the handshake, both within `patience`. A peer that is refused is told why.
///
/// # Errors
/// A [`ConnectError`], which affects only this connection.
pub async fn accept(incoming: Incoming, hello: &Hello, patience: Duration) -> Result<Accepted, ConnectError> {
    accept_if(incoming, hello, patience, |_| None).await
}

/// Like [`accept`], but also refuses a peer for which `judge` gives a reason.
///
/// # Errors
/// A `ConnectError` that affects only this connection, as for [`accept`].
pub async fn accept_if(
    incoming: Incoming,
    hello: &Hello,
    patience: Duration,
    judge: impl Fn(&Hello) -> Option<String>,
) -> Result<Accepted, ConnectError> {
    accept_shown(incoming, hello, patience, ClientCertificate::Required, move |theirs, _| judge(theirs)).await
}

/// Like [`accept_if`], but `judge` also receives the peer's credentials.
///
/// # Errors
/// A `ConnectError` that affects only this connection, as for [`accept`].
pub async fn accept_shown(
    incoming: Incoming,
    hello: &Hello,
    patience: Duration,
    certificate: ClientCertificate,
    judge: impl Fn(&Hello, Shown<'_>) -> Option<String>,
) -> Result<Accepted, ConnectError> {
    let (incoming, credentials) = match incoming.0 {
        Kind::Quic(incoming, credentials) => (incoming, credentials),
        Kind::Tcp(stream) => return refuse_tcp(stream, hello, patience).await,
    };
    let (peer, side) = (incoming.remote_address().to_string(), credentials.side());
    let handshake = async {
        // Use the current credentials: the files may have been renewed since the endpoint was created.
        let server = server_config(&credentials, certificate);
        let server = Arc::new(server.map_err(|source| NetError::Io { peer: peer.clone(), source })?);
        let connected = async { incoming.accept_with(server)?.await }.await;
        let connection = connected.map_err(|error| connect_error(&peer, &side, &error))?;
        let certified = identify(&peer, &connection, &credentials)?;
        let stream = connection.accept_bi().await.map_err(|error| connect_error(&peer, &side, &error))?;
        let mut halves = halves(stream, &peer, connection.clone());
        let greeting = halves.welcome(hello, certified, judge).await.map_err(|error| match error {
            ConnectError::Broken(_) => refusal(&peer, &side, connection.close_reason().as_ref()).unwrap_or(error),
            other => other,
        })?;
        Ok(Accepted { greeting, stream: Stream::Quic(halves) })
    };
    with_timeout(patience, &peer, handshake).await
}

/// Like [`accept`], but refuses every peer that is not a client.
///
/// # Errors
/// A `ConnectError` that affects only this connection, as for [`accept`].
pub async fn accept_client(
    incoming: Incoming,
    hello: &Hello,
    patience: Duration,
) -> Result<NodeConnection, ConnectError> {
    Ok(accept_if(incoming, hello, patience, wire::not_a_client).await?.into_connection())
}

/// Answers a peer at the TCP port with a refusal. Always fails.
async fn refuse_tcp(stream: TcpStream, hello: &Hello, patience: Duration) -> Result<Accepted, ConnectError> {
    let peer = tcp::peer_of(&stream);
    let refuse = async {
        let is_tls = tls::starts_with_tls(&stream).await;
        let refused = tls::refuse_plain(stream, hello, patience, "QUIC").await;
        // Clients try TLS beside QUIC, which is no protocol violation.
        if is_tls { Err(NetError::Closed { peer: peer.clone() }.into()) } else { refused }
    };
    with_timeout(patience, &peer, refuse).await
}

/// Reads the peer's verified certificate, if it presented one.
fn identify(
    peer: &str,
    connection: &quinn::Connection,
    credentials: &Credentials,
) -> Result<Option<PeerCertificate>, ConnectError> {
    let chain = connection.peer_identity().and_then(|chain| chain.downcast::<Vec<CertificateDer<'static>>>().ok());
    credentials.identify(&chain.unwrap_or_default()).map_err(|reason| {
        connection.close(VarInt::from_u32(0), reason.as_bytes());
        ConnectError::Refused { address: peer.to_owned(), reason }
    })
}

/// Converts a QUIC error during the handshake into a refusal or a broken connection.
fn connect_error(peer: &str, side: &Side, error: &ConnectionError) -> ConnectError {
    refusal(peer, side, Some(error)).unwrap_or_else(|| net_error(peer, error).into())
}

/// Returns a refusal if the connection has `ended` because of a certificate.
fn refusal(peer: &str, side: &Side, ended: Option<&ConnectionError>) -> Option<ConnectError> {
    let reason = verify::quic_refusal(ended?, side.own.as_ref(), &side.trust)?;
    Some(ConnectError::Refused { address: peer.to_owned(), reason })
}

/// Converts QUIC's close reason into a connection error.
fn net_error(peer: &str, error: &ConnectionError) -> NetError {
    let peer = peer.to_owned();
    match error {
        ConnectionError::ApplicationClosed(close) if close.reason.is_empty() => NetError::Closed { peer },
        // QUIC sends that close in this form during the handshake (RFC 9000, section 10.2.3).
        ConnectionError::ConnectionClosed(close)
            if close.error_code == quinn::TransportErrorCode::APPLICATION_ERROR =>
        {
            NetError::Closed { peer }
        }
        ConnectionError::LocallyClosed | ConnectionError::Reset => NetError::Closed { peer },
        ConnectionError::TimedOut => {
            let reason = format!("nothing was received for {} s", IDLE_TIMEOUT.as_secs());
            NetError::Io { peer, source: io::Error::new(io::ErrorKind::TimedOut, reason) }
        }
        other => NetError::Io { peer, source: io::Error::other(certificate::printable(&other.to_string())) },
    }
}

/// Both directions of the stream.
pub(super) type QuicHalves = Halves<RecvStream, Lingering>;

fn halves((write, read): (SendStream, RecvStream), peer: &str, connection: quinn::Connection) -> QuicHalves {
    Halves::new(read, Lingering(write), peer, move |peer, source| match connection.close_reason() {
        Some(reason) => net_error(&peer, &reason),
        // The peer has dropped the stream.
        None if source.kind() == io::ErrorKind::ConnectionReset => NetError::Closed { peer },
        None => NetError::Io { peer, source },
    })
}

/// The write half. After a drop it keeps delivering written data for a while, as TCP does. QUIC would otherwise discard
/// that data with the connection.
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
        // The stream may already be finished, and the connection may be gone.
        let _ = self.0.finish();
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            let acknowledged = self.0.stopped();
            runtime.spawn(async move {
                let _ = timeout(CLOSING_TIME, acknowledged).await;
            });
        }
    }
}
