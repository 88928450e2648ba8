//! Chooses the metadata voters and the hosts of inner positions, and forgets nodes that have left.

use flexlog_protocol::zone::MAX_DEPTH;

use super::Action;
use super::action::has_duties;
use super::survey::{NodeIndex, Survey};
use crate::nodes::ROOT;
use crate::record::PositionRecord;

/// The metadata's group never shrinks below this size, and grows from one voter directly to it.
pub(super) const FEW_VOTERS: usize = 3;
const MANY_VOTERS: usize = 5;
/// The candidates for a zone's position.
const ZONE_HOSTS: usize = 3;
/// Those among them that are in the zone. The third keeps the position, and so its parent, serving without the zone.
const LOCAL_HOSTS: usize = 2;

pub(super) fn plan(survey: &Survey, actions: &mut Vec<Action>) {
    let from = survey.voters();
    let present = survey.indexes(&from);
    if from.is_empty() {
        // Metadata that was restored from an export has no voters. Its only copy becomes the first.
        if !survey.voting.is_empty() {
            actions.push(Action::SetVoters { from, to: survey.voting.to_vec() });
        }
    } else if let Some(wanted) = choose_voters(survey, &present)
        && !is_same_set(&wanted, &present)
        && wanted.iter().all(|node| survey.nodes[*node].is_stable())
    {
        actions.push(Action::SetVoters { from, to: survey.names(&wanted) });
    }

    for record in survey.inner_positions() {
        let from = record.hosts();
        let present = survey.indexes(&from);
        let mut wanted = wanted_hosts(survey, record);
        // The holder's server runs until it has handed the position over.
        wanted.extend(survey.holder_of(record).filter(|holder| !wanted.contains(holder)));
        let is_ready = |node: &NodeIndex| present.contains(node) || survey.nodes[*node].is_stable();
        if !wanted.is_empty() && !is_same_set(&wanted, &present) && wanted.iter().all(is_ready) {
            actions.push(Action::SetHosts { position: record.position, from, to: survey.names(&wanted) });
        }
    }

    for node in survey.nodes.iter().filter(|node| node.record.is_leaving) {
        let name = &node.record.name;
        let may_vote = survey.voting.is_empty() || survey.voting.contains(name);
        if !may_vote && !has_duties(survey.tree, survey.cluster, name) {
            actions.push(Action::ForgetNode(name.clone()));
        }
    }
}

fn is_same_set(a: &[NodeIndex], b: &[NodeIndex]) -> bool {
    a.len() == b.len() && a.iter().all(|node| b.contains(node))
}

/// Five voters, or three if there are fewer nodes or only three survive the loss of any zone. `None` below three nodes.
fn choose_voters(survey: &Survey, present: &[NodeIndex]) -> Option<Vec<NodeIndex>> {
    // For each level. Arrays compare in order, so the widest level at which the two differ decides.
    let survives_any_zone = |voters: &[NodeIndex]| -> [bool; MAX_DEPTH] {
        std::array::from_fn(|level| voters.iter().all(|it| survey.crowding(*it, voters)[level] <= voters.len() / 2))
    };
    let staying = survey.nodes_where(|node| node.stays());
    let few = spread(survey, Vec::new(), &staying, FEW_VOTERS, present);
    let many = spread(survey, Vec::new(), &staying, MANY_VOTERS, present);
    if many.len() == MANY_VOTERS && survives_any_zone(&many) >= survives_any_zone(&few) {
        return Some(many);
    }
    (few.len() == FEW_VOTERS).then_some(few)
}

/// The nodes that should be the candidates for an inner position.
pub(super) fn wanted_hosts(survey: &Survey, record: &PositionRecord) -> Vec<NodeIndex> {
    if record.position == ROOT {
        return survey.indexes(&survey.voters());
    }
    hosts_for_zone(survey, record.zone().as_ref(), &survey.indexes(&record.hosts()), survey.recorded_holder(record))
}

/// Two nodes of the zone, if it has as many, and then nodes of other zones. A host that is down gives way to another
/// node of the zone at once, since a candidate has no data.
pub(super) fn hosts_for_zone(
    survey: &Survey,
    zone: Option<&String>,
    present: &[NodeIndex],
    holder: Option<NodeIndex>,
) -> Vec<NodeIndex> {
    let mut ready = Vec::new();
    let mut down = Vec::new();
    for node in survey.nodes_where(|node| node.stays() && node.is_in(zone)) {
        let is_present = present.contains(&node);
        // A holder that shuts down needs its server to hand the position over.
        if survey.nodes[node].is_stable() || (is_present && survey.nodes[node].is_usable()) || holder == Some(node) {
            ready.push(node);
        } else if is_present {
            down.push(node);
        }
    }
    let local = spread(survey, Vec::new(), &ready, LOCAL_HOSTS, present);
    let local = spread(survey, local, &down, LOCAL_HOSTS, present);
    spread(survey, local, &survey.nodes_where(|node| node.stays()), ZONE_HOSTS, present)
}

/// Extends `chosen` to `count` nodes from `eligible`, in as many zones as possible and with the fewest changes to
/// `present`.
fn spread(
    survey: &Survey,
    mut chosen: Vec<NodeIndex>,
    eligible: &[NodeIndex],
    count: usize,
    present: &[NodeIndex],
) -> Vec<NodeIndex> {
    while chosen.len() < count {
        let free = eligible.iter().copied().filter(|node| !chosen.contains(node));
        let rank = |node: &NodeIndex| (survey.crowding(*node, &chosen), preference(survey, *node, present));
        let Some(next) = free.min_by_key(rank) else { break };
        chosen.push(next);
    }
    chosen
}

/// Lower is better.
fn preference(survey: &Survey, node: NodeIndex, present: &[NodeIndex]) -> (bool, bool, bool) {
    (!present.contains(&node), !survey.nodes[node].is_stable(), survey.nodes[node].is_slow)
}
