//! The handshake and the connection halves that all byte-stream transports share. Each transport passes its own error
//! mapping to [`Halves::new`].

use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;

use super::frame::{FrameError, FrameReader, FrameWriter};
use super::{CLOSING_TIME, ConnectError, Connection, NetError, Receiver, Sender, Shown, address};
use crate::api::{Hello, Role, Welcome};
use crate::wire::{self, Capabilities, HelloExtras, MAX_HANDSHAKE_BYTES, Message};

/// Gives up on a handshake with `address` after `patience`.
pub(super) async fn with_timeout<T>(
    patience: Duration,
    address: &str,
    handshake: impl Future<Output = Result<T, ConnectError>>,
) -> Result<T, ConnectError> {
    let timed_out = |_| ConnectError::TimedOut { address: address.to_owned(), after: patience };
    timeout(patience, handshake).await.map_err(timed_out)?
}

/// What a peer's verified certificate says about it.
pub(super) struct PeerCertificate {
    pub(super) name: String,
    pub(super) is_node: bool,
}

/// What the accepting side has learned about the dialer.
pub(super) struct Greeting {
    pub(super) hello: Hello,
    pub(super) server: String,
    pub(super) certificate: Option<PeerCertificate>,
}

/// The peer's address and the transport's error mapping.
#[derive(Clone)]
struct ErrorContext {
    peer: String,
    map_io_error: Arc<dyn Fn(String, io::Error) -> NetError + Send + Sync>,
}

impl ErrorContext {
    /// Converts a stream error into a connection error.
    fn net_error(&self, error: impl Into<FrameError>) -> NetError {
        match error.into() {
            FrameError::Io(source) => (self.map_io_error)(self.peer.clone(), source),
            FrameError::Wire(source) => NetError::Wire { peer: self.peer.clone(), source },
        }
    }
}

/// Both directions of a stream.
pub(super) struct Halves<R, W> {
    reader: FrameReader<R>,
    writer: FrameWriter<W>,
    agreed: Capabilities,
    is_tcp: bool,
    context: ErrorContext,
}

impl<R: AsyncRead + Unpin + Send + 'static, W: AsyncWrite + Unpin + Send + 'static> Halves<R, W> {
    /// `map_io_error` turns the peer's address and an I/O error into a connection error.
    pub(super) fn new(
        read: R,
        write: W,
        peer: &str,
        map_io_error: impl Fn(String, io::Error) -> NetError + Send + Sync + 'static,
    ) -> Self {
        let context = ErrorContext { peer: peer.to_owned(), map_io_error: Arc::new(map_io_error) };
        Self {
            reader: FrameReader::new(read, MAX_HANDSHAKE_BYTES),
            writer: FrameWriter::new(write),
            agreed: Capabilities::REQUIRED,
            is_tcp: false,
            context,
        }
    }

    pub(super) fn over_tcp(self) -> Self {
        Self { is_tcp: true, ..self }
    }

    /// The other side's address, human-readable.
    pub(super) fn peer(&self) -> &str {
        &self.context.peer
    }

    /// The dialing side's handshake, which asks for the server in the peer's address. Returns the peer's hello.
    pub(super) async fn dial(&mut self, hello: &Hello, node_key: Option<Bytes>) -> Result<Hello, ConnectError> {
        let server = address::split(self.peer()).1.to_owned();
        let extras = HelloExtras { node_key, server, capabilities: Capabilities::ALL };
        wire::encode_dialer_hello(hello, extras, self.writer.buffer());
        self.flush().await?;
        let frame = self.frame().await?;
        let (welcome, agreed) = wire::decode_agreement(frame).map_err(|source| self.context.net_error(source))?;
        self.agreed = agreed;
        let refused = |reason| Err(ConnectError::Refused { address: self.peer().to_owned(), reason });
        match welcome {
            Welcome::Refused(reason) => refused(reason),
            Welcome::Accepted(theirs) => match wire::refusal(hello, &theirs, agreed) {
                Some(reason) => refused(reason),
                None if theirs.role != Role::Node => {
                    refused("what answers does not say that it is a node: check the address".to_owned())
                }
                None => Ok(theirs),
            },
        }
    }

    /// The accepting side's handshake. A peer that does not match, or for which `judge` gives a reason, is refused and
    /// told why. For an empty reason it is disconnected without an answer, and may try again.
    pub(super) async fn welcome(
        &mut self,
        hello: &Hello,
        certificate: Option<PeerCertificate>,
        judge: impl Fn(&Hello, Shown<'_>) -> Option<String>,
    ) -> Result<Greeting, ConnectError> {
        let frame = self.frame().await;
        let decode = |frame| wire::decode_dialer_hello(frame).map_err(|source| self.context.net_error(source));
        let (theirs, extras) = match frame.and_then(decode) {
            Ok(decoded) => decoded,
            // The peer may still be a FlexLog process that can read the refusal.
            Err(NetError::Wire { source, peer }) => {
                self.refuse(source.to_string()).await?;
                return Err(NetError::Wire { source, peer }.into());
            }
            Err(error) => return Err(error.into()),
        };
        let shown = Shown {
            node_key: extras.node_key.as_deref(),
            certificate: certificate.as_ref().map(|certificate| certificate.name.as_str()),
            has_node_certificate: certificate.as_ref().is_some_and(|certificate| certificate.is_node),
            server: &extras.server,
        };
        let refusal = wire::refusal(hello, &theirs, extras.capabilities).or_else(|| judge(&theirs, shown));
        match refusal {
            None => {
                let chosen = Hello { version: theirs.version, ..hello.clone() };
                self.agreed = extras.capabilities;
                wire::encode_agreement(&Welcome::Accepted(chosen), self.agreed, self.writer.buffer());
                self.flush().await?;
                Ok(Greeting { hello: theirs, server: extras.server, certificate })
            }
            Some(reason) if reason.is_empty() => Err(NetError::Closed { peer: self.peer().to_owned() }.into()),
            Some(reason) => {
                self.refuse(reason.clone()).await?;
                Err(ConnectError::Refused { address: self.peer().to_owned(), reason })
            }
        }
    }

    /// Sends a refusal, and closes the stream in a way that lets the peer read it.
    async fn refuse(&mut self, reason: String) -> Result<(), NetError> {
        wire::encode_welcome(&Welcome::Refused(reason), self.writer.buffer());
        self.flush().await?;
        if self.writer.finish().await.is_ok() {
            let _ = timeout(CLOSING_TIME, self.reader.discard()).await;
        }
        Ok(())
    }

    async fn flush(&mut self) -> Result<(), NetError> {
        self.writer.flush().await.map_err(|error| self.context.net_error(error))
    }

    async fn frame(&mut self) -> Result<Bytes, NetError> {
        let frame = self.reader.next().await.map_err(|error| self.context.net_error(error))?;
        frame.ok_or_else(|| NetError::Closed { peer: self.peer().to_owned() })
    }

    /// Copies the next frame, if one arrives, without consuming it.
    pub(super) async fn peek(&mut self) -> Option<Bytes> {
        self.reader.peek(crate::limits::MAX_FRAME_BYTES).await
    }

    /// Replaces the stream's handles with those that `renew` returns. The write buffer must be empty.
    pub(super) fn replace_handles(self, renew: impl FnOnce(R, W) -> io::Result<(R, W)>) -> Result<Self, NetError> {
        let (read, reader) = self.reader.detach();
        let (read, write) = renew(read, self.writer.into_stream()).map_err(|error| self.context.net_error(error))?;
        Ok(Self {
            reader: reader(read),
            writer: FrameWriter::new(write),
            agreed: self.agreed,
            is_tcp: self.is_tcp,
            context: self.context,
        })
    }

    /// Builds the connection after the handshake. `hello` is the peer's.
    pub(super) fn connection<Out: Message, In: Message>(mut self, hello: Hello) -> Connection<Out, In> {
        self.reader.lift_limit();
        let peer = self.peer().to_owned();
        Connection {
            sender: Box::new(StreamSender {
                writer: self.writer,
                agreed: self.agreed,
                is_tcp: self.is_tcp,
                context: self.context.clone(),
            }),
            receiver: Box::new(StreamReceiver { reader: self.reader, context: self.context }),
            hello,
            peer,
        }
    }
}

struct StreamSender<W> {
    writer: FrameWriter<W>,
    agreed: Capabilities,
    is_tcp: bool,
    context: ErrorContext,
}

#[async_trait]
impl<M: Message, W: AsyncWrite + Unpin + Send> Sender<M> for StreamSender<W> {
    async fn send(&mut self, batch: &mut Vec<M>) -> Result<(), NetError> {
        M::encode_for(batch, self.agreed, self.writer.buffer()).map_err(|error| self.context.net_error(error))?;
        batch.clear();
        self.writer.flush().await.map_err(|error| self.context.net_error(error))
    }

    async fn finish(&mut self) -> Result<(), NetError> {
        self.writer.finish().await.map_err(|error| self.context.net_error(error))
    }

    fn is_kernel_buffered(&self) -> bool {
        self.is_tcp
    }
}

struct StreamReceiver<R> {
    reader: FrameReader<R>,
    context: ErrorContext,
}

#[async_trait]
impl<M: Message, R: AsyncRead + Unpin + Send> Receiver<M> for StreamReceiver<R> {
    async fn recv(&mut self, into: &mut Vec<M>) -> Result<bool, NetError> {
        let before = into.len();
        while into.len() == before {
            let Some(frame) = self.reader.next().await.map_err(|error| self.context.net_error(error))? else {
                return Ok(false);
            };
            let mut next = Some(frame);
            while let Some(frame) = next {
                let decoded = M::decode(frame, into).and_then(|()| self.reader.ready());
                next = decoded.map_err(|source| self.context.net_error(source))?;
            }
        }
        Ok(true)
    }

    async fn discard(&mut self) {
        self.reader.discard().await;
    }

    fn received_bytes(&self) -> u64 {
        self.reader.received_bytes()
    }
}
