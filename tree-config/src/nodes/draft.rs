//! Atomic changes to a cluster of nodes: a pure function edits a copy of the records, and the difference is committed.
//!
//! Every such commit rewrites the root's record on condition that it is unchanged, so the changes are serialized.

use std::collections::BTreeMap;

use flexlog_protocol::{Position, ShardId};

use super::{Node, ROOT, candidate_addresses, nodes};
use crate::key::{Key, Kind, Value};
use crate::metadata::{MAX_PAGE, Metadata, Revision};
use crate::operations::{OperationError, Tree, read, try_commit};
use crate::record::{ClusterRecord, PositionRecord};
use crate::topology::Topology;
use crate::transaction::{MAX_OPERATIONS, Transaction};

/// A copy of the records that describe a cluster's shape.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Draft {
    pub(crate) cluster: ClusterRecord,
    pub(crate) tree: Tree,
    /// The lowest ids that were never used.
    pub(crate) next_position: Position,
    pub(crate) next_shard: ShardId,
}

impl Draft {
    pub(crate) fn new(cluster: ClusterRecord, tree: Tree) -> Self {
        let next_position = Position(tree.positions.last().map_or(0, |last| last.position.0.saturating_add(1)));
        let next_shard = ShardId(tree.shards.last().map_or(1, |last| last.shard.0.saturating_add(1)));
        Self { cluster, tree, next_position, next_shard }
    }

    /// Changes a position's record, if there is one.
    pub(crate) fn update_position(&mut self, id: Position, change: impl FnOnce(PositionRecord) -> PositionRecord) {
        if let Some(record) = self.tree.positions.iter_mut().find(|record| record.position == id) {
            *record = change(record.clone());
        }
    }

    pub(crate) fn set_nodes(&mut self, mut nodes: Vec<Node>) {
        nodes.sort_by(|a, b| a.name.cmp(&b.name));
        self.update_position(ROOT, |root| root.with_nodes(nodes));
    }

    /// Derives the addresses of voters, replicas and candidates from those of their nodes, and updates the root's copy
    /// of the next replica id.
    pub(crate) fn derive_addresses(&mut self) {
        let next_replica = self.cluster.next_replica;
        self.update_position(ROOT, |root| root.with_next_replica(next_replica));
        let nodes = nodes(&self.tree);
        let node = |name: &str| nodes.iter().find(|node| node.name == name);
        let mut voters = self.cluster.voters();
        for voter in &mut voters {
            if let Some(node) = node(&voter.name) {
                voter.address.clone_from(&node.address);
            }
        }
        self.cluster.set_voters(&voters);
        for record in &mut self.tree.replicas {
            if let Some(node) = record.node().and_then(|name| node(&name)) {
                record.addresses = vec![node.server_address(&Topology::replica_name(record.replica))];
            }
        }
        for index in 0..self.tree.positions.len() {
            let record = &self.tree.positions[index];
            if let Some((first, standbys)) = candidate_addresses(&self.tree, &nodes, record).split_first() {
                let record = PositionRecord { address: first.clone(), ..record.clone() };
                self.tree.positions[index] = record.with_standbys(Some(standbys.to_vec()));
            }
        }
    }

    fn records(&self) -> BTreeMap<Key, Value> {
        let positions = self.tree.positions.iter().map(|it| (Key::Position(it.position), it.clone().into()));
        let shards = self.tree.shards.iter().map(|it| (Key::Shard(it.shard), it.clone().into()));
        let replicas = self.tree.replicas.iter().map(|it| (Key::Replica(it.replica), it.clone().into()));
        positions.chain(shards).chain(replicas).chain([(Key::Cluster, self.cluster.clone().into())]).collect()
    }
}

/// Reads a draft, and the version of each record.
async fn load(store: &dyn Metadata) -> Result<(Draft, BTreeMap<Key, Revision>), OperationError> {
    let mut tree = Tree::default();
    let mut versions = BTreeMap::new();
    // The root is read first, so a change that overlaps these reads makes the commit conflict.
    for kind in [Kind::Position, Kind::Shard, Kind::Replica] {
        let mut after = None;
        loop {
            let page = store.list(kind, after.as_ref(), MAX_PAGE).await?;
            let Some((last, _)) = page.entries.last() else { break };
            after = Some(last.clone());
            for (key, found) in page.entries {
                tree.take(&found.value);
                versions.insert(key, found.version);
            }
        }
    }
    // Every new color rewrites this record, so it is read as late as possible.
    let (version, cluster) = read(store, &Key::Cluster).await?;
    versions.insert(Key::Cluster, version);
    let mut draft = Draft::new(cluster, tree);
    // The tree omits removed positions and shards, whose ids stay in use.
    for key in versions.keys() {
        match key {
            Key::Position(id) => draft.next_position = draft.next_position.max(Position(id.0.saturating_add(1))),
            Key::Shard(id) => draft.next_shard = draft.next_shard.max(ShardId(id.0.saturating_add(1))),
            _ => {}
        }
    }
    Ok((draft, versions))
}

/// Applies `change` to the current records and commits the result, retrying after a conflict. Returns whether anything
/// changed.
///
/// A node's new address can change more records than a transaction holds. They are then written in several, so such a
/// `change` must be idempotent.
pub(crate) async fn edit(
    store: &dyn Metadata,
    change: impl Fn(&mut Draft) -> Result<(), OperationError>,
) -> Result<bool, OperationError> {
    let root_key = Key::Position(ROOT);
    let mut has_changed = false;
    loop {
        let (before, versions) = load(store).await?;
        let mut after = before.clone();
        change(&mut after)?;
        after.derive_addresses();
        if after == before {
            return Ok(has_changed);
        }
        let old = before.records();
        let mut new = after.records();
        let mut transaction = Transaction::new();
        let mut read_keys = Vec::new();
        for record in before.tree.replicas.iter().filter(|record| after.tree.replica(record.replica).is_none()) {
            transaction.deletes.push(Key::Replica(record.replica));
            // The replica must not have joined the view meanwhile.
            read_keys.push(Key::Shard(record.shard));
        }
        let root = new.remove_entry(&root_key).ok_or_else(|| OperationError::Missing(root_key.clone()))?;
        let mut changed = new.into_iter().filter(|(key, value)| old.get(key) != Some(value));
        let space = MAX_OPERATIONS.saturating_sub(1 + transaction.deletes.len());
        transaction.puts = changed.by_ref().take(space).chain([root]).collect();
        let is_complete = changed.next().is_none();

        read_keys.extend(transaction.puts.iter().map(|(key, _)| key.clone()));
        read_keys.sort();
        read_keys.dedup();
        transaction.conditions = read_keys.iter().map(|key| (key.clone(), versions.get(key).copied())).collect();
        if try_commit(store, transaction).await? {
            if is_complete {
                return Ok(true);
            }
            has_changed = true;
        }
    }
}
