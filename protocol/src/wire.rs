//! The wire encoding of all messages.
//!
//! The schema is `proto/flexlog/v1/client.proto`, with `node.proto` for messages between servers. A frame is a
//! little-endian u32 length, followed by one `Hello`, `Welcome`, `Requests` or `Answers`. This module converts between
//! frames and the types of [`crate::api`] and [`crate::peer`], with one table for both directions of each type
//! (`convert`). Only appends and deliveries are encoded by hand. It does no I/O, and guarantees that every encoded
//! value decodes to itself, and that every decoded value is within its bounds and has verified record checksums.
//! Anything else is a [`WireError`].
//!
//! Payloads are copied once when encoded, and never when decoded: a decoded payload is a slice of its frame. So a
//! small, long-lived payload keeps its read buffer of up to 64 KiB alive. Copy it if that matters.

#[macro_use]
mod convert;

mod answer;
mod append;
mod capabilities;
mod delivery;
mod embedded;
mod hello;
mod link;
mod node;
mod note;
mod packed;
mod request;
mod scan;
mod status;
mod transfer;
mod values;

use bytes::{BufMut, Bytes, BytesMut};

use crate::limits::MAX_FRAME_BYTES;
use crate::record::RecordError;

pub use capabilities::Capabilities;
pub use embedded::text;
pub use hello::{
    HelloExtras, Offer, Reply, decode_agreement, decode_dialer_hello, decode_reply, encode_agreement, encode_challenge,
    encode_dialer_hello, refusal,
};
pub use hello::{decode_hello, decode_welcome, encode_hello, encode_welcome, mismatch, not_a_client};
pub use link::{LinkFrame, MAX_PEER_NAME_BYTES, Parcel};
pub use node::{decode_runs, encode_run};
#[cfg(feature = "zstd")]
pub use packed::compression::compress;

/// The version of the protocol.
pub const VERSION: u32 = 8;
/// Bytes of a frame's header.
pub const HEADER_BYTES: usize = 4;
/// A frame is closed when it has this many bytes, unless one message alone has more.
pub const TARGET_FRAME_BYTES: usize = 256 << 10;
/// The most messages in one frame.
pub const MAX_MESSAGES_PER_FRAME: usize = 16_384;
/// The longest frame before the handshake is done.
pub const MAX_HANDSHAKE_BYTES: usize = 4096;
/// The largest seq and low mark of a session. It is unreachable in practice, and leaves headroom against overflow.
pub const MAX_SEQ: u64 = u64::MAX >> 1;
/// The most members of a view that is decoded. It only bounds memory: a cluster's views are held to
/// [`MAX_VIEW_MEMBERS`](crate::limits::MAX_VIEW_MEMBERS) where they are made.
pub const MAX_MEMBERS: usize = 64;
const _: () = assert!(crate::limits::MAX_VIEW_MEMBERS <= MAX_MEMBERS);

/// The code generated from `proto`. `cargo test -p flexlog-ci generated` rewrites it, and fails if it was out of date.
pub(crate) mod proto {
    // `Requests` and `Answers` are parsed by hand, message by message.
    #![allow(missing_docs, unused_qualifications, dead_code, clippy::pedantic)]
    include!("wire/flexlog.v1.rs");
}

/// The peer violated the protocol, or an outgoing message cannot be encoded.
///
/// The connection must be closed afterwards, since the next frame boundary is uncertain.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// A frame's header announces more than the limit.
    #[error("a frame of {bytes} bytes was announced, the limit is {limit}: is the other side FlexLog?")]
    FrameTooLarge {
        /// The announced length.
        bytes: usize,
        /// The limit in force.
        limit: usize,
    },
    /// The connection ended inside a frame.
    #[error("the connection ended inside a frame, after {got} of {want} bytes")]
    Truncated {
        /// The bytes received.
        got: usize,
        /// Bytes of the frame, its header included.
        want: usize,
    },
    /// The bytes are not the expected protobuf message.
    #[error("not a FlexLog message: {0}")]
    NotProtobuf(String),
    /// The message lacks a required field or has an invalid value.
    #[error("malformed message: {0}")]
    Malformed(&'static str),
    /// A record or an append breaks a bound, or is damaged.
    #[error(transparent)]
    Record(#[from] RecordError),
    /// A message to be sent is larger than a frame may be.
    #[error(
        "a message of {bytes} bytes does not fit into a frame, the limit is {MAX_FRAME_BYTES}: ask for less at once"
    )]
    MessageTooLarge {
        /// Bytes of the message.
        bytes: usize,
    },
}

impl From<prost::DecodeError> for WireError {
    fn from(error: prost::DecodeError) -> Self {
        Self::NotProtobuf(error.to_string())
    }
}

/// A message type for one direction of a connection.
pub trait Message: Sized + Send + 'static {
    /// Appends the messages to `out`, as one or more whole frames.
    ///
    /// # Errors
    /// `MessageTooLarge`. `out` is then unchanged.
    fn encode(batch: &[Self], out: &mut BytesMut) -> Result<(), WireError>;

    /// Like [`Message::encode`], for a connection that has agreed on capabilities.
    #[doc(hidden)]
    fn encode_for(batch: &[Self], _agreed: Capabilities, out: &mut BytesMut) -> Result<(), WireError> {
        Self::encode(batch, out)
    }

    /// Decodes one frame without its header, and appends its messages to `into`.
    ///
    /// # Errors
    /// Any [`WireError`] except `FrameTooLarge` and `MessageTooLarge`.
    fn decode(frame: Bytes, into: &mut Vec<Self>) -> Result<(), WireError>;
}

/// Removes one frame from the front of `buffer`, and returns it without its header. `None` while it is incomplete.
///
/// # Errors
/// `FrameTooLarge` as soon as the header announces more than `limit`.
pub fn split_frame(buffer: &mut BytesMut, limit: usize) -> Result<Option<Bytes>, WireError> {
    let Some(bytes) = announced(buffer) else { return Ok(None) };
    if bytes > limit {
        return Err(WireError::FrameTooLarge { bytes, limit });
    }
    if buffer.len() < HEADER_BYTES + bytes {
        return Ok(None);
    }
    let mut frame = buffer.split_to(HEADER_BYTES + bytes);
    Ok(Some(frame.split_off(HEADER_BYTES).freeze()))
}

/// The length that the header at the front of `buffer` announces, once the header is there.
#[must_use]
pub fn announced(buffer: &[u8]) -> Option<usize> {
    buffer.first_chunk::<HEADER_BYTES>().map(|header| u32::from_le_bytes(*header) as usize)
}

/// [`Message::encode`] for a protocol whose frames are a `repeated` field 1 of the messages that `to_proto` makes.
///
/// # Errors
/// `MessageTooLarge`, and the errors of `to_proto`. `out` is then unchanged.
pub fn encode_frames<M, P: prost::Message>(
    batch: &[M],
    out: &mut BytesMut,
    to_proto: impl Fn(&M) -> Result<P, WireError>,
) -> Result<(), WireError> {
    put_all(batch, out, |frames, message| frames.put(&to_proto(message)?))
}

/// Appends the frames that `put` fills with each message of `batch`. After an error, `out` is unchanged.
#[inline]
fn put_all<M>(
    batch: &[M],
    out: &mut BytesMut,
    put: impl Fn(&mut Frames<'_>, &M) -> Result<(), WireError>,
) -> Result<(), WireError> {
    let mut frames = Frames::new(out);
    for message in batch {
        put(&mut frames, message).inspect_err(|_| frames.discard())?;
    }
    frames.close();
    Ok(())
}

/// Calls `each` with the bytes of every message of a frame, its `repeated` field 1, and refuses more than `limit` of
/// them.
#[inline]
fn for_each_message(
    frame: &[u8],
    limit: usize,
    mut each: impl FnMut(&[u8]) -> Result<(), WireError>,
) -> Result<(), WireError> {
    let mut fields = scan::Fields::new(frame);
    let mut count = 0;
    while let Some((field, value)) = fields.next()? {
        if field == 1 {
            count += 1;
            convert::ensure(count <= limit, "a frame has too many messages")?;
            each(value.bytes()?)?;
        }
    }
    Ok(())
}

/// Puts messages, each a `repeated` field 1, into frames at the end of a buffer.
struct Frames<'a> {
    out: &'a mut BytesMut,
    /// The initial length of `out`, to which it is truncated on failure.
    before: usize,
    /// The start offset and the message count of the open frame.
    open: Option<(usize, usize)>,
}

impl<'a> Frames<'a> {
    fn new(out: &'a mut BytesMut) -> Self {
        let before = out.len();
        Self { out, before, open: None }
    }

    fn put(&mut self, message: &impl prost::Message) -> Result<(), WireError> {
        self.message(message.encoded_len(), |out| message.encode_raw(out))
    }

    /// Adds a message of `len` bytes, which `write` appends to the buffer.
    fn message(&mut self, len: usize, write: impl FnOnce(&mut BytesMut)) -> Result<(), WireError> {
        let with_key = scan::field_bytes_len(len);
        if with_key > MAX_FRAME_BYTES {
            return Err(WireError::MessageTooLarge { bytes: len });
        }
        if let Some((start, count)) = self.open {
            let bytes = self.out.len() - start - HEADER_BYTES;
            if bytes + with_key > TARGET_FRAME_BYTES || count >= MAX_MESSAGES_PER_FRAME {
                self.close();
            }
        }
        self.out.reserve(HEADER_BYTES + with_key);
        let (start, count) = self.open.unwrap_or_else(|| {
            let start = self.out.len();
            self.out.put_u32_le(0);
            (start, 0)
        });
        self.open = Some((start, count + 1));
        scan::put_field_head(self.out, 1, len);
        let body = self.out.len();
        write(self.out);
        debug_assert_eq!(self.out.len() - body, len, "a message has its computed length");
        Ok(())
    }

    /// Removes everything written so far.
    fn discard(&mut self) {
        self.out.truncate(self.before);
        self.open = None;
    }

    /// Ends the open frame, if there is one.
    fn close(&mut self) {
        if let Some((start, _)) = self.open.take() {
            let bytes = (self.out.len() - start - HEADER_BYTES) as u32;
            self.out[start..start + HEADER_BYTES].copy_from_slice(&bytes.to_le_bytes());
        }
    }
}

#[cfg(test)]
mod tests;
