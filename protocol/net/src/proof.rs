//! How two nodes without certificates prove their cluster's key to each other, without sending it.
//!
//! | from | frame |
//! |---|---|
//! | the dialer | its hello, with a nonce and the socket address that it has connected to |
//! | the listener | a challenge: a nonce, and whether the connection has arrived at another address |
//! | the dialer | the MAC of those two frames |
//! | the listener | its welcome. If that accepts, then the MAC of it and the first two; empty unless the dialer's was right |
//!
//! The nonces keep a proof from being replayed. A program that listens at a node's address can relay the frames to
//! another node, but they then arrive at another address. That looks like a NAT, so the connection is not refused: all
//! its further frames are encrypted and authenticated, with keys that only the two nodes can derive. A direct connection
//! stays plain, so a host on its path can still read and change it.
//!
//! The dialer proves first, so that connecting to a node yields nothing to guess its key with.

use std::io;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use flexlog_protocol::wire::{self, HEADER_BYTES, WireError};

/// The bytes that a [`Cipher`] adds to a frame.
pub const TAG_BYTES: usize = 16;

/// The key that a cluster's nodes share, with the algorithms for it.
pub trait SharedKey: Sync {
    /// Generates random bytes.
    ///
    /// # Errors
    /// The system's generator fails.
    fn nonce(&self) -> io::Result<[u8; 32]>;

    /// The message's authentication code; `None` while this node has no key.
    fn mac(&self, message: &[u8]) -> Option<[u8; 32]>;

    /// Whether a node of 0.1.3 has sent this key.
    fn matches(&self, sent: &[u8]) -> bool;

    /// The cipher with a derived key.
    fn cipher(&self, key: &[u8; 32]) -> Option<Box<dyn Cipher>>;
}

/// Authenticated encryption. Each `counter` is used for one message.
pub trait Cipher: Send + Sync {
    /// Encrypts in place, and returns the tag.
    fn seal(&self, counter: u64, message: &mut [u8]) -> Option<[u8; TAG_BYTES]>;

    /// Decrypts a message that ends in its tag, in place. Returns whether it is authentic.
    fn open(&self, counter: u64, sealed: &mut [u8]) -> bool;
}

/// What a dialer has shown of the cluster's key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NodeClaim {
    /// It does not claim to be a node.
    None,
    /// It claims to be a node, and has a certificate or no key.
    Keyless,
    /// It has another key.
    WrongKey,
    /// It has the key.
    Key,
}

/// What a listener has shown of the cluster's key.
#[derive(Debug)]
pub enum Proof<C> {
    /// It has the key.
    Valid(C),
    /// It has accepted the connection, with another key or none.
    Invalid(C),
    /// It has not asked for the dialer's proof, as a node of 0.1.3 does. The error is the reason of its refusal.
    Unsupported(Result<C, String>),
}

impl<C> Proof<C> {
    pub(super) fn map<D>(self, convert: impl FnOnce(C) -> D) -> Proof<D> {
        match self {
            Self::Valid(connection) => Proof::Valid(convert(connection)),
            Self::Invalid(connection) => Proof::Invalid(convert(connection)),
            Self::Unsupported(outcome) => Proof::Unsupported(outcome.map(convert)),
        }
    }
}

/// One of the two ends of a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    Dialer,
    Listener,
}

/// The purpose of a value that is derived from a [`Transcript`].
#[derive(Clone, Copy)]
enum Purpose {
    DialerProof = 1,
    ListenerProof = 2,
    DialerKey = 3,
    ListenerKey = 4,
}

/// The hello and the challenge of one connection.
pub(super) struct Transcript<'a> {
    key: &'a dyn SharedKey,
    frames: BytesMut,
    is_forwarded: bool,
}

impl<'a> Transcript<'a> {
    /// The frames are without their headers.
    pub(super) fn new(key: &'a dyn SharedKey, hello: &[u8], challenge: &[u8], is_forwarded: bool) -> Self {
        let mut frames = BytesMut::new();
        put_frame(hello, &mut frames);
        put_frame(challenge, &mut frames);
        Self { key, frames, is_forwarded }
    }

    fn derive(&self, purpose: Purpose, more: &[u8]) -> Option<[u8; 32]> {
        self.key.mac(&[&[purpose as u8][..], &self.frames[..], more].concat())
    }

    /// Each proof is compared once, so the timing of a comparison reveals nothing of use.
    pub(super) fn dialer_proof(&self) -> Option<[u8; 32]> {
        self.derive(Purpose::DialerProof, &[])
    }

    pub(super) fn listener_proof(&self, welcome: &[u8]) -> Option<[u8; 32]> {
        self.derive(Purpose::ListenerProof, welcome)
    }

    /// The encryption that one side needs once both have proven the key; `None` for a direct connection.
    pub(super) fn encryption(&self, side: Side) -> io::Result<Option<Encryption>> {
        if !self.is_forwarded {
            return Ok(None);
        }
        let direction = |purpose| {
            let cipher = self.derive(purpose, &[]).and_then(|key| self.key.cipher(&key));
            let cipher = cipher.ok_or_else(|| io::Error::other("the node key was removed during the handshake"))?;
            io::Result::Ok(Direction { cipher, counter: 0 })
        };
        let (dialer, listener) = (direction(Purpose::DialerKey)?, direction(Purpose::ListenerKey)?);
        Ok(Some(match side {
            Side::Dialer => Encryption { sent: dialer, received: listener },
            Side::Listener => Encryption { sent: listener, received: dialer },
        }))
    }
}

/// Appends a frame with these bytes to `out`.
pub(super) fn put_frame(body: &[u8], out: &mut BytesMut) {
    out.put_u32_le(body.len() as u32);
    out.put_slice(body);
}

/// The ciphers of a forwarded connection.
pub(super) struct Encryption {
    pub(super) sent: Direction,
    pub(super) received: Direction,
}

/// The cipher of one direction, and the number of its frames so far.
pub(super) struct Direction {
    cipher: Box<dyn Cipher>,
    counter: u64,
}

impl Direction {
    /// Encrypts whole frames, and appends them to `out`.
    pub(super) fn seal(&mut self, mut frames: BytesMut, out: &mut BytesMut) -> Result<(), WireError> {
        while let Some(bytes) = wire::announced(&frames) {
            frames.advance(HEADER_BYTES);
            let mut body = frames.split_to(bytes);
            let tag = self.cipher.seal(self.counter, &mut body).ok_or(WireError::MessageTooLarge { bytes })?;
            self.counter += 1;
            out.put_u32_le((bytes + TAG_BYTES) as u32);
            out.put_slice(&body);
            out.put_slice(&tag);
        }
        Ok(())
    }

    /// Decrypts the next frame.
    pub(super) fn open(&mut self, frame: &[u8]) -> Result<Bytes, WireError> {
        let opened = self.peek(frame)?;
        self.counter += 1;
        Ok(opened)
    }

    /// Like [`Direction::open`], but the frame stays the next one.
    pub(super) fn peek(&self, frame: &[u8]) -> Result<Bytes, WireError> {
        let mut body = BytesMut::from(frame);
        if body.len() < TAG_BYTES || !self.cipher.open(self.counter, &mut body) {
            return Err(WireError::Malformed("a frame was changed between the two nodes: check what forwards it"));
        }
        body.truncate(frame.len() - TAG_BYTES);
        Ok(body.freeze())
    }
}
