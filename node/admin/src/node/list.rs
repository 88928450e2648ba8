//! The list of a cluster's nodes, as `flexlog node ls` and `flexlog status` show it.

use std::collections::{BTreeMap, BTreeSet};

use flexlog_protocol::address::split;
use flexlog_protocol::api::TreeInfo;
use flexlog_tree_config::ClusterRecord;
use flexlog_tree_config::nodes::{self, Assignment, Node, NodeState};
use flexlog_tree_config::operations::Tree;
use flexlog_tree_config::placement::{self, Observations};
use flexlog_tree_config::record::Voter;
use serde::{Deserialize, Serialize};

use super::load::Load;
use crate::control::Control;
use crate::{Cluster, Error};

/// Whether a status is that of a cluster of `flexlog serve` nodes.
#[must_use]
pub fn has_nodes(tree: &TreeInfo) -> bool {
    tree.positions.iter().any(|position| !split(&position.address).1.is_empty())
}

/// The reply to [`Control::List`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct NodeList {
    /// The nodes, ordered by name.
    pub nodes: Vec<NodeInfo>,
    /// Whether all nodes are up, all voters vote, and placement has nothing left to do.
    pub settled: bool,
    /// What placement waits for, and its next steps.
    pub placement: Vec<String>,
    /// Each single node or zone whose loss would stop something.
    pub risks: Vec<String>,
    /// The replicas that each shard has, if there are that many nodes.
    pub replicas_per_shard: u32,
    /// Whether the metadata did not answer. The nodes are then the last known ones, without placement and risks.
    pub stale: bool,
    /// If the metadata has too few voters: which are missing, and what to do.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outage: Option<String>,
    /// Recent latencies and rates; `None` if the node does not answer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub load: Option<Load>,
}

/// One node of a [`NodeList`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct NodeInfo {
    /// Its name.
    pub name: String,
    /// Its advertised address.
    pub address: String,
    /// Its zone.
    pub zone: Option<String>,
    /// The first that applies of `down`, `stopping`, `leaving`, `repairing`, `starting`, `behind`, `copying` and `up`.
    pub state: String,
    /// Why it does not answer; `None` if it does.
    pub away: Option<String>,
    /// Why it is `behind`, and what to do.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub behind: Option<String>,
    /// How it is slower than the others, and what to do; `None` if it is not.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub slow: Option<String>,
    /// The version of its program, if it answers.
    pub version: Option<String>,
    /// The number of its replicas.
    pub replicas: usize,
    /// The number of shards that it leads.
    pub leaders: usize,
    /// Whether it votes on the metadata.
    pub voter: bool,
    /// Whether it is being removed.
    pub leaving: bool,
}

impl NodeInfo {
    fn new(tree: &Tree, node: Node, answer: Result<&NodeState, &str>, voting: &[String]) -> Self {
        let assignments = nodes::assignments(tree, &node.name);
        let is_outside_view = |own: &Assignment| {
            own.replica.is_some_and(|(id, shard)| tree.shard(shard).is_some_and(|it| !it.view.members.contains(&id)))
        };
        let is_held = |own: &&Assignment| {
            tree.position(own.position).and_then(|it| it.holder.as_ref()).is_some_and(|it| it.address == own.address)
        };
        let state = match answer {
            Err(_) => "down",
            Ok(state) if state.is_stopping => "stopping",
            Ok(_) if node.is_leaving => "leaving",
            Ok(state) if !state.lost.is_empty() => "repairing",
            Ok(state) if assignments.iter().any(|own| !state.running.contains(&own.name)) => "starting",
            Ok(state) if state.hindrance.is_some() && assignments.iter().any(is_outside_view) => "behind",
            Ok(_) if assignments.iter().any(is_outside_view) => "copying",
            Ok(_) => "up",
        };
        let replicas = || assignments.iter().filter(|own| own.replica.is_some());
        Self {
            state: state.to_owned(),
            away: answer.err().map(str::to_owned),
            behind: if state == "behind" { answer.ok().and_then(|it| it.hindrance.clone()) } else { None },
            slow: None,
            version: answer.ok().map(|state| state.version.clone()),
            replicas: replicas().count(),
            leaders: replicas().filter(is_held).count(),
            voter: voting.contains(&node.name),
            leaving: node.is_leaving,
            name: node.name,
            address: node.address,
            zone: node.zone,
        }
    }
}

impl NodeList {
    /// Combines the metadata with each node's answer or the reason for its lack, and the names of the nodes that vote.
    /// `cluster` is `None` if the metadata does not answer.
    #[must_use]
    pub fn new(
        tree: &Tree,
        cluster: Option<&ClusterRecord>,
        answers: &BTreeMap<String, Result<NodeState, String>>,
        voting: Vec<String>,
    ) -> Self {
        let info = |node: Node| {
            let answer = answers.get(&node.name).map_or(Err("not asked"), |it| it.as_ref().map_err(String::as_str));
            NodeInfo::new(tree, node, answer, &voting)
        };
        let nodes = nodes::nodes(tree).into_iter().map(info).collect();
        let replicas_per_shard = nodes::settings(tree).replicas;
        let mut list = Self { nodes, replicas_per_shard, stale: cluster.is_none(), ..Self::default() };
        let Some(cluster) = cluster else { return list };

        let voters: BTreeSet<String> = cluster.voters().into_iter().map(|voter| voter.name).collect();
        let all_vote = voters == voting.iter().cloned().collect();
        let seen = Observations::new(answers.values().flatten().cloned(), voting);
        let slow = seen.slow_nodes(tree);
        for node in &mut list.nodes {
            node.slow = slow.get(&node.name).map(ToString::to_string);
        }
        list.placement.extend(placement::waiting(tree, cluster, &seen).iter().map(ToString::to_string));
        if !all_vote {
            list.placement.push(format!("the metadata's voters are becoming {}", Vec::from_iter(voters).join(", ")));
        }
        list.placement.extend(placement::next_actions(tree, cluster, &seen).iter().map(|it| format!("next: {it}")));
        list.risks.extend(placement::risks(tree, cluster, &seen).iter().map(ToString::to_string));
        let is_led = tree.positions.iter().all(|record| record.holder.is_some());
        list.settled = list.placement.is_empty() && is_led && list.nodes.iter().all(|node| node.state == "up");
        list
    }

    /// The list of a node that waits for the metadata, and so knows only the voters.
    #[must_use]
    pub fn of_voters(voters: &[Voter], answers: &BTreeMap<String, Result<NodeState, String>>) -> Self {
        let mut nodes = Vec::new();
        for Voter { name, address } in voters {
            let answer = answers.get(name).map_or(Err("not asked"), |it| it.as_ref().map_err(String::as_str));
            let record = answer.map_or_else(|_| Node::new(name, address), |state| state.node.clone());
            let mut info = NodeInfo::new(&Tree::default(), record, answer, std::slice::from_ref(name));
            if answer.is_ok_and(|state| state.running.is_empty()) {
                "starting".clone_into(&mut info.state);
            }
            nodes.push(info);
        }
        nodes.sort_by(|a, b| a.name.cmp(&b.name));
        Self { nodes, stale: true, outage: Self::outage_of(voters, answers), ..Self::default() }
    }

    /// Names the missing voters and the next step, unless most of them answer and have their copies.
    #[must_use]
    pub fn outage_of(voters: &[Voter], answers: &BTreeMap<String, Result<NodeState, String>>) -> Option<String> {
        let mut missing = Vec::new();
        let mut silent = 0;
        for Voter { name, .. } in voters {
            match answers.get(name) {
                Some(Ok(state)) if state.has_metadata => {}
                Some(Ok(_)) => missing.push(format!("{name} has no copy of it")),
                _ => {
                    silent += 1;
                    missing.push(format!("{name} is down"));
                }
            }
        }
        missing.sort();
        let needed = voters.len() / 2 + 1;
        let present = voters.len() - missing.len();
        if voters.is_empty() || present >= needed {
            return None;
        }
        let first_step = match present + silent >= needed {
            true => "Start these nodes with their folders, or repair the network between them",
            false => "Unless the cluster is just being created, start these nodes with their folders",
        };
        let last_resort = match voters.len() > 1 && present + silent > 0 {
            true => "run `flexlog cluster recover` at a voter that still has its own",
            false => "see docs/operate/recovery.md",
        };
        let after_rollback = match present > 0 && present + silent < needed {
            true => ". Do that too if they have set their copies aside after a rollback, and delete no folder",
            false => "",
        };
        Some(format!(
            "the metadata needs {needed} of its {} voters, but {}. {first_step}. Only if their folders are lost for \
             good, {last_resort}{after_rollback}",
            voters.len(),
            missing.join(", and ")
        ))
    }

    /// The node with this name.
    ///
    /// # Errors
    /// [`Error::Impossible`], which lists the names.
    pub fn find(&self, name: &str) -> Result<&NodeInfo, Error> {
        self.nodes.iter().find(|node| node.name == name).ok_or_else(|| {
            let names = Vec::from_iter(self.nodes.iter().map(|node| node.name.as_str())).join(", ");
            Error::Impossible(format!("there is no node '{}': the cluster has {names}", name.escape_debug()))
        })
    }
}

impl Cluster {
    /// Asks the connected node for the list of all nodes; `None` if the cluster does not use `flexlog serve`.
    ///
    /// # Errors
    /// Those of the operation.
    pub async fn nodes(&self) -> Result<Option<NodeList>, Error> {
        self.control_if_supported(&Control::List).await
    }
}
