//! Frames over a stream of bytes.

use std::io;

use bytes::{Buf, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::limits::MAX_FRAME_BYTES;
use crate::wire::{self, HEADER_BYTES, Message, WireError};

/// The default read size. It is below the size from which allocators map pages directly.
const READ_BYTES: usize = 64 << 10;
/// A write buffer that has grown beyond this capacity is freed.
const MAX_RETAINED_BYTES: usize = 1 << 20;
/// A buffer that has held more than this is large.
const LARGE_BYTES: usize = 128 << 10;
/// Permits for the large buffers that a process keeps for reuse. Without a limit, every idle connection would keep its
/// largest batch.
static LARGE_BUFFERS: Semaphore = Semaphore::const_new(32);

/// Decides whether an empty buffer is kept. Its capacity does not tell, since that excludes the consumed bytes.
#[derive(Debug, Default)]
struct Reuse {
    is_large: bool,
    permit: Option<SemaphorePermit<'static>>,
}

// With tokio's feature `parking_lot`, the permit would take these traits from the public reader and writer.
impl std::panic::UnwindSafe for Reuse {}
impl std::panic::RefUnwindSafe for Reuse {}

impl Reuse {
    fn on_filled(&mut self, buffer: &BytesMut) {
        self.is_large |= buffer.len() > LARGE_BYTES;
    }

    fn on_emptied(&mut self, buffer: &mut BytesMut) {
        if std::mem::take(&mut self.is_large) && self.permit.is_none() {
            self.permit = LARGE_BUFFERS.try_acquire().ok();
            if self.permit.is_none() {
                *buffer = BytesMut::new();
            }
        }
    }
}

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
    buffer: BytesMut,
    reuse: Reuse,
    limit: usize,
    received: u64,
}

impl<R: AsyncRead + Unpin> FrameReader<R> {
    /// Reads from `stream`, whose frames have up to `limit` bytes.
    pub fn new(stream: R, limit: usize) -> Self {
        Self { stream, buffer: BytesMut::new(), reuse: Reuse::default(), limit, received: 0 }
    }

    /// Raises the frame size limit to the protocol's maximum, after the handshake.
    pub fn lift_limit(&mut self) {
        self.limit = MAX_FRAME_BYTES;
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
        wire::split_frame(&mut self.buffer, self.limit)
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
        let Self { stream, buffer, reuse, limit, received } = self;
        (stream, move |stream| Self { stream, buffer, reuse, limit, received })
    }

    /// Reads once. Returns `false` at the end of the stream.
    async fn fill(&mut self) -> Result<bool, FrameError> {
        if self.buffer.is_empty() {
            self.reuse.on_emptied(&mut self.buffer);
        }
        let want = HEADER_BYTES + wire::announced(&self.buffer).unwrap_or(0);
        let missing = want.saturating_sub(self.buffer.len());
        // Do not trust the header's length: the buffer grows by at most the bytes already received.
        let space = missing.min(self.buffer.len().max(READ_BYTES));
        if self.buffer.capacity() - self.buffer.len() < space.max(READ_BYTES / 4) {
            self.buffer.reserve(space.max(READ_BYTES));
        }
        let read_bytes = self.stream.read_buf(&mut self.buffer).await?;
        self.reuse.on_filled(&self.buffer);
        self.received += read_bytes as u64;
        if read_bytes > 0 {
            return Ok(true);
        }
        if self.buffer.is_empty() {
            return Ok(false);
        }
        Err(WireError::Truncated { got: self.buffer.len(), want }.into())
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
            self.buffer.reserve(READ_BYTES);
            match self.stream.read_buf(&mut self.buffer).await {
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
    buffer: BytesMut,
    reuse: Reuse,
}

impl<W: AsyncWrite + Unpin> FrameWriter<W> {
    /// Writes to `stream`.
    pub fn new(stream: W) -> Self {
        Self { stream, buffer: BytesMut::with_capacity(4096), reuse: Reuse::default() }
    }

    /// Returns the stream. The buffer must have been flushed.
    pub(super) fn into_stream(self) -> W {
        self.stream
    }

    /// The buffer of unwritten bytes, into which the handshake is encoded.
    pub fn buffer(&mut self) -> &mut BytesMut {
        &mut self.buffer
    }

    /// Encodes and writes all of `batch`, and leaves it empty. After a cancellation, the next call writes the remainder
    /// first.
    ///
    /// # Errors
    /// I/O errors of the stream, and `MessageTooLarge`.
    pub async fn send<M: Message>(&mut self, batch: &mut Vec<M>) -> Result<(), FrameError> {
        M::encode(batch, &mut self.buffer)?;
        batch.clear();
        self.flush().await
    }

    /// Writes the buffered bytes.
    ///
    /// # Errors
    /// I/O errors of the stream.
    pub async fn flush(&mut self) -> Result<(), FrameError> {
        self.reuse.on_filled(&self.buffer);
        while self.buffer.has_remaining() {
            if self.stream.write_buf(&mut self.buffer).await? == 0 {
                return Err(io::Error::from(io::ErrorKind::WriteZero).into());
            }
        }
        self.reuse.on_emptied(&mut self.buffer);
        if self.buffer.capacity() > MAX_RETAINED_BYTES {
            self.buffer = BytesMut::with_capacity(4096);
        } else {
            // Keep the allocation for the next batch.
            self.buffer.clear();
        }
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
    async fn few_idle_connections_keep_a_large_buffer() {
        let mut writers: Vec<_> = (0..40).map(|_| FrameWriter::new(tokio::io::sink())).collect();
        let mut kept = 0;
        for writer in &mut writers {
            writer.buffer().resize(2 * LARGE_BYTES, 0);
            writer.flush().await.unwrap();
            kept += usize::from(writer.buffer().try_reclaim(LARGE_BYTES));
        }
        assert!(kept <= 32, "{kept}");
    }
}
