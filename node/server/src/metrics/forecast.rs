//! How long a replica's storage lasts, by how its free room has shrunk in the last minutes.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// How far back the rate is taken. Room is used and freed a segment at a time, so less would mislead.
const WINDOW: Duration = Duration::from_secs(600);
/// How long a trend must have lasted, unless storage is nearly full.
const SUSTAINED: Duration = Duration::from_secs(60);
const SAMPLE_EVERY: Duration = Duration::from_secs(1);

/// Free bytes over time, oldest first.
#[derive(Default)]
pub(crate) struct Forecast(VecDeque<(Instant, u64)>);

impl Forecast {
    /// Takes in how many bytes are `left`, and answers how long they last; `None` where they do not shrink.
    pub(crate) fn lasts(&mut self, now: Instant, left: u64, is_nearly_full: bool) -> Option<Duration> {
        while self.0.pop_front_if(|(at, _)| now.duration_since(*at) > WINDOW).is_some() {}
        if self.0.back().is_none_or(|(at, _)| now.duration_since(*at) >= SAMPLE_EVERY / 2) {
            self.0.push_back((now, left));
        }
        let (since, before) = *self.0.front()?;
        let (span, used) = (now.duration_since(since), before.checked_sub(left).filter(|used| *used > 0)?);
        // With retention the room goes up and down. Only a new low says that it runs out.
        let earlier = self.0.iter().take(self.0.len().div_ceil(2));
        let is_lower = earlier.into_iter().all(|(_, earlier)| left < *earlier);
        let is_known = is_lower && span >= if is_nearly_full { SAMPLE_EVERY } else { SUSTAINED };
        Duration::try_from_secs_f64(span.as_secs_f64() * left as f64 / used as f64).ok().filter(|_| is_known)
    }
}

/// A time as people say it.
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

    /// After so many seconds with this much left at each.
    fn lasts(seconds: u64, is_nearly_full: bool, left: impl Fn(u64) -> u64) -> Option<u64> {
        let (mut forecast, start) = (Forecast::default(), Instant::now());
        let at = |second| forecast.lasts(start + Duration::from_secs(second), left(second), is_nearly_full);
        let last = (0..=seconds).map(at).fold(None, |_, lasts| lasts);
        assert!(forecast.0.len() <= 601);
        last.map(|lasts| lasts.as_secs())
    }

    #[test]
    fn a_steady_rate_is_carried_on_once_it_has_lasted() {
        let left = |second| 100_000 - 10 * second;
        assert_eq!(lasts(59, false, left), None);
        assert_eq!(lasts(60, false, left), Some(9940));
        assert_eq!(lasts(2, true, left), Some(9998));
        assert_eq!(lasts(5000, false, left), Some(5000));
    }

    #[test]
    fn room_that_is_freed_again_or_used_no_more_does_not_run_out() {
        for seconds in [700, 729, 777] {
            assert_eq!(lasts(seconds, false, |second| 1000 - 10 * (second % 70)), None);
        }
        assert_eq!(lasts(100, false, |second| 1000 - 10 * second.min(20)), None);
    }
}
