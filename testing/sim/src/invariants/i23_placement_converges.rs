//! I23: once faults end, a cluster of nodes becomes balanced and serves without an operator, and its planner falls
//! silent.
//!
//! Balance is defined here by counting, without the planner's costs.

use std::collections::BTreeSet;

use flexlog_protocol::zone::{self, MAX_DEPTH};
use flexlog_tree_config::fields::Stage;
use flexlog_tree_config::nodes::{self, Node};
use flexlog_tree_config::operations::Tree;
use flexlog_tree_config::placement::Action;
use flexlog_tree_config::record::{ClusterRecord, ShardRecord};

use super::{Invariant, Violation};

/// The metadata, and the truth about the nodes.
pub(crate) struct Placement<'a> {
    pub(crate) tree: &'a Tree,
    pub(crate) cluster: &'a ClusterRecord,
    /// The registered nodes that run and are not leaving.
    pub(crate) alive: &'a [Node],
    /// The names of the nodes that really vote.
    pub(crate) voting: &'a [String],
}

/// A node's zone down to a level, or its name if it has none.
fn domain(node: &Node, level: usize) -> Option<&str> {
    zone::prefixes(node.zone.as_ref().unwrap_or(&node.name)).take(level + 1).last()
}

fn count_domains<'a>(nodes: impl IntoIterator<Item = &'a Node>, level: usize) -> usize {
    nodes.into_iter().map(|node| domain(node, level)).collect::<BTreeSet<_>>().len()
}

fn require(holds: bool, flaw: impl FnOnce() -> String) -> Result<(), String> {
    if holds { Ok(()) } else { Err(flaw()) }
}

impl Placement<'_> {
    /// The first reason why this is not a finished, balanced placement.
    pub(crate) fn flaw(&self) -> Option<String> {
        self.check().err()
    }

    fn check(&self) -> Result<(), String> {
        for node in nodes::nodes(self.tree) {
            require(!node.is_leaving, || format!("node {} has not left", node.name))?;
        }
        let settings = nodes::settings(self.tree);
        let wanted = settings.shards.unwrap_or_else(|| self.alive.iter().map(Node::share).sum());
        let shards = self.tree.shards.len();
        require(shards >= wanted as usize, || format!("there are {shards} shards instead of {wanted}"))?;
        let replicas = self.alive.len().min(settings.replicas as usize);
        self.tree.shards.iter().try_for_each(|shard| self.check_shard(shard, replicas))?;
        self.check_positions()?;
        self.check_zones()?;
        self.check_voters()?;
        self.check_balance("replicas", self.tree.replicas.iter().flat_map(|record| &record.addresses).collect())?;
        let leaves = self.tree.shards.iter().filter_map(|shard| self.tree.position(shard.leaf));
        self.check_balance("leaders", leaves.filter_map(|leaf| Some(&leaf.holder.as_ref()?.address)).collect())
    }

    /// The living node that has the server with this address.
    fn node_of(&self, server: &str) -> Result<&Node, String> {
        let address = server.split_once('/').map_or(server, |(node, _)| node);
        self.alive.iter().find(|node| node.address == address).ok_or_else(|| format!("{server} is on no living node"))
    }

    fn check_shard(&self, record: &ShardRecord, wanted: usize) -> Result<(), String> {
        let shard = record.shard;
        let addresses = self.tree.replicas_of(shard).flat_map(|replica| &replica.addresses);
        let hosts = addresses.map(|address| self.node_of(address)).collect::<Result<Vec<_>, _>>()?;
        let names: BTreeSet<&String> = hosts.iter().map(|node| &node.name).collect();
        require(hosts.len() == wanted && names.len() == wanted, || {
            format!("shard {shard} has {} replicas on {names:?} instead of {wanted}", hosts.len())
        })?;
        // In the cluster, and then inside each zone, the replicas take as many zones as they can.
        for (host, level) in hosts.iter().flat_map(|host| (0..MAX_DEPTH).map(move |level| (host, level))) {
            let is_beside = |node: &&Node| level == 0 || domain(node, level - 1) == domain(host, level - 1);
            let copies: Vec<&Node> = hosts.iter().copied().filter(is_beside).collect();
            let possible = copies.len().min(count_domains(self.alive.iter().filter(is_beside), level));
            require(count_domains(copies, level) == possible, || {
                format!("shard {shard} is on {names:?}, although more zones are available")
            })?;
        }
        require(record.stage() == Stage::Active, || format!("shard {shard} is not active"))?;
        require(record.min_view as usize == wanted / 2 + 1, || {
            format!("shard {shard} has min_view {}", record.min_view)
        })
    }

    /// Each position is active, is held by a candidate, and can fail over to another zone.
    fn check_positions(&self) -> Result<(), String> {
        for record in &self.tree.positions {
            let name = &record.name;
            require(record.stage() == Stage::Active, || format!("position {name} is not active"))?;
            let candidates = nodes::candidates(self.tree, record.position);
            let hosts = candidates.iter().map(|address| self.node_of(address)).collect::<Result<Vec<_>, _>>()?;
            let is_held = record.holder.as_ref().is_some_and(|holder| candidates.contains(&holder.address));
            require(is_held, || format!("no candidate holds position {name}"))?;
            // The root runs on the voters' nodes, and fewer than three nodes have only one.
            let level = self.first_level();
            let can_spread = self.alive.len() >= 3 && count_domains(self.alive, level) > 1;
            require(!can_spread || count_domains(hosts.iter().copied(), level) > 1, || {
                format!("position {name} has only {candidates:?}")
            })?;
            if let (Some(zone), Some(holder)) = (record.zone(), &record.holder) {
                let inside = self.alive.iter().filter(|node| node.is_in(&zone)).count();
                let local = hosts.iter().filter(|node| node.is_in(&zone)).count();
                require(local >= inside.min(2), || format!("position {name} cannot fail over within its zone"))?;
                let is_home = self.node_of(&holder.address)?.is_in(&zone);
                require(is_home || inside == 0, || format!("position {name} is held outside its zone"))?;
            }
        }
        Ok(())
    }

    /// Where zones nest, each has a position below that of the zone around it, unless the number of shards is fixed.
    fn check_zones(&self) -> Result<(), String> {
        let needs_all = nodes::settings(self.tree).shards.is_none() && self.alive.iter().any(Node::has_nested_zone);
        for zone in self.alive.iter().filter_map(|node| node.zone.as_deref()).flat_map(zone::prefixes) {
            let Some(record) = self.tree.position_of_zone(zone) else {
                require(!needs_all, || format!("zone {zone} has no position"))?;
                continue;
            };
            let above = self.tree.path(record.position).nth(1).and_then(|parent| parent.zone());
            require(above.as_deref() == zone::parent(zone), || format!("zone {zone} is below {above:?}"))?;
        }
        Ok(())
    }

    /// The widest level at which the nodes' zones differ.
    fn first_level(&self) -> usize {
        (0..MAX_DEPTH).find(|level| count_domains(self.alive, *level) > 1).unwrap_or(0)
    }

    fn check_voters(&self) -> Result<(), String> {
        let voters = self.cluster.voters();
        let hosts = voters.iter().map(|voter| self.node_of(&voter.address)).collect::<Result<Vec<_>, _>>()?;
        let names: BTreeSet<&String> = voters.iter().map(|voter| &voter.name).collect();
        require(names == self.voting.iter().collect(), || format!("{:?} vote instead of {names:?}", self.voting))?;
        let has_zones = self.alive.iter().any(|node| node.zone.is_some());
        let sizes: &[usize] = match self.alive.len() {
            0..=2 => &[1],
            3 | 4 => &[3],
            // Three may survive the loss of a zone where five would not.
            _ if has_zones => &[3, 5],
            _ => &[5],
        };
        require(sizes.contains(&names.len()), || format!("the voters are {names:?}, expected {sizes:?} of them"))?;
        let level = self.first_level();
        let has_majority =
            |node: &&Node| hosts.iter().filter(|it| domain(it, level) == domain(node, level)).count() > hosts.len() / 2;
        require(count_domains(self.alive, level) < 3 || !hosts.iter().any(has_majority), || {
            format!("one zone has a majority of the voters {names:?}")
        })
    }

    /// Nodes with the same zone and share differ by at most one in their number of these servers.
    fn check_balance(&self, what: &str, servers: Vec<&String>) -> Result<(), String> {
        let hosts = servers.into_iter().map(|address| self.node_of(address)).collect::<Result<Vec<_>, _>>()?;
        let count = |node: &Node| hosts.iter().filter(|host| host.name == node.name).count();
        for a in self.alive {
            for b in self.alive.iter().filter(|b| b.zone == a.zone && b.share() == a.share()) {
                require(count(a) <= count(b) + 1, || {
                    format!("node {} has {} {what}, and node {} only {}", a.name, count(a), b.name, count(b))
                })?;
            }
        }
        Ok(())
    }
}

/// The cluster still has this flaw when the time is up.
pub(crate) fn does_not_converge(flaw: &str, tree: &Tree, last_action: Option<&Action>) -> Violation {
    let describe = |shard: &ShardRecord| {
        let replicas: Vec<&String> = tree.replicas_of(shard.shard).flat_map(|record| &record.addresses).collect();
        let leader = tree.position(shard.leaf).and_then(|leaf| Some(&leaf.holder.as_ref()?.address));
        format!("shard {} has {replicas:?}, view {:?}, leader {leader:?}", shard.shard, shard.view.members)
    };
    let shards: Vec<String> = tree.shards.iter().map(describe).collect();
    let what = format!("{flaw}; {}; the last action was {last_action:?}", shards.join("; "));
    Violation { invariant: Invariant::PlacementConverges, what }
}
