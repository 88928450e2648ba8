//! Bounded exponential backoff with jitter.

use uuid::Uuid;

use flexlog_protocol::{Time, backoff};

/// A delay that doubles with each consecutive failure.
#[derive(Debug, Clone)]
pub struct Backoff {
    delays: backoff::Backoff,
    tries: u32,
    /// State of a xorshift generator, which is good enough for jitter and deterministic for a seed.
    random: u64,
}

impl Backoff {
    /// Delays grow from about `first` to about `last` microseconds.
    #[must_use]
    pub fn new((first, last): (u64, u64), seed: Uuid) -> Self {
        let (high, low) = seed.as_u64_pair();
        Self { delays: backoff::Backoff::from_micros(first, last), tries: 0, random: (high ^ low ^ first) | 1 }
    }

    /// Returns to the first delay, after a success.
    pub fn reset(&mut self) {
        self.tries = 0;
    }

    /// Records a failure at `now`, and returns when to retry: after between half and all of the current delay.
    pub fn next(&mut self, now: Time) -> Time {
        let full = self.delays.micros(self.tries).max(2);
        self.tries = self.tries.saturating_add(1);
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        now.after(full / 2 + self.random % (full / 2))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_double_up_to_their_bound_and_start_again() {
        let mut backoff = Backoff::new((1000, 50_000), Uuid::from_u128(5));
        let mut full = 1000;
        for _ in 0..100 {
            let wait = backoff.next(Time(7)).0 - 7;
            assert!((full / 2..full).contains(&wait), "{wait} of {full}");
            full = (full * 2).min(50_000);
        }
        backoff.reset();
        assert!(backoff.next(Time(0)).0 < 1000);
    }
}
