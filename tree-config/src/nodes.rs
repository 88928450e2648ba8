//! The metadata of a cluster of `flexlog serve` processes: its nodes, its settings, and each node's servers.
//!
//! A node runs one server for each of its replicas, which is also a candidate for the shard's leaf, and one for each
//! other position that it may hold. A server's address is `HOST:PORT/NAME`. [`crate::placement`] decides what runs
//! where.

mod convert;
pub(crate) mod draft;
mod operations;
pub mod recover;
mod reset;
pub mod vitals;

use flexlog_protocol::{ClusterId, Position, ReplicaId, ShardId, address, zone};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

pub use self::convert::{convert, is_convertible};
pub use self::operations::{create_cluster, first_records, register, set_leaving, set_settings};
pub use self::reset::reset_shard;
use crate::operations::{OperationError, Tree};
use crate::record::{MAX_ADDRESS_BYTES, MAX_POSITION_NAME_BYTES, PositionRecord, Voter};
use crate::topology::Topology;

/// The most nodes in a cluster.
pub const MAX_NODES: usize = 64;
/// The most shards in a cluster of nodes.
pub const MAX_SHARDS: u32 = 64;
/// The most replicas of a shard. A view must have space for these and for their replacements.
pub const MAX_REPLICAS: u32 = 7;
/// The longest name or address of a node, in bytes. A server's address adds a slash and the server's name.
pub const MAX_NODE_BYTES: usize = MAX_ADDRESS_BYTES - 1 - MAX_POSITION_NAME_BYTES;

/// The root of the tree.
pub const ROOT: Position = Position(0);

/// One `flexlog serve` process, as the metadata records it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Node {
    /// Its name, which is unique in the cluster and survives a change of address.
    pub name: String,
    /// Its advertised address, as `host:port`.
    pub address: String,
    /// Its failure domain, as a [path](zone). A node without one is a failure domain of its own.
    #[serde(default)]
    pub zone: Option<String>,
    /// The number of its processor cores, which determines its share of the shards.
    pub cores: u32,
    /// Whether it is being removed from the cluster.
    #[serde(default)]
    pub is_leaving: bool,
}

impl Node {
    /// A node with one core and no zone.
    #[must_use]
    pub fn new(name: impl Into<String>, address: impl Into<String>) -> Self {
        Self { name: name.into(), address: address.into(), zone: None, cores: 1, is_leaving: false }
    }

    /// The number of shards that it adds to the cluster. More would share fewer syncs, and leave no cores to the ports.
    #[must_use]
    pub fn shards(&self) -> u32 {
        self.share().min(4)
    }

    /// Its weight in balancing: 1 to 8.
    #[must_use]
    pub fn share(&self) -> u32 {
        (self.cores / 4).clamp(1, 8)
    }

    /// Whether it is in this zone, or in one below it.
    #[must_use]
    pub fn is_in(&self, outer: &str) -> bool {
        self.zone.as_deref().is_some_and(|own| zone::is_within(own, outer))
    }

    /// Whether its zone has more than one level.
    #[must_use]
    pub fn has_nested_zone(&self) -> bool {
        self.zone.as_deref().is_some_and(zone::is_nested)
    }

    /// The address of its server with this name.
    #[must_use]
    pub fn server_address(&self, server: &str) -> String {
        address::join(&self.address, server)
    }

    /// Validates its name, address and zone.
    ///
    /// # Errors
    /// [`OperationError::Shape`], which names the invalid value.
    pub fn check(&self) -> Result<(), OperationError> {
        let check = |what: &str, text: &str| {
            let has_invalid_char = text.chars().any(|c| c.is_whitespace() || c.is_control() || matches!(c, '/' | ','));
            if has_invalid_char || !(1..=MAX_NODE_BYTES).contains(&text.len()) {
                return Err(OperationError::Shape(format!(
                    "invalid {what} '{}': expected 1 to {MAX_NODE_BYTES} bytes without spaces, commas or slashes",
                    text.escape_debug()
                )));
            }
            Ok(())
        };
        check("node address", &self.address)?;
        check("node name", &self.name)?;
        self.zone.as_deref().map_or(Ok(()), zone::check).map_err(OperationError::Shape)
    }
}

/// The settings of a cluster of nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Settings {
    /// The replicas of each shard, if there are that many nodes: 1 to [`MAX_REPLICAS`].
    pub replicas: u32,
    /// The number of shards, 1 to [`MAX_SHARDS`]; `None` to follow the nodes' cores. Shards are never removed.
    pub shards: Option<u32>,
    /// How long a node may be unreachable before others take over its replicas and its vote, in seconds; at least 1.
    pub replace_after_secs: u64,
}

impl Default for Settings {
    fn default() -> Self {
        Self { replicas: 3, shards: None, replace_after_secs: 600 }
    }
}

impl Settings {
    /// Validates the settings.
    ///
    /// # Errors
    /// [`OperationError::Shape`], which names the invalid value.
    pub fn check(&self) -> Result<(), OperationError> {
        let invalid = |why: String| Err(OperationError::Shape(why));
        if !(1..=MAX_REPLICAS).contains(&self.replicas) {
            return invalid(format!("invalid number of replicas {}: expected 1 to {MAX_REPLICAS}", self.replicas));
        }
        if let Some(shards) = self.shards.filter(|shards| !(1..=MAX_SHARDS).contains(shards)) {
            return invalid(format!("invalid number of shards {shards}: expected 1 to {MAX_SHARDS}"));
        }
        if self.replace_after_secs == 0 {
            return invalid("invalid time before a node is replaced: expected at least 1s".to_owned());
        }
        Ok(())
    }
}

/// A server that a node must run.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Assignment {
    /// The server's name: `replica-ID`, or else that of the position.
    pub name: String,
    /// The server's address, as `host:port/name`.
    pub address: String,
    /// Its replica, if it has one.
    pub replica: Option<(ReplicaId, ShardId)>,
    /// The position for which it is a candidate.
    pub position: Position,
}

/// What a node reports about itself.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NodeState {
    /// The node, as its options describe it.
    pub node: Node,
    /// A random id, which changes when the node restarts.
    pub process: Uuid,
    /// Its cluster; `None` while it waits for one.
    #[serde(default)]
    pub cluster: Option<ClusterId>,
    /// The addresses in its `--peers`.
    #[serde(default)]
    pub peers: Vec<String>,
    /// The metadata voters that it knows.
    #[serde(default)]
    pub voters: Vec<Voter>,
    /// Whether its folder has a copy of the metadata.
    #[serde(default)]
    pub has_metadata: bool,
    /// The ids of its metadata's recoveries, oldest first; `None` without metadata, and from an earlier release.
    #[serde(default)]
    pub recoveries: Option<Vec<u64>>,
    /// The version of its program.
    #[serde(default)]
    pub version: String,
    /// Whether it is shutting down.
    #[serde(default)]
    pub is_stopping: bool,
    /// The names of its running servers. A replica's server runs only once its store is open and verified.
    #[serde(default)]
    pub running: Vec<String>,
    /// Its replicas whose stores are missing, outdated or damaged.
    #[serde(default)]
    pub lost: Vec<ReplicaId>,
    /// The nodes that did not answer its latest question; `None` if it does not ask.
    #[serde(default)]
    pub unanswered: Option<Vec<String>>,
    /// Why one of its replicas is outside its view, and does not copy.
    #[serde(default)]
    pub hindrance: Option<String>,
    /// Its measurements; empty from an earlier release.
    #[serde(default)]
    pub vitals: vitals::Vitals,
}

impl NodeState {
    /// The state of a node that has no cluster and runs no servers.
    #[must_use]
    pub fn new(node: Node, process: Uuid) -> Self {
        Self {
            node,
            process,
            cluster: None,
            peers: Vec::new(),
            voters: Vec::new(),
            has_metadata: false,
            recoveries: None,
            version: String::new(),
            is_stopping: false,
            running: Vec::new(),
            lost: Vec::new(),
            unanswered: None,
            hindrance: None,
            vitals: vitals::Vitals::default(),
        }
    }

    /// Whether its program's planner knows that zones nest. One of 0.1 takes each path for a zone below the root.
    #[must_use]
    pub fn knows_nested_zones(&self) -> bool {
        !self.version.starts_with("0.1.")
    }
}

/// Checks that these nodes may share a cluster with one that has a nested zone.
///
/// # Errors
/// [`OperationError::Shape`], which names a node that must be upgraded.
pub fn check_know_nested_zones<'a>(mut states: impl Iterator<Item = &'a NodeState>) -> Result<(), OperationError> {
    let Some(NodeState { node, version, .. }) = states.find(|state| !state.knows_nested_zones()) else { return Ok(()) };
    Err(OperationError::Shape(format!(
        "node '{}' runs version {version}, which does not know nested zones: upgrade all nodes before you give any a \
         --zone with a slash",
        node.name
    )))
}

/// The cluster's nodes, ordered by name. Empty unless it is a cluster of nodes.
#[must_use]
pub fn nodes(tree: &Tree) -> Vec<Node> {
    tree.position(ROOT).map(PositionRecord::nodes).unwrap_or_default()
}

/// The cluster's settings.
#[must_use]
pub fn settings(tree: &Tree) -> Settings {
    tree.position(ROOT).map(PositionRecord::settings).unwrap_or_default()
}

/// Whether a replica once existed and was removed. A replica that is newer than `tree` is not retired.
#[must_use]
pub fn is_retired(tree: &Tree, replica: ReplicaId) -> bool {
    tree.replica(replica).is_none() && tree.position(ROOT).is_some_and(|root| replica < root.next_replica())
}

/// The servers that a node must run now.
#[must_use]
pub fn assignments(tree: &Tree, node: &str) -> Vec<Assignment> {
    let Some(node) = nodes(tree).into_iter().find(|known| known.name == node) else { return Vec::new() };
    let mut assignments = Vec::new();
    for record in &tree.positions {
        for server in servers(tree, record).into_iter().filter(|server| server.node == node.name) {
            let address = node.server_address(&server.name);
            let Server { name, replica, .. } = server;
            assignments.push(Assignment { name, address, replica, position: record.position });
        }
    }
    assignments
}

/// The addresses of the servers that may hold a position. The first one should claim it while it is vacant.
#[must_use]
pub fn candidates(tree: &Tree, position: Position) -> Vec<String> {
    tree.position(position).map(|record| candidate_addresses(tree, &nodes(tree), record)).unwrap_or_default()
}

/// Whether the candidate at `server` is outside the zone of its position, while one inside could replace the holder.
#[must_use]
pub fn is_reserve(tree: &Tree, record: &PositionRecord, server: &str) -> bool {
    let Some(zone) = record.zone() else { return false };
    let hosts = record.hosts();
    let local = nodes(tree).into_iter().filter(|node| node.is_in(&zone) && hosts.contains(&node.name));
    let local: Vec<String> = local.map(|node| node.server_address(&record.name)).collect();
    let holder = record.holder.as_ref().map(|holder| &holder.address);
    local.iter().all(|address| address != server) && local.iter().any(|address| Some(address) != holder)
}

fn candidate_addresses(tree: &Tree, nodes: &[Node], record: &PositionRecord) -> Vec<String> {
    let address = |server: &Server| Some(nodes.iter().find(|it| it.name == server.node)?.server_address(&server.name));
    servers(tree, record).iter().filter_map(address).collect()
}

/// A candidate for a position.
struct Server {
    node: String,
    name: String,
    replica: Option<(ReplicaId, ShardId)>,
}

fn servers(tree: &Tree, record: &PositionRecord) -> Vec<Server> {
    let Some(shard) = tree.shards.iter().find(|shard| shard.leaf == record.position) else {
        return record
            .hosts()
            .into_iter()
            .map(|node| Server { node, name: record.name.clone(), replica: None })
            .collect();
    };
    let servers = tree.replicas_of(shard.shard).filter_map(|replica| {
        let name = Topology::replica_name(replica.replica);
        Some(Server { node: replica.node()?, name, replica: Some((replica.replica, shard.shard)) })
    });
    servers.collect()
}
