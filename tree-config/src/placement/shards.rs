//! Adds shards and the positions of zones, and activates them in the order that keeps their parents serving:
//!
//! ```text
//! add shard and leaf, both joining ─▶ replicas run ─▶ activate the shard ─▶ the leaf serves ─▶ activate the leaf
//! ```

use std::collections::BTreeSet;

use flexlog_protocol::zone;

use super::Action;
use super::action::{is_ready_to_activate, is_unused_zone};
use super::load::{Load, marginal_cost};
use super::survey::{NodeIndex, ReplicaInfo, ShardInfo, Survey};
use super::voters::hosts_for_zone;
use crate::fields::Stage;
use crate::nodes::{MAX_SHARDS, ROOT};

/// Adds the positions and shards that are missing. Returns whether there were any.
pub(super) fn grow(survey: &Survey, load: &mut Load, actions: &mut Vec<Action>) -> bool {
    let usable = survey.nodes_where(|node| node.is_usable());
    if !survey.is_calm() || usable.len() < survey.wanted_replicas {
        return false;
    }
    let new_leaders = choose_leaders(survey, &usable);
    let position_of = |zone: &str| survey.tree.position_of_zone(zone).map(|record| record.position);

    // A zone gets a position together with its first shard. One zone alone needs none.
    let zones_of = |nodes: &[NodeIndex]| -> BTreeSet<&str> {
        nodes.iter().filter_map(|it| survey.nodes[*it].record.zone.as_deref()).flat_map(zone::prefixes).collect()
    };
    // The set is sorted, so a parent comes before its children.
    let mut missing = zones_of(&new_leaders);
    missing.retain(|zone| position_of(zone).is_none());
    if zones_of(&usable).len() > 1 && !missing.is_empty() {
        for zone in missing.into_iter().map(str::to_owned) {
            let hosts = survey.names(&hosts_for_zone(survey, Some(&zone), &[], None));
            actions.push(Action::AddZone { zone, hosts });
        }
        return true;
    }

    let mut new_shards = Vec::new();
    for leader in new_leaders {
        load.add(leader);
        let home = survey.nodes[leader].record.zone.as_ref().filter(|zone| position_of(zone).is_some());
        new_shards.push(NewShard { home, nodes: vec![leader] });
    }
    let fast = survey.nodes_where(|node| node.is_usable() && !node.is_slow);
    let hosts = if fast.len() >= survey.wanted_replicas { &fast } else { &usable };
    for shard in &mut new_shards {
        fill(survey, hosts, load, shard);
    }
    // Moving a replica is free before it exists. The first replica is to lead, so it moves last.
    loop {
        let mut improve_any = |index| new_shards.iter_mut().any(|shard| improve(survey, hosts, load, shard, index));
        if !(0..survey.wanted_replicas).rev().any(&mut improve_any) {
            break;
        }
    }
    for (shards, shard) in (survey.tree.shards.len()..).zip(&new_shards) {
        let parent = shard.home.and_then(|zone| position_of(zone)).unwrap_or(ROOT);
        actions.push(Action::AddShard { shards, parent, nodes: survey.names(&shard.nodes) });
    }
    !new_shards.is_empty()
}

/// The leaders of the missing shards. All are chosen first, so that the other replicas fill the space that they leave.
fn choose_leaders(survey: &Survey, usable: &[NodeIndex]) -> Vec<NodeIndex> {
    let by_cores = || usable.iter().map(|node| survey.nodes[*node].record.shards()).sum();
    let wanted = survey.settings.shards.unwrap_or_else(by_cores).min(MAX_SHARDS) as usize;
    let limit = survey.settings.shards.unwrap_or(MAX_SHARDS).min(MAX_SHARDS) as usize;
    let mut leaders = vec![0; survey.nodes.len()];
    for shard in &survey.shards {
        if let Some(leader) = shard.leader().or(shard.replicas.first()) {
            leaders[leader.node] += 1;
        }
    }
    let mut unserved = nodes_of_zones_without_shards(survey, usable);
    let mut chosen = Vec::new();
    for count in survey.tree.shards.len()..limit {
        if unserved.is_empty() && count >= wanted {
            break;
        }
        let candidates = if unserved.is_empty() { usable } else { &unserved };
        let rank = |node: &&NodeIndex| {
            let cost = marginal_cost(&survey.nodes[**node], leaders[**node] + 1);
            (survey.nodes[**node].is_slow, cost, survey.crowding(**node, &chosen))
        };
        let Some(&leader) = candidates.iter().min_by_key(rank) else { break };
        leaders[leader] += 1;
        chosen.push(leader);
        unserved.retain(|node| !survey.nodes[leader].is_in(survey.nodes[*node].record.zone.as_ref()));
    }
    chosen
}

/// Where zones nest, each is to have a position, and a position serves only with a shard below it.
fn nodes_of_zones_without_shards(survey: &Survey, usable: &[NodeIndex]) -> Vec<NodeIndex> {
    let knows_all_homes = survey.shards.len() == survey.tree.shards.len();
    if !knows_all_homes || !usable.iter().any(|node| survey.nodes[*node].record.has_nested_zone()) {
        return Vec::new();
    }
    let served: BTreeSet<&str> =
        survey.shards.iter().filter_map(|shard| shard.home.as_deref()).flat_map(zone::prefixes).collect();
    let is_unserved =
        |node: &NodeIndex| survey.nodes[*node].record.zone.as_deref().is_some_and(|it| !served.contains(it));
    usable.iter().copied().filter(is_unserved).collect()
}

/// Discards the zone positions that no new shard needs: the choice of its leader can change after its zone was added.
pub(super) fn discard_unused_zones(survey: &Survey, actions: &mut Vec<Action>) {
    // Otherwise the shard may only be postponed.
    if survey.is_calm() {
        let unused = survey.tree.positions.iter().filter(|record| is_unused_zone(survey.tree, record));
        actions.extend(unused.map(|record| Action::DiscardZone(record.position)));
    }
}

/// A shard that is being planned.
struct NewShard<'a> {
    home: Option<&'a String>,
    /// The nodes of its replicas, starting with its leader's.
    nodes: Vec<NodeIndex>,
}

/// Chooses the nodes of a shard's other replicas.
fn fill(survey: &Survey, usable: &[NodeIndex], load: &mut Load, shard: &mut NewShard) {
    let leader = shard.nodes[0];
    // Ties go to the nodes that follow the leader, so that no node is left over for the last shards.
    let distance = |node: NodeIndex| (node + survey.nodes.len() - leader) % survey.nodes.len();
    while shard.nodes.len() < survey.wanted_replicas {
        let free = usable.iter().copied().filter(|node| !shard.nodes.contains(node));
        let rank = |node: &NodeIndex| (load.of_new(survey, *node, &shard.nodes, shard.home), distance(*node));
        let Some(node) = free.min_by_key(rank) else { return };
        load.add(node);
        shard.nodes.push(node);
    }
}

/// Moves one replica of a shard to a cheaper node. Returns whether there is one.
fn improve(survey: &Survey, usable: &[NodeIndex], load: &mut Load, shard: &mut NewShard, index: usize) -> bool {
    let mut others = shard.nodes.clone();
    let from = others.remove(index);
    let free = usable.iter().copied().filter(|node| !shard.nodes.contains(node));
    let best = free.map(|node| (load.of_new(survey, node, &others, shard.home), node)).min();
    let current = load.of_kept(survey, from, &others, shard.home);
    let Some((_, to)) = best.filter(|(cost, _)| *cost < current) else { return false };
    load.remove(from);
    load.add(to);
    shard.nodes[index] = to;
    true
}

/// Takes the next step for each shard and position that is joining.
pub(super) fn activate(survey: &Survey, actions: &mut Vec<Action>) {
    for shard in survey.shards.iter().filter(|shard| shard.leaf.stage() == Stage::Joining) {
        let members = || shard.replicas.iter().filter(|replica| replica.is_member);
        let will_not_run = |replica: &ReplicaInfo| !replica.is_running && !replica.is_kept;
        if !shard.replicas.is_empty() && members().all(will_not_run) {
            actions.push(Action::DiscardShard(shard.id()));
        } else if shard.record.stage() != Stage::Active {
            // Only an active shard can replace a member.
            if members().any(ReplicaInfo::is_good) && members().all(|it| it.is_running || !it.is_kept) {
                actions.push(Action::ActivateShard(shard.id()));
            }
        } else if is_ready_to_activate(survey.tree, shard.leaf) && is_serving(shard) {
            actions.push(Action::ActivatePosition(shard.record.leaf));
        }
    }
    for record in survey.inner_positions() {
        if is_ready_to_activate(survey.tree, record) && survey.holder_of(record).is_some() {
            actions.push(Action::ActivatePosition(record.position));
        }
    }
}

fn is_serving(shard: &ShardInfo) -> bool {
    let good = shard.replicas.iter().filter(|replica| replica.is_good()).count();
    shard.leader().is_some() && good >= shard.record.min_view as usize
}
