//! A deterministic simulation of the whole cluster, on devices that lose unfenced writes.
//!
//! [`run`] runs one seed with the production engine, cores and links over simulated media. Every message, fence, tick
//! and crash is a separate event, in an order drawn from the seed. Then faults stop, and the cluster comes to rest. The
//! invariants, one a file, are checked during the run and at its end. A seed always gives the same run, which
//! [`Report::trace`] shows.
//!
//! It relies on the cores having no clock, randomness or threads. It injects only faults that the cluster must survive,
//! so every violation is a defect. [`Bug`] plants defects to show that the invariants find them.
//!
//! Leaders drop unreachable or slow members and add reachable replicas, and standbys take over. With [`Config::nodes`]
//! the cluster consists of `flexlog serve` nodes, and the planner shapes its tree.

mod aiming;
mod application;
mod bug;
mod catalog;
mod client;
mod commit_file;
mod delivery;
mod engines;
mod faults;
mod finale;
mod forged;
mod history;
mod initiator;
mod invariants;
mod jobs;
mod joining;
mod kind;
mod leading;
mod ledger;
mod links;
mod machine;
mod members;
mod metadata;
mod model;
mod net;
mod nodes;
mod noting;
mod planted;
mod positions;
mod probes;
mod readers;
mod refill;
mod releases;
mod removals;
mod rot;
mod rounds;
mod scenario;
mod schedule;
mod sequencing;
mod shape;
mod short;
mod shrink;
mod store;
pub mod tenants;
mod transfers;
mod turns;
mod world;

pub use bug::Bug;
pub use invariants::{Invariant, Violation};
pub use probes::MARKS;
pub use scenario::Scenario;
pub use shrink::shrink;

use std::panic::{AssertUnwindSafe, catch_unwind};

use world::World;

/// The settings that all runs of a series share.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Config {
    /// The size of the first view, if there is only one shard. Some runs have more replicas, which join later.
    pub members: usize,
    /// A third of the events before the faults end.
    pub events: u64,
    /// Whether there are faults.
    pub faults: bool,
    /// Whether views change. Otherwise each shard keeps its first view.
    pub views: bool,
    /// Whether to draw a tree with several positions, shards and wide colors. Otherwise one position leads one shard.
    pub tree: bool,
    /// Whether every run moves colors and takes cuts. Otherwise only some do.
    pub transfers: bool,
    /// Whether every run has the smallest areas and a bulk load. Otherwise only some do.
    pub small_areas: bool,
    /// Whether every run moves a bulk load to SSD files at once, so that they are merged. Otherwise only some do.
    pub many_files: bool,
    /// Whether every run has the background jobs. Otherwise only some do.
    pub jobs: bool,
    /// Whether the run is of `flexlog serve` nodes, whose tree the planner shapes.
    pub nodes: bool,
    /// Whether to keep the text of the last events, and to hash that of all. It is slower.
    pub record: bool,
    /// A planted bug.
    pub bug: Option<Bug>,
    /// The faults to skip. Bit 0 is the first that is drawn.
    pub left_out: u128,
    /// A script to play on its own cluster, instead of `events` events with random faults.
    pub scenario: Option<&'static Scenario>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            members: 3,
            events: 3000,
            faults: true,
            views: true,
            tree: true,
            transfers: false,
            small_areas: false,
            many_files: false,
            jobs: false,
            nodes: false,
            record: false,
            bug: None,
            left_out: 0,
            scenario: None,
        }
    }
}

/// The result of a run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Report {
    /// A hash of all random draws and outputs.
    pub trace: u64,
    /// The number of events.
    pub events: u64,
    /// Appends that were acknowledged.
    pub acknowledged: u64,
    /// Other statistics.
    pub counts: Counts,
    /// The faults that happened.
    pub faults: Vec<Happened>,
    /// The [marks](MARKS) that were reached.
    pub marks: Vec<&'static str>,
    /// The drawn parameters and limits, as text.
    pub parameters: String,
    /// The violation that ended the run.
    pub violation: Option<Violation>,
    /// The text of the last events, with [`Config::record`].
    pub last_events: Vec<String>,
}

/// A fault that happened.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Happened {
    /// Its index among the drawn faults.
    pub number: u32,
    /// The event at which it happened.
    pub event: u64,
    /// Its description.
    pub what: String,
}

/// The statistics of a run.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Counts {
    /// Faults of any kind.
    pub faults: u64,
    /// Crashes of some or all processes.
    pub crashes: u64,
    /// Partitions.
    pub partitions: u64,
    /// Link streams whose loss was reported to their sender.
    pub lost_streams: u64,
    /// Outdated images of stores that were refused.
    pub refused_images: u64,
    /// How often records moved to an SSD file.
    pub moves: u64,
    /// Rewrites of SSD files.
    pub rewrites: u64,
    /// Those of them that replaced several files.
    pub merges: u64,
    /// View changes in the metadata.
    pub views: u64,
    /// Replicas that joined a view.
    pub added: u64,
    /// Shards that lost two replicas in turn at the end of the run, and continued.
    pub lost_in_turns: u64,
    /// Requests to claim a position again, because its epoch was used up or a leader could not drop a member.
    pub anew: u64,
    /// How often a position was led from its second address.
    pub takeovers: u64,
    /// Writes of copied records.
    pub copies: u64,
    /// Records that learners got from file to file.
    pub refilled: u64,
    /// Truncations of diverged logs.
    pub truncations: u64,
    /// Records that bit rot damaged on some medium.
    pub rotten: u64,
    /// Blocks of SSD files that lost all their records to bit rot.
    pub rotten_blocks: u64,
    /// Those of them whose head was hit.
    pub rotten_heads: u64,
    /// Records that were repaired.
    pub mended: u64,
    /// Retryable refusals of appends.
    pub refusals: u64,
    /// Appends whose outcome the client's core reported.
    pub outcomes: u64,
    /// Replicas that had to join while a load went on.
    pub joined_under_load: u64,
    /// Applications that were started from snapshots.
    pub clones: u64,
    /// How often an application was frozen.
    pub frozen: u64,
    /// Applications that vanished without closing their connections.
    pub vanished: u64,
    /// Appends that succeeded after a member had answered `NotStored`.
    pub resent: u64,
    /// Colors that were moved.
    pub switched: u64,
    /// Those of them before the faults ended.
    pub switched_early: u64,
    /// Moves that were cancelled.
    pub cancelled: u64,
    /// Cuts that were taken.
    pub cuts: u64,
    /// Planned actions that were carried out.
    pub placement_actions: u64,
    /// Those of them that came from a deposed or stale controller, or were repeated.
    pub stale_actions: u64,
    /// Replicas whose records placement deleted.
    pub retired_replicas: u64,
    /// Replicas whose folders were wiped, replaced by older copies, or lost with their nodes.
    pub lost_folders: u64,
    /// Nodes that were lost for good.
    pub lost_nodes: u64,
    /// Faults that struck all nodes of a zone.
    pub zone_faults: u64,
    /// Nodes that were added to a running cluster.
    pub added_nodes: u64,
    /// Nodes that left after `node remove`.
    pub removed_nodes: u64,
    /// Nodes that stopped after a complete drain.
    pub drained_nodes: u64,
    /// Faults that made nodes slow, full or partly reachable.
    pub degradations: u64,
    /// Faults during which liveness was checked.
    pub lasting_faults: u64,
    /// The requests of background jobs to trim colors, release keys and remove records.
    pub job_trims: u64,
    /// See [`Self::job_trims`].
    pub job_releases: u64,
    /// See [`Self::job_trims`].
    pub job_removals: u64,
}

impl std::ops::AddAssign for Counts {
    fn add_assign(&mut self, other: Self) {
        self.faults += other.faults;
        self.crashes += other.crashes;
        self.partitions += other.partitions;
        self.lost_streams += other.lost_streams;
        self.lost_in_turns += other.lost_in_turns;
        self.anew += other.anew;
        self.takeovers += other.takeovers;
        self.refused_images += other.refused_images;
        self.moves += other.moves;
        self.rewrites += other.rewrites;
        self.merges += other.merges;
        self.views += other.views;
        self.added += other.added;
        self.copies += other.copies;
        self.refilled += other.refilled;
        self.truncations += other.truncations;
        self.rotten += other.rotten;
        self.rotten_blocks += other.rotten_blocks;
        self.rotten_heads += other.rotten_heads;
        self.mended += other.mended;
        self.refusals += other.refusals;
        self.outcomes += other.outcomes;
        self.joined_under_load += other.joined_under_load;
        self.clones += other.clones;
        self.frozen += other.frozen;
        self.vanished += other.vanished;
        self.resent += other.resent;
        self.switched += other.switched;
        self.switched_early += other.switched_early;
        self.cancelled += other.cancelled;
        self.cuts += other.cuts;
        self.placement_actions += other.placement_actions;
        self.stale_actions += other.stale_actions;
        self.retired_replicas += other.retired_replicas;
        self.lost_folders += other.lost_folders;
        self.lost_nodes += other.lost_nodes;
        self.zone_faults += other.zone_faults;
        self.added_nodes += other.added_nodes;
        self.removed_nodes += other.removed_nodes;
        self.drained_nodes += other.drained_nodes;
        self.degradations += other.degradations;
        self.lasting_faults += other.lasting_faults;
        self.job_trims += other.job_trims;
        self.job_releases += other.job_releases;
        self.job_removals += other.job_removals;
    }
}

/// Runs one seed.
#[must_use]
pub fn run(seed: u64, config: Config) -> Report {
    Bug::switch_on(config.bug);
    // The run must not know of a reverted fix, so that it is the same as without it.
    let bug = config.bug.filter(|bug| !Bug::REVERTED_FIXES.contains(bug));
    let config = Config { bug, nodes: config.nodes || config.scenario.is_some_and(Scenario::has_nodes), ..config };
    let mut world = World::new(seed, config);
    let violation = catch_unwind(AssertUnwindSafe(|| world.run().err())).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
        Some(Violation { invariant: Invariant::Assertions, what: text.unwrap_or("a panic").to_owned() })
    });
    world.report(violation)
}
