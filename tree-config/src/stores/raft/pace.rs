//! Measures how slow the network and the processors are, so that timeouts grow with them.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

/// The most that one kind of slowness counts for. Anything slower is a failure.
pub(super) const MAX_DELAY: Duration = Duration::from_secs(5);
/// How long a measurement is remembered.
const MEMORY: Duration = Duration::from_secs(10);

/// The end and the duration of the last measurement of each address.
#[derive(Default)]
struct Latest(BTreeMap<String, (Instant, Duration)>);

impl Latest {
    fn record(&mut self, address: &str, time: Duration) {
        self.0.retain(|_, (ended, _)| ended.elapsed() < MEMORY);
        self.0.insert(address.to_owned(), (Instant::now(), time));
    }

    fn times(&self) -> impl Iterator<Item = Duration> {
        self.0.values().filter(|(ended, _)| ended.elapsed() < MEMORY).map(|(_, time)| *time)
    }
}

/// One process's recent measurements.
#[derive(Default)]
pub(super) struct Pace {
    /// The moving average of its pings and heartbeats.
    round_trip: Duration,
    /// The dials that succeeded.
    dials: Latest,
    heartbeats: Latest,
}

impl Pace {
    /// A late ping counts with its timeout. So timeouts grow exponentially while all pings are late.
    pub(super) fn record_ping(&mut self, time: Duration) {
        self.round_trip = (7 * self.round_trip + time) / 8;
    }

    /// Counts the time in which a majority answers, so that one follower's slow disk changes no timeout.
    pub(super) fn record_heartbeat(&mut self, address: &str, time: Duration, voters: usize) {
        self.heartbeats.record(address, time);
        let mut times: Vec<_> = self.heartbeats.times().collect();
        times.sort_unstable();
        // The leader completes the majority.
        self.record_ping(times.into_iter().take(voters / 2).max().unwrap_or_default());
    }

    /// Replaces the last dial of `address`, which may have waited for a frozen process.
    pub(super) fn record_dial(&mut self, address: &str, time: Duration) {
        self.dials.record(address, time.min(MAX_DELAY));
    }

    /// The extra time for a round trip. One late ping adds none, so a frozen leader does not slow the next failover.
    pub(super) fn delay(&self, detect: Duration) -> Duration {
        (8 * self.round_trip).saturating_sub(detect * 2 / 3).min(MAX_DELAY)
    }

    /// The extra time for a dial.
    pub(super) fn dial_time(&self) -> Duration {
        self.dials.times().max().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUICK: Duration = Duration::from_millis(1);
    const SLOW: Duration = Duration::from_secs(1);

    #[test]
    fn a_quick_dial_replaces_a_slow_one_of_the_same_address() {
        let mut pace = Pace::default();
        for (address, time, expected) in [("a", SLOW, SLOW), ("b", QUICK, SLOW), ("a", QUICK, QUICK)] {
            pace.record_dial(address, time);
            assert_eq!(pace.dial_time(), expected);
        }
    }

    #[test]
    fn slow_followers_count_only_if_the_majority_needs_them() {
        for (voters, quick, has_delay) in [(3, 1, false), (3, 0, true), (5, 2, false), (5, 1, true)] {
            let mut pace = Pace::default();
            for follower in (1..voters).cycle().take(40) {
                pace.record_heartbeat(&format!("n{follower}"), if follower <= quick { QUICK } else { SLOW }, voters);
            }
            assert_eq!(pace.delay(SLOW) > Duration::ZERO, has_delay, "{quick} quick followers, {voters} voters");
        }
    }
}
