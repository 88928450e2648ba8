//! FlexLog's transports: how two sides of a connection exchange messages.
//!
//! **This crate is internal:** any release may change it, except for the types that `flexlog-client` re-exports.
//!
//! A [`Connection`] is a [`Sender`] of one message type and a [`Receiver`] of another, so it can be read and written
//! concurrently. There are five transports: [`tcp`], the encrypted `tls` and `quic` (both behind the feature `quic`),
//! [`shm`] in place of TCP on one machine, and [`in_process`], which passes messages without encoding them. All begin
//! with the same handshake ([`Hello`], [`Welcome`](flexlog_protocol::api::Welcome)) and pass the same conformance tests. They need
//! a tokio runtime with its I/O and time drivers enabled. Every dialer accepts a [server address](address).
//!
//! Messages arrive once and in order, or the connection ends. Both halves are cancellation safe: the next call sends
//! the messages that a cancelled [`Sender::send`] had taken, and a cancelled [`Receiver::recv`] loses nothing.

#![allow(missing_docs, reason = "the crate is internal")]

mod accepted;
mod buffer;
mod frame;
pub mod in_process;
pub mod open_files;
pub mod pem;
mod presence;
pub mod proof;
#[cfg(feature = "quic")]
pub mod quic;
mod resolver;
pub mod shm;
mod stream;
pub mod tcp;
#[cfg(feature = "quic")]
pub mod tls;
pub mod watcher;

use std::io;
use std::time::Duration;

use async_trait::async_trait;

use flexlog_protocol::access::AccessRefusal;
use flexlog_protocol::address;
use flexlog_protocol::api::{Answer, FailureCode, Hello, Request};
use flexlog_protocol::wire::WireError;
use flexlog_protocol::wire::text::code_of_reason;

pub use accepted::Accepted;
pub use frame::{FrameReader, FrameWriter};
pub use proof::NodeClaim;
pub use resolver::{cached_addresses, enable_address_cache, resolve, restore_addresses};

/// How long [`close`] waits for the peer to read the reason and disconnect.
pub const CLOSING_TIME: Duration = Duration::from_secs(1);

/// An error that ends an established connection.
#[derive(Debug, thiserror::Error)]
pub enum NetError {
    /// The network failed.
    #[error("the connection to {peer} broke: {source}")]
    Io {
        /// The other side's address.
        peer: String,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The peer violated the protocol, or a message cannot be encoded.
    #[error("{peer}: {source}")]
    Wire {
        /// The other side's address.
        peer: String,
        /// The protocol error.
        source: WireError,
    },
    /// The peer closed the connection.
    #[error("the connection to {peer} is closed")]
    Closed {
        /// The other side's address.
        peer: String,
    },
}

/// A failure to establish a connection.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// Nothing listens at the address.
    #[error(
        "cannot reach a node at {address}: {source}. Is it running (`flexlog up` or `serve`), and is the address right?"
    )]
    Unreachable {
        /// The address that was dialed.
        address: String,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The handshake did not complete in time.
    #[error("{address} did not answer within {} ms: is it a FlexLog node, and is it overloaded?", after.as_millis())]
    TimedOut {
        /// The peer's address.
        address: String,
        /// The timeout that expired.
        after: Duration,
    },
    /// One side refuses the other.
    #[error("{address}: no connection, {reason}")]
    Refused {
        /// The other side's address.
        address: String,
        /// The human-readable reason.
        reason: String,
    },
    /// The connection broke before the handshake was done.
    #[error("no handshake: {0}")]
    Broken(#[from] NetError),
}

impl ConnectError {
    /// Returns whether a retry may succeed. Refusals, except for an exceeded limit, and protocol violations are
    /// permanent.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Refused { .. } => self.access_refusal() == Some(AccessRefusal::OverLimit),
            Self::Broken(NetError::Wire { source, .. }) => matches!(source, WireError::Truncated { .. }),
            Self::Unreachable { .. } | Self::TimedOut { .. } | Self::Broken(_) => true,
        }
    }

    /// Returns the kind of refusal, if access control refused the connection.
    #[must_use]
    pub fn access_refusal(&self) -> Option<AccessRefusal> {
        self.code()?.access_refusal()
    }

    /// The code of a refusal.
    #[doc(hidden)]
    #[must_use]
    pub fn code(&self) -> Option<FailureCode> {
        if let Self::Refused { reason, .. } = self { Some(code_of_reason(reason)) } else { None }
    }

    /// Always `false`, since connecting has no side effects.
    #[must_use]
    pub fn is_outcome_unknown(&self) -> bool {
        false
    }
}

/// The credentials that the dialing side presented in the handshake.
#[derive(Clone, Copy)]
#[non_exhaustive]
pub struct Shown<'a> {
    /// Whether the dialer claims to be a node, and has the cluster's key.
    pub claim: NodeClaim,
    /// The name in the dialer's verified certificate: the common name, or else the first host.
    pub certificate: Option<&'a str>,
    /// Whether that certificate is a node's: it may act as a server, and names a host. Loopback hosts count only if the
    /// accepting side's own certificate has no others.
    pub has_node_certificate: bool,
    /// The server's name in the dialed [address]; empty for a plain `HOST:PORT`.
    pub server: &'a str,
}

/// The sending half of a connection.
#[async_trait]
pub trait Sender<M>: Send {
    /// Sends all of `batch` in order, and leaves it empty. An empty batch flushes the remainder of a cancelled call.
    ///
    /// Takes the whole batch first, and then waits while the peer applies backpressure. On return the transport has the
    /// messages, but the peer may not have received them yet.
    ///
    /// # Errors
    /// Every error is final for the connection.
    async fn send(&mut self, batch: &mut Vec<M>) -> Result<(), NetError>;

    /// Flushes pending messages and signals the end of the stream. The peer's `recv` then returns `false`.
    ///
    /// # Errors
    /// Every error is final for the connection, as for [`Sender::send`].
    async fn finish(&mut self) -> Result<(), NetError>;

    /// Whether the kernel delivers what was sent even if this process exits.
    #[doc(hidden)]
    fn is_kernel_buffered(&self) -> bool {
        false
    }
}

/// The receiving half of a connection.
#[async_trait]
pub trait Receiver<M>: Send {
    /// Waits for at least one message, and appends all received messages to `into`.
    ///
    /// Returns `false`, with nothing added, when the other side has finished.
    ///
    /// # Errors
    /// Every error is final for the connection. Messages that preceded the error may have been appended.
    async fn recv(&mut self, into: &mut Vec<M>) -> Result<bool, NetError>;

    /// Reads and discards input until the peer finishes or the connection breaks.
    async fn discard(&mut self);

    /// The number of bytes received so far, including partial messages. 0 for a transport without a byte stream.
    fn received_bytes(&self) -> u64 {
        0
    }
}

/// A connection whose handshake is done.
pub struct Connection<Out, In> {
    /// Messages to the other side.
    pub sender: Box<dyn Sender<Out>>,
    /// Messages from the other side.
    pub receiver: Box<dyn Receiver<In>>,
    /// The hello of the other side.
    pub hello: Hello,
    /// The other side's address, human-readable.
    pub peer: String,
}

impl<Out, In> std::fmt::Debug for Connection<Out, In> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Connection").field("peer", &self.peer).field("hello", &self.hello).finish_non_exhaustive()
    }
}

/// A connection from the client's side.
pub type ClientConnection = Connection<Request, Answer>;
/// A connection from the node's side.
pub type NodeConnection = Connection<Answer, Request>;

/// A factory of connections to one node.
#[async_trait]
pub trait Connect: Send + Sync + 'static {
    /// Opens a connection and completes its handshake.
    ///
    /// # Errors
    /// See [`ConnectError::is_retryable`] for the errors that are worth a retry.
    async fn connect(&self, hello: &Hello) -> Result<ClientConnection, ConnectError>;

    /// The node's human-readable address.
    fn address(&self) -> String;
}

/// Closes a connection from the node's side: sends [`Answer::Closing`], then waits up to [`CLOSING_TIME`] for the
/// client to disconnect. Without that wait, TCP may discard data that the client has not read yet.
pub async fn close(sender: &mut dyn Sender<Answer>, receiver: &mut dyn Receiver<Request>, reason: String) {
    let shutdown = async {
        if sender.send(&mut vec![Answer::Closing { reason }]).await.is_ok() && sender.finish().await.is_ok() {
            receiver.discard().await;
        }
    };
    // The connection ends whether or not the client received the reason.
    let _ = tokio::time::timeout(CLOSING_TIME, shutdown).await;
}

#[cfg(test)]
mod tests;
