//! The handshake and the connection halves that all byte-stream transports share. Each transport passes its own error
//! mapping to [`Halves::new`].

use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;

use super::frame::{FrameError, FrameReader, FrameWriter};
use super::proof::{Direction, Encryption, NodeClaim, Proof, SharedKey, Side, TAG_BYTES, Transcript, put_frame};
use super::{CLOSING_TIME, ConnectError, Connection, NetError, Receiver, Sender, Shown, address};
use flexlog_protocol::api::{Hello, Role, Welcome};
use flexlog_protocol::wire::{
    self, Capabilities, HEADER_BYTES, HelloExtras, MAX_HANDSHAKE_BYTES, Message, Offer, Reply,
};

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
    encryption: Option<Encryption>,
    context: ErrorContext,
}

/// The cluster's key at one end of a connection.
#[derive(Clone, Copy)]
pub(super) struct Keyed<'a> {
    pub(super) key: &'a dyn SharedKey,
    /// The listener's socket address, as this end sees it; empty for shared memory.
    pub(super) listener: &'a str,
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
            encryption: None,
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
        self.send_hello(hello, node_key, None).await?;
        let frame = self.frame().await?;
        let (welcome, agreed) = wire::decode_agreement(frame).map_err(|source| self.context.net_error(source))?;
        self.check_welcome(hello, welcome, agreed)
    }

    /// Like [`Halves::dial`], for a node that [proves](super::proof) its key.
    pub(super) async fn dial_proving(&mut self, hello: &Hello, own: Keyed<'_>) -> Result<Proof<Hello>, ConnectError> {
        let offer = Offer { nonce: self.nonce(own.key)?, dialed: own.listener.to_owned() };
        let sent = self.send_hello(hello, Some(Bytes::new()), Some(offer)).await?;
        let challenge = self.frame().await?;
        let transcript = match wire::decode_reply(challenge.clone()).map_err(|source| self.context.net_error(source))? {
            Reply::Challenge { is_forwarded } => Transcript::new(own.key, &sent, &challenge, is_forwarded),
            Reply::Welcome(Welcome::Refused(reason), _) => return Ok(Proof::Unsupported(Err(reason))),
            Reply::Welcome(welcome, agreed) => {
                return Ok(Proof::Unsupported(Ok(self.check_welcome(hello, welcome, agreed)?)));
            }
        };
        self.send_proof(transcript.dialer_proof()).await?;

        let frame = self.frame().await?;
        let expected = transcript.listener_proof(&frame);
        let (welcome, agreed) = wire::decode_agreement(frame).map_err(|source| self.context.net_error(source))?;
        let theirs = self.check_welcome(hello, welcome, agreed)?;
        if !self.receive_proof(expected).await? {
            return Ok(Proof::Invalid(theirs));
        }
        self.encryption = transcript.encryption(Side::Dialer).map_err(|error| self.context.net_error(error))?;
        Ok(Proof::Valid(theirs))
    }

    /// Sends the dialer's hello, and returns its frame.
    async fn send_hello(
        &mut self,
        hello: &Hello,
        node_key: Option<Bytes>,
        offer: Option<Offer>,
    ) -> Result<Bytes, NetError> {
        let server = address::split(self.peer()).1.to_owned();
        let extras = HelloExtras { node_key, offer, server, capabilities: Capabilities::ALL };
        self.send_frame(|out| wire::encode_dialer_hello(hello, extras, out)).await
    }

    /// Sends the frame that `encode` writes, and returns it without its header.
    async fn send_frame(&mut self, encode: impl FnOnce(&mut BytesMut)) -> Result<Bytes, NetError> {
        let mut frame = BytesMut::new();
        encode(&mut frame);
        self.writer.buffer().extend_from_slice(&frame);
        self.flush().await?;
        Ok(frame.freeze().slice(HEADER_BYTES..))
    }

    fn nonce(&self, key: &dyn SharedKey) -> Result<Bytes, NetError> {
        Ok(Bytes::copy_from_slice(&key.nonce().map_err(|error| self.context.net_error(error))?))
    }

    async fn send_proof(&mut self, proof: Option<[u8; 32]>) -> Result<(), NetError> {
        put_frame(proof.as_ref().map_or(&[][..], |proof| &proof[..]), self.writer.buffer());
        self.flush().await
    }

    /// Receives a proof, and returns whether it is the expected one.
    async fn receive_proof(&mut self, expected: Option<[u8; 32]>) -> Result<bool, NetError> {
        let proof = self.frame().await?;
        Ok(expected.is_some_and(|expected| proof[..] == expected))
    }

    /// Returns the listener's hello, unless either side refuses the other.
    fn check_welcome(&mut self, hello: &Hello, welcome: Welcome, agreed: Capabilities) -> Result<Hello, ConnectError> {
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

    /// Like [`Halves::welcome_keyed`], for a transport with certificates.
    #[cfg(feature = "quic")]
    pub(super) async fn welcome(
        &mut self,
        hello: &Hello,
        certificate: Option<PeerCertificate>,
        judge: impl Fn(&Hello, Shown<'_>) -> Option<String>,
    ) -> Result<Greeting, ConnectError> {
        self.welcome_keyed(hello, certificate, None, judge).await
    }

    /// The accepting side's handshake. A peer that does not match, or for which `judge` gives a reason, is refused and
    /// told why. For an empty reason it is disconnected without an answer, and may try again. With a key, it
    /// [exchanges proofs](super::proof) with a dialer that offers one.
    pub(super) async fn welcome_keyed(
        &mut self,
        hello: &Hello,
        certificate: Option<PeerCertificate>,
        own: Option<Keyed<'_>>,
        judge: impl Fn(&Hello, Shown<'_>) -> Option<String>,
    ) -> Result<Greeting, ConnectError> {
        let frame = self.frame().await;
        let decode = |frame: Bytes| match wire::decode_dialer_hello(frame.clone()) {
            Ok(decoded) => Ok((frame, decoded)),
            Err(source) => Err(self.context.net_error(source)),
        };
        let (received, (theirs, extras)) = match frame.and_then(decode) {
            Ok(decoded) => decoded,
            // The peer may still be a FlexLog process that can read the refusal.
            Err(NetError::Wire { source, peer }) => {
                self.refuse(source.to_string()).await?;
                return Err(NetError::Wire { source, peer }.into());
            }
            Err(error) => return Err(error.into()),
        };
        let mut claim = match extras.node_key.as_deref() {
            None => NodeClaim::None,
            Some([]) => NodeClaim::Keyless,
            Some(sent) if own.is_some_and(|own| own.key.matches(sent)) => NodeClaim::Key,
            Some(_) => NodeClaim::WrongKey,
        };
        // The challenge precedes any refusal. Otherwise the dialer would take this node for one of 0.1.3.
        let mut transcript = None;
        if let (Some(own), Some(offer)) = (own, &extras.offer) {
            let is_forwarded = offer.dialed != own.listener;
            let nonce = self.nonce(own.key)?;
            let challenge = self.send_frame(|out| wire::encode_challenge(nonce, is_forwarded, out)).await?;
            let exchanged = transcript.insert(Transcript::new(own.key, &received, &challenge, is_forwarded));
            let is_valid = self.receive_proof(exchanged.dialer_proof()).await?;
            claim = if is_valid { NodeClaim::Key } else { NodeClaim::WrongKey };
        }
        let shown = Shown {
            claim,
            certificate: certificate.as_ref().map(|certificate| certificate.name.as_str()),
            has_node_certificate: certificate.as_ref().is_some_and(|certificate| certificate.is_node),
            server: &extras.server,
        };
        let refusal = wire::refusal(hello, &theirs, extras.capabilities).or_else(|| judge(&theirs, shown));
        match refusal {
            None => {
                let chosen = Hello { version: theirs.version, ..hello.clone() };
                self.agreed = extras.capabilities;
                let agreed = self.agreed;
                let welcome =
                    self.send_frame(|out| wire::encode_agreement(&Welcome::Accepted(chosen), agreed, out)).await?;
                match transcript {
                    Some(transcript) if claim == NodeClaim::Key => {
                        let encryption = transcript.encryption(Side::Listener);
                        self.encryption = encryption.map_err(|error| self.context.net_error(error))?;
                        self.send_proof(transcript.listener_proof(&welcome)).await?;
                    }
                    Some(_) => self.send_proof(None).await?,
                    None => {}
                }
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
        let frame = self.reader.peek(flexlog_protocol::limits::MAX_FRAME_BYTES).await?;
        match &self.encryption {
            Some(encryption) => encryption.received.peek(&frame).ok(),
            None => Some(frame),
        }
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
            encryption: self.encryption,
            context: self.context,
        })
    }

    /// Builds the connection after the handshake. `hello` is the peer's.
    pub(super) fn connection<Out: Message, In: Message>(mut self, hello: Hello) -> Connection<Out, In> {
        self.reader.lift_limit();
        if self.encryption.is_some() {
            self.reader.extend_limit(TAG_BYTES);
        }
        let peer = self.peer().to_owned();
        let (sent, received) = self.encryption.map(|encryption| (encryption.sent, encryption.received)).unzip();
        Connection {
            sender: Box::new(StreamSender {
                writer: self.writer,
                agreed: self.agreed,
                is_tcp: self.is_tcp,
                encryption: sent,
                context: self.context.clone(),
            }),
            receiver: Box::new(StreamReceiver { reader: self.reader, encryption: received, context: self.context }),
            hello,
            peer,
        }
    }
}

struct StreamSender<W> {
    writer: FrameWriter<W>,
    agreed: Capabilities,
    is_tcp: bool,
    encryption: Option<Direction>,
    context: ErrorContext,
}

#[async_trait]
impl<M: Message, W: AsyncWrite + Unpin + Send> Sender<M> for StreamSender<W> {
    async fn send(&mut self, batch: &mut Vec<M>) -> Result<(), NetError> {
        let encoded = match &mut self.encryption {
            None => M::encode_for(batch, self.agreed, self.writer.buffer()),
            Some(encryption) => {
                let mut frames = BytesMut::new();
                M::encode_for(batch, self.agreed, &mut frames)
                    .and_then(|()| encryption.seal(frames, self.writer.buffer()))
            }
        };
        encoded.map_err(|error| self.context.net_error(error))?;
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
    encryption: Option<Direction>,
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
            while let Some(mut frame) = next {
                if let Some(encryption) = &mut self.encryption {
                    frame = encryption.open(&frame).map_err(|source| self.context.net_error(source))?;
                }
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
