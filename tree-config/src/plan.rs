//! Plans the steps from a cluster's current shape to the one that a topology describes. Pure.
//!
//! Plans are not stored. Each step changes the metadata, so planning again after an interruption yields the remaining
//! steps. All additions come before all removals.

use std::collections::BTreeMap;
use std::fmt;

use flexlog_protocol::{Position, ReplicaId, ShardId};

use crate::fields::Stage;
use crate::operations::{Placement, Tree};
use crate::record::{ClusterRecord, ColorRecord, MAX_VIEW_MEMBERS, StoreState, Voter};
use crate::topology::{MetadataPlace, Shard, Topology};

/// One step of a plan.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    /// A shard that is new, or was leaving, becomes active once its replicas run.
    AddShard(ShardId),
    /// A new sequencer becomes active once it serves.
    AddSequencer(String),
    /// A new replica copies its shard and joins the view.
    AddReplica(ReplicaId, ShardId),
    /// Sets a sequencer's standbys.
    Standbys(String, Vec<String>),
    /// Changes the address of a sequencer's primary process.
    MoveSequencer(String, String),
    /// Changes a replica's address.
    MoveReplica(ReplicaId, String),
    /// Sets a shard's `min_view`.
    MinView(ShardId, u32),
    /// Sets the voters of the metadata.
    Voters(Vec<Voter>),
    /// A replica leaves the view, and the cluster.
    RemoveReplica(ReplicaId, ShardId),
    /// Moves a shard's colors to other shards, and removes it.
    RemoveShard(ShardId),
    /// Removes a sequencer.
    RemoveSequencer(String),
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AddShard(shard) => write!(f, "+ shard {shard}"),
            Self::AddSequencer(name) => write!(f, "+ sequencer {name}"),
            Self::AddReplica(replica, shard) => write!(f, "+ replica {replica} of shard {shard}"),
            Self::Standbys(name, all) if all.is_empty() => write!(f, "~ sequencer {name}: no standbys"),
            Self::Standbys(name, all) => write!(f, "~ sequencer {name}: standbys at {}", all.join(", ")),
            Self::MoveSequencer(name, address) => write!(f, "~ sequencer {name}: address {address}"),
            Self::MoveReplica(replica, address) => write!(f, "~ replica {replica}: address {address}"),
            Self::MinView(shard, min_view) => write!(f, "~ shard {shard}: min_view {min_view}"),
            Self::Voters(voters) => {
                write!(f, "~ voters: {}", voters.iter().map(|voter| &*voter.name).collect::<Vec<_>>().join(", "))
            }
            Self::RemoveReplica(replica, shard) => write!(f, "- replica {replica} of shard {shard}"),
            Self::RemoveShard(shard) => write!(f, "- shard {shard}, whose colors move to other shards"),
            Self::RemoveSequencer(name) => write!(f, "- sequencer {name}"),
        }
    }
}

/// The current state of a cluster.
#[derive(Clone, Debug)]
pub struct Present {
    /// Its record.
    pub cluster: ClusterRecord,
    /// Its tree.
    pub tree: Tree,
    /// The standbys of each sequencer, as a running process knows them.
    pub standbys: BTreeMap<String, Vec<String>>,
    /// The shards that were removed.
    pub removed_shards: Vec<ShardId>,
    /// The colors on shards that the topology lacks.
    pub displaced: Vec<ColorRecord>,
}

/// The steps in execution order; none if the cluster matches the topology.
///
/// # Errors
/// A message for each impossible change, with an alternative.
pub fn plan(present: &Present, topology: &Topology) -> Result<Vec<Step>, Vec<String>> {
    let refusals = refusals(present, topology);
    if !refusals.is_empty() {
        return Err(refusals);
    }
    let Present { cluster, tree, standbys, .. } = present;
    let mut steps = Vec::new();
    let is_active = |shard: &&Shard| tree.shard(shard.id).is_some_and(|record| record.stage() == Stage::Active);
    let (kept, added): (Vec<_>, Vec<_>) = topology.shards().iter().partition(is_active);
    steps.extend(added.iter().map(|shard| Step::AddShard(shard.id)));

    let mut sequencers: Vec<_> = topology.sequencers().iter().collect();
    sequencers.sort_by_key(|sequencer| std::cmp::Reverse(topology.depth(&sequencer.name)));
    let mut moves = Vec::new();
    for sequencer in sequencers {
        let (name, record) = (sequencer.name.clone(), tree.position_named(&sequencer.name));
        if record.is_none_or(|record| record.stage() != Stage::Active) {
            steps.push(Step::AddSequencer(name.clone()));
        }
        let known = record.and_then(|record| record.standbys().or_else(|| standbys.get(&name).cloned()));
        if known.unwrap_or_default() != sequencer.standbys {
            moves.push(Step::Standbys(name.clone(), sequencer.standbys.clone()));
        }
        if record.is_some_and(|record| record.address != sequencer.address) {
            moves.push(Step::MoveSequencer(name, sequencer.address.clone()));
        }
    }
    for shard in topology.shards() {
        for replica in &shard.replicas {
            let record = tree.replica(replica.id);
            if kept.contains(&shard) && record.is_none_or(|record| record.store == StoreState::Fresh) {
                steps.push(Step::AddReplica(replica.id, shard.id));
            } else if record.is_some_and(|record| record.addresses != [replica.address.as_str()]) {
                moves.push(Step::MoveReplica(replica.id, replica.address.clone()));
            }
        }
    }
    let names = |voters: &[Voter]| voters.iter().map(|voter| voter.name.clone()).collect::<Vec<_>>();
    let voters = (names(topology.voters()) != names(&cluster.voters()) && !topology.voters().is_empty())
        .then(|| Step::Voters(topology.voters().to_vec()));
    let (standbys, moves): (Vec<_>, Vec<_>) = moves.into_iter().partition(|step| matches!(step, Step::Standbys(..)));
    steps.extend(standbys.into_iter().chain(moves).chain(voters));

    let is_other = |shard: &&Shard| tree.shard(shard.id).is_some_and(|record| record.min_view != shard.min_view);
    steps.extend(topology.shards().iter().filter(is_other).map(|shard| Step::MinView(shard.id, shard.min_view)));
    let has_shard = |id: ShardId| topology.shards().iter().any(|shard| shard.id == id);
    let gone =
        tree.replicas.iter().filter(|record| has_shard(record.shard) && topology.replica(record.replica).is_none());
    steps.extend(gone.map(|record| Step::RemoveReplica(record.replica, record.shard)));
    steps.extend(tree.shards.iter().filter(|record| !has_shard(record.shard)).map(|it| Step::RemoveShard(it.shard)));
    let mut gone: Vec<_> = tree.positions.iter().filter(|record| topology.sequencer(&record.name).is_none()).collect();
    gone.sort_by_key(|record| std::cmp::Reverse(tree.path(record.position).count()));
    steps.extend(gone.into_iter().map(|record| Step::RemoveSequencer(record.name.clone())));
    Ok(steps)
}

/// Describes the effects of `steps` that deserve a warning, such as "removes shard 2": every removal of a process or
/// shard, and every standby that gets another name. `standbys` has the current addresses by sequencer.
///
/// Replacing replicas gets none: a stale file cannot add a replica, because ids are never reused.
#[must_use]
pub fn removals(steps: &[Step], standbys: &BTreeMap<String, Vec<String>>) -> Vec<String> {
    let shrinks = |shard: &ShardId| {
        let added = steps.iter().filter(|step| matches!(step, Step::AddReplica(_, of) if of == shard));
        let removed = steps.iter().filter(|step| matches!(step, Step::RemoveReplica(_, of) if of == shard));
        removed.count() > added.count()
    };
    let describe = |step: &Step| match step {
        Step::RemoveReplica(replica, shard) if shrinks(shard) => vec![format!("removes replica {replica}")],
        Step::RemoveShard(shard) => vec![format!("removes shard {shard}")],
        Step::RemoveSequencer(name) => vec![format!("removes sequencer '{name}'")],
        Step::Standbys(name, wanted) => standby_removals(name, standbys.get(name).map_or(&[], Vec::as_slice), wanted),
        _ => Vec::new(),
    };
    steps.iter().flat_map(describe).collect()
}

/// Like [`removals`], for the voters of the metadata. Replacing voters needs no confirmation, and an empty `wanted`
/// changes nothing.
#[must_use]
pub fn voter_removals(current: &[Voter], wanted: &[Voter]) -> Vec<String> {
    if wanted.is_empty() || wanted.len() >= current.len() {
        return Vec::new();
    }
    let removed = current.iter().filter(|voter| wanted.iter().all(|kept| kept.name != voter.name));
    removed.map(|voter| format!("removes {} from the voters", voter.name)).collect()
}

/// Whether the steps towards `topology` remove a copy of records, or a vote of one of the current `voters`.
#[must_use]
pub fn removes_data_or_vote(steps: &[Step], voters: &[Voter], topology: &Topology) -> bool {
    let mut of_shards = steps.to_vec();
    of_shards.retain(|step| !matches!(step, Step::RemoveSequencer(_) | Step::Standbys(..)));
    let keeps_vote = |voter: &Voter| match topology.voters() {
        [] => topology.addresses().any(|address| address == voter.address),
        wanted => wanted.contains(voter),
    };
    !removals(&of_shards, &BTreeMap::new()).is_empty() || !voters.iter().all(keeps_vote)
}

/// A standby is named after its place in the list, so leaving one out renames those after it.
fn standby_removals(sequencer: &str, current: &[String], wanted: &[String]) -> Vec<String> {
    let name = |index: usize| Topology::standby_name(sequencer, index + 1);
    let describe = |(index, address): (usize, &String)| match wanted.iter().position(|kept| kept == address) {
        Some(new) if new == index => None,
        Some(new) => Some(format!(
            "renames {} at {address} to {} (standbys are numbered by their place in the list, so it must restart with \
             that name, folder and certificate)",
            name(index),
            name(new)
        )),
        // It only moves to a new address.
        None if wanted.get(index).is_some_and(|new| !current.contains(new)) => None,
        None => Some(format!("removes {} at {address}", name(index))),
    };
    current.iter().enumerate().filter_map(describe).collect()
}

fn refusals(present: &Present, topology: &Topology) -> Vec<String> {
    let Present { cluster, tree, removed_shards, displaced, .. } = present;
    let mut found = Vec::new();
    let mut refuse = |line: usize, why: String| found.push(format!("{}:{line}: {why}", topology.file.display()));
    let name_of = |position: Position| tree.position(position).map_or("?", |record| record.name.as_str());

    let root = topology.root();
    if root.name != name_of(Position(0)) {
        refuse(root.line, format!("the root is '{}' permanently: keep that name", name_of(Position(0))));
    }
    let is_alone = topology.metadata == MetadataPlace::Embedded && cluster.voters().is_empty();
    if is_alone && tree.position(Position(0)).is_some_and(|record| record.address != root.address) {
        refuse(root.line, "only the root has the metadata: add voters first, then change its address".into());
    }
    for sequencer in topology.sequencers() {
        let parent = tree.position_named(&sequencer.name).and_then(|record| record.parent).map(name_of);
        if let Some(parent) = parent.filter(|parent| sequencer.parent.as_deref() != Some(parent)) {
            let why = format!(
                "'{}' is below '{parent}' permanently: add a new sequencer with new shards instead",
                sequencer.name
            );
            refuse(sequencer.line, why);
        }
    }
    for shard in topology.shards() {
        let id = shard.id;
        if removed_shards.contains(&id) {
            refuse(shard.line, format!("shard {id} was removed, and ids are never reused: choose another one"));
        }
        if let Some(leaf) = tree.shard(id).map(|record| name_of(record.leaf)).filter(|leaf| *leaf != shard.leaf) {
            let why =
                format!("shard {id} is led by '{leaf}' permanently: add a new shard in its place, and its colors move");
            refuse(shard.line, why);
        }
        let is_joining = tree.shard(id).is_some_and(|record| record.stage() == Stage::Joining);
        if is_joining && tree.replicas_of(id).any(|record| topology.replica(record.replica).is_none()) {
            let why = format!("shard {id} is being added with other replicas: give it and its replicas new ids");
            refuse(shard.line, why);
        }
        let new = shard.replicas.iter().filter(|replica| tree.replica(replica.id).is_none());
        if tree.replicas_of(id).count() + new.count() > MAX_VIEW_MEMBERS {
            refuse(
                shard.line,
                format!("shard {id} would have over {MAX_VIEW_MEMBERS} replicas meanwhile: remove some first"),
            );
        }
        for replica in &shard.replicas {
            let (number, free) = (replica.id, cluster.next_replica);
            if tree.replica(number).map_or(number < free, |record| record.shard != id) {
                refuse(replica.line, format!("the id {number} is or was another replica's: choose one from {free} on"));
            }
        }
    }

    let is_kept = |name: &str| {
        topology.sequencer(name).is_some()
            || topology.standbys().any(|(standby, _)| standby == name)
            || topology.shards().iter().flat_map(|it| &it.replicas).any(|it| Topology::replica_name(it.id) == name)
    };
    for voter in cluster.voters().iter().filter(|voter| topology.voters().is_empty() && !is_kept(&voter.name)) {
        refuse(1, format!("'{}' has a copy of the metadata: name the voters that stay, in [metadata]", voter.name));
    }
    let shards = topology.shards().len();
    if let Some(color) = displaced.iter().filter(|color| color.shards.len() > shards).max_by_key(|color| color.width) {
        let (name, width) = (&color.name, color.width);
        let why = format!(
            "'{name}' is on {width} shards, and {shards} would be left: `flexlog color move {name} \
             --width {shards}` first"
        );
        refuse(1, why);
    }
    found
}

/// The new placement of a color that has inactive shards. It keeps its active shards, and keeps its owner if that has
/// enough shards below it.
///
/// `None`: the cluster has too few shards.
#[must_use]
pub fn relocate(tree: &Tree, color: &ColorRecord) -> Option<Placement> {
    let is_default =
        color.width == 1 && color.shards.iter().all(|it| tree.shard(*it).is_some_and(|it| it.leaf == color.owner));
    tree.path(color.owner).find_map(|owner| {
        let ranked = tree.ranked_shards(owner.position, color.color);
        let (kept, others): (Vec<_>, Vec<_>) = ranked.into_iter().partition(|shard| color.shards.contains(shard));
        let mut shards: Vec<ShardId> = kept.into_iter().chain(others).take(color.shards.len()).collect();
        shards.sort_unstable();
        let leaf = tree.shard(*shards.first()?)?.leaf;
        (shards.len() == color.shards.len())
            .then_some(Placement { owner: if is_default { leaf } else { owner.position }, shards })
    })
}

#[cfg(test)]
mod tests;
