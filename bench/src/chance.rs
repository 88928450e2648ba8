//! Seeded choices, so that each client asks for the same things in every run.

use std::collections::BTreeSet;
use std::time::Duration;

/// SplitMix64.
pub(crate) struct Chance(pub(super) u64);

impl Chance {
    /// At least 0, and below 1.
    pub(crate) fn fraction(&mut self) -> f64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) >> 11) as f64 / (1_u64 << 53) as f64
    }

    pub(crate) fn below(&mut self, count: usize) -> usize {
        (self.fraction() * count as f64) as usize
    }

    /// Pauses for an exponentially distributed time, so that the load is steady from the start. Other tasks get their turn even
    /// with a mean of 0.
    pub(crate) async fn think(&mut self, mean: Duration) {
        match mean {
            Duration::ZERO => tokio::task::yield_now().await,
            _ => tokio::time::sleep(mean.mul_f64(-(1.0 - self.fraction()).ln())).await,
        }
    }

    /// What an LRU cache of this capacity has after long use: the names of the last draws, the least recent first. Fewer where the
    /// others are too rare.
    pub(crate) fn recent(&mut self, capacity: usize, mut draw: impl FnMut(&mut Self) -> Vec<String>) -> Vec<String> {
        let (mut names, mut known) = (Vec::new(), BTreeSet::new());
        for _ in 0..capacity.saturating_mul(100) {
            if names.len() >= capacity {
                break;
            }
            names.extend(draw(self).into_iter().filter(|name| known.insert(name.clone())));
        }
        names.truncate(capacity);
        names.reverse();
        names
    }
}

/// The Zipf distribution, as the sums of its weights.
pub(crate) struct Zipf(Vec<f64>);

impl Zipf {
    pub(crate) fn new(count: usize, exponent: f64) -> Self {
        let sums = (1..=count).scan(0.0, |sum, rank| {
            *sum += (rank as f64).powf(-exponent);
            Some(*sum)
        });
        Self(sums.collect())
    }

    /// A rank, from 0 for the most frequent.
    pub(crate) fn draw(&self, chance: &mut Chance) -> usize {
        let point = chance.fraction() * self.0.last().copied().unwrap_or_default();
        self.0.partition_point(|sum| *sum < point)
    }
}
