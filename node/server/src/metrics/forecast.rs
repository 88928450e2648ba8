//! Forecasts when a replica's storage will be full, from the decline of its free space in the last minutes.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The window over which the rate is measured. Space is used and freed a segment at a time, so a shorter one would
/// mislead.
const WINDOW: Duration = Duration::from_secs(600);
/// How long a trend must have lasted, unless storage is nearly full.
const SUSTAINED: Duration = Duration::from_secs(60);
/// The same for a store that has not grown. Other programs' use of a file system comes and goes.
const SUSTAINED_BY_OTHERS: Duration = Duration::from_secs(540);
const SAMPLE_EVERY: Duration = Duration::from_secs(1);
/// Free space must reach a new low in each of this many parts of the window, unless storage is nearly full. With
/// retention it rises and falls, and a new replica takes its area in one step: neither is a trend.
const PARTS: usize = 4;

/// The recent use of one replica's storage.
#[derive(Default)]
pub(crate) struct Forecast {
    /// Free bytes, oldest first.
    samples: VecDeque<(Instant, u64)>,
    stored: Option<u64>,
    has_grown: bool,
}

impl Forecast {
    /// Notes the bytes that the store itself uses. Taking its first segment is no growth.
    pub(crate) fn note_stored(&mut self, bytes: u64) {
        self.has_grown |= self.stored.replace(bytes).is_some_and(|before| (1..bytes).contains(&before));
    }

    /// Adds a sample of free bytes, and returns the time until they run out; `None` unless they decline steadily.
    pub(crate) fn time_until_full(&mut self, now: Instant, free: u64, is_nearly_full: bool) -> Option<Duration> {
        while self.samples.pop_front_if(|(at, _)| now.duration_since(*at) > WINDOW).is_some() {}
        if self.samples.back().is_none_or(|(at, _)| now.duration_since(*at) >= SAMPLE_EVERY / 2) {
            self.samples.push_back((now, free));
        }
        let (since, before) = *self.samples.front()?;
        let span = now.duration_since(since);
        let lowest = |count: usize| self.samples.iter().take(count).map(|(_, free)| *free).fold(before, u64::min);
        let is_lower = free < lowest(self.samples.len().div_ceil(2));
        let sustained = if self.has_grown { SUSTAINED } else { SUSTAINED_BY_OTHERS };
        // On a small file system, an empty store is nearly full while its neighbors take their areas.
        let is_urgent = is_nearly_full && self.has_grown;
        if !is_lower || span < if is_urgent { SAMPLE_EVERY } else { sustained } {
            return None;
        }
        let used = if is_urgent {
            before - free
        } else {
            // The slowest part gives the rate.
            let low_after = |parts: usize| lowest(1 + parts * (self.samples.len() - 1) / PARTS);
            (0..PARTS).map(|part| low_after(part) - low_after(part + 1)).min()? * PARTS as u64
        };
        // Without a decline the quotient is not finite.
        Duration::try_from_secs_f64(span.as_secs_f64() * free as f64 / used as f64).ok()
    }
}

/// Formats a duration in whole seconds, minutes or hours.
pub(crate) fn roughly(time: Duration) -> String {
    match time.as_secs() {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..7200 => format!("{} min", seconds / 60),
        seconds => format!("{} h", seconds / 3600),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The forecast after `seconds` samples, one per second.
    fn time_until_full(seconds: u64, is_nearly_full: bool, free: impl Fn(u64) -> u64) -> Option<u64> {
        let mut forecast = Forecast::default();
        forecast.note_stored(1);
        forecast.note_stored(2);
        let start = Instant::now();
        let at = |second| forecast.time_until_full(start + Duration::from_secs(second), free(second), is_nearly_full);
        let last = (0..=seconds).map(at).fold(None, |_, lasts| lasts);
        assert!(forecast.samples.len() <= 601);
        last.map(|lasts| lasts.as_secs())
    }

    #[test]
    fn a_sustained_rate_is_extrapolated() {
        let free = |second| 100_000 - 10 * second;
        assert_eq!(time_until_full(59, false, free), None);
        assert_eq!(time_until_full(60, false, free), Some(9940));
        assert_eq!(time_until_full(2, true, free), Some(9998));
        assert_eq!(time_until_full(5000, false, free), Some(5000));
    }

    #[test]
    fn a_decline_by_other_programs_must_last_longer() {
        let mut forecast = Forecast::default();
        let start = Instant::now();
        let first = (0..600).find(|second| {
            forecast.note_stored(1);
            forecast.time_until_full(start + Duration::from_secs(*second), 100_000 - second, false).is_some()
        });
        assert_eq!(first, Some(540));
    }

    #[test]
    fn a_single_step_is_not_extrapolated() {
        for step in 1..=80 {
            let free = |second| if second < step { 200_000 } else { 100_000 };
            assert_eq!(time_until_full(80, false, free), None);
            assert_eq!(time_until_full(80, false, |second| free(second) - second), Some(99_920));
        }
    }

    #[test]
    fn space_that_oscillates_or_stops_declining_has_no_forecast() {
        for seconds in [700, 729, 777] {
            assert_eq!(time_until_full(seconds, false, |second| 1000 - 10 * (second % 70)), None);
        }
        assert_eq!(time_until_full(100, false, |second| 1000 - 10 * second.min(20)), None);
    }

    #[test]
    fn an_empty_store_on_a_small_disk_has_no_forecast() {
        let mut forecast = Forecast::default();
        let start = Instant::now();
        for second in 0..700_u64 {
            forecast.note_stored(16 * second.min(1));
            let free = 200 - 48 * second.min(2);
            assert_eq!(forecast.time_until_full(start + Duration::from_secs(second), free, true), None);
        }
    }
}
