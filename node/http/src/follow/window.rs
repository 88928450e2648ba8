//! The size of a follower's subscription window.
//!
//! A follower gets at most one window for each round trip to its replica. A small window saves memory, so only a few
//! busy followers have a large one at a time.

use std::time::{Duration, Instant};

use crate::share::{Reservation, Share};

/// The window at each shard, in bytes.
pub(super) const SMALL_BYTES: usize = 64 << 10;
const LARGE_BYTES: usize = 2 << 20;
/// A follower is busy while it sends this much within each interval. That is more than a socket usually buffers for a
/// client that does not read.
const BUSY_BYTES: usize = 4 << 20;
const INTERVAL: Duration = Duration::from_secs(10);

pub(super) struct Window {
    share: Share,
    width: usize,
    large: Option<Reservation>,
    sent: usize,
    since: Instant,
}

impl Window {
    /// A small window for a color of `width` shards.
    pub(super) fn new(share: &Share, width: usize, now: Instant) -> Self {
        Self { share: share.clone(), width, large: None, sent: 0, since: now }
    }

    /// Counts sent bytes. Returns the new size if the window must change.
    pub(super) fn on_sent(&mut self, bytes: usize, now: Instant) -> Option<usize> {
        self.sent += bytes;
        let is_busy = self.sent >= BUSY_BYTES;
        if !is_busy && now < self.since + INTERVAL {
            return None;
        }
        self.sent = 0;
        self.since = now;
        if !is_busy {
            return self.large.take().map(|_| SMALL_BYTES);
        }
        if self.large.is_some() {
            return None;
        }
        self.large = Some(self.share.take(self.width * LARGE_BYTES).ok()?);
        Some(LARGE_BYTES)
    }

    /// The subscription has ended, and the next one begins with a small window.
    pub(super) fn reset(&mut self) {
        self.large = None;
        self.sent = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::share::Pool;

    #[test]
    fn a_large_window_passes_from_an_idle_follower_to_a_busy_one() {
        let share = Pool::new("bytes", 2 * LARGE_BYTES).share();
        let start = Instant::now();
        let [mut first, mut second] = [(); 2].map(|()| Window::new(&share, 1, start));
        assert_eq!(first.on_sent(BUSY_BYTES - 1, start), None);
        assert_eq!(first.on_sent(1, start), Some(LARGE_BYTES));
        assert_eq!(first.on_sent(BUSY_BYTES, start), None);
        assert_eq!(second.on_sent(BUSY_BYTES, start), None);
        assert_eq!(first.on_sent(1, start + INTERVAL), Some(SMALL_BYTES));
        assert_eq!(second.on_sent(BUSY_BYTES, start + INTERVAL), Some(LARGE_BYTES));
    }
}
