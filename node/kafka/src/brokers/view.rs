//! The brokers at one moment, and which of them leads a partition or coordinates a group.

use std::collections::BTreeMap;

use crate::Replica;

/// A gateway as clients reach it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Broker {
    pub id: i32,
    pub host: String,
    pub port: u16,
}

fn hash(parts: &[&[u8]]) -> u64 {
    let mut hasher = blake3::Hasher::new();
    for part in parts {
        hasher.update(part);
    }
    hasher.finalize().as_bytes().first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes))
}

fn id_from(parts: &[&[u8]]) -> i32 {
    (hash(parts) % 1_000_000_000) as i32
}

impl Broker {
    /// The id is derived from the address, so it needs no registry, and stays the same across restarts.
    pub fn at(host: String, port: u16) -> Self {
        Self { id: id_from(&[host.as_bytes(), &port.to_le_bytes()]), host, port }
    }
}

/// A partition's brokers, by id.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct Assignment {
    pub leader: i32,
    /// The first is the preferred leader.
    pub replicas: Vec<i32>,
    pub in_sync: Vec<i32>,
    pub offline: Vec<i32>,
}

#[derive(Clone)]
pub(crate) struct View {
    /// Ordered by id, and never empty.
    pub all: Vec<Broker>,
    pub own: Broker,
    /// The leader epoch of all partitions; `None` if this gateway knows of no broker but itself.
    pub epoch: Option<i32>,
    /// The id of each node's last known broker, by the node's address.
    pub(super) ids: BTreeMap<String, i32>,
    /// The brokers that lead a partition only if no other node of its replicas can.
    pub(super) slow: Vec<i32>,
}

impl View {
    pub fn alone(own: Broker, epoch: Option<i32>) -> Self {
        Self { all: vec![own.clone()], own, epoch, ids: BTreeMap::new(), slow: Vec::new() }
    }

    fn is_up(&self, id: i32) -> bool {
        self.all.binary_search_by_key(&id, |broker| broker.id).is_ok()
    }

    /// A node without a known broker gets an id that no broker has.
    fn id_of(&self, replica: &Replica) -> i32 {
        self.ids.get(&*replica.node).copied().unwrap_or_else(|| id_from(&[replica.node.as_bytes()]))
    }

    /// Chooses a partition's leader among the nodes of its `replicas`, or among all brokers if none of those has one.
    ///
    /// With `n` replicas, each `n` consecutive partitions rank the nodes by rendezvous, and prefer them in turn.
    /// So leaders are spread evenly, and a broker that leaves or returns moves only its own partitions.
    pub fn assign(&self, topic: &str, index: u32, mut replicas: Vec<Replica>) -> Assignment {
        let only = |leader| Assignment { leader, replicas: vec![leader], in_sync: vec![leader], offline: Vec::new() };
        if self.epoch.is_none() {
            return only(self.own.id);
        }
        let any = || {
            let rank = |id: &i32| hash(&[&id.to_le_bytes(), &index.to_le_bytes(), topic.as_bytes()]);
            self.all.iter().map(|broker| broker.id).max_by_key(rank).unwrap_or(self.own.id)
        };
        if replicas.is_empty() {
            return only(any());
        }
        let count = replicas.len() as u32;
        let round = (index / count).to_le_bytes();
        replicas.sort_by_cached_key(|replica| hash(&[replica.node.as_bytes(), &round, topic.as_bytes()]));
        replicas.rotate_left((index % count) as usize);

        let (mut ids, mut in_sync, mut offline) = (Vec::new(), Vec::new(), Vec::new());
        for replica in &replicas {
            let id = self.id_of(replica);
            ids.push(id);
            if replica.is_in_sync {
                in_sync.push(id);
            } else if !self.is_up(id) {
                offline.push(id);
            }
        }
        let leader = ids
            .iter()
            .copied()
            .filter(|id| self.is_up(*id))
            .min_by_key(|id| self.slow.contains(id))
            .unwrap_or_else(any);
        Assignment { leader, replicas: ids, in_sync, offline }
    }

    /// The coordinator of a group. It changes only if that broker leaves, or a new one ranks higher.
    pub fn coordinator(&self, group: &str) -> &Broker {
        let rank = |broker: &&Broker| hash(&[&broker.id.to_le_bytes(), group.as_bytes()]);
        self.all.iter().max_by_key(rank).unwrap_or(&self.own)
    }

    pub fn coordinates(&self, group: &str) -> bool {
        self.all.len() == 1 || self.coordinator(group).id == self.own.id
    }

    /// The broker for administrative requests. Any will do.
    pub fn controller(&self) -> &Broker {
        self.all.iter().find(|broker| broker.id == self.own.id).or(self.all.first()).unwrap_or(&self.own)
    }
}
