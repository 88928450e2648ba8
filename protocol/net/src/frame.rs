//! Frames over a stream of bytes.

use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::buffer::{Buffer, Pool};
use flexlog_protocol::limits::MAX_FRAME_BYTES;
use flexlog_protocol::wire::{self, HEADER_BYTES, Message, WireError};

/// The default read size. It is below the size from which allocators map pages directly.
const READ_BYTES: usize = 64 << 10;

/// A framing error, without the peer's address.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    /// The stream failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The bytes violate the protocol.
    #[error(transparent)]
    Wire(#[from] WireError),
}

/// Reads frames from a stream through a buffer.
#[derive(Debug)]
pub struct FrameReader<R> {
    stream: R,
    buffer: Buffer,
    limit: usize,
    received: u64,
}

impl<R: AsyncRead + Unpin> FrameReader<R> {
    /// Reads from `stream`, whose frames have up to `limit` bytes.
    pub fn new(stream: R, limit: usize) -> Self {
        Self { stream, buffer: Buffer::new(Pool::Frames), limit, received: 0 }
    }

    /// Raises the frame size limit to the protocol's maximum, after the handshake.
    pub fn lift_limit(&mut self) {
        self.limit = MAX_FRAME_BYTES;
    }

    /// Allows frames that are longer by `bytes`.
    pub(super) fn extend_limit(&mut self, bytes: usize) {
        self.limit += bytes;
    }

    /// Returns the next frame without its header, or `None` if the stream ended between two frames. Cancellation safe.
    ///
    /// # Errors
    /// I/O errors of the stream, `FrameTooLarge`, and `Truncated` when the stream ended inside a frame.
    pub async fn next(&mut self) -> Result<Option<Bytes>, FrameError> {
        loop {
            if let Some(frame) = self.ready()? {
                return Ok(Some(frame));
            }
            if !self.fill().await? {
                return Ok(None);
            }
        }
    }

    /// Returns the next frame if it is already buffered.
    ///
    /// # Errors
    /// `FrameTooLarge`.
    pub fn ready(&mut self) -> Result<Option<Bytes>, WireError> {
        let frame = wire::split_frame(&mut self.buffer, self.limit);
        self.buffer.release_if_empty();
        frame
    }

    /// Copies the next frame without consuming it. Returns `None` if no frame of at most `limit` bytes arrives; the
    /// next read reports the cause.
    pub(super) async fn peek(&mut self, limit: usize) -> Option<Bytes> {
        loop {
            let bytes = wire::announced(&self.buffer).unwrap_or(0);
            if bytes > limit {
                return None;
            }
            if let Some(frame) = self.buffer.get(HEADER_BYTES..HEADER_BYTES + bytes) {
                return Some(Bytes::copy_from_slice(frame));
            }
            self.fill().await.ok().filter(|is_open| *is_open)?;
        }
    }

    /// Returns the stream, and a function that rebuilds the reader around another handle to it.
    pub(super) fn detach(self) -> (R, impl FnOnce(R) -> Self) {
        let Self { stream, buffer, limit, received } = self;
        (stream, move |stream| Self { stream, buffer, limit, received })
    }

    /// Reads once. Returns `false` at the end of the stream.
    async fn fill(&mut self) -> Result<bool, FrameError> {
        let want = HEADER_BYTES + wire::announced(&self.buffer).unwrap_or(0);
        let missing = want.saturating_sub(self.buffer.len());
        // Do not trust the header's length: the buffer grows by at most the bytes already received.
        let space = missing.min(self.buffer.len().max(READ_BYTES));
        let read_bytes = poll_fn(|cx| self.poll_read(cx, space)).await?;
        self.received += read_bytes as u64;
        if read_bytes > 0 {
            return Ok(true);
        }
        if self.buffer.is_empty() {
            return Ok(false);
        }
        Err(WireError::Truncated { got: self.buffer.len(), want }.into())
    }

    /// Reads into at least `space` free bytes.
    fn poll_read(&mut self, cx: &mut Context<'_>, space: usize) -> Poll<io::Result<usize>> {
        let buffer = self.buffer.acquire();
        if buffer.capacity() - buffer.len() < space.max(READ_BYTES / 4) {
            buffer.reserve(space.max(READ_BYTES));
        }
        let read = pin!(self.stream.read_buf(buffer)).poll(cx);
        self.buffer.on_filled();
        self.buffer.release_if_empty();
        read
    }

    /// The number of bytes received so far.
    #[must_use]
    pub fn received_bytes(&self) -> u64 {
        self.received
    }

    #[cfg(test)]
    pub(super) fn buffered_capacity(&self) -> usize {
        self.buffer.capacity()
    }

    /// Reads and drops everything until the stream ends or fails.
    pub async fn discard(&mut self) {
        loop {
            self.buffer.clear();
            match poll_fn(|cx| self.poll_read(cx, 0)).await {
                Ok(0) | Err(_) => return,
                Ok(_) => {}
            }
        }
    }
}

/// Writes messages to a stream, with one write for each batch.
#[derive(Debug)]
pub struct FrameWriter<W> {
    stream: W,
    buffer: Buffer,
}

impl<W: AsyncWrite + Unpin> FrameWriter<W> {
    /// Writes to `stream`.
    pub fn new(stream: W) -> Self {
        Self { stream, buffer: Buffer::new(Pool::Scratch) }
    }

    /// Returns the stream. The buffer must have been flushed.
    pub(super) fn into_stream(self) -> W {
        self.stream
    }

    /// The buffer of unwritten bytes, into which the handshake is encoded.
    pub fn buffer(&mut self) -> &mut BytesMut {
        self.buffer.acquire()
    }

    /// Encodes and writes all of `batch`, and leaves it empty. After a cancellation, the next call writes the remainder
    /// first.
    ///
    /// # Errors
    /// I/O errors of the stream, and `MessageTooLarge`.
    pub async fn send<M: Message>(&mut self, batch: &mut Vec<M>) -> Result<(), FrameError> {
        M::encode(batch, self.buffer())?;
        batch.clear();
        self.flush().await
    }

    /// Writes the buffered bytes.
    ///
    /// # Errors
    /// I/O errors of the stream.
    pub async fn flush(&mut self) -> Result<(), FrameError> {
        self.buffer.on_filled();
        while self.buffer.has_remaining() {
            if self.stream.write_buf(&mut *self.buffer).await? == 0 {
                return Err(io::Error::from(io::ErrorKind::WriteZero).into());
            }
        }
        self.buffer.release_if_empty();
        // TLS holds back its last records until now.
        Ok(self.stream.flush().await?)
    }

    /// Flushes the buffer, then shuts the stream down.
    ///
    /// # Errors
    /// I/O errors of the stream.
    pub async fn finish(&mut self) -> Result<(), FrameError> {
        self.flush().await?;
        Ok(self.stream.shutdown().await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_idle_connection_has_no_buffer() {
        for bytes in [10, 1 << 20] {
            let (near, far) = tokio::io::duplex(2 << 20);
            let mut writer = FrameWriter::new(near);
            writer.buffer().extend_from_slice(&(bytes as u32).to_le_bytes());
            writer.buffer().resize(HEADER_BYTES + bytes, 7);
            writer.flush().await.unwrap();
            let mut reader = FrameReader::new(far, MAX_FRAME_BYTES);
            assert_eq!(reader.next().await.unwrap().unwrap(), vec![7; bytes]);
            assert!(poll_fn(|cx| Poll::Ready(pin!(reader.next()).poll(cx).is_pending())).await);
            assert!(!reader.buffer.try_reclaim(1) && !writer.buffer.try_reclaim(1));
        }
    }
}
