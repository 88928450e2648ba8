//! The measure by which one peer is found slower than the others: the time for which it alone was awaited.
//!
//! Each wait is free for as long as the others have lately needed themselves. The rest adds up, and drains slowly. So
//! the measure is relative, and treats a slow peer and one that stalls now and then alike.

use crate::Time;

/// The shortest free part of a wait, in microseconds: twice the time that an acknowledgement may be held back.
pub const MIN_FREE_MICROS: u64 = 10_000;
/// The lateness at which a peer is late, among peers that have had no long delays themselves, in microseconds.
pub const MIN_LIMIT_MICROS: u64 = 250_000;
/// Lateness drains by one part in this many of the time that passes.
pub const DRAIN_RATIO: u64 = 50;

/// The sum of a peer's overdue waits, less what has drained.
#[derive(Clone, Copy, Default, Debug)]
pub struct Lateness {
    /// When it will have drained completely.
    zero_at: Time,
}

impl Lateness {
    /// A lateness of `micros` at `now`.
    #[must_use]
    pub fn new(now: Time, micros: u64) -> Self {
        Self { zero_at: now.after(micros.saturating_mul(DRAIN_RATIO)) }
    }

    /// Its value at `now`, in microseconds.
    #[must_use]
    pub fn micros(self, now: Time) -> u64 {
        self.zero_at.0.saturating_sub(now.0).div_ceil(DRAIN_RATIO)
    }

    /// Adds overdue time, but does not rise above `max`.
    pub fn add(&mut self, now: Time, micros: u64, max: u64) {
        let before = self.micros(now);
        *self = Self::new(now, before.saturating_add(micros).min(max).max(before));
    }

    /// Takes some of it away.
    pub fn forgive(&mut self, micros: u64) {
        self.zero_at.0 = self.zero_at.0.saturating_sub(micros.saturating_mul(DRAIN_RATIO));
    }
}

/// The longest of a peer's recent response times. It halves every `HALF_LIFE` microseconds, but only as new ones
/// arrive: an idle peer keeps what is known.
#[derive(Clone, Copy, Default, Debug)]
pub struct Peak<const HALF_LIFE: u64> {
    micros: u64,
    since: Time,
}

impl<const HALF_LIFE: u64> Peak<HALF_LIFE> {
    /// Its value, in microseconds.
    #[must_use]
    pub fn micros(self) -> u64 {
        self.micros
    }

    /// Records a response time.
    pub fn note(&mut self, now: Time, micros: u64) {
        let halvings = now.0.saturating_sub(self.since.0) / HALF_LIFE;
        if halvings > 0 || micros >= self.micros {
            *self = Self { micros: micros.max(self.micros >> halvings.min(63)), since: now };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lateness_adds_up_to_its_bound_and_drains() {
        let mut lateness = Lateness::default();
        lateness.add(Time(1_000), 30, 100);
        assert_eq!([1_000, 1_500, 2_500].map(|at| lateness.micros(Time(at))), [30, 20, 0]);
        lateness.add(Time(1_500), 500, 100);
        assert_eq!(lateness.micros(Time(1_500)), 100);
        lateness.add(Time(1_500), 1, 10);
        assert_eq!(lateness.micros(Time(1_500)), 100, "a lower bound forgives nothing");
    }

    #[test]
    fn a_peak_falls_only_with_new_times() {
        let mut peak = Peak::<100>::default();
        let after = [(0, 80), (99, 1), (100, 1), (350, 1), (100_000, 3)].map(|(at, micros)| {
            peak.note(Time(at), micros);
            peak.micros()
        });
        assert_eq!(after, [80, 80, 40, 10, 3]);
    }
}
