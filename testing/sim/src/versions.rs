//! Which processes of a run have the fast path and which capabilities, and which members anchor it.

use flexlog_protocol::ReplicaId;
use flexlog_protocol::wire::Capabilities;
use uuid::Uuid;

use crate::Config;
use crate::bug::Bug;
use crate::machine::replica_id;
use crate::schedule::Chooser;
use crate::store::Engine;
use crate::world::World;

/// The versions of a run's processes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Versions {
    /// No process has the fast path.
    Old,
    /// A rolling upgrade: each replica has it from some start on, and positions have it at random.
    Mixed,
    /// All have the fast path, and most other capabilities.
    New,
    /// All have every capability.
    Finalized,
}

impl Versions {
    pub(crate) fn draw(mut chooser: Chooser, config: Config) -> Self {
        match config.bug {
            Some(Bug::DigestsDropped) => Self::New,
            Some(bug) if bug.needs_clones() || bug.needs_removals() => Self::New,
            _ => chooser.pick(&[Self::Old, Self::Mixed, Self::New, Self::New]),
        }
    }

    /// The capabilities of a process. They follow from its random id, so each restart may add or remove some.
    pub(crate) fn capabilities(self, process: Uuid, compares_times: bool) -> Capabilities {
        let is_required = |bit: &u64| compares_times && Capabilities::from_bits(*bit).has(Capabilities::COMPARE_TIMES);
        let required = (0..u64::BITS).map(|shift| 1_u64 << shift).find(is_required).unwrap_or_default();
        // Only clusters in which every process has it remove records.
        let removal = if self == Self::New { 1 << 20 } else { 0 };
        let (high, low) = process.as_u64_pair();
        match self {
            Self::Old => Capabilities::NONE,
            // Three in four processes have each capability, and so about half of the links.
            Self::Mixed | Self::New => Capabilities::from_bits(high | low | required | removal),
            Self::Finalized => Capabilities::from_bits(u64::MAX),
        }
    }
}

impl World {
    /// Whether a process that starts now has the fast path.
    pub(crate) fn starts_new_version(&mut self) -> bool {
        self.kind.versions >= Versions::New || self.kind.versions == Versions::Mixed && self.chooser.one_in(2)
    }

    /// The engine of a position's own process. Its anchors are remote and fail on their own, which a server's cannot.
    pub(crate) fn position_engine(&mut self, place: usize) -> (Engine, Vec<ReplicaId>) {
        let mut engine = Engine::new(Vec::new(), Some(self.position_config(place)));
        engine.set_compares_times(self.kind.compares_times);
        if !self.starts_new_version() {
            return (engine, Vec::new());
        }
        let mut anchors = Vec::new();
        for shard in &self.shape.places[place].shards {
            let replicas = &self.shape.shards[*shard].replicas;
            if !replicas.is_empty() && !self.chooser.one_in(4) {
                anchors.push(replica_id(replicas[self.chooser.index(replicas.len())]));
            }
        }
        (engine.with_anchors(anchors.clone()), anchors)
    }
}
