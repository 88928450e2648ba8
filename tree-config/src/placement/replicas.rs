//! Adds, retires and moves replicas.
//!
//! Every change takes the same steps, whether the old replica is healthy, lost or unreachable:
//!
//! ```text
//! add the new one ─▶ it joins the view ─▶ move the leader away ─▶ drain the old one ─▶ it leaves the view ─▶ remove it
//! ```

use flexlog_protocol::ReplicaId;

use super::Action;
use super::action::majority;
use super::load::Load;
use super::pacing::Pacing;
use super::survey::{NodeIndex, ReplicaInfo, ShardInfo, Survey, count_copies};

/// The most replicas that a node copies at a time, except to replace lost ones.
const MAX_COPIES_PER_NODE: usize = 2;
/// No move for the sake of balance starts while the cluster has this many copies in progress.
const MAX_COPIES: usize = 4;

/// The nodes that could take a new replica of a shard.
pub(super) fn free_nodes(survey: &Survey, shard: &ShardInfo) -> Vec<NodeIndex> {
    let mut nodes = survey.nodes_where(|node| node.is_usable());
    if !survey.is_single_node() {
        nodes.retain(|node| shard.replicas.iter().all(|replica| replica.node != *node || replica.is_lost));
    }
    nodes
}

/// Those of the [`free_nodes`] that are not slow.
pub(super) fn fast_free_nodes(survey: &Survey, shard: &ShardInfo) -> Vec<NodeIndex> {
    let mut nodes = free_nodes(survey, shard);
    nodes.retain(|node| !survey.nodes[*node].is_slow);
    nodes
}

/// The nodes on which a shard may get a replica that it needs; empty if it needs none.
///
/// A slow node gets one only if no other can. It keeps its own replicas, except one for which the departure of another
/// node would wait: that is replaced too.
fn repair_targets(survey: &Survey, shard: &ShardInfo) -> Vec<NodeIndex> {
    let has_departing = shard.replicas.iter().any(|replica| !survey.nodes[replica.node].stays());
    let waits_for_slow_node = has_departing && shard.missing_without_lagging() > 0;
    if !shard.can_copy() || !(shard.is_short() || waits_for_slow_node) {
        return Vec::new();
    }
    let fast = fast_free_nodes(survey, shard);
    if fast.is_empty() && shard.is_short() { free_nodes(survey, shard) } else { fast }
}

fn add(survey: &Survey, shard: &ShardInfo, node: NodeIndex, replaces: Option<ReplicaId>, load: &mut Load) -> Action {
    load.add(node);
    load.copies[node] += 1;
    let newest = shard.replicas.last().map(|replica| replica.id).unwrap_or_default();
    Action::AddReplica { shard: shard.id(), node: survey.nodes[node].record.name.clone(), replaces, newest }
}

/// Adds a replica to each shard that keeps too few.
pub(super) fn repair(survey: &Survey, pacing: &Pacing, load: &mut Load, actions: &mut Vec<Action>) {
    let mut shards: Vec<&ShardInfo> = survey.shards.iter().collect();
    shards.sort_by_key(|shard| shard.replicas.iter().filter(|replica| replica.is_good()).count());
    for shard in shards {
        let kept = shard.kept_nodes();
        let mut targets = repair_targets(survey, shard);
        targets.retain(|node| pacing.may_fill(shard.id(), &survey.nodes[*node]));
        let has_lost = |node: NodeIndex| shard.replicas.iter().any(|replica| replica.node == node);
        // A node that lost its replica gets the new one, which restores the layout.
        let rank = |node: &NodeIndex| {
            let cost = load.of_new(survey, *node, &kept, shard.home.as_ref());
            (cost.same_zone, !has_lost(*node), cost, load.copies[*node])
        };
        let Some(target) = targets.into_iter().min_by_key(rank) else { continue };
        let is_urgent = shard.replicas.iter().any(|replica| replica.is_lost);
        if is_urgent || load.copies[target] < MAX_COPIES_PER_NODE {
            actions.push(add(survey, shard, target, None, load));
        }
    }
}

/// Adjusts `min_view`, and takes the next step for each replica that its shard no longer needs.
pub(super) fn retire(survey: &Survey, pacing: &mut Pacing, load: &mut Load, actions: &mut Vec<Action>) {
    for shard in survey.shards.iter().filter(|shard| shard.can_copy()) {
        let view = shard.record.view.number;
        let is_complete = shard.is_complete();
        let min_view = majority(shard.wanted);
        // It rises only once all replicas have joined, or the shard could not spare one meanwhile.
        if min_view < shard.record.min_view || (min_view > shard.record.min_view && is_complete) {
            actions.push(Action::SetMinView { shard: shard.id(), min_view, view });
            continue;
        }
        let surplus = if is_complete { surplus(survey, shard, load) } else { None };
        let is_retired = |replica: &ReplicaInfo| is_complete && (!replica.is_kept || Some(replica.id) == surplus);
        // A lost replica's record shows where its replacement belongs, so it stays until the shard has one too many.
        let first_lost = shard.replicas.iter().find(|replica| replica.is_lost && !replica.is_member);
        let useless = first_lost.filter(|_| shard.replicas.len() > shard.wanted).map(|replica| replica.id);
        let leader = shard.leader();
        for replica in &shard.replicas {
            let drain = |leader: &ReplicaInfo, is_drained| Action::Drain {
                replica: replica.id,
                leader: leader.address.clone(),
                is_drained,
            };
            if !is_retired(replica) {
                if Some(replica.id) == useless {
                    actions.push(Action::RemoveReplica { replica: replica.id, view });
                } else if let Some(leader) = leader.filter(|_| pacing.try_readmit(replica.id)) {
                    actions.push(drain(leader, false));
                }
            } else if replica.is_leader && replica.is_running {
                let mut heirs: Vec<&ReplicaInfo> = shard.kept().filter(|it| it.is_good() && !is_retired(it)).collect();
                heirs.sort_by_key(|heir| {
                    let node = &survey.nodes[heir.node];
                    (node.is_slow, !node.is_stable(), leaders_on(survey, heir.node))
                });
                let position = shard.record.leaf;
                if let Some(heir) = heirs.first().filter(|it| pacing.try_hand_over(position, &survey.nodes[it.node])) {
                    actions.push(Action::MoveLeader { position, to: heir.address.clone() });
                }
            } else if !replica.is_member {
                actions.push(Action::RemoveReplica { replica: replica.id, view });
            } else if let Some(leader) = leader.filter(|leader| !is_retired(leader) && pacing.try_drain(replica.id)) {
                actions.push(drain(leader, true));
            }
        }
    }
}

fn leaders_on(survey: &Survey, node: NodeIndex) -> usize {
    survey.shards.iter().filter(|shard| shard.leader().is_some_and(|leader| leader.node == node)).count()
}

/// The kept replica that a complete shard can best do without, if it has too many.
fn surplus(survey: &Survey, shard: &ShardInfo, load: &mut Load) -> Option<ReplicaId> {
    if shard.kept().count() <= shard.wanted {
        return None;
    }
    let others = |replica: &ReplicaInfo| {
        let id = replica.id;
        shard.kept().filter(move |other| other.id != id && other.is_good())
    };
    let dispensable = shard.kept().filter(|replica| count_copies(others(replica)) >= shard.wanted);
    let worst = dispensable.max_by_key(|replica| {
        let nodes: Vec<NodeIndex> = others(replica).map(|other| other.node).collect();
        let cost = load.of_kept(survey, replica.node, &nodes, shard.home.as_ref());
        (!replica.is_good(), survey.nodes[replica.node].is_slow, cost, !replica.is_leader)
    })?;
    load.remove(worst.node);
    Some(worst.id)
}

/// A move of one replica.
struct Move<'a> {
    shard: &'a ShardInfo<'a>,
    from: &'a ReplicaInfo,
    to: NodeIndex,
}

/// Starts the moves that best spread replicas over zones and nodes. Each lowers the total cost, so they come to an end.
pub(super) fn balance(survey: &Survey, pacing: &Pacing, load: &mut Load, actions: &mut Vec<Action>) {
    // Repairs change the counts, so they come first.
    let is_repairable = |shard: &ShardInfo| !repair_targets(survey, shard).is_empty();
    if !survey.is_calm() || survey.shards.iter().any(is_repairable) {
        return;
    }
    let mut settled: Vec<&ShardInfo> = survey.shards.iter().filter(|it| it.is_settled()).collect();
    loop {
        // The dropped replicas of a slow node may never catch up.
        let copying = survey.nodes_where(|node| node.is_usable() && !node.is_slow);
        let copies: usize = copying.iter().map(|node| load.copies[*node]).sum();
        if copies >= MAX_COPIES {
            return;
        }
        let best = best_move(survey, pacing, load, &settled);
        let Some(Move { shard, from, to }) = best.filter(|it| load.copies[it.to] < MAX_COPIES_PER_NODE) else { return };
        load.remove(from.node);
        actions.push(add(survey, shard, to, Some(from.id), load));
        settled.retain(|other| other.id() != shard.id());
    }
}

fn best_move<'a>(survey: &Survey, pacing: &Pacing, load: &Load, shards: &[&'a ShardInfo<'a>]) -> Option<Move<'a>> {
    let mut moves = Vec::new();
    for &shard in shards {
        let home = shard.home.as_ref();
        let mut targets = fast_free_nodes(survey, shard);
        targets.retain(|node| pacing.may_fill(shard.id(), &survey.nodes[*node]));
        for from in &shard.replicas {
            let mut others = shard.kept_nodes();
            others.retain(|node| *node != from.node);
            let before = load.of_kept(survey, from.node, &others, home);
            for &to in &targets {
                let after = load.of_new(survey, to, &others, home);
                if after < before {
                    let keeps_zones = after.same_zone == before.same_zone;
                    let rank = (keeps_zones, after.load - before.load, after, load.copies[to], from.is_leader);
                    moves.push((rank, Move { shard, from, to }));
                }
            }
        }
    }
    moves.into_iter().min_by_key(|(rank, _)| *rank).map(|(_, best)| best)
}
