//! The TLS record layer over a TCP socket, as a read half and a write half that work independently.
//!
//! rustls does all of the protocol; this file only moves its bytes. A generic stream adapter would read the socket
//! 4 KiB at a time, hold one lock across the system calls of both directions, and keep the socket open when only the
//! write half is dropped. Here a batch costs one read or one write, as over plain TCP.

use std::io::{self, BufRead as _, Write as _};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BufMut as _, BytesMut};
use parking_lot::Mutex;
use rustls::Connection;
use rustls::pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::time::timeout;

use crate::CLOSING_TIME;
use crate::buffer::{Buffer, Pool};
use crate::tcp::{self, ReadHalf, WriteHalf};

/// The most ciphertext that one system call reads.
const READ_BYTES: usize = 64 << 10;
/// The most plaintext that one system call writes: seven full records.
const WRITE_BYTES: usize = 7 * (16 << 10);

/// The TLS state that both halves share. It is never locked across a system call on the socket.
#[derive(Clone)]
struct Session(Arc<Mutex<Connection>>);

// The lock would take these traits from the public types that hold a connection.
impl std::panic::UnwindSafe for Session {}
impl std::panic::RefUnwindSafe for Session {}

/// Runs the TLS handshake of `connection`. A TLS failure is an I/O error that wraps a [`rustls::Error`].
pub(super) async fn handshake(
    mut connection: Connection,
    read: ReadHalf,
    write: WriteHalf,
) -> io::Result<(Reader, Writer)> {
    // `WRITE_BYTES` is the limit instead.
    connection.set_buffer_limit(None);
    let is_server = matches!(connection, Connection::Server(_));
    let session = Session(Arc::new(Mutex::new(connection)));
    let mut reader = Reader { socket: read, session: session.clone(), received: Buffer::new(Pool::Scratch) };
    let mut writer = Writer { socket: write, session, unsent: Buffer::new(Pool::Scratch) };
    loop {
        writer.take_records()?;
        writer.flush().await?;
        if !reader.session.0.lock().is_handshaking() {
            return Ok((reader, writer));
        }
        if reader.received.is_empty() && !std::future::poll_fn(|cx| reader.poll_receive(cx)).await? {
            return Err(io::ErrorKind::ConnectionReset.into());
        }
        let processed = process(&mut reader.session.0.lock(), &mut reader.received);
        if let Err(error) = processed {
            let send_alert = async {
                writer.shutdown().await?;
                // The client has already sent its hello. Closing with unread input would reset the connection, which
                // may discard the alert.
                while is_server && std::future::poll_fn(|cx| reader.poll_receive(cx)).await? {
                    reader.received.clear();
                }
                io::Result::Ok(())
            };
            let _ = timeout(CLOSING_TIME, send_alert).await;
            return Err(error);
        }
    }
}

/// Passes the start of `received`, which must not be empty, to rustls.
fn process(connection: &mut Connection, received: &mut BytesMut) -> io::Result<()> {
    let taken = connection.read_tls(&mut &received[..])?;
    if taken == 0 {
        // The peer has closed the session.
        return Err(io::ErrorKind::ConnectionReset.into());
    }
    received.advance(taken);
    connection.process_new_packets().map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
    Ok(())
}

/// Moves the socket to the calling thread's runtime.
pub(super) fn register_here(reader: Reader, writer: Writer) -> io::Result<(Reader, Writer)> {
    let (read, write) = tcp::move_socket(reader.socket, writer.socket)?;
    Ok((Reader { socket: read, ..reader }, Writer { socket: write, ..writer }))
}

/// A source that has no bytes yet.
struct NoInput;

impl io::Read for NoInput {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        Err(io::ErrorKind::WouldBlock.into())
    }
}

/// The decrypting half.
///
/// The end of the TCP stream counts as the end of the data even without TLS's closing alert, which a killed process
/// does not send. That is safe because frames carry their length, and no message relies on the stream's end.
pub(crate) struct Reader {
    socket: ReadHalf,
    session: Session,
    /// Ciphertext that rustls has not taken yet.
    received: Buffer,
}

impl Reader {
    /// The peer's verified certificate chain; empty if it presented none.
    pub(super) fn peer_certificates(&self) -> Vec<CertificateDer<'static>> {
        self.session.0.lock().peer_certificates().unwrap_or_default().to_vec()
    }

    /// Reads the socket once. Returns `false` at the end of the stream.
    fn poll_receive(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<bool>> {
        let received = self.received.acquire();
        received.reserve(READ_BYTES);
        let read = pin!(self.socket.read_buf(received)).poll(cx);
        self.received.release_if_empty();
        if read.is_pending() {
            // rustls shrinks its own buffer only when it begins a read.
            let _ = self.session.0.lock().read_tls(&mut NoInput);
        }
        read.map_ok(|bytes| bytes > 0)
    }

    /// Decrypts as many received records as fit into `into`. Returns `false` once the peer has closed the session.
    fn decrypt(&mut self, into: &mut ReadBuf<'_>) -> io::Result<bool> {
        let mut connection = self.session.0.lock();
        while into.remaining() > 0 {
            let mut plaintext = connection.reader();
            match plaintext.fill_buf() {
                Ok([]) => return Ok(false),
                Ok(chunk) => {
                    let bytes = chunk.len().min(into.remaining());
                    into.put_slice(&chunk[..bytes]);
                    plaintext.consume(bytes);
                }
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
                Err(_) if self.received.is_empty() => break,
                Err(_) => process(&mut connection, &mut self.received)?,
            }
        }
        self.received.release_if_empty();
        Ok(true)
    }
}

impl AsyncRead for Reader {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let space = into.remaining();
        loop {
            let is_open = self.decrypt(into)?;
            let has_read = into.remaining() < space || space == 0;
            if has_read || !is_open || !ready!(self.poll_receive(cx))? {
                return Poll::Ready(Ok(()));
            }
        }
    }
}

/// The encrypting half. Written bytes reach the socket with the next write or flush.
pub(crate) struct Writer {
    socket: WriteHalf,
    session: Session,
    /// Ciphertext that the socket has not taken yet.
    unsent: Buffer,
}

impl Writer {
    /// Moves the records that rustls has produced to `unsent`.
    fn take_records(&mut self) -> io::Result<()> {
        let mut connection = self.session.0.lock();
        while connection.wants_write() {
            connection.write_tls(&mut self.unsent.acquire().writer())?;
        }
        Ok(())
    }

    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            match ready!(Pin::new(&mut self.socket).poll_write(cx, &self.unsent))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                bytes => self.unsent.advance(bytes),
            }
        }
        self.unsent.release_if_empty();
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Writer {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_send(cx))?;
        let taken = self.session.0.lock().writer().write(&bytes[..bytes.len().min(WRITE_BYTES)])?;
        self.take_records()?;
        Poll::Ready(Ok(taken))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_send(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // rustls queues this alert only once, and not after a fatal one.
        self.session.0.lock().send_close_notify();
        self.take_records()?;
        ready!(self.poll_send(cx))?;
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}
