//! Which leaders of a run are of 0.1.3, and which members anchor the fast path.

use flexlog_protocol::{Incarnation, ReplicaId};

use crate::machine::replica_id;
use crate::store::Engine;
use crate::world::World;

impl World {
    /// Whether a leader has its members compare times. During an upgrade, half of them are of 0.1.3 and do not.
    pub(crate) fn compares_times(&self, leader: Incarnation) -> bool {
        !self.kind.is_upgrading || leader.uuid.as_u128().is_multiple_of(2)
    }

    /// The engine of a position's own process. Its anchors are remote and fail on their own, which a server's cannot.
    pub(crate) fn position_engine(&mut self, place: usize) -> (Engine, Vec<ReplicaId>) {
        let engine = Engine::new(Vec::new(), Some(self.position_config(place)));
        if !self.kind.fast_path {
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
