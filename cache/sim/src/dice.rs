//! The one source of chance, with a generator whose numbers are the same on all machines.

use std::ops::Range;

use flexlog_cache_core::Secret;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

pub(crate) struct Dice(Xoshiro256PlusPlus);

impl Dice {
    pub(crate) fn new(seed: u64) -> Self {
        Self(Xoshiro256PlusPlus::seed_from_u64(seed))
    }

    pub(crate) fn number(&mut self) -> u64 {
        self.0.random()
    }

    pub(crate) fn within(&mut self, range: Range<u64>) -> u64 {
        self.0.random_range(range)
    }

    pub(crate) fn below(&mut self, end: usize) -> usize {
        self.within(0..end as u64) as usize
    }

    pub(crate) fn percent(&mut self, chance: u64) -> bool {
        self.within(0..100) < chance
    }

    pub(crate) fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.below(from.len())]
    }

    /// Each with this chance, and at least one.
    pub(crate) fn subset<T: Copy>(&mut self, from: &[T], chance: u64) -> Vec<T> {
        let sure = self.below(from.len());
        (0..from.len()).filter(|at| *at == sure || self.percent(chance)).map(|at| from[at]).collect()
    }

    pub(crate) fn secret(&mut self) -> Secret {
        Secret(self.0.random())
    }
}
