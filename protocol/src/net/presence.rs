//! Whether the machine at the other end of a TCP connection is there.
//!
//! One that vanished closes nothing. While nothing is under way the system asks for it ([`watch`] has it do so). While
//! something is, the system repeats that for a quarter of an hour, and `TCP_USER_TIMEOUT` is no way out: it also ends
//! connections to machines that answer, but whose process does not read. So [`Watched`] looks itself whether anything was
//! answered, as long as a task waits to read or to write.

use std::io;
use std::mem;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use rustix::net::sockopt;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep};

/// A machine is asked whether it is there after this silence, and as often again at these intervals.
const IDLE: Duration = Duration::from_secs(4);
const INTERVAL: Duration = Duration::from_secs(2);
const TIMES: u32 = 3;
/// A machine that has answered nothing for so long is gone.
const SILENCE: Duration = Duration::from_secs(10);
/// How often it is looked at what was answered.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Has the system ask for the other machine while nothing is under way.
pub(super) fn watch(socket: impl AsFd) -> io::Result<()> {
    let socket = socket.as_fd();
    sockopt::set_tcp_keepidle(socket, IDLE)?;
    sockopt::set_tcp_keepintvl(socket, INTERVAL)?;
    sockopt::set_tcp_keepcnt(socket, TIMES)?;
    sockopt::set_socket_keepalive(socket, true)?;
    Ok(())
}

/// What the system knows of a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Signs {
    /// Packets under way, and how often the first of them was repeated.
    unacked: u32,
    repeated: u8,
    /// Questions in a row that were not answered: for the machine, or for room where it had none.
    probes: u8,
    /// Since it answered anything.
    silent: Duration,
}

impl Signs {
    fn is_gone(self) -> bool {
        // A machine without room answers each question for it. They may be two minutes apart, so time alone says nothing.
        let asked = self.unacked > 0 && u32::from(self.repeated) >= TIMES || u32::from(self.probes) >= TIMES;
        self.silent >= SILENCE && asked
    }

    #[allow(unsafe_code, reason = "no safe crate has TCP_INFO")]
    fn of(socket: BorrowedFd<'_>) -> io::Result<Self> {
        // SAFETY: it is made of integers, of which all may be zero.
        let mut info: libc::tcp_info = unsafe { mem::zeroed() };
        let mut len = size_of::<libc::tcp_info>() as libc::socklen_t;
        // SAFETY: the descriptor is open as long as it is borrowed, and the system writes at most `len` bytes to `info`,
        // which has as many and is not borrowed elsewhere.
        let done = unsafe {
            let into = (&raw mut info).cast();
            libc::getsockopt(socket.as_raw_fd(), libc::IPPROTO_TCP, libc::TCP_INFO, into, &raw mut len)
        };
        if done != 0 {
            return Err(io::Error::last_os_error());
        }
        Ok(Self {
            unacked: info.tcpi_unacked,
            repeated: info.tcpi_retransmits,
            probes: info.tcpi_probes,
            silent: Duration::from_millis(info.tcpi_last_ack_recv.into()),
        })
    }
}

/// One direction of a connection, which fails when the other machine is gone.
#[derive(Debug)]
pub(super) struct Watched<H> {
    half: H,
    look: Option<Pin<Box<Sleep>>>,
}

impl<H: AsRef<TcpStream>> Watched<H> {
    pub(super) fn new(half: H) -> Self {
        Self { half, look: None }
    }

    pub(super) fn into_half(self) -> H {
        self.half
    }

    /// Ready when the machine is gone.
    fn poll_gone(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        loop {
            let look = self.look.get_or_insert_with(|| Box::pin(sleep(POLL_INTERVAL)));
            ready!(look.as_mut().poll(cx));
            look.as_mut().reset(Instant::now() + POLL_INTERVAL);
            if Signs::of(self.half.as_ref().as_fd()).is_ok_and(Signs::is_gone) {
                let why = format!("the machine has answered nothing for {} s", SILENCE.as_secs());
                return Poll::Ready(io::Error::new(io::ErrorKind::TimedOut, why));
            }
        }
    }
}

impl<H: AsyncRead + AsRef<TcpStream> + Unpin> AsyncRead for Watched<H> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match Pin::new(&mut self.half).poll_read(cx, into) {
            Poll::Pending => self.poll_gone(cx).map(Err),
            done => done,
        }
    }
}

impl<H: AsyncWrite + AsRef<TcpStream> + Unpin> AsyncWrite for Watched<H> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match Pin::new(&mut self.half).poll_write(cx, bytes) {
            Poll::Pending => self.poll_gone(cx).map(Err),
            done => done,
        }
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
    fn a_machine_is_gone_when_it_answers_nothing_that_it_was_asked() {
        let silent = Signs { unacked: 0, repeated: 0, probes: 0, silent: SILENCE };
        assert!(!silent.is_gone(), "nobody asked");
        let late = Duration::from_secs(120);
        assert!(!Signs { probes: 1, silent: late, ..silent }.is_gone(), "the answer may be under way");
        assert!(Signs { probes: 3, silent: late, ..silent }.is_gone());
        assert!(!Signs { unacked: 9, repeated: 2, ..silent }.is_gone());
        assert!(Signs { unacked: 9, repeated: 5, ..silent }.is_gone());
        assert!(!Signs { unacked: 9, repeated: 5, silent: SILENCE / 2, ..silent }.is_gone());
        assert!(!Signs { repeated: 5, ..silent }.is_gone(), "all has been answered since");
    }

    #[tokio::test]
    async fn the_system_tells_of_a_connection() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let dialed = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        watch(&dialed).unwrap();
        let signs = Signs::of(dialed.as_fd()).unwrap();
        assert_eq!((signs.repeated, signs.probes, signs.is_gone()), (0, 0, false));
        assert!(signs.silent < SILENCE);
    }
}
