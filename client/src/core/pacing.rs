//! Bounds a session's bytes in flight by the time that its shard needs for them. An overloaded shard then slows its
//! writers down, and their appends neither time out in a queue nor delay others that use the same client.

use flexlog_protocol::Time;
use flexlog_protocol::batch_limit::{BatchLimit, Bounds};

use super::MAX_OPEN_BYTES;

const BOUNDS: Bounds = Bounds {
    min_bytes: 1 << 20,
    initial_bytes: 4 << 20,
    max_bytes: MAX_OPEN_BYTES,
    target_micros: 80_000,
    small_batches: 2,
};

/// Times *rounds*: each lasts until as many bytes have finished as were in flight at its start.
#[derive(Clone, Debug)]
pub(super) struct Pacing {
    limit: BatchLimit,
    round: Option<Round>,
    /// The shard has made no progress for long, so the limit says nothing.
    pub is_suspended: bool,
}

#[derive(Clone, Copy, Debug)]
struct Round {
    since: Time,
    bytes: u64,
    /// The total of finished bytes that ends it.
    until: u64,
}

impl Pacing {
    pub(super) fn new() -> Self {
        Self { limit: BatchLimit::new(BOUNDS), round: None, is_suspended: false }
    }

    pub(super) fn limit(&self) -> u64 {
        self.limit.bytes()
    }

    /// Call it when appends are sent or finish, with the bytes that are `open` and the total that has `finished`.
    pub(super) fn update(&mut self, now: Time, open: u64, finished: u64) {
        if let Some(round) = self.round.take_if(|round| round.until <= finished || open == 0) {
            self.limit.on_batch(round.bytes, now.0.saturating_sub(round.since.0));
        }
        if open > 0 {
            self.round.get_or_insert(Round { since: now, bytes: open, until: finished + open });
        }
    }
}

/// What a session's pacing allows now.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Pace {
    /// Whether another append may be submitted.
    pub has_space: bool,
    /// The most bytes in flight.
    pub limit: u64,
    /// The total of the bytes that have finished.
    pub finished: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The latency, in milliseconds, of a writer that keeps its limit filled on a path with this round trip and rate.
    fn latency_millis(round_trip_millis: u64, bytes_per_milli: u64) -> u64 {
        let mut pacing = Pacing::new();
        let mut now = Time(0);
        let mut finished = 0;
        let mut millis = 0;
        for round in 0..40 {
            let open = if round == 0 { 100 } else { pacing.limit() };
            pacing.update(now, open, finished);
            millis = round_trip_millis.max(open / bytes_per_milli);
            now = now.after(millis * 1000);
            finished += open;
            pacing.update(now, 0, finished);
        }
        millis
    }

    #[test]
    fn the_queue_is_short_at_any_rate_and_a_long_path_is_kept_full() {
        assert!((75..=80).contains(&latency_millis(5, 125_000)));
        assert!((75..=80).contains(&latency_millis(5, 40_000)));
        assert!((390..=400).contains(&latency_millis(200, 20_000)));
    }
}
