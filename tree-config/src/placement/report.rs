//! Explains a cluster's placement to the operator: its single points of failure, and what it is waiting for.
//!
//! These need only one poll of the nodes, so any node can report them.

use std::collections::BTreeSet;
use std::fmt;

use flexlog_protocol::{ShardId, Time, zone};

use super::action::has_duties;
use super::leaders::is_balancing_postponed;
use super::liveness::Liveness;
use super::replicas::{fast_free_nodes, free_nodes};
use super::survey::{NodeIndex, ShardInfo, Survey, count_copies};
use super::voters::FEW_VOTERS;
use super::{Action, Observations, Planner};
use crate::fields::Stage;
use crate::operations::Tree;
use crate::record::ClusterRecord;

/// Something that can fail as a whole.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Domain {
    /// The node with this name.
    Node(String),
    /// All nodes of this zone.
    Zone(String),
}

/// A part of the cluster that a failure would stop.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Stopped {
    /// The metadata would lose its majority.
    Metadata,
    /// The position with this name would have no candidate.
    Position(String),
    /// The shard would have no member, or fewer than `min_view` replicas.
    Shard(ShardId),
}

/// A single node or zone whose loss would stop something that works now.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Risk {
    /// The node or zone.
    pub domain: Domain,
    /// What would stop; never empty.
    pub stops: Vec<Stopped>,
}

impl fmt::Display for Risk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut parts = Vec::new();
        let mut shards = Vec::new();
        for stopped in &self.stops {
            match stopped {
                Stopped::Metadata => parts.push("the metadata".to_owned()),
                Stopped::Position(name) => parts.push(format!("sequencer '{name}'")),
                Stopped::Shard(shard) => shards.push(*shard),
            }
        }
        if !shards.is_empty() {
            parts.push(name_shards(&shards));
        }
        match &self.domain {
            Domain::Node(name) => write!(f, "losing node {name} would stop {}", parts.join(", ")),
            Domain::Zone(name) => write!(f, "losing zone {name} would stop {}", parts.join(", ")),
        }
    }
}

/// Something that placement has not finished.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Wait {
    /// The node that it concerns, if it concerns one.
    pub node: Option<String>,
    /// Whether it cannot finish until a node returns or the operator acts.
    pub is_blocked: bool,
    /// What is awaited and, if it is blocked, the next step.
    pub text: String,
}

impl fmt::Display for Wait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

fn name_shards(shards: &[ShardId]) -> String {
    let ids: Vec<String> = shards.iter().map(ToString::to_string).collect();
    format!("{} {}", if ids.len() == 1 { "shard" } else { "shards" }, ids.join(", "))
}

fn survey<'a>(tree: &'a Tree, cluster: &'a ClusterRecord, seen: &'a Observations) -> Survey<'a> {
    Survey::new(tree, cluster, seen, |_, state, _| if state.is_some() { Liveness::Stable } else { Liveness::Down })
}

/// Each single node and zone whose loss would stop a shard, a position or the metadata, given the nodes that are
/// already unreachable.
#[must_use]
pub fn risks(tree: &Tree, cluster: &ClusterRecord, seen: &Observations) -> Vec<Risk> {
    let survey = survey(tree, cluster, seen);
    let members = |zone: &str| survey.nodes_where(|node| node.record.is_in(zone));
    let mut zones: BTreeSet<&str> =
        survey.nodes.iter().filter_map(|node| node.record.zone.as_deref()).flat_map(zone::prefixes).collect();
    // A zone that has all nodes of its parent is the same risk.
    zones.retain(|zone| zone::parent(zone).is_none_or(|parent| members(parent) != members(zone)));
    let nodes = survey.nodes.iter().enumerate().map(|(index, it)| (Domain::Node(it.record.name.clone()), vec![index]));
    let zones = zones.into_iter().map(|zone| (Domain::Zone(zone.to_owned()), members(zone)));
    let already = stopped_without(&survey, &[]);
    let mut risks = Vec::new();
    for (domain, failed) in nodes.chain(zones) {
        let mut stops = stopped_without(&survey, &failed);
        stops.retain(|stopped| !already.contains(stopped));
        if !stops.is_empty() {
            risks.push(Risk { domain, stops });
        }
    }
    risks
}

fn stopped_without(survey: &Survey, failed: &[NodeIndex]) -> Vec<Stopped> {
    let is_up = |node: &NodeIndex| survey.nodes[*node].state.is_some() && !failed.contains(node);
    let mut stopped = Vec::new();
    let voters = if survey.voting.is_empty() { survey.voters() } else { survey.voting.to_vec() };
    if survey.indexes(&voters).into_iter().filter(is_up).count() <= voters.len() / 2 {
        stopped.push(Stopped::Metadata);
    }
    for record in survey.inner_positions().filter(|record| record.stage() != Stage::Joining) {
        if !survey.indexes(&record.hosts()).iter().any(is_up) {
            stopped.push(Stopped::Position(record.name.clone()));
        }
    }
    for shard in survey.shards.iter().filter(|shard| shard.leaf.stage() != Stage::Joining) {
        // A replica outside the view does not count: appends would wait for as long as it copies.
        let members = shard.replicas.iter().filter(|replica| replica.is_good() && is_up(&replica.node));
        if members.count() < shard.record.min_view as usize {
            stopped.push(Stopped::Shard(shard.id()));
        }
    }
    stopped
}

/// The actions that a planner takes once its timers have run out, if no node starts or stops meanwhile.
#[must_use]
pub fn next_actions(tree: &Tree, cluster: &ClusterRecord, seen: &Observations) -> Vec<Action> {
    Planner::new().decide(Time::default(), &survey(tree, cluster, seen))
}

/// What placement is waiting for. Empty if all nodes answer, none is leaving, every shard has exactly its replicas,
/// and no fault postpones the balancing of leaders.
#[must_use]
pub fn waiting(tree: &Tree, cluster: &ClusterRecord, seen: &Observations) -> Vec<Wait> {
    let survey = survey(tree, cluster, seen);
    let mut waits = Vec::new();
    let has_nested_zones = survey.nodes.iter().any(|node| node.record.has_nested_zone());
    for (index, node) in survey.nodes.iter().enumerate() {
        let name = &node.record.name;
        let mut note = |is_blocked, text| waits.push(Wait { node: Some(name.clone()), is_blocked, text });
        let copying = shards_where(&survey, |shard| shard.copying().any(|replica| replica.node == index));
        if node.record.is_leaving {
            let (is_blocked, why) = why_still_there(&survey, index);
            note(is_blocked, format!("node {name} is leaving: {why}"));
        } else if node.state.is_none() {
            let (is_blocked, outlook) = outlook_if_absent(&survey, index);
            note(is_blocked, format!("node {name} is unavailable: {outlook}"));
        } else if has_nested_zones && node.state.is_some_and(|state| !state.knows_nested_zones()) {
            note(true, format!("node {name} runs a release that does not know nested zones: upgrade or remove it"));
        } else if !copying.is_empty() {
            let is_behind = node.is_slow || node.state.is_some_and(|it| it.hindrance.is_some());
            let activity = if is_behind { "behind in" } else { "copying" };
            note(false, format!("node {name} is {activity} {}", name_shards(&copying)));
        }
    }
    for shard in &survey.shards {
        let id = shard.id();
        let mut note = |is_blocked, text| waits.push(Wait { node: None, is_blocked, text });
        let members = || shard.replicas.iter().filter(|replica| replica.is_member);
        if shard.leaf.stage() == Stage::Joining {
            note(false, format!("shard {id} is being added"));
        } else if members().all(|replica| replica.is_lost || survey.nodes[replica.node].state.is_none()) {
            let nodes = survey.names(&members().map(|replica| replica.node).collect::<Vec<_>>()).join(" or ");
            note(
                true,
                format!(
                    "shard {id} has no reachable copy of its records: start {nodes} with its original folder. \
                     If that is lost for good, run `flexlog cluster give-up {id}`"
                ),
            );
        } else if shard.replicas.iter().any(|replica| replica.is_lost) {
            note(false, format!("shard {id} is replacing a lost replica"));
        } else if shard.replicas.len() != shard.wanted && shard.copying().next().is_none() {
            let (count, wanted) = (shard.replicas.len(), shard.wanted);
            note(false, format!("shard {id} is changing its number of replicas from {count} to {wanted}"));
        }
    }
    if is_balancing_postponed(&survey) {
        let text = "leaders are balanced once no node is slow and no link between nodes is broken".to_owned();
        waits.push(Wait { node: None, is_blocked: false, text });
    }
    waits
}

fn shards_where(survey: &Survey, condition: impl Fn(&ShardInfo) -> bool) -> Vec<ShardId> {
    survey.shards.iter().filter(|shard| condition(shard)).map(ShardInfo::id).collect()
}

/// Names the slow nodes without which the shards of `node` cannot do without it, with the remedy.
fn slow_nodes_needed_by(survey: &Survey, node: NodeIndex) -> Option<String> {
    let mut slow = BTreeSet::new();
    for shard in survey.shards.iter().filter(|shard| shard.replicas.iter().any(|replica| replica.node == node)) {
        let others = || shard.kept().filter(|replica| replica.node != node);
        let in_reach = count_copies(others().filter(|it| !it.is_lagging)) + fast_free_nodes(survey, shard).len();
        if in_reach < shard.wanted {
            slow.extend(others().filter(|replica| replica.is_lagging).map(|replica| replica.node));
            slow.extend(free_nodes(survey, shard).into_iter().filter(|free| survey.nodes[*free].is_slow));
        }
    }
    let names = survey.names(&Vec::from_iter(slow));
    let (verb, whose) = if names.len() == 1 { ("is", "its") } else { ("are", "their") };
    (!names.is_empty()).then(|| {
        let names = names.join(", ");
        format!("its shards also need {names}, which {verb} slow. Check {whose} disk, load and network, or add a node")
    })
}

/// Whether an unreachable node's replicas have nowhere to go, and what will happen to them.
fn outlook_if_absent(survey: &Survey, node: NodeIndex) -> (bool, String) {
    let stranded = shards_where(survey, |shard| {
        let others = shard.kept().filter(|replica| replica.node != node);
        shard.kept_nodes().contains(&node)
            && count_copies(others) < shard.wanted
            && free_nodes(survey, shard).is_empty()
    });
    if stranded.is_empty() {
        if let Some(need) = slow_nodes_needed_by(survey, node) {
            return (false, format!("to replace it, {need}"));
        }
        let seconds = survey.settings.replace_after_secs;
        return (false, format!("other nodes take over its work once it has been unreachable for {seconds}s"));
    }
    (true, format!("no other node can take over its part of {}: start it again, or add a node", name_shards(&stranded)))
}

/// Whether a node's removal is blocked, and what it waits for.
fn why_still_there(survey: &Survey, node: NodeIndex) -> (bool, String) {
    let name = &survey.nodes[node].record.name;
    let staying = survey.nodes_where(|node| node.stays());
    let is_voter = survey.voters().contains(name) || survey.voting.contains(name);
    let is_vote_stuck = is_voter && staying.len() < FEW_VOTERS;
    let too_few = |what: &str, needed: usize| {
        let mut remedy = format!("Add a node, or run `flexlog node remove {name} --cancel`");
        if !is_vote_stuck {
            remedy += &format!(", or keep fewer copies with `flexlog cluster set --replicas {}`", staying.len());
        }
        (true, format!("{what} needs {needed} nodes, and only {} would stay. {remedy}", staying.len()))
    };
    let has_replica = |shard: &ShardInfo| shard.replicas.iter().any(|replica| replica.node == node);
    let shards = shards_where(survey, has_replica);
    if !shards.is_empty() && staying.len() < survey.wanted_replicas {
        return too_few("each shard", survey.wanted_replicas);
    }
    if is_vote_stuck {
        return too_few("moving its metadata vote", FEW_VOTERS);
    }
    let absent: Vec<NodeIndex> = staying.iter().copied().filter(|it| survey.nodes[*it].state.is_none()).collect();
    let needs_absent = |shard: &ShardInfo| {
        let lacks_target = shard.is_short() && free_nodes(survey, shard).is_empty();
        has_replica(shard) && (lacks_target || shard.kept().any(|replica| absent.contains(&replica.node)))
    };
    if !absent.is_empty() && survey.shards.iter().any(needs_absent) {
        let absent = survey.names(&absent).join(", ");
        return (true, format!("its shards also need {absent}. Start or remove the unavailable nodes"));
    }
    if let Some(need) = slow_nodes_needed_by(survey, node) {
        // Slowness often passes, and a slow node may still catch up.
        (false, need)
    } else if !shards.is_empty() {
        (false, format!("other nodes are taking over its part of {}", name_shards(&shards)))
    } else if is_voter {
        (false, "another node is taking over its metadata vote".to_owned())
    } else if has_duties(survey.tree, survey.cluster, name) {
        (false, "other nodes are taking over its sequencers".to_owned())
    } else {
        (false, "it has nothing left".to_owned())
    }
}
