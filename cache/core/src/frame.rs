//! The wire format of messages: postcard, split into frames of one WebSocket message each.
//!
//! A frame's first byte is 1 if the message continues in the next frame, and 0 otherwise. So a long message on a slow
//! link does not look like silence, and the receiver can stop it at a limit.

use serde::Serialize;
use serde::de::DeserializeOwned;

/// The longest frame.
pub const MAX_FRAME_BYTES: usize = 16 << 10;

/// Encodes a value with postcard.
#[must_use]
pub fn encode(value: &impl Serialize) -> Vec<u8> {
    // Only a sequence of unknown length fails, and no type here has one.
    postcard::to_vec(value).unwrap_or_default()
}

/// Decodes a value; `None` if the bytes are malformed or some are left over.
#[must_use]
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    postcard::from_bytes_exact(bytes).ok()
}

/// The frames of a message.
pub fn split<T: Serialize>(message: &T) -> impl Iterator<Item = Vec<u8>> + use<T> {
    let bytes = encode(message);
    let part_bytes = MAX_FRAME_BYTES - 1;
    (0..bytes.len().max(1)).step_by(part_bytes).map(move |start| {
        let end = bytes.len().min(start + part_bytes);
        [&[u8::from(end < bytes.len())], &bytes[start..end]].concat()
    })
}

/// Why frames do not form a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The message exceeds this limit, in bytes.
    #[error("a message is longer than {0} bytes")]
    TooLong(usize),
    /// The bytes are not of this protocol.
    #[error("a message is not of this version of the cache's protocol")]
    Malformed,
}

/// Reassembles frames into messages.
#[derive(Debug, Default)]
pub struct Assembler(Vec<u8>);

impl Assembler {
    /// Adds a frame, and returns the message that it completes, with its length.
    ///
    /// # Errors
    /// [`FrameError`]; the connection is unusable then.
    pub fn push<T: DeserializeOwned>(&mut self, frame: &[u8], limit: usize) -> Result<Option<(T, usize)>, FrameError> {
        let Some(bytes) = self.push_bytes(frame, limit)? else { return Ok(None) };
        decode(&bytes).map(|message| Some((message, bytes.len()))).ok_or(FrameError::Malformed)
    }

    /// Like [`Assembler::push`], but returns the message's bytes.
    ///
    /// # Errors
    /// [`FrameError`]; the connection is unusable then.
    pub fn push_bytes(&mut self, frame: &[u8], limit: usize) -> Result<Option<Vec<u8>>, FrameError> {
        let (is_last, part) = match frame {
            [0, part @ ..] => (true, part),
            [1, part @ ..] if frame.len() == MAX_FRAME_BYTES => (false, part),
            _ => return Err(FrameError::Malformed),
        };
        if self.0.len() + part.len() > limit {
            return Err(FrameError::TooLong(limit));
        }
        self.0.extend_from_slice(part);
        Ok(is_last.then(|| std::mem::take(&mut self.0)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_of_any_length_are_reassembled_up_to_the_limit() {
        for length in [0, 1, MAX_FRAME_BYTES - 4, MAX_FRAME_BYTES - 3, MAX_FRAME_BYTES - 2, 5 * MAX_FRAME_BYTES] {
            let (text, mut assembler) = ("x".repeat(length), Assembler::default());
            let received: Vec<(String, usize)> =
                split(&text).filter_map(|frame| assembler.push(&frame, 1 << 20).unwrap()).collect();
            assert_eq!(received, [(text.clone(), encode(&text).len())]);
            let error = split(&text).find_map(|frame| assembler.push::<String>(&frame, length).err());
            assert_eq!(error, Some(FrameError::TooLong(length)));
        }
    }
}
