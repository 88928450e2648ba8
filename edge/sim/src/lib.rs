//! A seeded simulator of one domain: primaries, edges, users and a log, with the faults between them.
//!
//! Primaries and edges are the real cores. A seed determines the limits, the calls and the faults; then the faults end,
//! and the domain must recover. `docs/internals/edge-protocol.md` names the invariants.

mod checker;
mod edges;
mod function;
mod host;
mod injector;
mod log;
mod network;
mod planted;
mod primaries;
mod requests;
mod scenario;
#[cfg(test)]
mod tests;
mod world;

use std::collections::BTreeMap;

pub use flexlog_edge::planted::{Bug, Bug as Mistake};

pub use self::planted::Planted;
use self::scenario::Scenario;
use self::world::World;

/// The result of a seed.
#[derive(Debug, PartialEq, Eq)]
pub struct Report {
    /// The first invariant that was broken, and how.
    pub violation: Option<String>,
    /// The number of events of each kind.
    pub counts: BTreeMap<&'static str, u64>,
    /// The events, if a trace was requested.
    pub trace: Vec<String>,
}

/// Runs a seed.
///
/// # Panics
/// If `bug` needs a [switch](Bug::has_switch) and the build has no debug assertions.
#[must_use]
pub fn run(seed: u64, bug: Option<Bug>, is_traced: bool) -> Report {
    run_planted(seed, bug.map(Planted::Core), is_traced)
}

/// As [`run`], with any planted bug.
///
/// # Panics
/// As [`run`].
#[must_use]
pub fn run_planted(seed: u64, bug: Option<Planted>, is_traced: bool) -> Report {
    run_scenario(World::new(seed, is_traced), World::run_with_faults, bug)
}

fn run_scenario(mut world: World, scenario: Scenario, planted: Option<Planted>) -> Report {
    world.injector.planted = planted;
    flexlog_planted::plant(world.injector.bug().filter(|bug| bug.has_switch()));
    let violation = world.run_scenario(scenario).err();
    flexlog_planted::plant(None::<Bug>);
    Report { violation, counts: world.counts, trace: world.trace.unwrap_or_default() }
}

/// An error names the invariant that is broken.
type Checked<T = ()> = Result<T, String>;

/// Milliseconds since the seed began.
type Time = u64;
