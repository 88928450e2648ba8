//! The delays between retries. They depend only on a count of failures, so the cores use them too: `backon`'s
//! iterators can be neither cloned nor reset.

use std::time::Duration;

/// A delay that doubles with each failure, up to a maximum.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    /// The delay after the first failure.
    pub first: Duration,
    /// The longest delay.
    pub max: Duration,
}

impl Backoff {
    /// Delays from `first` to `max`.
    #[must_use]
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self { first, max }
    }

    /// Delays from `first` to `max` microseconds.
    #[must_use]
    pub const fn from_micros(first: u64, max: u64) -> Self {
        Self::new(Duration::from_micros(first), Duration::from_micros(max))
    }

    /// The delay after a failure that follows `earlier` others in a row.
    #[must_use]
    pub fn delay(self, earlier: u32) -> Duration {
        self.first.saturating_mul(2_u32.saturating_pow(earlier)).min(self.max)
    }

    /// The same [delay](Self::delay) in microseconds.
    #[must_use]
    pub fn micros(self, earlier: u32) -> u64 {
        u64::try_from(self.delay(earlier).as_micros()).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_the_maximum() {
        let backoff = Backoff::from_micros(20, 500);
        assert_eq!([0, 1, 4, 5, 64, u32::MAX].map(|earlier| backoff.micros(earlier)), [20, 40, 320, 500, 500, 500]);
    }
}
