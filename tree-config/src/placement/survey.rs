//! Joins the metadata and the observations into one picture, from which all decisions are made.

use std::collections::BTreeSet;

use flexlog_protocol::zone::{self, MAX_DEPTH};
use flexlog_protocol::{ReplicaId, ShardId};

use super::Observations;
use super::liveness::Liveness;
use crate::fields::Stage;
use crate::nodes::{self, Node, NodeState, Settings};
use crate::operations::Tree;
use crate::record::{ClusterRecord, PositionRecord, ShardRecord};
use crate::topology::Topology;

/// An index into [`Survey::nodes`].
pub(super) type NodeIndex = usize;

/// How many other nodes share a node's zone, at each level. The widest level comes first, so it outweighs the others.
pub(super) type Crowding = [usize; MAX_DEPTH];

pub(super) struct Survey<'a> {
    pub(super) tree: &'a Tree,
    pub(super) cluster: &'a ClusterRecord,
    pub(super) voting: &'a [String],
    pub(super) settings: Settings,
    pub(super) nodes: Vec<NodeInfo<'a>>,
    pub(super) shards: Vec<ShardInfo<'a>>,
    /// The replicas that each shard should have. Unreachable and leaving nodes count, so that neither a failure nor a
    /// removal lowers it.
    pub(super) wanted_replicas: usize,
}

pub(super) struct NodeInfo<'a> {
    pub(super) record: Node,
    /// Its answer, unless it is unreachable, shutting down, or not part of this cluster yet.
    pub(super) state: Option<&'a NodeState>,
    pub(super) liveness: Liveness,
    /// Whether other nodes report it as slow.
    pub(super) is_slow: bool,
    /// Its failure domain at each level: equal for the nodes of one zone, and unique for a node without a zone.
    domains: [NodeIndex; MAX_DEPTH],
}

impl NodeInfo<'_> {
    /// Whether it keeps what it has.
    pub(super) fn stays(&self) -> bool {
        !self.record.is_leaving && self.liveness != Liveness::Gone
    }

    /// Whether it can take a replica now.
    pub(super) fn is_usable(&self) -> bool {
        self.stays() && self.liveness != Liveness::Down
    }

    pub(super) fn is_stable(&self) -> bool {
        self.liveness == Liveness::Stable
    }

    pub(super) fn runs(&self, server: &str) -> bool {
        self.state.is_some_and(|state| state.running.iter().any(|name| name == server))
    }

    pub(super) fn is_in(&self, zone: Option<&String>) -> bool {
        zone.is_some_and(|zone| self.record.is_in(zone))
    }

    /// The number of levels of `zone` that it is outside of.
    pub(super) fn distance(&self, zone: Option<&String>) -> usize {
        zone.map_or(0, |zone| zone::prefixes(zone).filter(|prefix| !self.record.is_in(prefix)).count())
    }
}

/// A node's zone, cut off below a level. A shorter path is its own domain at all deeper levels.
fn zone_at(node: &Node, level: usize) -> Option<&str> {
    zone::prefixes(node.zone.as_deref()?).take(level + 1).last()
}

pub(super) struct ShardInfo<'a> {
    pub(super) record: &'a ShardRecord,
    pub(super) leaf: &'a PositionRecord,
    /// The zone of the position above its leaf.
    pub(super) home: Option<String>,
    /// The replicas that it should have.
    pub(super) wanted: usize,
    /// In ascending order of their ids.
    pub(super) replicas: Vec<ReplicaInfo>,
}

#[derive(Debug)]
pub(super) struct ReplicaInfo {
    pub(super) id: ReplicaId,
    pub(super) node: NodeIndex,
    /// Replicas with the same place count as one copy. It is the node, unless the cluster has only one.
    place: usize,
    pub(super) address: String,
    pub(super) is_member: bool,
    pub(super) is_running: bool,
    pub(super) is_lost: bool,
    /// Whether its server holds the shard's leaf.
    pub(super) is_leader: bool,
    /// Whether it is to stay: it is not lost, its node stays, and no other replica is taking its place.
    pub(super) is_kept: bool,
    /// Whether it is outside the view and on a slow node, so that it may never join.
    pub(super) is_lagging: bool,
}

impl ReplicaInfo {
    /// Whether it is known to have every acknowledged record.
    pub(super) fn is_good(&self) -> bool {
        self.is_member && self.is_running
    }
}

/// The number of different places that these replicas are in.
pub(super) fn count_copies<'a>(replicas: impl Iterator<Item = &'a ReplicaInfo>) -> usize {
    replicas.map(|replica| replica.place).collect::<BTreeSet<_>>().len()
}

impl ShardInfo<'_> {
    pub(super) fn id(&self) -> ShardId {
        self.record.shard
    }

    pub(super) fn kept(&self) -> impl Iterator<Item = &ReplicaInfo> {
        self.replicas.iter().filter(|replica| replica.is_kept)
    }

    pub(super) fn kept_nodes(&self) -> Vec<NodeIndex> {
        self.kept().map(|replica| replica.node).collect()
    }

    /// The leader, if it runs.
    pub(super) fn leader(&self) -> Option<&ReplicaInfo> {
        self.replicas.iter().find(|replica| replica.is_leader && replica.is_running)
    }

    /// Whether it is led, and has a member to copy from.
    pub(super) fn can_copy(&self) -> bool {
        self.record.stage() == Stage::Active && self.replicas.iter().any(ReplicaInfo::is_good)
    }

    /// The replicas that are catching up, or about to.
    pub(super) fn copying(&self) -> impl Iterator<Item = &ReplicaInfo> {
        self.kept().filter(|replica| !replica.is_member && self.can_copy())
    }

    /// Whether it needs another replica.
    pub(super) fn is_short(&self) -> bool {
        count_copies(self.kept()) < self.wanted
    }

    /// How many replicas it lacks if those that lag never join.
    pub(super) fn missing_without_lagging(&self) -> usize {
        self.wanted.saturating_sub(count_copies(self.kept().filter(|replica| !replica.is_lagging)))
    }

    /// Whether the replicas that stay are enough by themselves.
    pub(super) fn is_complete(&self) -> bool {
        self.can_copy() && count_copies(self.kept().filter(|replica| replica.is_good())) >= self.wanted
    }

    /// Whether it is complete and has no other replicas.
    pub(super) fn is_settled(&self) -> bool {
        self.is_complete() && self.replicas.len() == self.wanted
    }
}

impl<'a> Survey<'a> {
    /// `classify` is called once for each node, with its answer.
    pub(super) fn new(
        tree: &'a Tree,
        cluster: &'a ClusterRecord,
        seen: &'a Observations,
        mut classify: impl FnMut(&Node, Option<&NodeState>, &Settings) -> Liveness,
    ) -> Self {
        let settings = nodes::settings(tree);
        let slow = seen.slow_nodes(tree);
        let mut nodes: Vec<NodeInfo> = Vec::new();
        for record in nodes::nodes(tree) {
            let state = seen.nodes.get(&record.name);
            let state = state.filter(|state| state.cluster == Some(cluster.id) && !state.is_stopping);
            let liveness = classify(&record, state, &settings);
            let domains = std::array::from_fn(|level| {
                let own = zone_at(&record, level);
                let first = nodes.iter().position(|other| own.is_some() && zone_at(&other.record, level) == own);
                first.unwrap_or(nodes.len())
            });
            nodes.push(NodeInfo { is_slow: slow.contains_key(&record.name), record, state, liveness, domains });
        }
        let wanted_replicas = nodes.len().min(settings.replicas as usize);
        let mut survey =
            Self { tree, cluster, voting: &seen.voting, settings, nodes, shards: Vec::new(), wanted_replicas };
        survey.shards = tree.shards.iter().filter_map(|record| survey.describe_shard(record)).collect();
        survey
    }

    fn describe_shard(&self, record: &'a ShardRecord) -> Option<ShardInfo<'a>> {
        let leaf = self.tree.position(record.leaf)?;
        let holder = leaf.holder.as_ref().map(|holder| &holder.address);
        let mut replicas = Vec::new();
        for replica in self.tree.replicas_of(record.shard) {
            // The tree is not a snapshot, so the replica's node may be missing from it.
            let index = self.node_named(&replica.node()?)?;
            let node = &self.nodes[index];
            let id = replica.replica;
            let name = Topology::replica_name(id);
            let address = node.record.server_address(&name);
            let is_lost = node.state.is_some_and(|state| state.lost.contains(&id));
            let is_member = record.view.members.contains(&id);
            replicas.push(ReplicaInfo {
                id,
                node: index,
                place: if self.is_single_node() { replicas.len() } else { index },
                is_member,
                is_running: !is_lost && node.runs(&name),
                is_lost,
                is_leader: holder == Some(&address),
                is_kept: !is_lost && node.stays(),
                is_lagging: node.is_slow && !is_member,
                address,
            });
        }
        // A converted folder of `flexlog up` keeps its copies, which repair each other, until a second node joins.
        let own_copies = replicas.len().min(self.settings.replicas as usize);
        let wanted = if self.is_single_node() { own_copies } else { self.wanted_replicas };
        // A move is void if its new replica does not stay, or if the old one is needed in place of one that is gone or
        // lags.
        for new in (0..replicas.len()).rev() {
            let old = self.tree.replica(replicas[new].id)?.replaces().filter(|_| replicas[new].is_kept);
            let others = replicas.iter().filter(|it| it.is_kept && !it.is_lagging && Some(it.id) != old);
            if count_copies(others) >= wanted
                && let Some(old) = replicas.iter_mut().find(|replica| Some(replica.id) == old)
            {
                old.is_kept = false;
            }
        }
        let home = self.tree.path(record.leaf).find_map(PositionRecord::zone);
        Some(ShardInfo { record, leaf, home, wanted, replicas })
    }

    pub(super) fn is_single_node(&self) -> bool {
        self.nodes.len() == 1
    }

    pub(super) fn node_named(&self, name: &str) -> Option<NodeIndex> {
        self.nodes.binary_search_by(|node| node.record.name.as_str().cmp(name)).ok()
    }

    pub(super) fn indexes(&self, names: &[String]) -> Vec<NodeIndex> {
        names.iter().filter_map(|name| self.node_named(name)).collect()
    }

    pub(super) fn names(&self, nodes: &[NodeIndex]) -> Vec<String> {
        nodes.iter().map(|node| self.nodes[*node].record.name.clone()).collect()
    }

    pub(super) fn nodes_where(&self, condition: impl Fn(&NodeInfo) -> bool) -> Vec<NodeIndex> {
        (0..self.nodes.len()).filter(|node| condition(&self.nodes[*node])).collect()
    }

    /// How many of `others` would fail together with `node`.
    pub(super) fn crowding(&self, node: NodeIndex, others: &[NodeIndex]) -> Crowding {
        let own = self.nodes[node].domains;
        std::array::from_fn(|level| others.iter().filter(|it| self.nodes[**it].domains[level] == own[level]).count())
    }

    /// Whether no node has just started, or may be about to return. Balancing waits for this.
    pub(super) fn is_calm(&self) -> bool {
        self.nodes.iter().all(|node| node.is_stable() || !node.stays())
    }

    /// The names of the configured voters.
    pub(super) fn voters(&self) -> Vec<String> {
        self.cluster.voters().into_iter().map(|voter| voter.name).collect()
    }

    /// The positions that lead no shard, and so run in servers of their own.
    pub(super) fn inner_positions(&self) -> impl Iterator<Item = &'a PositionRecord> {
        let tree = self.tree;
        tree.positions.iter().filter(|record| tree.shards.iter().all(|shard| shard.leaf != record.position))
    }

    /// The host that the metadata names as the holder of an inner position, whether or not it runs.
    pub(super) fn recorded_holder(&self, record: &PositionRecord) -> Option<NodeIndex> {
        let holder = record.holder.as_ref()?;
        let holds = |host: &NodeIndex| self.nodes[*host].record.server_address(&record.name) == holder.address;
        self.indexes(&record.hosts()).into_iter().find(holds)
    }

    /// The host on which the holder of an inner position runs.
    pub(super) fn holder_of(&self, record: &PositionRecord) -> Option<NodeIndex> {
        self.recorded_holder(record).filter(|host| self.nodes[*host].runs(&record.name))
    }
}
