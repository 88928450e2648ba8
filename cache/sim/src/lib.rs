//! A seeded simulator of the causal cache. It drives the real state machines of caches and sites, through real frames,
//! records, snapshots and saves, on modelled logs, disks and networks. After each step it compares them with a naive
//! reference model.
//!
//! A seed decides the faults, the workload and each delay. After the faults end, everything must converge. A
//! [`Plant`] makes a core or a driver have one of the bugs of `docs/internals/cache-protocol.md`, to show that the
//! simulator finds it.

mod byzantine;
mod clients;
mod commits;
mod erasure;
mod faults;
mod injection;
mod invariants;
mod lists;
mod log;
mod model;
mod network;
mod operator;
mod plan;
mod plant;
mod presence;
mod scenarios;
mod sites;
#[cfg(test)]
mod tests;
mod text;
mod users;
mod workload;
mod world;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

use flexlog_cache_core::planted::Bug;

pub use crate::invariants::{Invariant, Violation};
pub use crate::plant::{DriverBug, Plant};
use crate::world::World;

/// The result of a seed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outcome {
    /// The first invariant that did not hold.
    pub violation: Option<Violation>,
    /// How often each kind of event occurred.
    pub counts: BTreeMap<&'static str, u64>,
    /// A hash of the times of all steps, and of all frames, records and saves.
    pub fingerprint: u64,
    /// The events, if a trace was requested.
    pub trace: Vec<String>,
}

/// Runs a seed.
///
/// # Panics
/// If `plant` needs a [switch](Plant::switch) and the build has no debug assertions.
#[must_use]
pub fn run(seed: u64, plant: Option<Plant>, is_traced: bool) -> Outcome {
    flexlog_planted::plant(plant.and_then(Plant::switch));
    let mut world = World::new(seed, plant, is_traced);
    let checked = catch_unwind(AssertUnwindSafe(|| world.run()));
    flexlog_planted::plant(None::<Bug>);
    world.outcome(checked.unwrap_or_else(|_| Invariant::Live.broken("a step panics".to_owned())).err())
}
