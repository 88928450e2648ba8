//! A connection that was accepted, before the accepting side has settled what is said on it.

use std::fmt;

#[cfg(feature = "quic")]
use super::quic::QuicHalves;
use super::shm::{self, ShmHalves};
use super::tcp::{self, TcpHalves};
use super::{Connection, Hello, NetError};
use crate::wire::Message;

/// A connection whose handshake is done, from the side that accepted it. The other side's role says which messages
/// belong on it; what goes with which role is for the caller to know.
pub struct Accepted {
    pub(super) hello: Hello,
    pub(super) stream: Stream,
}

pub(super) enum Stream {
    Tcp(TcpHalves),
    SharedMemory(ShmHalves),
    /// With the name in the peer's certificate, if it has shown one.
    #[cfg(feature = "quic")]
    Quic(QuicHalves, Option<String>),
}

impl Accepted {
    /// The hello of the side that dialed.
    #[must_use]
    pub fn hello(&self) -> &Hello {
        &self.hello
    }

    /// Its address, human-readable.
    #[must_use]
    pub fn peer(&self) -> &str {
        match &self.stream {
            Stream::Tcp(halves) => halves.peer(),
            Stream::SharedMemory(halves) => halves.peer(),
            #[cfg(feature = "quic")]
            Stream::Quic(halves, _) => halves.peer(),
        }
    }

    /// The name that the cluster's CA gave to it: the common name of its certificate. `None` by TCP, and of a
    /// client that has none.
    #[must_use]
    pub fn certificate_name(&self) -> Option<&str> {
        match &self.stream {
            Stream::Tcp(_) | Stream::SharedMemory(_) => None,
            #[cfg(feature = "quic")]
            Stream::Quic(_, name) => name.as_deref(),
        }
    }

    /// Waits for the first message, which stays to be received. `None` where there is none: receiving says why.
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

    /// The same for the calling thread: its own runtime waits for the socket, and no longer the one that accepted it. By QUIC
    /// the socket is the listener's, and stays there.
    ///
    /// # Errors
    /// The runtime does not take the socket; the connection is closed then.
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

    /// The connection, for the messages that go with the other side's role.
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
