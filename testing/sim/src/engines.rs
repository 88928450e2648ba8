//! The engine of a position's own process, and the members that anchor its fast path.

use flexlog_protocol::ReplicaId;

use crate::machine::replica_id;
use crate::store::Engine;
use crate::world::World;

impl World {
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
