//! The planner's actions, and their effects on the metadata.
//!
//! Each action carries the state that it was planned from, and does nothing if that has changed. So a repeated action,
//! or one from a stale planner, is harmless. A request to a server is sent with its [`Basis`](super::Basis).

use std::fmt;

use flexlog_protocol::{Epoch, Position, ReplicaId, ShardId, ViewNumber, zone};

use crate::fields::Stage;
use crate::metadata::Metadata;
use crate::nodes::draft::{Draft, edit};
use crate::nodes::{ROOT, nodes};
use crate::operations::{self, OperationError, Tree};
use crate::record::{ClusterRecord, MAX_POSITION_NAME_BYTES, PositionRecord, ReplicaRecord, ShardRecord, Voter};

/// One step of placement. [`Action::Drain`] and [`Action::MoveLeader`] are requests to a server; [`apply`] performs all
/// others. Nodes are given by name.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Action {
    /// Asks a shard's leader to keep a replica out of the view, or to let it join again.
    Drain {
        /// The replica.
        replica: ReplicaId,
        /// The address of the server that leads its shard.
        leader: String,
        /// Whether the replica is to stay out.
        is_drained: bool,
    },
    /// Asks a candidate to take over a position.
    MoveLeader {
        /// The position.
        position: Position,
        /// The address of the candidate's server.
        to: String,
    },
    /// Adds a joining position for a zone, below that of the zone that contains it or else below the root.
    AddZone {
        /// The zone.
        zone: String,
        /// The nodes that may hold the position.
        hosts: Vec<String>,
    },
    /// Adds a joining shard, its leaf and its replicas.
    AddShard {
        /// The number of shards before this one.
        shards: usize,
        /// The leaf's parent.
        parent: Position,
        /// The nodes of its replicas. The first one is to lead it.
        nodes: Vec<String>,
    },
    /// Has a joining shard's leaf lead it. The shard gets no colors until the leaf is active too.
    ActivateShard(ShardId),
    /// Makes a joining position that has served a child of its parent.
    ActivatePosition(Position),
    /// Removes a shard that lost all of its replicas before its leaf became active, so it never had a record.
    DiscardShard(ShardId),
    /// Removes a zone's joining position that got no shard after all. Without a child it would never serve.
    DiscardZone(Position),
    /// Adds a replica with a new id.
    AddReplica {
        /// Its shard.
        shard: ShardId,
        /// Its node.
        node: String,
        /// The healthy replica that is retired once the new one is in the view.
        replaces: Option<ReplicaId>,
        /// The shard's highest replica id when this was planned.
        newest: ReplicaId,
    },
    /// Deletes the record of a replica that is outside the view.
    RemoveReplica {
        /// The replica.
        replica: ReplicaId,
        /// The view whose members make it dispensable.
        view: ViewNumber,
    },
    /// Sets the minimum size of a shard's view.
    SetMinView {
        /// The shard.
        shard: ShardId,
        /// The new minimum.
        min_view: u32,
        /// The view that this was planned from.
        view: ViewNumber,
    },
    /// Configures the metadata voters.
    SetVoters {
        /// The configured voters.
        from: Vec<String>,
        /// The new voters.
        to: Vec<String>,
    },
    /// Sets the nodes that may hold a position that leads no shard.
    SetHosts {
        /// The position.
        position: Position,
        /// Its current hosts.
        from: Vec<String>,
        /// Its new hosts.
        to: Vec<String>,
    },
    /// Deletes a leaving node that has nothing left.
    ForgetNode(String),
}

/// Performs an action on the metadata. Returns `false` if the action is outdated, or is a request to a server.
///
/// # Errors
/// Read and commit errors. The action is safe to repeat.
pub async fn apply(store: &dyn Metadata, action: &Action) -> Result<bool, OperationError> {
    match action {
        Action::Drain { .. } | Action::MoveLeader { .. } => Ok(false),
        Action::DiscardShard(shard) => discard_shard(store, *shard).await,
        _ => {
            let change = |draft: &mut Draft| {
                action.change(draft);
                Ok(())
            };
            edit(store, change).await
        }
    }
}

/// A color can be placed on a shard by number even while its leaf is joining. So the shard first stops accepting
/// colors, and is removed only if it has none.
async fn discard_shard(store: &dyn Metadata, shard: ShardId) -> Result<bool, OperationError> {
    let close = |draft: &mut Draft| {
        if joining_leaf(&draft.tree, shard).is_some() {
            update_shard(draft, shard, |record| record.with_stage(Stage::Leaving));
        }
        Ok(())
    };
    edit(store, close).await?;
    if !operations::colors_on(store, shard).await?.is_empty() {
        return Ok(false);
    }
    let remove = |draft: &mut Draft| {
        Action::DiscardShard(shard).change(draft);
        Ok(())
    };
    edit(store, remove).await
}

impl Action {
    /// Like [`apply`], on records in memory. It is for simulations.
    pub fn apply_to(&self, tree: &mut Tree, cluster: &mut ClusterRecord) -> bool {
        let mut draft = Draft::new(cluster.clone(), tree.clone());
        if !self.change(&mut draft) {
            return false;
        }
        draft.derive_addresses();
        draft.tree.positions.retain(|record| record.stage() != Stage::Removed);
        draft.tree.shards.retain(|record| record.stage() != Stage::Removed);
        *tree = draft.tree;
        *cluster = draft.cluster;
        true
    }

    /// Edits the draft. Returns `false`, and leaves it unchanged, if a precondition does not hold.
    pub(super) fn change(&self, draft: &mut Draft) -> bool {
        let done = match self {
            Self::Drain { .. } | Self::MoveLeader { .. } => None,
            Self::AddZone { zone, hosts } => add_zone(draft, zone, hosts),
            Self::AddShard { shards, parent, nodes } => add_shard(draft, *shards, *parent, nodes),
            Self::ActivateShard(shard) => activate_shard(draft, *shard),
            Self::ActivatePosition(position) => activate_position(draft, *position),
            Self::DiscardShard(shard) => remove_shard(draft, *shard),
            Self::DiscardZone(position) => remove_zone(draft, *position),
            Self::AddReplica { shard, node, replaces, newest } => add_replica(draft, *shard, node, *replaces, *newest),
            Self::RemoveReplica { replica, view } => remove_replica(draft, *replica, *view),
            Self::SetMinView { shard, min_view, view } => set_min_view(draft, *shard, *min_view, *view),
            Self::SetVoters { from, to } => set_voters(draft, from, to),
            Self::SetHosts { position, from, to } => set_hosts(draft, *position, from, to),
            Self::ForgetNode(name) => forget_node(draft, name),
        };
        done.is_some()
    }
}

fn require(condition: bool) -> Option<()> {
    condition.then_some(())
}

/// Requires that there are nodes in `names`, and that each is either among `present` or a node that stays.
fn require_staying(tree: &Tree, names: &[String], present: &[String]) -> Option<()> {
    let nodes = nodes(tree);
    let stays = |name: &String| nodes.iter().any(|node| node.name == *name && !node.is_leaving);
    require(!names.is_empty() && names.iter().all(|name| present.contains(name) || stays(name)))
}

fn update_shard(draft: &mut Draft, shard: ShardId, change: impl FnOnce(ShardRecord) -> ShardRecord) {
    if let Some(record) = draft.tree.shards.iter_mut().find(|record| record.shard == shard) {
        *record = change(record.clone());
    }
}

fn joining_leaf(tree: &Tree, shard: ShardId) -> Option<Position> {
    let leaf = tree.position(tree.shard(shard)?.leaf)?;
    (leaf.stage() == Stage::Joining).then_some(leaf.position)
}

/// Adds a joining position, named as closely to `name` as is unique and not too long.
fn add_position(draft: &mut Draft, parent: Position, name: &str) -> Position {
    let id = draft.next_position;
    draft.next_position = Position(id.0.saturating_add(1));
    let suffix = format!("-{}", id.0);
    let mut name: String = name.chars().take(MAX_POSITION_NAME_BYTES - 2 * suffix.len()).collect();
    while draft.tree.position_named(&name).is_some() {
        name += &suffix;
    }
    draft.tree.positions.push(PositionRecord::new(id, Some(parent), &name, "").with_stage(Stage::Joining));
    id
}

fn new_replica(draft: &mut Draft, shard: ShardId, node: &str, replaces: Option<ReplicaId>) -> ReplicaId {
    let id = draft.cluster.next_replica;
    draft.cluster.next_replica = ReplicaId(id.0.saturating_add(1));
    let record = ReplicaRecord::new(id, shard, Vec::new());
    draft.tree.replicas.push(record.with_node(Some(node.to_owned())).with_replaces(replaces));
    id
}

fn add_zone(draft: &mut Draft, zone: &str, hosts: &[String]) -> Option<()> {
    require(draft.tree.position_of_zone(zone).is_none())?;
    require_staying(&draft.tree, hosts, &[])?;
    let parent = match zone::parent(zone) {
        Some(outer) => draft.tree.position_of_zone(outer)?.position,
        None => ROOT,
    };
    let position = add_position(draft, parent, &zone::position_name(zone));
    // A wanted epoch makes the holder record that it serves.
    draft.update_position(position, |record| {
        record.with_zone(Some(zone.to_owned())).with_hosts(hosts.to_vec()).with_wanted_epoch(Epoch(1))
    });
    Some(())
}

fn add_shard(draft: &mut Draft, shards: usize, parent: Position, nodes: &[String]) -> Option<()> {
    require(draft.tree.shards.len() == shards && draft.tree.position(parent).is_some())?;
    require_staying(&draft.tree, nodes, &[])?;
    let shard = draft.next_shard;
    draft.next_shard = ShardId(shard.0.saturating_add(1));
    let leaf = add_position(draft, parent, &format!("shard-{shard}"));
    let members = nodes.iter().map(|node| new_replica(draft, shard, node, None)).collect();
    draft.tree.shards.push(ShardRecord::new(shard, leaf, members, majority(nodes.len())).with_stage(Stage::Joining));
    Some(())
}

/// The `min_view` of a shard with this many replicas.
pub(super) fn majority(replicas: usize) -> u32 {
    u32::try_from(replicas / 2 + 1).unwrap_or(u32::MAX)
}

fn activate_shard(draft: &mut Draft, shard: ShardId) -> Option<()> {
    let leaf = draft.tree.shard(shard).filter(|record| record.stage() != Stage::Active)?.leaf;
    require(joining_leaf(&draft.tree, shard).is_some())?;
    update_shard(draft, shard, |record| record.with_stage(Stage::Active));
    // Only a later claim leads the shard, and its holder records that it serves.
    let epoch = draft.cluster.next_epoch;
    draft.update_position(leaf, |record| record.with_wanted_epoch(epoch));
    Some(())
}

/// Whether a joining position has served with its shard, so that its parent would not block on it.
pub(super) fn is_ready_to_activate(tree: &Tree, record: &PositionRecord) -> bool {
    record.stage() == Stage::Joining
        && tree.shards.iter().all(|shard| shard.leaf != record.position || shard.stage() == Stage::Active)
        && record.served_epoch() >= record.wanted_epoch().max(Epoch(1))
}

fn activate_position(draft: &mut Draft, position: Position) -> Option<()> {
    require(is_ready_to_activate(&draft.tree, draft.tree.position(position)?))?;
    draft.update_position(position, |record| record.with_stage(Stage::Active));
    Some(())
}

fn remove_shard(draft: &mut Draft, shard: ShardId) -> Option<()> {
    let leaf = joining_leaf(&draft.tree, shard)?;
    update_shard(draft, shard, |record| record.with_stage(Stage::Removed));
    draft.update_position(leaf, |record| record.with_stage(Stage::Removed));
    draft.tree.replicas.retain(|record| record.shard != shard);
    Some(())
}

/// Whether this is a zone's position that is still joining, and has nothing below it.
pub(super) fn is_unused_zone(tree: &Tree, record: &PositionRecord) -> bool {
    record.stage() == Stage::Joining
        && record.zone().is_some()
        && tree.positions.iter().all(|other| other.parent != Some(record.position))
}

fn remove_zone(draft: &mut Draft, position: Position) -> Option<()> {
    require(is_unused_zone(&draft.tree, draft.tree.position(position)?))?;
    draft.update_position(position, |record| record.with_stage(Stage::Removed));
    Some(())
}

fn add_replica(
    draft: &mut Draft,
    shard: ShardId,
    node: &String,
    replaces: Option<ReplicaId>,
    newest: ReplicaId,
) -> Option<()> {
    require(draft.tree.replicas_of(shard).last()?.replica == newest)?;
    require_staying(&draft.tree, std::slice::from_ref(node), &[])?;
    new_replica(draft, shard, node, replaces);
    Some(())
}

fn remove_replica(draft: &mut Draft, replica: ReplicaId, view: ViewNumber) -> Option<()> {
    let shard = draft.tree.shard(draft.tree.replica(replica)?.shard)?;
    require(shard.view.number == view && !shard.view.members.contains(&replica))?;
    draft.tree.remove_replica(replica).map(drop)
}

fn set_min_view(draft: &mut Draft, shard: ShardId, min_view: u32, view: ViewNumber) -> Option<()> {
    let record = draft.tree.shard(shard)?;
    require(record.view.number == view && record.min_view != min_view)?;
    require((1..=record.view.members.len()).contains(&(min_view as usize)))?;
    update_shard(draft, shard, |record| ShardRecord { min_view, ..record });
    Some(())
}

fn set_voters(draft: &mut Draft, from: &[String], to: &[String]) -> Option<()> {
    require(draft.cluster.voters().iter().map(|voter| &voter.name).eq(from))?;
    require_staying(&draft.tree, to, from)?;
    let voters: Vec<Voter> = to.iter().map(|name| Voter { name: name.clone(), address: String::new() }).collect();
    draft.cluster.set_voters(&voters);
    Some(())
}

fn set_hosts(draft: &mut Draft, position: Position, from: &[String], to: &[String]) -> Option<()> {
    require(draft.tree.position(position)?.hosts() == from)?;
    require_staying(&draft.tree, to, from)?;
    draft.update_position(position, |record| record.with_hosts(to.to_vec()));
    Some(())
}

/// Whether a node has a replica, may hold a position, or is a configured voter.
pub(super) fn has_duties(tree: &Tree, cluster: &ClusterRecord, name: &String) -> bool {
    tree.replicas.iter().any(|record| record.node().as_ref() == Some(name))
        || tree.positions.iter().any(|record| record.hosts().contains(name))
        || cluster.voters().iter().any(|voter| voter.name == *name)
}

fn forget_node(draft: &mut Draft, name: &String) -> Option<()> {
    let mut all = nodes(&draft.tree);
    let index = all.iter().position(|node| node.name == *name && node.is_leaving)?;
    require(!has_duties(&draft.tree, &draft.cluster, name))?;
    all.remove(index);
    draft.set_nodes(all);
    Some(())
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Drain { replica, is_drained: true, .. } => write!(f, "take replica {replica} out of its view"),
            Self::Drain { replica, .. } => write!(f, "let replica {replica} join its view"),
            Self::MoveLeader { position, to } => write!(f, "hand position {position} over to {to}"),
            Self::AddZone { zone, .. } => write!(f, "add a sequencer for zone {zone}"),
            Self::AddShard { nodes, .. } => write!(f, "add a shard on {}", nodes.join(", ")),
            Self::ActivateShard(shard) => write!(f, "activate shard {shard}"),
            Self::ActivatePosition(position) => write!(f, "activate position {position}"),
            Self::DiscardShard(shard) => write!(f, "discard shard {shard}, which lost its replicas before it was used"),
            Self::DiscardZone(position) => write!(f, "discard position {position}, whose zone got no shard"),
            Self::AddReplica { shard, node, replaces: Some(old), .. } => {
                write!(f, "move replica {old} of shard {shard} to {node}")
            }
            Self::AddReplica { shard, node, .. } => write!(f, "add a replica of shard {shard} on {node}"),
            Self::RemoveReplica { replica, .. } => write!(f, "remove replica {replica}"),
            Self::SetMinView { shard, min_view, .. } => write!(f, "set min_view of shard {shard} to {min_view}"),
            Self::SetVoters { to, .. } => write!(f, "make {} the metadata voters", to.join(", ")),
            Self::SetHosts { position, to, .. } => write!(f, "run position {position} on {}", to.join(", ")),
            Self::ForgetNode(name) => write!(f, "remove node {name} from the cluster"),
        }
    }
}
