//! A seeded simulator of one domain: primaries, edges, users and a log, with all that can go wrong between them.
//!
//! Primaries and edges are the real cores. A seed draws the bounds, the calls and the faults; then all gets calm, and the domain must
//! recover. `docs/internals/edge-protocol.md` names the invariants.

mod edges;
mod forgery;
mod function;
mod host;
mod judge;
mod log;
mod network;
mod primaries;
mod scenario;
#[cfg(test)]
mod tests;
mod world;

use std::collections::BTreeMap;

pub use flexlog_edge::planted::{Bug, Bug as Mistake};

use self::scenario::Plot;
use self::world::World;

/// What came of a seed.
#[derive(Debug, PartialEq, Eq)]
pub struct Report {
    /// The first invariant that was broken, and how.
    pub violation: Option<String>,
    /// How often things happened.
    pub counts: BTreeMap<&'static str, u64>,
    /// What happened, if that was asked for.
    pub trace: Vec<String>,
}

/// Runs a seed.
///
/// # Panics
/// If `bug` needs a [switch](Bug::has_switch) and the build has no debug assertions.
#[must_use]
pub fn run(seed: u64, bug: Option<Bug>, is_traced: bool) -> Report {
    play(World::new(seed, is_traced), World::storm, bug)
}

fn play(mut world: World, plot: Plot, bug: Option<Bug>) -> Report {
    world.forgery.bug = bug;
    flexlog_planted::plant(bug.filter(|bug| bug.has_switch()));
    let violation = world.play(plot).err();
    flexlog_planted::plant(None::<Bug>);
    Report { violation, counts: world.counts, trace: world.trace.unwrap_or_default() }
}

/// An error names the invariant that is broken.
type Checked<T = ()> = Result<T, String>;

/// Milliseconds since the seed began.
type Time = u64;
