//! Connections through shared memory, in place of TCP between processes of one user on one machine. Off unless
//! `FLEXLOG_SHARED_MEMORY` is 1 on both sides.
//!
//! A node listens on an abstract Unix socket that is named after its TCP address, and so has the same reach as
//! loopback: its network namespace. To each process that connects it passes a ring buffer for either direction, and a
//! second socket. The frames in the rings are those of TCP.

mod half;
mod ring;

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::LazyLock;
use std::time::Duration;

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
    recvmsg, sendmsg,
};
use tokio::io::Interest;
use tokio::net::{UnixListener, UnixStream};

use self::half::Half;
pub use self::half::Polling;
use self::ring::{Ring, Side};
use super::accepted::Stream;
use super::proof::SharedKey;
use super::stream::{Halves, Keyed, with_timeout};
use super::{Accepted, ConnectError, NetError, Shown, resolver, tcp};
use flexlog_protocol::api::Hello;

/// The environment variable that turns this transport on.
pub const VARIABLE: &str = "FLEXLOG_SHARED_MEMORY";

/// Both directions of a connection.
pub(super) type ShmHalves = Halves<Half, Half>;

/// Returns whether the environment enables this transport.
#[must_use]
pub fn is_wanted() -> bool {
    static IS_WANTED: LazyLock<bool> = LazyLock::new(|| std::env::var_os(VARIABLE).is_some_and(|value| value == "1"));
    *IS_WANTED
}

/// The socket of the node at `address`. Another layout of the rings needs another name.
fn socket_name(address: SocketAddr) -> String {
    format!("\0flexlog/shm-1/{address}")
}

/// Listens beside the TCP listener at `address`.
///
/// # Errors
/// Another process has bound the name, or no socket can be created.
pub fn listen(address: SocketAddr) -> io::Result<UnixListener> {
    UnixListener::bind(socket_name(address))
}

/// Like [`tcp::accept_shown`], for a socket that came from [`listen`].
///
/// # Errors
/// A [`ConnectError`], which affects only this connection.
pub async fn accept_shown(
    socket: UnixStream,
    hello: &Hello,
    key: Option<&dyn SharedKey>,
    patience: Duration,
    judge: impl Fn(&Hello, Shown<'_>) -> Option<String>,
) -> Result<Accepted, ConnectError> {
    let pid = socket.peer_cred().ok().and_then(|peer| peer.pid());
    let peer = pid.map_or_else(|| "a local process".to_owned(), |pid| format!("process {pid}"));
    let handshake = async {
        let (read, write) = offer(socket).await.map_err(|source| NetError::Io { peer: peer.clone(), source })?;
        let mut halves = Halves::new(read, write, &peer, tcp::map_io_error);
        let greeting = halves.welcome_keyed(hello, None, key.map(|key| Keyed { key, listener: "" }), judge).await?;
        Ok(Accepted { greeting, stream: Stream::SharedMemory(halves) })
    };
    with_timeout(patience, &peer, handshake).await
}

/// Connects to the server at `address` through `via`; `None` if the node offers this process no shared memory.
pub(super) async fn dial(address: &str, via: &str) -> Option<ShmHalves> {
    for resolved in resolver::resolve(via).await.ok()? {
        if let Ok(socket) = UnixStream::connect(socket_name(resolved)).await
            && let Ok((read, write)) = take_offer(socket).await
        {
            return Some(Halves::new(read, write, address, tcp::map_io_error));
        }
    }
    None
}

/// Moves the connection to the calling thread's runtime.
pub(super) fn register_here(halves: ShmHalves) -> Result<ShmHalves, NetError> {
    halves.replace_handles(|read, write| Ok((read.register_here()?, write.register_here()?)))
}

/// Any process can bind an abstract name, so each side checks the peer's user id.
fn check_user(socket: &UnixStream) -> io::Result<()> {
    if socket.peer_cred()?.uid() == rustix::process::geteuid().as_raw() {
        return Ok(());
    }
    Err(io::Error::new(io::ErrorKind::PermissionDenied, "shared memory is for processes of one user, others use TCP"))
}

/// Creates the rings on the node's side and passes them to the peer. Returns the read half and the write half.
async fn offer(socket: UnixStream) -> io::Result<(Half, Half)> {
    check_user(&socket)?;
    let inbound = ring::create()?;
    let outbound = ring::create()?;
    let (near, far) = UnixStream::pair()?;
    let files = [inbound.as_fd(), outbound.as_fd(), far.as_fd()];
    let pass = || {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(3))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        control.push(SendAncillaryMessage::ScmRights(&files));
        Ok(sendmsg(&socket, &[IoSlice::new(&[0])], &mut control, SendFlags::NOSIGNAL)?)
    };
    socket.async_io(Interest::WRITABLE, pass).await?;
    Ok((Half::new(Ring::map(&inbound)?, Side::Reader, socket), Half::new(Ring::map(&outbound)?, Side::Writer, near)))
}

/// Receives the rings that [`offer`] passes, on the dialer's side.
async fn take_offer(socket: UnixStream) -> io::Result<(Half, Half)> {
    check_user(&socket)?;
    let receive = || {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(3))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        recvmsg(&socket, &mut [IoSliceMut::new(&mut [0])], &mut control, RecvFlags::CMSG_CLOEXEC)?;
        Ok(match control.drain().next() {
            Some(RecvAncillaryMessage::ScmRights(files)) => files.collect(),
            _ => Vec::new(),
        })
    };
    let files: Vec<OwnedFd> = socket.async_io(Interest::READABLE, receive).await?;
    let [outbound, inbound, second] = files.try_into().map_err(|_| io::ErrorKind::InvalidData)?;
    let second = std::os::unix::net::UnixStream::from(second);
    second.set_nonblocking(true)?;
    let read = Half::new(Ring::map(&inbound)?, Side::Reader, UnixStream::from_std(second)?);
    Ok((read, Half::new(Ring::map(&outbound)?, Side::Writer, socket)))
}
