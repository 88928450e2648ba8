//! Detects that the machine at the other end of a TCP connection is unreachable.
//!
//! A machine that vanishes does not close its connections. On an idle connection, TCP keepalive detects that
//! ([`enable_keepalive`]). With data in flight, the kernel retransmits for about 15 minutes instead. `TCP_USER_TIMEOUT`
//! does not help, since it also ends connections to live machines whose process does not read. So [`Monitored`] polls
//! `TCP_INFO` for acknowledgements while a task waits to read or write. It stops once all that was written is
//! acknowledged, so an idle connection has no timer.

use std::io;
use std::mem;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use rustix::net::sockopt;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::time::{Sleep, sleep};

/// The idle time before the first keepalive probe, followed by the interval and the number of probes.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(4);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
const KEEPALIVE_PROBES: u32 = 3;
/// A machine that has acknowledged nothing for this long is considered dead.
const DEAD_PEER_TIMEOUT: Duration = Duration::from_secs(10);
/// How often `TCP_INFO` is read.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Makes the kernel probe the peer while the connection is idle.
pub(super) fn enable_keepalive(socket: impl AsFd) -> io::Result<()> {
    let socket = socket.as_fd();
    sockopt::set_tcp_keepidle(socket, KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(socket, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(socket, KEEPALIVE_PROBES)?;
    sockopt::set_socket_keepalive(socket, true)?;
    Ok(())
}

/// The fields of `TCP_INFO` that show whether the peer is alive.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct TcpInfo {
    /// The number of packets in flight, and of retransmissions of the oldest one.
    unacked: u32,
    retransmits: u8,
    /// Consecutive unanswered keepalive or zero-window probes.
    probes: u8,
    /// The time since the last acknowledgement.
    silent: Duration,
}

impl TcpInfo {
    fn is_dead(self) -> bool {
        // A live peer answers every zero-window probe, but these may be two minutes apart, so silence alone proves
        // nothing.
        let was_probed = self.unacked > 0 && u32::from(self.retransmits) >= KEEPALIVE_PROBES
            || u32::from(self.probes) >= KEEPALIVE_PROBES;
        self.silent >= DEAD_PEER_TIMEOUT && was_probed
    }

    #[allow(unsafe_code, reason = "no safe crate has TCP_INFO")]
    fn of(socket: BorrowedFd<'_>) -> io::Result<Self> {
        // SAFETY: `tcp_info` consists of integers, for which zero is valid.
        let mut info: libc::tcp_info = unsafe { mem::zeroed() };
        let mut len = size_of::<libc::tcp_info>() as libc::socklen_t;
        // SAFETY: the descriptor is open as long as it is borrowed, and the system writes at most `len` bytes to
        // `info`, which has as many and is not borrowed elsewhere.
        let done = unsafe {
            let into = (&raw mut info).cast();
            libc::getsockopt(socket.as_raw_fd(), libc::IPPROTO_TCP, libc::TCP_INFO, into, &raw mut len)
        };
        if done != 0 {
            return Err(io::Error::last_os_error());
        }
        Ok(Self {
            unacked: info.tcpi_unacked,
            retransmits: info.tcpi_retransmits,
            probes: info.tcpi_probes,
            silent: Duration::from_millis(info.tcpi_last_ack_recv.into()),
        })
    }
}

/// Whether the peer has acknowledged all that was written to `socket`.
#[allow(unsafe_code, reason = "no safe crate has TIOCOUTQ")]
fn is_acknowledged(socket: BorrowedFd<'_>) -> bool {
    let mut queued: libc::c_int = 0;
    // SAFETY: the descriptor is open as long as it is borrowed, and this request writes one `int`.
    let done = unsafe { libc::ioctl(socket.as_raw_fd(), libc::TIOCOUTQ, &raw mut queued) };
    done == 0 && queued == 0
}

/// Splits a socket into its two directions.
pub(super) fn monitor(stream: TcpStream) -> (Monitored<OwnedReadHalf>, Monitored<OwnedWriteHalf>) {
    let (read, write) = stream.into_split();
    let idle_reader = Arc::default();
    let read = Monitored { half: read, timer: None, idle_reader: Arc::clone(&idle_reader) };
    (read, Monitored { half: write, timer: None, idle_reader })
}

/// One direction of a connection, which fails when the peer's machine is dead.
#[derive(Debug)]
pub(super) struct Monitored<H> {
    half: H,
    timer: Option<Pin<Box<Sleep>>>,
    /// Set while the reader has stopped its timer. The next write wakes it.
    idle_reader: Arc<Mutex<Option<Waker>>>,
}

impl<H: AsRef<TcpStream>> Monitored<H> {
    pub(super) fn into_half(self) -> H {
        self.half
    }

    fn idle_reader(&self) -> MutexGuard<'_, Option<Waker>> {
        self.idle_reader.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for the next check, which fails if the peer's machine is considered dead.
    fn poll_check(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.timer.get_or_insert_with(|| Box::pin(sleep(POLL_INTERVAL))).as_mut().poll(cx));
        self.timer = None;
        if TcpInfo::of(self.half.as_ref().as_fd()).is_ok_and(TcpInfo::is_dead) {
            let reason = format!("the peer's machine has not responded for {} s", DEAD_PEER_TIMEOUT.as_secs());
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, reason)));
        }
        Poll::Ready(Ok(()))
    }
}

impl<H: AsyncRead + AsRef<TcpStream> + Unpin> AsyncRead for Monitored<H> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.half).poll_read(cx, into);
        if read.is_ready() {
            return read;
        }
        if self.timer.is_none()
            && let Some(waker) = &mut *self.idle_reader()
        {
            waker.clone_from(cx.waker());
            return Poll::Pending;
        }
        loop {
            ready!(self.poll_check(cx))?;
            // Locked first, so that a concurrent write is either seen here or finds the waker.
            let mut idle_reader = self.idle_reader();
            if is_acknowledged(self.half.as_ref().as_fd()) {
                *idle_reader = Some(cx.waker().clone());
                return Poll::Pending;
            }
        }
    }
}

impl<H: AsyncWrite + AsRef<TcpStream> + Unpin> AsyncWrite for Monitored<H> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.half).poll_write(cx, bytes);
        if written.is_pending() {
            loop {
                ready!(self.poll_check(cx))?;
            }
        }
        let idle_reader = self.idle_reader().take();
        if let Some(reader) = idle_reader {
            reader.wake();
        }
        written
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.half).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.half).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_is_dead_after_unanswered_probes_or_retransmissions() {
        let silent = TcpInfo { unacked: 0, retransmits: 0, probes: 0, silent: DEAD_PEER_TIMEOUT };
        assert!(!silent.is_dead(), "nothing was sent");
        let late = Duration::from_secs(120);
        assert!(!TcpInfo { probes: 1, silent: late, ..silent }.is_dead(), "the answer may be in flight");
        assert!(TcpInfo { probes: 3, silent: late, ..silent }.is_dead());
        assert!(!TcpInfo { unacked: 9, retransmits: 2, ..silent }.is_dead());
        assert!(TcpInfo { unacked: 9, retransmits: 5, ..silent }.is_dead());
        assert!(!TcpInfo { unacked: 9, retransmits: 5, silent: DEAD_PEER_TIMEOUT / 2, ..silent }.is_dead());
        assert!(!TcpInfo { retransmits: 5, ..silent }.is_dead(), "all has been answered since");
    }

    #[tokio::test]
    async fn a_reader_has_a_timer_only_while_written_bytes_are_unacknowledged() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (mut read, mut write) = monitor(TcpStream::connect(listener.local_addr().unwrap()).await.unwrap());
        let cx = &mut Context::from_waker(Waker::noop());
        for is_written in [false, true] {
            write.half.writable().await.unwrap();
            // The peer reads nothing.
            while is_written && Pin::new(&mut write).poll_write(cx, &vec![0; 1 << 20]).is_ready() {}
            assert!(Pin::new(&mut read).poll_read(cx, &mut ReadBuf::new(&mut [0])).is_pending());
            let timer = read.timer.as_mut().unwrap();
            timer.as_mut().reset(tokio::time::Instant::now());
            timer.await;
            for _ in 0..2 {
                assert!(Pin::new(&mut read).poll_read(cx, &mut ReadBuf::new(&mut [0])).is_pending());
                assert_eq!(read.timer.is_some(), is_written);
            }
        }
    }

    #[tokio::test]
    async fn tcp_info_of_a_new_connection_shows_a_live_peer() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let dialed = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        enable_keepalive(&dialed).unwrap();
        let info = TcpInfo::of(dialed.as_fd()).unwrap();
        assert_eq!((info.retransmits, info.probes, info.is_dead()), (0, 0, false));
        assert!(info.silent < DEAD_PEER_TIMEOUT);
    }
}
