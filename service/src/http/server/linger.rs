//! A lingering close. Closing a socket with unread input resets the connection, which can destroy the last response.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep};

use super::Connection;

/// A client that sends nothing for this long has finished its request.
const SILENCE: Duration = Duration::from_secs(5);
/// The same during shutdown, which idle connections must not delay.
const SILENCE_WHEN_STOPPING: Duration = Duration::from_millis(100);

/// A stream whose shutdown completes only when the client has stopped sending.
pub(super) struct Lingering {
    stream: TcpStream,
    limit: Option<Duration>,
    connection: Arc<Connection>,
    /// Once the sending side is closed: when that happened, and the timer for silence.
    closed: Option<(Instant, Pin<Box<Sleep>>)>,
}

impl Lingering {
    pub(super) fn new(stream: TcpStream, limit: Option<Duration>, connection: Arc<Connection>) -> Self {
        Self { stream, limit, connection, closed: None }
    }
}

impl AsyncRead for Lingering {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Lingering {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.closed.is_none() {
            ready!(Pin::new(&mut this.stream).poll_shutdown(cx))?;
        }
        let Some(limit) = this.limit else { return Poll::Ready(Ok(())) };
        let silence = if this.connection.is_stopping() { SILENCE_WHEN_STOPPING } else { SILENCE };
        let (since, timer) = this.closed.get_or_insert_with(|| (Instant::now(), Box::pin(sleep(silence))));
        let mut discarded = [0; 16 << 10];
        loop {
            let mut buffer = ReadBuf::new(&mut discarded);
            match Pin::new(&mut this.stream).poll_read(cx, &mut buffer) {
                Poll::Ready(Ok(())) if !buffer.filled().is_empty() && since.elapsed() < limit => {
                    timer.as_mut().reset(Instant::now() + silence);
                }
                Poll::Ready(_) => return Poll::Ready(Ok(())),
                Poll::Pending => return timer.as_mut().poll(cx).map(Ok),
            }
        }
    }
}
