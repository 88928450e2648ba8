//! Spreads the leaders of shards over the nodes, and keeps each inner position on a suitable host.

use flexlog_protocol::{Position, Time};

use super::Action;
use super::disturbances::Disturbances;
use super::load::marginal_cost;
use super::pacing::Pacing;
use super::survey::{NodeIndex, ReplicaInfo, ShardInfo, Survey};
use super::voters::wanted_hosts;
use crate::fields::Stage;
use crate::record::PositionRecord;

/// The most leaders that one plan moves for the sake of balance.
const MAX_HANDOVERS: usize = 4;

// Each weight exceeds the largest possible sum of the costs below it.
const HANDOVER_COST: i64 = 1;
const HOME_DISTANCE_COST: i64 = 1 << 8;
const LOAD_WEIGHT: i64 = 1 << 18;

pub(super) fn plan(
    survey: &Survey,
    is_growing: bool,
    disturbances: &Disturbances,
    pacing: &mut Pacing,
    actions: &mut Vec<Action>,
) {
    avoid_faults(survey, disturbances, pacing, actions);
    let may_balance = is_balanced_by_count(survey) && !disturbances.are_recent();
    place_inner(survey, may_balance, disturbances, pacing, actions);
    if may_balance && !is_growing {
        balance(survey, disturbances, pacing, actions);
    }
}

/// Whether only a slow node or a broken link keeps leaders from being balanced.
pub(super) fn is_balancing_postponed(survey: &Survey) -> bool {
    let (mut disturbances, mut pacing, mut moves) = (Disturbances::default(), Pacing::default(), Vec::new());
    disturbances.observe(Time::default(), survey);
    if is_balanced_by_count(survey) && disturbances.are_recent() {
        place_inner(survey, true, &disturbances, &mut pacing, &mut moves);
        balance(survey, &disturbances, &mut pacing, &mut moves);
    }
    !moves.is_empty()
}

/// `flexlog cluster balance leaders` moves holders by their measured load instead, and must not be undone here.
fn is_balanced_by_count(survey: &Survey) -> bool {
    !survey.cluster.balance().leaders
}

fn balance(survey: &Survey, disturbances: &Disturbances, pacing: &mut Pacing, actions: &mut Vec<Action>) {
    let is_joining = |shard: &ShardInfo| shard.leaf.stage() == Stage::Joining && shard.can_copy();
    if !survey.is_calm() || survey.shards.iter().any(is_joining) {
        return;
    }

    let shards: Vec<(&ShardInfo, &ReplicaInfo)> =
        survey.shards.iter().filter_map(|it| Some((it, it.leader()?))).collect();
    let choices: Vec<Vec<Choice>> =
        shards.iter().map(|(shard, leader)| choices(survey, disturbances, shard, leader)).collect();
    let mut handovers = 0;
    for ((shard, leader), node) in shards.iter().zip(assign(survey, &choices)) {
        let position = shard.record.leaf;
        let target = shard.kept().find(|replica| Some(replica.node) == node && replica.is_good());
        if let Some(target) = target.filter(|target| target.node != leader.node)
            && handovers < MAX_HANDOVERS
            && !is_moved(position, actions)
            && pacing.try_hand_over(position, &survey.nodes[target.node])
        {
            handovers += 1;
            actions.push(Action::MoveLeader { position, to: target.address.clone() });
        }
    }
}

fn is_moved(position: Position, actions: &[Action]) -> bool {
    actions.iter().any(|it| matches!(it, Action::MoveLeader { position: moved, .. } if *moved == position))
}

/// Moves each position to a candidate with fewer faults than its holder. A holder needs its members, its parent and its
/// children, and its standbys notice only whether they can dial it themselves.
fn avoid_faults(survey: &Survey, disturbances: &Disturbances, pacing: &mut Pacing, actions: &mut Vec<Action>) {
    let mut received = vec![0_usize; survey.nodes.len()];
    let mut improve = |position: Position, holder: NodeIndex, mut candidates: Vec<(NodeIndex, String)>| {
        // No node is stable for the controller that has just taken over from a slow one.
        candidates.retain(|(node, _)| survey.nodes[*node].is_stable() || survey.nodes[holder].is_slow);
        let doubts = |node: NodeIndex| (disturbances.has_dropped_replica(node), !survey.nodes[node].is_stable());
        let zone = survey.tree.position(position).and_then(PositionRecord::zone);
        let is_outside = |node: NodeIndex| !survey.nodes[node].is_in(zone.as_ref());
        let rank = |node: NodeIndex| (disturbances.faults(node), doubts(node), is_outside(node), received[node]);
        let best = candidates.into_iter().min_by_key(|(node, _)| rank(*node));
        if let Some((node, to)) = best
            && disturbances.faults(node) < disturbances.faults(holder)
            && !is_moved(position, actions)
            && pacing.try_hand_over(position, &survey.nodes[node])
        {
            received[node] += 1;
            actions.push(Action::MoveLeader { position, to });
        }
    };
    for shard in &survey.shards {
        let Some(leader) = shard.replicas.iter().find(|replica| replica.is_leader) else { continue };
        let members = shard.kept().filter(|replica| replica.is_good());
        improve(shard.record.leaf, leader.node, members.map(|it| (it.node, it.address.clone())).collect());
    }
    for record in survey.inner_positions() {
        let address = |node: NodeIndex| survey.nodes[node].record.server_address(&record.name);
        let Some(holder) = survey.recorded_holder(record) else { continue };
        let hosts = wanted_hosts(survey, record).into_iter().filter(|node| survey.nodes[*node].runs(&record.name));
        improve(record.position, holder, hosts.map(|node| (node, address(node))).collect());
    }
}

/// Moves inner positions off hosts that are being dropped, and back to their zones.
fn place_inner(
    survey: &Survey,
    may_balance: bool,
    disturbances: &Disturbances,
    pacing: &mut Pacing,
    actions: &mut Vec<Action>,
) {
    for record in survey.inner_positions() {
        let Some(holder) = survey.holder_of(record) else { continue };
        let zone = record.zone();
        let is_home = |node: NodeIndex| survey.nodes[node].is_in(zone.as_ref());
        let wanted = wanted_hosts(survey, record);
        let ready = wanted.iter().copied().filter(|node| {
            let node = &survey.nodes[*node];
            node.is_stable() && node.runs(&record.name)
        });
        let Some(best) = ready.min_by_key(|node| (disturbances.faults(*node), !is_home(*node))) else { continue };
        let should_return = may_balance && is_home(best) && !is_home(holder);
        if (should_return || !wanted.contains(&holder))
            && !is_moved(record.position, actions)
            && pacing.try_hand_over(record.position, &survey.nodes[best])
        {
            let to = survey.nodes[best].record.server_address(&record.name);
            actions.push(Action::MoveLeader { position: record.position, to });
        }
    }
}

/// A node that could lead a shard, and the cost of that apart from the node's load.
#[derive(Clone, Copy, Debug)]
struct Choice {
    node: NodeIndex,
    cost: i64,
}

fn choices(survey: &Survey, disturbances: &Disturbances, shard: &ShardInfo, leader: &ReplicaInfo) -> Vec<Choice> {
    // A slow handover counts as done, or another shard could be sent to fill the same gap.
    let successor = disturbances.successor(shard.record.leaf);
    let next = shard.kept().find(|replica| replica.is_good() && Some(&replica.address) == successor).unwrap_or(leader);
    let choice = |replica: &ReplicaInfo| {
        let distance = survey.nodes[replica.node].distance(shard.home.as_ref()) as i64;
        let cost = i64::from(replica.node != next.node) * HANDOVER_COST + distance * HOME_DISTANCE_COST;
        Choice { node: replica.node, cost }
    };
    let members: Vec<Choice> = shard.kept().filter(|replica| replica.is_good()).map(choice).collect();
    // A new leader would restart a copy, and must not be the replica that is about to be retired.
    let is_busy = shard.copying().any(|replica| replica.is_running) || shard.kept().count() > shard.wanted;
    if members.is_empty() || (is_busy && leader.is_member) { vec![choice(leader)] } else { members }
}

/// The cheapest known way to give a node one more leader.
#[derive(Clone, Copy)]
struct Path {
    cost: i64,
    /// The shard that moves to the node, and the choice that it makes.
    shard: usize,
    choice: Choice,
}

/// Assigns each shard to one of its choices at the least total cost, by successive shortest paths. Moving single
/// leaders is not enough: a node may share no shard with the node that has too few.
fn assign(survey: &Survey, choices: &[Vec<Choice>]) -> Vec<Option<NodeIndex>> {
    let mut assigned: Vec<Option<Choice>> = vec![None; choices.len()];
    let mut counts = vec![0; survey.nodes.len()];
    for next in 0..choices.len() {
        // Bellman-Ford. The assignment so far is optimal, so there are no negative cycles.
        let mut paths: Vec<Option<Path>> = vec![None; survey.nodes.len()];
        let mut has_improved = true;
        while has_improved {
            has_improved = false;
            for shard in (0..=next).rev() {
                let base = match assigned[shard] {
                    None => Some(0),
                    Some(current) => paths[current.node].map(|path| path.cost - current.cost),
                };
                let Some(base) = base else { continue };
                for &choice in &choices[shard] {
                    let cost = base + choice.cost;
                    if paths[choice.node].is_none_or(|path| cost < path.cost) {
                        paths[choice.node] = Some(Path { cost, shard, choice });
                        has_improved = true;
                    }
                }
            }
        }
        let total = |path: &Path| {
            let node = path.choice.node;
            path.cost + LOAD_WEIGHT * marginal_cost(&survey.nodes[node], counts[node] + 1)
        };
        let mut step = paths.iter().flatten().copied().min_by_key(total);
        if let Some(last) = step {
            counts[last.choice.node] += 1;
        }
        while let Some(path) = step {
            step = assigned[path.shard].replace(path.choice).and_then(|previous| paths[previous.node]);
        }
    }
    assigned.into_iter().map(|choice| Some(choice?.node)).collect()
}
