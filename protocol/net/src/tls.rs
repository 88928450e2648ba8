//! Connections over TLS 1.3 on TCP, and the certificates that they share with [`quic`](super::quic).
//!
//! After the TLS handshake a connection carries the same frames and handshake as plain TCP. The dialer verifies the
//! node's certificate for the host in the address, and the node verifies the dialer's certificate if there is one.
//! Session resumption is disabled. A peer that dials with plain TCP is told so in plain text.
//!
//! Nodes know their cluster's transport, and call [`connect_via`]. Clients use a [`Dialer`], which finds out whether a
//! node speaks TLS over TCP or QUIC.

mod authority;
pub mod certificate;
pub mod credentials;
mod detect;
mod records;
mod renewal;
#[cfg(test)]
mod tests;
pub(super) mod verify;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;

pub use self::authority::Authority;
use self::credentials::Side;
pub use self::credentials::{Credentials, CredentialsError};
pub(super) use self::detect::Identity;
pub use self::detect::{Connector, Dialer};
use super::accepted::Stream;
use super::stream::{Halves, with_timeout};
use super::{Accepted, ConnectError, Connection, NetError, Shown, address, resolver, tcp};
use flexlog_protocol::api::Hello;
use flexlog_protocol::wire::Message;

/// The ALPN identifier. It is the same for all protocol versions, which the handshake negotiates.
pub(super) const ALPN: &[u8] = b"flexlog/1";
/// The start of a TLS client's first record: the type "handshake", and the major version. As the start of a frame it
/// would announce 790 bytes or more, and a hello is far shorter.
const RECORD_START: [u8; 2] = [22, 3];

/// Selects whether the dialing side must present a certificate. A presented certificate is always verified.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum ClientCertificate {
    /// TLS refuses a peer without a certificate.
    Required,
    /// The `judge` callback decides about a peer without a certificate.
    Optional,
}

/// Both directions of a connection.
pub(super) type TlsHalves = Halves<records::Reader, records::Writer>;

/// Connects to the server at `address` through the socket address `via`, which is usually the `HOST:PORT` of `address`.
/// The certificate must name the host of `address`. `patience` is the timeout for connecting plus the handshake.
///
/// # Errors
/// See [`ConnectError::is_retryable`] for the errors that are worth a retry.
pub async fn connect_via<Out: Message, In: Message>(
    address: &str,
    via: &str,
    credentials: &Credentials,
    hello: &Hello,
    node_key: Option<Bytes>,
    patience: Duration,
) -> Result<Connection<Out, In>, ConnectError> {
    let side = credentials.current().side();
    let handshake = async {
        let halves = dial(address, via, &side).await.map_err(|failure| failure.into_error(address))?;
        exchange_hellos(halves, &side, hello, node_key).await
    };
    with_timeout(patience, address, handshake).await
}

/// Why no TLS session was established.
enum DialFailure {
    /// The peer answered in another protocol.
    NotTls,
    Other(ConnectError),
}

impl DialFailure {
    fn into_error(self, address: &str) -> ConnectError {
        let reason = "it does not answer with TLS: is it a node without certificates (connect without them), or one \
                      that uses QUIC?";
        match self {
            Self::NotTls => ConnectError::Refused { address: address.to_owned(), reason: reason.to_owned() },
            Self::Other(error) => error,
        }
    }
}

/// Connects, and runs the TLS handshake.
async fn dial(address: &str, via: &str, side: &Side) -> Result<TlsHalves, DialFailure> {
    let unreachable = |source| DialFailure::Other(ConnectError::Unreachable { address: address.to_owned(), source });
    let host = ServerName::try_from(address::host(address).to_owned())
        .map_err(|error| unreachable(io::Error::new(io::ErrorKind::InvalidInput, error)))?;
    let stream = resolver::connect(via).await.map_err(unreachable)?;
    let handshake = async {
        let client = rustls::ClientConnection::new(Arc::clone(&side.client), host).map_err(io::Error::other)?;
        let (read, write) = tcp::split(stream)?;
        records::handshake(client.into(), read, write).await
    };
    match handshake.await {
        Ok((reader, writer)) => Ok(Halves::new(reader, writer, address, tcp::map_io_error).over_tcp()),
        Err(error) if matches!(tls_error(&error), Some(rustls::Error::InvalidMessage(_))) => Err(DialFailure::NotTls),
        Err(error) => Err(DialFailure::Other(explain(tcp::map_io_error(address.to_owned(), error).into(), side))),
    }
}

async fn exchange_hellos<Out: Message, In: Message>(
    mut halves: TlsHalves,
    side: &Side,
    hello: &Hello,
    node_key: Option<Bytes>,
) -> Result<Connection<Out, In>, ConnectError> {
    // In TLS 1.3, the refusal of a client certificate arrives this late.
    let theirs = halves.dial(hello, node_key).await.map_err(|error| explain(error, side))?;
    Ok(halves.connection(theirs))
}

/// Runs the TLS handshake and exchanges hellos on an accepted socket, both within `patience`. A peer for which `judge`
/// gives a reason is refused and told why.
///
/// # Errors
/// A [`ConnectError`], which affects only this connection.
pub async fn accept_shown(
    stream: TcpStream,
    credentials: &Credentials,
    hello: &Hello,
    patience: Duration,
    certificate: ClientCertificate,
    judge: impl Fn(&Hello, Shown<'_>) -> Option<String>,
) -> Result<Accepted, ConnectError> {
    let peer = tcp::peer_of(&stream);
    let handshake = async {
        if !starts_with_tls(&stream).await {
            return refuse_plain(stream, hello, patience, "TLS").await;
        }
        let credentials = credentials.current();
        let session = async {
            let config = credentials.server_config(certificate);
            let server = rustls::ServerConnection::new(config).map_err(io::Error::other)?;
            let (read, write) = tcp::split(stream)?;
            records::handshake(server.into(), read, write).await
        };
        let failed = |error| explain(tcp::map_io_error(peer.clone(), error).into(), &credentials.side());
        let (reader, writer) = session.await.map_err(failed)?;
        let certified = credentials.identify(&reader.peer_certificates());
        let mut halves = Halves::new(reader, writer, &peer, tcp::map_io_error);
        let greeting = match certified {
            Ok(certified) => halves.welcome(hello, certified, judge).await?,
            Err(reason) => halves.welcome(hello, None, |_, _| Some(reason.clone())).await?,
        };
        Ok(Accepted { greeting, stream: Stream::Tls(halves) })
    };
    with_timeout(patience, &peer, handshake).await
}

/// Waits for the peer's first bytes, and returns whether they begin a TLS handshake. Consumes nothing.
pub(super) async fn starts_with_tls(stream: &TcpStream) -> bool {
    let mut start = [0; RECORD_START.len()];
    stream.peek(&mut start).await.is_ok_and(|bytes| bytes > 0 && RECORD_START.starts_with(&start[..bytes]))
}

/// Tells a peer that dialed with plain TCP that the port is for `transport`. Always fails.
pub(super) async fn refuse_plain(
    stream: TcpStream,
    hello: &Hello,
    patience: Duration,
    transport: &str,
) -> Result<Accepted, ConnectError> {
    let reason = format!(
        "the client uses plain TCP, but this port is for {transport}: connect with certificates (--certs DIR), or \
         with --ca FILE and a token"
    );
    tcp::accept_if(stream, hello, patience, |_| Some(reason.clone())).await
}

/// Moves the socket to the calling thread's runtime.
pub(super) fn register_here(halves: TlsHalves) -> Result<TlsHalves, NetError> {
    halves.replace_handles(records::register_here)
}

fn tls_error(error: &io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}

/// Turns a TLS failure into a refusal with advice, and leaves other errors as they are.
fn explain(error: ConnectError, side: &Side) -> ConnectError {
    if let ConnectError::Broken(NetError::Io { peer, source }) = &error
        && let Some(failure) = tls_error(source)
    {
        let reason = verify::tls_refusal(failure, side.own.as_ref(), &side.trust);
        return ConnectError::Refused { address: peer.clone(), reason };
    }
    error
}
