//! Bounds the bytes in a queue by the time that they take, so that a heavy writer does not delay the others.
//!
//! A member applies it to its syncs, and a client to the appends that it has in flight.

/// The bounds of a [`BatchLimit`].
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// The lowest limit. A batch of up to twice this size shows how long any batch takes.
    pub min_bytes: u64,
    /// The limit before the first batch.
    pub initial_bytes: u64,
    /// The highest limit.
    pub max_bytes: u64,
    /// How long a batch should take, in microseconds.
    pub target_micros: u64,
    /// Where even small batches are slow, a full one may take this many times as long, or throughput would suffer.
    pub small_batches: u64,
}

/// The longest that a batch should take, however slow small ones are, in microseconds.
const MAX_TARGET_MICROS: u64 = 1_000_000;

/// The size of a batch that takes the target time. One batch at most halves or doubles it.
#[derive(Clone, Copy, Debug)]
pub struct BatchLimit {
    bounds: Bounds,
    bytes: u64,
    /// The time of a small batch, in microseconds.
    base_micros: Option<u64>,
}

impl BatchLimit {
    /// A limit that has seen no batch.
    #[must_use]
    pub fn new(bounds: Bounds) -> Self {
        Self { bounds, bytes: bounds.initial_bytes.min(bounds.max_bytes), base_micros: None }
    }

    /// The present limit.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Adapts to a batch that has finished.
    pub fn on_batch(&mut self, bytes: u64, micros: u64) {
        let Bounds { min_bytes, max_bytes, target_micros, small_batches, .. } = self.bounds;
        let is_small = bytes <= 2 * min_bytes;
        self.base_micros = match self.base_micros {
            // One slow batch must not raise it far.
            Some(base) if is_small => Some(micros.min(base.saturating_mul(2).saturating_add(100))),
            Some(base) => Some(micros.min(base)),
            None => is_small.then_some(micros),
        };
        let allowed = self.base_micros.unwrap_or(0).saturating_mul(small_batches);
        let target = allowed.min(MAX_TARGET_MICROS).max(target_micros);
        let fitting = bytes.saturating_mul(target) / micros.max(1);
        let next = if micros <= target {
            fitting.clamp(self.bytes, 2 * self.bytes)
        } else if is_small {
            // Its size was not the cause.
            self.bytes
        } else {
            fitting.clamp(self.bytes / 2, self.bytes)
        };
        self.bytes = next.max(min_bytes).min(max_bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BOUNDS: Bounds = Bounds {
        min_bytes: 100_000,
        initial_bytes: 1_000_000,
        max_bytes: 32_000_000,
        target_micros: 50_000,
        small_batches: 8,
    };

    /// The milliseconds of a full batch once the limit has adapted to a device.
    fn settled_millis(limit: &mut BatchLimit, base_micros: u64, bytes_per_micro: u64) -> u64 {
        let time = |bytes: u64| base_micros + bytes / bytes_per_micro;
        for _ in 0..60 {
            limit.on_batch(limit.bytes(), time(limit.bytes()));
        }
        time(limit.bytes()).div_ceil(1000)
    }

    #[test]
    fn a_batch_takes_the_target_time_at_any_bandwidth() {
        let mut limit = BatchLimit::new(BOUNDS);
        limit.on_batch(100, 5_000);
        for bytes_per_micro in [125, 10, 500] {
            assert_eq!(settled_millis(&mut limit, 5_000, bytes_per_micro), 50);
        }
        settled_millis(&mut limit, 0, 10_000);
        assert_eq!(limit.bytes(), BOUNDS.max_bytes);
    }

    #[test]
    fn a_device_with_a_high_latency_keeps_most_of_its_throughput() {
        let mut limit = BatchLimit::new(BOUNDS);
        limit.on_batch(100, 60_000);
        assert!((400..=490).contains(&settled_millis(&mut limit, 60_000, 50)));
    }

    #[test]
    fn one_slow_small_batch_changes_neither_the_limit_nor_the_target() {
        let mut limit = BatchLimit::new(BOUNDS);
        limit.on_batch(100, 1_000);
        limit.on_batch(100, 900_000);
        assert_eq!(limit.bytes(), BOUNDS.initial_bytes);
        assert_eq!(settled_millis(&mut limit, 1_000, 125), 50);
    }
}
