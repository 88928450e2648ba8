//! Chooses the metadata voters and the hosts of inner positions, and forgets nodes that have left.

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
    let survives_any_zone =
        |voters: &[NodeIndex]| voters.iter().all(|voter| survey.same_domain(*voter, voters) <= voters.len() / 2);
    let few = spread(survey, Vec::new(), FEW_VOTERS, present);
    let many = spread(survey, Vec::new(), MANY_VOTERS, present);
    if many.len() == MANY_VOTERS && (survives_any_zone(&many) || !survives_any_zone(&few)) {
        return Some(many);
    }
    (few.len() == FEW_VOTERS).then_some(few)
}

/// The nodes that should be the candidates for an inner position.
pub(super) fn wanted_hosts(survey: &Survey, record: &PositionRecord) -> Vec<NodeIndex> {
    if record.position == ROOT {
        return survey.indexes(&survey.voters());
    }
    hosts_for_zone(survey, record.zone().as_ref(), &survey.indexes(&record.hosts()))
}

/// One node of the zone, if it has any, and then nodes of other zones.
pub(super) fn hosts_for_zone(survey: &Survey, zone: Option<&String>, present: &[NodeIndex]) -> Vec<NodeIndex> {
    let local = survey.nodes_where(|node| node.stays() && node.is_in(zone));
    let first = local.into_iter().min_by_key(|node| preference(survey, *node, present));
    spread(survey, first.into_iter().collect(), ZONE_HOSTS, present)
}

/// Extends `chosen` to `count` nodes that stay, in as many zones as possible and with the fewest changes to `present`.
fn spread(survey: &Survey, mut chosen: Vec<NodeIndex>, count: usize, present: &[NodeIndex]) -> Vec<NodeIndex> {
    let eligible = survey.nodes_where(|node| node.stays());
    while chosen.len() < count {
        let free = eligible.iter().copied().filter(|node| !chosen.contains(node));
        let rank = |node: &NodeIndex| (survey.same_domain(*node, &chosen), preference(survey, *node, present));
        let Some(next) = free.min_by_key(rank) else { break };
        chosen.push(next);
    }
    chosen
}

/// Lower is better.
fn preference(survey: &Survey, node: NodeIndex, present: &[NodeIndex]) -> (bool, bool) {
    (!present.contains(&node), !survey.nodes[node].is_stable())
}
