//! An accepted connection whose message types are not chosen yet.

use std::fmt;

#[cfg(feature = "quic")]
use super::quic::QuicHalves;
use super::shm::{self, ShmHalves};
use super::tcp::{self, TcpHalves};
use super::{Connection, Hello, NetError};
use crate::wire::Message;

/// An accepted connection whose handshake is complete. The caller chooses the message types from the peer's role.
pub struct Accepted {
    pub(super) hello: Hello,
    pub(super) stream: Stream,
}

pub(super) enum Stream {
    Tcp(TcpHalves),
    SharedMemory(ShmHalves),
    /// Includes the name in the peer's certificate, if it presented one.
    #[cfg(feature = "quic")]
    Quic(QuicHalves, Option<String>),
}

impl Accepted {
    /// The hello of the side that dialed.
    #[must_use]
    pub fn hello(&self) -> &Hello {
        &self.hello
    }

    /// The peer's human-readable address.
    #[must_use]
    pub fn peer(&self) -> &str {
        match &self.stream {
            Stream::Tcp(halves) => halves.peer(),
            Stream::SharedMemory(halves) => halves.peer(),
            #[cfg(feature = "quic")]
            Stream::Quic(halves, _) => halves.peer(),
        }
    }

    /// The common name in the peer's certificate. `None` unless the peer presented a certificate over QUIC.
    #[must_use]
    pub fn certificate_name(&self) -> Option<&str> {
        match &self.stream {
            Stream::Tcp(_) | Stream::SharedMemory(_) => None,
            #[cfg(feature = "quic")]
            Stream::Quic(_, name) => name.as_deref(),
        }
    }

    /// Waits for the first message without consuming it. Returns `None` on failure; the next receive reports the cause.
    pub async fn peek<In: Message>(&mut self) -> Option<In> {
        let frame = match &mut self.stream {
            Stream::Tcp(halves) => halves.peek().await,
            Stream::SharedMemory(halves) => halves.peek().await,
            #[cfg(feature = "quic")]
            Stream::Quic(halves, _) => halves.peek().await,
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
            Stream::Quic(..) => Ok(self),
        }
    }

    /// Converts this into a connection with the message types of the peer's role.
    #[must_use]
    pub fn into_connection<Out: Message, In: Message>(self) -> Connection<Out, In> {
        match self.stream {
            Stream::Tcp(halves) => halves.connection(self.hello),
            Stream::SharedMemory(halves) => halves.connection(self.hello),
            #[cfg(feature = "quic")]
            Stream::Quic(halves, _) => halves.connection(self.hello),
        }
    }
}

impl fmt::Debug for Accepted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.certificate_name();
        f.debug_struct("Accepted")
            .field("peer", &self.peer())
            .field("hello", &self.hello)
            .field("certificate_name", &name)
            .finish_non_exhaustive()
    }
}
