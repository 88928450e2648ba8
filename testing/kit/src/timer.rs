//! A timer of the kernel: those of tokio count whole milliseconds, which is more than an append takes.

use std::io;
use std::time::{Duration, Instant};

use rustix::time::{Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, timerfd_create, timerfd_settime};
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;

/// A timerfd on the current runtime.
pub struct Timer(pipe::Receiver);

impl Timer {
    /// A timer that does not tick until it is set.
    pub fn new() -> io::Result<Self> {
        let timer = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC)?;
        // It is read as a pipe is, which needs no `unsafe`, unlike `AsyncFd`.
        Ok(Self(pipe::Receiver::from_owned_fd_unchecked(timer)?))
    }

    /// Ticks after `first`, which must not be zero, and then after each `interval`, unless that is zero.
    pub fn set(&self, first: Duration, interval: Duration) -> io::Result<()> {
        let it_value = first.try_into().map_err(io::Error::other)?;
        let it_interval = interval.try_into().map_err(io::Error::other)?;
        timerfd_settime(&self.0, TimerfdTimerFlags::empty(), &Itimerspec { it_interval, it_value })?;
        Ok(())
    }

    /// Waits for a tick, and returns how many there were since the last call. Cancel-safe.
    pub async fn ticks(&mut self) -> io::Result<usize> {
        let mut count = [0; 8];
        // A read gives all of the count, or nothing.
        self.0.read_exact(&mut count).await?;
        Ok(u64::from_ne_bytes(count) as usize)
    }

    /// Waits until `due`, replacing what the timer was set to.
    pub async fn sleep_until(&mut self, due: Instant) -> io::Result<()> {
        let left = due.saturating_duration_since(Instant::now());
        if !left.is_zero() {
            self.set(left, Duration::ZERO)?;
            self.ticks().await?;
        }
        Ok(())
    }
}
