//! The nodes that have each shard's replicas, among which the Kafka port chooses the leaders of partitions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flexlog_kafka::Replica;
use flexlog_protocol::{Position, ReplicaId, ShardId, address};
use flexlog_tree_config::stores::journal::State;
use flexlog_tree_config::{ColorName, Key, Kind, Value};

use super::Mirror;

#[derive(Default)]
pub(super) struct Placement {
    /// The addresses of all nodes.
    nodes: BTreeSet<String>,
    /// Each replica's shard, and the address of its node.
    replicas: BTreeMap<ReplicaId, (ShardId, Arc<str>)>,
    members: BTreeMap<ShardId, Vec<ReplicaId>>,
    /// The replicas that have left their views, and still exist.
    dropped: BTreeSet<ReplicaId>,
    /// Changes whenever a replica or a color moves.
    version: u64,
}

impl Placement {
    pub(super) fn reset(&mut self, state: &State) {
        *self = Self { version: self.version + 1, ..Self::default() };
        for kind in [Kind::Position, Kind::Shard, Kind::Replica] {
            for (key, found) in state.list(kind, None, usize::MAX).entries {
                self.set(&key, Some(&found.value));
            }
        }
    }

    pub(super) fn set(&mut self, key: &Key, value: Option<&Value>) {
        match (key, value) {
            (Key::Position(Position(0)), Some(Value::Position(record))) => {
                self.nodes = record.nodes().into_iter().map(|node| node.address).collect();
            }
            (Key::Shard(shard), Some(Value::Shard(record))) => {
                let before = self.members.insert(*shard, record.view.members.clone());
                self.dropped.extend(before.into_iter().flatten());
                self.dropped.retain(|replica| !record.view.members.contains(replica));
            }
            (Key::Shard(shard), None) => _ = self.members.remove(shard),
            (Key::Replica(replica), Some(Value::Replica(record))) => {
                let node = record.addresses.first().map_or("", |server| address::split(server).0);
                let place = (record.shard, Arc::<str>::from(node));
                self.version += u64::from(self.replicas.get(replica) != Some(&place));
                self.replicas.insert(*replica, place);
            }
            (Key::Replica(replica), None) => {
                self.version += 1;
                self.replicas.remove(replica);
                self.dropped.remove(replica);
            }
            (Key::Color(_), Some(Value::Color(record))) if record.moved_to().is_some() => self.version += 1,
            _ => {}
        }
    }

    /// A node counts once, even while it has both a replica and its replacement.
    fn replicas_of(&self, shard: ShardId) -> Option<Vec<Replica>> {
        let members = self.members.get(&shard)?;
        let mut found: Vec<Replica> = Vec::new();
        for (replica, (_, node)) in self.replicas.iter().filter(|(_, (of, _))| *of == shard) {
            let is_in_sync = members.contains(replica);
            match found.iter_mut().find(|other| other.node == *node) {
                Some(other) => other.is_in_sync |= is_in_sync,
                None => found.push(Replica { node: Arc::clone(node), is_in_sync }),
            }
        }
        Some(found)
    }
}

impl Mirror {
    /// The replicas of a color's first shard.
    pub(crate) fn replicas(&self, name: &ColorName) -> Option<Vec<Replica>> {
        let shard = *self.named(name)?.shards.first()?;
        self.placement.read().replicas_of(shard)
    }

    pub(crate) fn has_node(&self, address: &str) -> bool {
        self.placement.read().nodes.contains(address)
    }

    pub(crate) fn has_dropped_replica(&self, address: &str) -> bool {
        let Placement { dropped, replicas, .. } = &*self.placement.read();
        dropped.iter().filter_map(|replica| replicas.get(replica)).any(|(_, node)| **node == *address)
    }

    pub(crate) fn placement_version(&self) -> u64 {
        self.placement.read().version
    }
}
