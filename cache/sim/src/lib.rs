//! A seeded simulator of the causal cache. It drives the real state machines of caches and sites, through real frames, records,
//! snapshots and saves, on modelled logs, disks and networks. After each step it compares them with a naive reference model.
//!
//! A seed decides all: the faults, the workload and each delay. After the faults all heals, and must converge. A [`Plant`] makes a
//! core or a driver commit one of the mistakes of `docs/internals/cache-protocol.md`, to show that the simulator finds it.

mod acts;
mod clients;
mod dice;
mod faults;
mod invariants;
mod liar;
mod log;
mod model;
mod network;
mod operator;
mod plan;
mod plant;
mod sites;
mod stories;
#[cfg(test)]
mod tests;
mod text;
mod users;
mod workload;
mod world;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

use flexlog_cache_core::mistake;

pub use crate::invariants::{Invariant, Violation};
pub use crate::plant::{DriverMistake, Plant};
use crate::world::World;

/// What came of a seed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outcome {
    /// The first invariant that did not hold.
    pub violation: Option<Violation>,
    /// How often each kind of thing happened.
    pub counts: BTreeMap<&'static str, u64>,
    /// A hash of the times of all steps, and of all frames, records and saves.
    pub fingerprint: u64,
    /// What happened, if that was asked for.
    pub trace: Vec<String>,
}

/// Runs a seed.
#[must_use]
pub fn run(seed: u64, plant: Option<Plant>, is_traced: bool) -> Outcome {
    mistake::plant(plant.and_then(Plant::in_core));
    let mut world = World::new(seed, plant, is_traced);
    let checked = catch_unwind(AssertUnwindSafe(|| world.run()));
    mistake::plant(None);
    world.outcome(checked.unwrap_or_else(|_| Invariant::Live.broken("a step panics".to_owned())).err())
}
