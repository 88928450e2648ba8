//! What transports over a stream of bytes share: the handshake and the two halves of a connection. What is a
//! stream's own is how it fails, and the transport says that to [`Halves::new`].

use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;

use super::frame::{FrameError, FrameReader, FrameWriter};
use super::{CLOSING_TIME, ConnectError, Connection, NetError, Receiver, Sender, Shown};
use crate::api::{Hello, Role, Welcome};
use crate::wire::{self, MAX_HANDSHAKE_BYTES, Message};

/// Gives up on a handshake with `address` after `patience`.
pub(super) async fn within<T>(
    patience: Duration,
    address: &str,
    handshake: impl Future<Output = Result<T, ConnectError>>,
) -> Result<T, ConnectError> {
    let timed_out = |_| ConnectError::TimedOut { address: address.to_owned(), after: patience };
    timeout(patience, handshake).await.map_err(timed_out)?
}

/// Whose stream it is, and what its errors mean.
#[derive(Clone)]
struct Carrier {
    peer: String,
    broken: Arc<dyn Fn(String, io::Error) -> NetError + Send + Sync>,
}

impl Carrier {
    /// An error of the stream as an error of the connection.
    fn blame(&self, error: impl Into<FrameError>) -> NetError {
        match error.into() {
            FrameError::Io(source) => (self.broken)(self.peer.clone(), source),
            FrameError::Wire(source) => NetError::Wire { peer: self.peer.clone(), source },
        }
    }
}

/// Both directions of a stream.
pub(super) struct Halves<R, W> {
    reader: FrameReader<R>,
    writer: FrameWriter<W>,
    carrier: Carrier,
}

impl<R: AsyncRead + Unpin + Send + 'static, W: AsyncWrite + Unpin + Send + 'static> Halves<R, W> {
    /// `broken` is given the peer and an error of the stream, and says what that means for the connection.
    pub(super) fn new(
        read: R,
        write: W,
        peer: &str,
        broken: impl Fn(String, io::Error) -> NetError + Send + Sync + 'static,
    ) -> Self {
        let carrier = Carrier { peer: peer.to_owned(), broken: Arc::new(broken) };
        Self { reader: FrameReader::new(read, MAX_HANDSHAKE_BYTES), writer: FrameWriter::new(write), carrier }
    }

    /// The other side's address, human-readable.
    pub(super) fn peer(&self) -> &str {
        &self.carrier.peer
    }

    /// The dialing side's handshake; returns the peer's hello.
    pub(super) async fn dial(&mut self, hello: &Hello, node_key: Option<Bytes>) -> Result<Hello, ConnectError> {
        wire::encode_keyed_hello(hello, node_key, self.writer.buffer());
        self.flush().await?;
        let frame = self.frame().await?;
        let refused = |reason| Err(ConnectError::Refused { address: self.peer().to_owned(), reason });
        match wire::decode_welcome(frame).map_err(|source| self.carrier.blame(source))? {
            Welcome::Refused(reason) => refused(reason),
            Welcome::Accepted(theirs) => match wire::mismatch(hello, &theirs) {
                Some(reason) => refused(reason),
                None if theirs.role != Role::Node => {
                    refused("what answers does not say that it is a node: check the address".to_owned())
                }
                None => Ok(theirs),
            },
        }
    }

    /// The accepting side's handshake; returns the peer's hello. A peer that does not match, or for which `judge` gives a
    /// reason, is refused and told why. For an empty reason it is disconnected without an answer, and may try again.
    pub(super) async fn welcome(
        &mut self,
        hello: &Hello,
        judge: impl Fn(&Hello, Shown<'_>) -> Option<String>,
    ) -> Result<Hello, ConnectError> {
        let frame = self.frame().await;
        match frame.and_then(|frame| wire::decode_keyed_hello(frame).map_err(|source| self.carrier.blame(source))) {
            Ok((theirs, key)) => match wire::mismatch(hello, &theirs)
                .or_else(|| judge(&theirs, Shown { node_key: key.as_deref(), certificate: None }))
            {
                None => {
                    let chosen = Hello { version: theirs.version, ..hello.clone() };
                    wire::encode_welcome(&Welcome::Accepted(chosen), self.writer.buffer());
                    self.flush().await?;
                    Ok(theirs)
                }
                Some(reason) if reason.is_empty() => Err(NetError::Closed { peer: self.peer().to_owned() }.into()),
                Some(reason) => {
                    self.refuse(reason.clone()).await?;
                    Err(ConnectError::Refused { address: self.peer().to_owned(), reason })
                }
            },
            // It may be a FlexLog process all the same, which can read the refusal.
            Err(NetError::Wire { source, peer }) => {
                self.refuse(source.to_string()).await?;
                Err(NetError::Wire { source, peer }.into())
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Says why there is no connection, and ends it so that the other side can still read that.
    async fn refuse(&mut self, reason: String) -> Result<(), NetError> {
        wire::encode_welcome(&Welcome::Refused(reason), self.writer.buffer());
        self.flush().await?;
        if self.writer.finish().await.is_ok() {
            let _ = timeout(CLOSING_TIME, self.reader.discard()).await;
        }
        Ok(())
    }

    async fn flush(&mut self) -> Result<(), NetError> {
        self.writer.flush().await.map_err(|error| self.carrier.blame(error))
    }

    async fn frame(&mut self) -> Result<Bytes, NetError> {
        let frame = self.reader.next().await.map_err(|error| self.carrier.blame(error))?;
        frame.ok_or_else(|| NetError::Closed { peer: self.peer().to_owned() })
    }

    /// A copy of the next frame, if one comes.
    pub(super) async fn peek(&mut self) -> Option<Bytes> {
        self.reader.peek(crate::limits::MAX_FRAME_BYTES).await
    }

    /// The same over the handles of its stream that `renew` gives. Nothing may wait to be written.
    pub(super) fn renewed(self, renew: impl FnOnce(R, W) -> io::Result<(R, W)>) -> Result<Self, NetError> {
        let (read, reader) = self.reader.detach();
        let (read, write) = renew(read, self.writer.into_stream()).map_err(|error| self.carrier.blame(error))?;
        Ok(Self { reader: reader(read), writer: FrameWriter::new(write), carrier: self.carrier })
    }

    /// The handshake is done; `hello` is the peer's.
    pub(super) fn connection<Out: Message, In: Message>(mut self, hello: Hello) -> Connection<Out, In> {
        self.reader.lift_limit();
        let peer = self.peer().to_owned();
        Connection {
            sender: Box::new(StreamSender { writer: self.writer, carrier: self.carrier.clone() }),
            receiver: Box::new(StreamReceiver { reader: self.reader, carrier: self.carrier }),
            hello,
            peer,
        }
    }
}

struct StreamSender<W> {
    writer: FrameWriter<W>,
    carrier: Carrier,
}

#[async_trait]
impl<M: Message, W: AsyncWrite + Unpin + Send> Sender<M> for StreamSender<W> {
    async fn send(&mut self, batch: &mut Vec<M>) -> Result<(), NetError> {
        self.writer.send(batch).await.map_err(|error| self.carrier.blame(error))
    }

    async fn finish(&mut self) -> Result<(), NetError> {
        self.writer.finish().await.map_err(|error| self.carrier.blame(error))
    }
}

struct StreamReceiver<R> {
    reader: FrameReader<R>,
    carrier: Carrier,
}

#[async_trait]
impl<M: Message, R: AsyncRead + Unpin + Send> Receiver<M> for StreamReceiver<R> {
    async fn recv(&mut self, into: &mut Vec<M>) -> Result<bool, NetError> {
        let before = into.len();
        while into.len() == before {
            let Some(frame) = self.reader.next().await.map_err(|error| self.carrier.blame(error))? else {
                return Ok(false);
            };
            let mut next = Some(frame);
            while let Some(frame) = next {
                let took = M::decode(frame, into).and_then(|()| self.reader.ready());
                next = took.map_err(|source| self.carrier.blame(source))?;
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
