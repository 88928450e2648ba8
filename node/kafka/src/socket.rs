//! A client's socket, whose end can be noticed while earlier requests are still unread.

use std::cell::RefCell;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll};

use futures::FutureExt as _;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;

pub(crate) struct Socket(Rc<RefCell<TcpStream>>);

/// Observes a [`Socket`] without keeping it open. The default stands for a stream that is no socket, and stays open.
#[derive(Default)]
pub(crate) struct SocketWatch(Option<Weak<RefCell<TcpStream>>>);

impl Socket {
    pub fn watched(stream: TcpStream) -> (Self, SocketWatch) {
        let stream = Rc::new(RefCell::new(stream));
        let watch = SocketWatch(Some(Rc::downgrade(&stream)));
        (Self(stream), watch)
    }
}

impl SocketWatch {
    /// Whether either side has closed the connection. It takes no system call.
    pub fn is_closed(&self) -> bool {
        let Some(socket) = &self.0 else { return false };
        let Some(stream) = socket.upgrade() else { return true };
        let ready = stream.borrow().ready(Interest::READABLE).now_or_never();
        matches!(ready, Some(Ok(ready)) if ready.is_read_closed())
    }
}

impl AsyncRead for Socket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.borrow_mut()).poll_read(cx, into)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.0.borrow_mut()).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.0.borrow_mut()).poll_write_vectored(cx, pieces)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.borrow_mut()).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.borrow_mut()).poll_shutdown(cx)
    }
}
