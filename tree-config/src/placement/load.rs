//! The number of replicas on each node, including the effects of the actions that are being planned.

use super::survey::{Crowding, NodeIndex, NodeInfo, Survey};

/// The least common multiple of all shares, which keeps costs integral.
const SCALE: i64 = 840;

/// The cost of a node's `count`th replica or leader. The costs of a node add up to `count² / share`, and the sum over
/// all nodes is smallest when the counts are proportional to the shares.
pub(super) fn marginal_cost(node: &NodeInfo, count: i64) -> i64 {
    (2 * count - 1) * SCALE / i64::from(node.record.share())
}

/// The cost of one replica of a shard on a node. Fields are compared in order, so each outweighs all later ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Cost {
    /// The shard's other replicas on the same node.
    same_node: usize,
    /// The shard's other replicas in the same zone.
    pub(super) same_zone: Crowding,
    pub(super) load: i64,
    /// The distance of the shard's nearest replica from its home zone.
    home_distance: usize,
}

pub(super) struct Load {
    /// The kept replicas of each node.
    replicas: Vec<i64>,
    /// The replicas that each node is copying.
    pub(super) copies: Vec<usize>,
}

impl Load {
    pub(super) fn new(survey: &Survey) -> Self {
        let mut load = Self { replicas: vec![0; survey.nodes.len()], copies: vec![0; survey.nodes.len()] };
        for shard in &survey.shards {
            shard.kept().for_each(|replica| load.add(replica.node));
            shard.copying().for_each(|replica| load.copies[replica.node] += 1);
        }
        load
    }

    pub(super) fn add(&mut self, node: NodeIndex) {
        self.replicas[node] += 1;
    }

    pub(super) fn remove(&mut self, node: NodeIndex) {
        self.replicas[node] -= 1;
    }

    /// The cost of a new replica on `node`, beside the shard's replicas on `others`.
    pub(super) fn of_new(&self, survey: &Survey, node: NodeIndex, others: &[NodeIndex], home: Option<&String>) -> Cost {
        cost(survey, node, self.replicas[node] + 1, others, home)
    }

    /// The cost of a replica that `node` already has.
    pub(super) fn of_kept(
        &self,
        survey: &Survey,
        node: NodeIndex,
        others: &[NodeIndex],
        home: Option<&String>,
    ) -> Cost {
        cost(survey, node, self.replicas[node], others, home)
    }
}

fn cost(survey: &Survey, node: NodeIndex, count: i64, others: &[NodeIndex], home: Option<&String>) -> Cost {
    Cost {
        same_node: others.iter().filter(|other| **other == node).count(),
        same_zone: survey.crowding(node, others),
        load: marginal_cost(&survey.nodes[node], count),
        home_distance: others.iter().chain([&node]).map(|it| survey.nodes[*it].distance(home)).min().unwrap_or(0),
    }
}
