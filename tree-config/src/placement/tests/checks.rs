//! The properties of placement. They are judged by the model's true state, not by what the planner has observed.

use std::collections::BTreeSet;

use flexlog_protocol::ReplicaId;
use flexlog_protocol::zone::{self, MAX_DEPTH};

use super::model::{Outcome, World};
use crate::fields::Stage;
use crate::nodes;
use crate::placement::Action;
use crate::record::ShardRecord;

macro_rules! ensure {
    ($condition:expr, $($why:tt)+) => {
        let holds: bool = $condition;
        if !holds {
            return Err(format!($($why)+));
        }
    };
}

fn wanted_replicas(world: &World) -> usize {
    nodes::nodes(world.tree()).len().min(nodes::settings(world.tree()).replicas as usize)
}

fn hosts(world: &World, replicas: &[ReplicaId]) -> BTreeSet<usize> {
    replicas.iter().filter_map(|replica| world.host(*replica)).collect()
}

/// A machine's zone down to a level, or its name if it has none.
fn domain(world: &World, machine: usize, level: usize) -> &str {
    let node = &world.machines[machine].node;
    zone::prefixes(node.zone.as_ref().unwrap_or(&node.name)).take(level + 1).last().unwrap()
}

fn count_domains<'a>(world: &World, machines: impl IntoIterator<Item = &'a usize>, level: usize) -> usize {
    machines.into_iter().map(|machine| domain(world, *machine, level)).collect::<BTreeSet<_>>().len()
}

/// The widest level at which these machines differ.
fn first_level(world: &World, machines: &[usize]) -> usize {
    (0..MAX_DEPTH).find(|level| count_domains(world, machines, *level) > 1).unwrap_or(0)
}

/// The number of top-level zones in which a shard has running members.
pub(super) fn zones_of(world: &World, shard: &ShardRecord) -> usize {
    count_domains(world, &hosts(world, &shard.view.members), 0)
}

/// Holds after every step.
pub(super) fn is_safe(world: &World) -> Outcome {
    for shard in &world.tree().shards {
        for member in &shard.view.members {
            ensure!(world.tree().replica(*member).is_some(), "member {member} of shard {} was removed", shard.shard);
        }
        ensure!(shard.check().is_ok(), "invalid record: {shard:?}");
    }
    for record in &world.tree().positions {
        let is_active = record.stage() == Stage::Active;
        ensure!(!is_active || world.served.contains(&record.position), "{} is active and never served", record.name);
        if let Some(zone) = record.zone() {
            let parent = world.tree().position(record.parent.unwrap()).unwrap().zone();
            ensure!(parent.as_deref() == zone::parent(&zone), "zone {zone} is below {parent:?}");
        }
        ensure!(!nodes::candidates(world.tree(), record.position).is_empty(), "{} has no candidate", record.name);
    }
    ensure!([1, 3, 5].contains(&world.voters().len()), "the voters are {:?}", world.voters());
    Ok(())
}

/// Holds for an action at the time that it is planned.
pub(super) fn keeps_fault_tolerance(world: &World, action: &Action) -> Outcome {
    let wanted = wanted_replicas(world);
    let other_copies = |replica: &ReplicaId| {
        let shard = world.tree().shard(world.tree().replica(*replica)?.shard)?;
        let mut others = world.running_members(shard);
        others.retain(|member| member != replica);
        Some(hosts(world, &others).len())
    };
    match action {
        Action::Drain { replica, is_drained: true, .. } | Action::RemoveReplica { replica, .. } => {
            let has_store = world.machines.iter().any(|machine| machine.volume.contains(replica));
            let needed = if has_store { wanted } else { 1 };
            ensure!(other_copies(replica).is_none_or(|copies| copies >= needed), "fewer than {needed} copies stay");
        }
        Action::SetMinView { shard, min_view, .. } => {
            let record = world.tree().shard(*shard).unwrap();
            ensure!(*min_view as usize > wanted / 2, "min_view is no majority of {wanted}");
            let is_lower = *min_view < record.min_view;
            ensure!(is_lower || world.running_members(record).len() >= wanted, "not all replicas have joined");
        }
        Action::SetVoters { to, .. } => {
            let is_up = |name: &String| world.machines.iter().any(|it| it.is_up && it.node.name == *name);
            ensure!(to.iter().all(is_up), "a new voter is down");
        }
        Action::AddReplica { node, replaces: Some(_), .. } if world.bug.is_none() => {
            let is_slow = world.machines.iter().any(|it| it.is_slow && it.node.name == *node);
            ensure!(!is_slow, "a replica moves to a slow node");
        }
        Action::DiscardShard(shard) => {
            let leaf = world.tree().position(world.tree().shard(*shard).unwrap().leaf).unwrap();
            ensure!(leaf.stage() == Stage::Joining, "the shard may have records");
        }
        _ => {}
    }
    Ok(())
}

/// Holds in the end even while a node is slow, provided that enough others run.
pub(super) fn has_no_departing_node(world: &World) -> Outcome {
    ensure!(nodes::nodes(world.tree()).iter().all(|node| !node.is_leaving), "a node is still leaving");
    for record in &world.tree().replicas {
        ensure!(world.host(record.replica).is_some(), "replica {} is still not replaced", record.replica);
    }
    Ok(())
}

/// Holds once the planner is silent, provided that enough nodes run.
pub(super) fn is_healed(world: &World) -> Outcome {
    let tree = world.tree();
    ensure!(nodes::nodes(tree).iter().all(|node| !node.is_leaving), "a node is still leaving");
    let live: Vec<usize> =
        (0..world.machines.len()).filter(|it| world.machines[*it].is_up && world.is_registered(*it)).collect();
    let by_cores = live.iter().map(|machine| world.machines[*machine].node.shards()).sum();
    let wanted_shards = nodes::settings(tree).shards.unwrap_or(by_cores);
    ensure!(tree.shards.len() >= wanted_shards as usize, "{} shards instead of {wanted_shards}", tree.shards.len());
    for record in &tree.positions {
        ensure!(record.stage() == Stage::Active, "{} is not active", record.name);
        ensure!(world.holder(record.position).is_some(), "{} has no holder", record.name);
    }
    has_zone_positions(world, &live)?;
    has_all_replicas(world, &live)?;
    is_balanced(world, &live)?;
    has_good_voters(world, &live)
}

fn has_zone_positions(world: &World, live: &[usize]) -> Outcome {
    let tree = world.tree();
    let live_nodes = || live.iter().map(|machine| &world.machines[*machine].node);
    if nodes::settings(tree).shards.is_none() && live_nodes().any(|node| node.has_nested_zone()) {
        for zone in live_nodes().filter_map(|node| node.zone.as_deref()).flat_map(zone::prefixes) {
            ensure!(tree.position_of_zone(zone).is_some(), "zone {zone} has no position");
        }
    }
    for (record, zone) in tree.positions.iter().filter_map(|record| Some((record, record.zone()?))) {
        let (inside, outside): (Vec<_>, Vec<_>) = live_nodes().partition(|node| node.is_in(&zone));
        let holder = &world.machines[world.holder(record.position).unwrap()].node;
        ensure!(inside.is_empty() || holder.is_in(&zone), "{} is held outside its zone", record.name);
        let hosts = record.hosts();
        let local = inside.iter().filter(|node| hosts.contains(&node.name)).count();
        ensure!(local >= inside.len().min(2), "zone {zone} cannot fail over within itself: {hosts:?}");
        ensure!(outside.is_empty() || local < hosts.len(), "zone {zone} has all of its candidates: {hosts:?}");
    }
    Ok(())
}

fn has_all_replicas(world: &World, live: &[usize]) -> Outcome {
    let wanted = wanted_replicas(world);
    for shard in &world.tree().shards {
        let id = shard.shard;
        let replicas: Vec<ReplicaId> = world.tree().replicas_of(id).map(|record| record.replica).collect();
        ensure!(shard.stage() == Stage::Active, "shard {id} is not active");
        ensure!(replicas == shard.view.members, "shard {id} has {replicas:?} and the view {:?}", shard.view);
        ensure!(replicas.len() == wanted, "shard {id} has {} replicas instead of {wanted}", replicas.len());
        ensure!(hosts(world, &replicas).len() == wanted, "shard {id} runs on fewer than {wanted} nodes");
        ensure!(shard.min_view as usize == wanted / 2 + 1, "shard {id} has min_view {}", shard.min_view);
        let zones = zones_of(world, shard);
        ensure!(zones == wanted.min(count_domains(world, live, 0)), "shard {id} is in only {zones} zones");
        // Inside each zone, its replicas take as many of the zones below as they can.
        let hosts = hosts(world, &replicas);
        for (host, level) in hosts.iter().flat_map(|host| (1..MAX_DEPTH).map(move |level| (*host, level))) {
            let outer = domain(world, host, level - 1);
            let is_inside = |machine: &&usize| domain(world, **machine, level - 1) == outer;
            let available = count_domains(world, live.iter().filter(is_inside), level);
            let zones = count_domains(world, hosts.iter().filter(is_inside), level);
            let copies = hosts.iter().filter(is_inside).count();
            ensure!(zones == copies.min(available), "shard {id} is in only {zones} zones of {outer}");
        }
    }
    Ok(())
}

fn is_balanced(world: &World, live: &[usize]) -> Outcome {
    let tree = world.tree();
    let replicas = |machine: usize| tree.replicas.iter().filter(|it| world.host(it.replica) == Some(machine)).count();
    let leaders = |machine: usize| tree.shards.iter().filter(|it| world.holder(it.leaf) == Some(machine)).count();
    // Zones and unequal nodes limit which leaders a node can have, so leaders are compared only without them.
    let is_uniform = count_domains(world, live, 0) == live.len() || count_domains(world, live, MAX_DEPTH) == 1;
    let is_uniform = is_uniform && live.iter().all(|it| world.machines[*it].node.cores == world.machines[0].node.cores);
    for &a in live {
        for &b in live {
            let (first, second) = (&world.machines[a].node, &world.machines[b].node);
            if is_uniform || (first.zone == second.zone && first.cores == second.cores) {
                ensure!(replicas(a) <= replicas(b) + 1, "n{a} has {} replicas and n{b} {}", replicas(a), replicas(b));
            }
            if is_uniform {
                ensure!(leaders(a) <= leaders(b) + 1, "n{a} has {} leaders and n{b} {}", leaders(a), leaders(b));
            }
        }
    }
    Ok(())
}

fn has_good_voters(world: &World, live: &[usize]) -> Outcome {
    let names = world.voters();
    let voters: Vec<usize> = live.iter().copied().filter(|it| names.contains(&world.machines[*it].node.name)).collect();
    ensure!(voters.len() == names.len(), "a voter of {names:?} does not run");
    ensure!(live.len() < 3 || voters.len() >= 3, "the voters are only {names:?}");
    let level = first_level(world, live);
    let zones = count_domains(world, live, level);
    ensure!(zones < 5 || voters.len() == 5, "the voters are only {names:?}");
    for voter in &voters {
        let in_zone =
            voters.iter().filter(|other| domain(world, **other, level) == domain(world, *voter, level)).count();
        ensure!(zones < 3 || in_zone <= voters.len() / 2, "one zone has a majority of the voters {names:?}");
    }
    let root = world.tree().position(nodes::ROOT).unwrap().hosts();
    ensure!(BTreeSet::from_iter(&root) == BTreeSet::from_iter(&names), "the root runs on {root:?}, not {names:?}");
    Ok(())
}
