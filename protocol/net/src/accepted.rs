//! An accepted connection whose message types are not chosen yet.

use std::fmt;

#[cfg(feature = "quic")]
use super::quic::QuicHalves;
use super::shm::{self, ShmHalves};
use super::stream::Greeting;
use super::tcp::{self, TcpHalves};
#[cfg(feature = "quic")]
use super::tls::{self, TlsHalves};
use super::{Connection, Hello, NetError};
use flexlog_protocol::wire::Message;

/// An accepted connection whose handshake is complete. The caller chooses the message types from the peer's role.
pub struct Accepted {
    pub(super) greeting: Greeting,
    pub(super) stream: Stream,
}

pub(super) enum Stream {
    Tcp(TcpHalves),
    SharedMemory(ShmHalves),
    #[cfg(feature = "quic")]
    Tls(TlsHalves),
    #[cfg(feature = "quic")]
    Quic(QuicHalves),
}

impl Accepted {
    /// The hello of the side that dialed.
    #[must_use]
    pub fn hello(&self) -> &Hello {
        &self.greeting.hello
    }

    /// The peer's human-readable address.
    #[must_use]
    pub fn peer(&self) -> &str {
        match &self.stream {
            Stream::Tcp(halves) => halves.peer(),
            Stream::SharedMemory(halves) => halves.peer(),
            #[cfg(feature = "quic")]
            Stream::Tls(halves) => halves.peer(),
            #[cfg(feature = "quic")]
            Stream::Quic(halves) => halves.peer(),
        }
    }

    /// The name in the peer's verified certificate; see [`Shown::certificate`](super::Shown::certificate).
    #[must_use]
    pub fn certificate_name(&self) -> Option<&str> {
        self.greeting.certificate.as_ref().map(|certificate| certificate.name.as_str())
    }

    /// Whether the peer's certificate is a node's; see
    /// [`Shown::has_node_certificate`](super::Shown::has_node_certificate).
    #[must_use]
    pub fn has_node_certificate(&self) -> bool {
        self.greeting.certificate.as_ref().is_some_and(|certificate| certificate.is_node)
    }

    /// The server's name in the dialed address; see [`Shown::server`](super::Shown::server).
    #[must_use]
    pub fn server(&self) -> &str {
        &self.greeting.server
    }

    /// Waits for the first message without consuming it. Returns `None` on failure; the next receive reports the cause.
    pub async fn peek<In: Message>(&mut self) -> Option<In> {
        let frame = match &mut self.stream {
            Stream::Tcp(halves) => halves.peek().await,
            Stream::SharedMemory(halves) => halves.peek().await,
            #[cfg(feature = "quic")]
            Stream::Tls(halves) => halves.peek().await,
            #[cfg(feature = "quic")]
            Stream::Quic(halves) => halves.peek().await,
        };
        let mut messages = Vec::new();
        In::decode(frame?, &mut messages).ok()?;
        messages.into_iter().next()
    }

    /// Moves the socket from the accepting runtime to the calling thread's runtime. A QUIC connection shares the
    /// listener's socket, and does not move.
    ///
    /// # Errors
    /// The runtime cannot register the socket. The connection is then closed.
    pub fn register_here(self) -> Result<Self, NetError> {
        match self.stream {
            Stream::Tcp(halves) => Ok(Self { stream: Stream::Tcp(tcp::register_here(halves)?), ..self }),
            Stream::SharedMemory(halves) => {
                Ok(Self { stream: Stream::SharedMemory(shm::register_here(halves)?), ..self })
            }
            #[cfg(feature = "quic")]
            Stream::Tls(halves) => Ok(Self { stream: Stream::Tls(tls::register_here(halves)?), ..self }),
            #[cfg(feature = "quic")]
            Stream::Quic(_) => Ok(self),
        }
    }

    /// Converts this into a connection with the message types of the peer's role.
    #[must_use]
    pub fn into_connection<Out: Message, In: Message>(self) -> Connection<Out, In> {
        match self.stream {
            Stream::Tcp(halves) => halves.connection(self.greeting.hello),
            Stream::SharedMemory(halves) => halves.connection(self.greeting.hello),
            #[cfg(feature = "quic")]
            Stream::Tls(halves) => halves.connection(self.greeting.hello),
            #[cfg(feature = "quic")]
            Stream::Quic(halves) => halves.connection(self.greeting.hello),
        }
    }
}

impl fmt::Debug for Accepted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.certificate_name();
        f.debug_struct("Accepted")
            .field("peer", &self.peer())
            .field("hello", &self.greeting.hello)
            .field("certificate_name", &name)
            .finish_non_exhaustive()
    }
}
