//! One end of a ring as an asynchronous stream.
//!
//! A Unix socket joins the two ends. A side that cannot make progress sets its sleep flag in the ring, checks the ring
//! again, and waits on the socket. The peer sends a wake-up byte only if that flag is set. The socket also signals the
//! exit of the peer's process.

use std::cell::RefCell;
use std::io;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::task::{Context, Poll, Waker, ready};

use rustix::io::Errno;
use rustix::net::{SendFlags, send};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::UnixStream;
use tokio::task::coop;

use super::ring::{Ring, Side};

/// One end of a shared-memory ring, as an asynchronous byte stream.
pub(crate) struct Half {
    ring: Arc<Ring>,
    side: Side,
    position: u64,
    socket: UnixStream,
}

impl Half {
    pub(super) fn new(ring: Ring, side: Side, socket: UnixStream) -> Self {
        Self { ring: Arc::new(ring), side, position: 0, socket }
    }

    /// Moves the socket to the calling thread's runtime.
    pub(super) fn register_here(self) -> io::Result<Self> {
        Ok(Self { socket: UnixStream::from_std(self.socket.into_std()?)?, ..self })
    }

    /// How many bytes can be written or read; 0 once the other side is gone.
    fn poll_available(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let mut is_announced = false;
        let mut is_gone = false;
        loop {
            let available = self.ring.available(self.side, self.position)?;
            if available > 0 || is_gone {
                return Poll::Ready(Ok(available));
            }
            if !is_announced && !Polling::watch(self, cx.waker()) {
                self.ring.is_asleep(self.side).store(1, SeqCst);
                is_announced = true;
                continue;
            }
            let mut wakeups = [0; 64];
            let mut wakeups = ReadBuf::new(&mut wakeups);
            // A reset also ends the stream: the peer closed the socket with unread wake-ups.
            is_gone =
                ready!(Pin::new(&mut self.socket).poll_read(cx, &mut wakeups)).is_err() || wakeups.filled().is_empty();
            is_announced = false;
        }
    }

    /// Publishes that `count` more bytes were written or read, and wakes the other side if it sleeps.
    fn advance(&mut self, count: usize) -> io::Result<()> {
        self.position = self.position.wrapping_add(count as u64);
        self.ring.position(self.side).store(self.position, SeqCst);
        let is_asleep = self.ring.is_asleep(self.side.other());
        if is_asleep.load(SeqCst) == 0 || is_asleep.swap(0, SeqCst) == 0 {
            return Ok(());
        }
        match send(&self.socket, &[0], SendFlags::DONTWAIT | SendFlags::NOSIGNAL) {
            // A full socket already holds a wake-up.
            Ok(_) | Err(Errno::AGAIN) => Ok(()),
            // The writer has exited, but its remaining bytes can still be read.
            Err(Errno::PIPE | Errno::CONNRESET) if matches!(self.side, Side::Reader) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

impl AsyncRead for Half {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        // A peer that never pauses must not starve the thread's other tasks.
        let turn = ready!(coop::poll_proceed(cx));
        let available = ready!(self.poll_available(cx))?;
        turn.made_progress();
        let count = self.ring.read(self.position, available, into);
        Poll::Ready(self.advance(count))
    }
}

impl AsyncWrite for Half {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let space = ready!(self.poll_available(cx))?;
        if space == 0 {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        let count = self.ring.write(self.position, &bytes[..space.min(bytes.len())]);
        Poll::Ready(self.advance(count).map(|()| count))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

/// A reader that waits for [`Polling`] to wake it.
struct PolledReader {
    ring: Arc<Ring>,
    position: u64,
    waker: Waker,
}

thread_local! {
    /// `None` unless the thread polls.
    static POLLED_READERS: RefCell<Option<Vec<PolledReader>>> = const { RefCell::new(None) };
}

/// While this lives, readers on its thread do not sleep, so their peers need no system call to wake them. The thread
/// calls [`Polling::wake_readers`] in a loop instead.
#[derive(Debug)]
pub struct Polling(PhantomData<*const ()>);

impl Polling {
    /// Begins to poll on this thread.
    #[must_use]
    pub fn begin() -> Self {
        POLLED_READERS.with_borrow_mut(|watched| _ = watched.get_or_insert_default());
        Self(PhantomData)
    }

    /// Wakes the readers whose rings have new data.
    pub fn wake_readers(&self) {
        POLLED_READERS.with_borrow_mut(|watched| {
            let is_due = |it: &mut PolledReader| {
                let is_dropped = Arc::strong_count(&it.ring) == 1;
                is_dropped || it.ring.position(Side::Writer).load(SeqCst) != it.position
            };
            watched.iter_mut().flat_map(|watched| watched.extract_if(.., is_due)).for_each(|it| it.waker.wake());
        });
    }

    /// Registers `half` for polling. Returns `false` if it is a writer, or if the thread does not poll.
    fn watch(half: &Half, waker: &Waker) -> bool {
        POLLED_READERS.with_borrow_mut(|watched| {
            let (Some(watched), Side::Reader) = (watched, half.side) else { return false };
            watched.retain(|it| !Arc::ptr_eq(&it.ring, &half.ring));
            watched.push(PolledReader { ring: Arc::clone(&half.ring), position: half.position, waker: waker.clone() });
            true
        })
    }
}

impl Drop for Polling {
    fn drop(&mut self) {
        // Each reader checks its ring again, and falls back to waiting on its socket.
        POLLED_READERS.take().into_iter().flatten().for_each(|it| it.waker.wake());
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::super::ring::{self, CAPACITY};
    use super::*;

    fn pair() -> (Half, Half) {
        let (file, (near, far)) = (ring::create().unwrap(), UnixStream::pair().unwrap());
        let half = |side, socket| Half::new(Ring::map(&file).unwrap(), side, socket);
        (half(Side::Writer, near), half(Side::Reader, far))
    }

    #[tokio::test]
    async fn bytes_cross_threads_in_order_and_outlive_their_writer() {
        let (mut writer, reader) = pair();
        let bytes: Vec<u8> = (0..40 * CAPACITY + 17).map(|at| (at % 251) as u8).collect();
        let read = tokio::task::spawn_blocking(|| {
            tokio::runtime::Builder::new_current_thread().enable_io().build().unwrap().block_on(async {
                let mut read = Vec::new();
                reader.register_here().unwrap().read_to_end(&mut read).await.unwrap();
                read
            })
        });
        let mut rest = &bytes[..];
        for size in [1, 1000, CAPACITY + 1, 7].into_iter().cycle() {
            let Some(piece) = rest.split_off(..size.min(rest.len())).filter(|piece| !piece.is_empty()) else { break };
            writer.write_all(piece).await.unwrap();
        }
        drop(writer);
        assert!(read.await.unwrap() == bytes);
    }

    #[tokio::test]
    async fn blocked_writer_fails_when_the_reader_is_dropped() {
        let (mut writer, reader) = pair();
        let bytes = vec![0; CAPACITY + 1];
        let (written, ()) = tokio::join!(writer.write_all(&bytes), async { drop(reader) });
        assert_eq!(written.unwrap_err().kind(), io::ErrorKind::BrokenPipe);
    }

    #[tokio::test]
    async fn positions_out_of_range_are_errors() {
        let (mut writer, mut reader) = pair();
        writer.ring.position(Side::Writer).store(CAPACITY as u64 + 1, SeqCst);
        assert_eq!(reader.read_u8().await.unwrap_err().kind(), io::ErrorKind::InvalidData);
        reader.ring.position(Side::Reader).store(1, SeqCst);
        assert_eq!(writer.write_u8(1).await.unwrap_err().kind(), io::ErrorKind::InvalidData);
    }

    #[test]
    fn memory_that_may_shrink_is_refused() {
        let file = rustix::fs::memfd_create("unsealed", rustix::fs::MemfdFlags::ALLOW_SEALING).unwrap();
        rustix::fs::ftruncate(&file, rustix::fs::fstat(ring::create().unwrap()).unwrap().st_size as u64).unwrap();
        assert_eq!(Ring::map(&file).err().map(|error| error.kind()), Some(io::ErrorKind::InvalidData));
    }

    #[tokio::test]
    async fn a_polled_reader_sleeps_only_once_polling_ends() {
        let (mut writer, mut reader) = pair();
        let (ring, (sender, mut bytes)) = (Arc::clone(&writer.ring), tokio::sync::mpsc::channel(1));
        let polling = Polling::begin();
        tokio::spawn(async move {
            while let Ok(byte) = reader.read_u8().await {
                sender.send(byte).await.unwrap();
            }
        });
        let watched = async || {
            while POLLED_READERS.with_borrow(|watched| watched.as_ref().unwrap().is_empty()) {
                tokio::task::yield_now().await;
            }
        };
        watched().await;
        assert_eq!(ring.is_asleep(Side::Reader).load(SeqCst), 0);
        writer.write_u8(1).await.unwrap();
        polling.wake_readers();
        assert_eq!(bytes.recv().await, Some(1));

        watched().await;
        writer.write_u8(2).await.unwrap();
        assert!(pin!(bytes.recv()).poll(&mut Context::from_waker(Waker::noop())).is_pending());
        drop(polling);
        assert_eq!(bytes.recv().await, Some(2));
        writer.write_u8(3).await.unwrap();
        assert_eq!(bytes.recv().await, Some(3));
    }
}
