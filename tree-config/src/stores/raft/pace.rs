//! Measures how slow the network and the processors are, so that timeouts grow with them.

use std::time::Duration;

use tokio::time::Instant;

/// The most that one kind of slowness counts for. Anything slower is a failure.
pub(super) const MAX_DELAY: Duration = Duration::from_secs(5);
/// How long a slow dial is remembered.
const DIAL_MEMORY: Duration = Duration::from_secs(10);

/// One process's recent measurements.
#[derive(Default)]
pub(super) struct Pace {
    /// The moving average of its pings and heartbeats.
    round_trip: Duration,
    /// The end and the duration of the slowest recent dial that succeeded.
    dial: Option<(Instant, Duration)>,
}

impl Pace {
    /// A late ping counts with its timeout. So timeouts grow exponentially while all pings are late.
    pub(super) fn record_ping(&mut self, time: Duration) {
        self.round_trip = (7 * self.round_trip + time) / 8;
    }

    pub(super) fn record_dial(&mut self, time: Duration) {
        if time >= self.dial_time() {
            self.dial = Some((Instant::now(), time.min(MAX_DELAY)));
        }
    }

    /// The extra time for a round trip. One late ping adds none, so a frozen leader does not slow the next failover.
    pub(super) fn delay(&self, detect: Duration) -> Duration {
        (8 * self.round_trip).saturating_sub(detect * 2 / 3).min(MAX_DELAY)
    }

    /// The extra time for a dial.
    pub(super) fn dial_time(&self) -> Duration {
        self.dial.filter(|(ended, _)| ended.elapsed() < DIAL_MEMORY).map_or(Duration::ZERO, |(_, time)| time)
    }
}
