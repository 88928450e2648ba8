//! Seeded randomness, with a generator whose numbers are the same on all machines.

use std::ops::Range;

use rand::distr::{Distribution, StandardUniform};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

/// The only source of randomness of a simulated run.
pub struct Dice(Xoshiro256PlusPlus);

impl Dice {
    /// The generator of a seed.
    pub fn new(seed: u64) -> Self {
        Self(Xoshiro256PlusPlus::seed_from_u64(seed))
    }

    /// Any value of a type.
    pub fn random<T>(&mut self) -> T
    where
        StandardUniform: Distribution<T>,
    {
        self.0.random()
    }

    /// Any `u64`.
    pub fn number(&mut self) -> u64 {
        self.random()
    }

    /// A number in a range, which must not be empty.
    pub fn within(&mut self, range: Range<u64>) -> u64 {
        self.0.random_range(range)
    }

    /// An index below `end`.
    pub fn below(&mut self, end: usize) -> usize {
        self.within(0..end as u64) as usize
    }

    /// True with this probability in percent.
    pub fn percent(&mut self, probability: u64) -> bool {
        self.within(0..100) < probability
    }

    /// One of the items.
    pub fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.below(items.len())]
    }

    /// Each item with this probability in percent, and at least one.
    pub fn subset<T: Copy>(&mut self, items: &[T], probability: u64) -> Vec<T> {
        let certain = self.below(items.len());
        (0..items.len()).filter(|at| *at == certain || self.percent(probability)).map(|at| items[at]).collect()
    }
}
