//! `flexlog cluster init`: creates a cluster, unless this node or one of its peers has one.
//!
//! All peers must answer and have the same `--peers`, so all agree on the founder: the peer with the smallest name. It
//! asks them again under its lock, so concurrent and repeated requests create one cluster.

use std::rc::Rc;

use flexlog_admin::control::Control;
use flexlog_admin::node::Founded;
use flexlog_admin::{Cluster, Error};
use flexlog_protocol::api::{Failure, Status};
use flexlog_tree_config::access::AccessMode;
use flexlog_tree_config::nodes::{self, Node, NodeState, Settings};
use futures::future::join_all;
use tokio::task::spawn_local;
use tokio::time::timeout;

use super::discovery::{self, Answers};
use super::{DESCRIBE_TIMEOUT, LocalNode, folder};
use crate::error::StartError;
use crate::logging;

/// Executes [`Control::Init`]. Fails with [`Failure::NotReady`] if a later attempt may succeed.
pub(super) async fn init(node: &Rc<LocalNode>, settings: Settings) -> Result<Founded, Failure> {
    // A task of its own, because a client that disconnects must not interrupt it between two steps.
    let founded = spawn_local(find_or_create(Rc::clone(node), settings)).await;
    founded.map_err(|error| Failure::NotReady(error.to_string()))?
}

async fn find_or_create(node: Rc<LocalNode>, settings: Settings) -> Result<Founded, Failure> {
    if let Some(cluster) = node.cluster_id() {
        if !node.has_stored_cluster() {
            return Err(Failure::NotReady(format!("'{}' is joining cluster {cluster}", node.name)));
        }
        return Ok(Founded::existing(cluster, awaited(&node).await));
    }
    let founding = node.founding.lock().await;
    let answers = discovery::ask(&node, node.peers()).await;
    let found = discovery::cluster_of(&answers).map_err(|why| refusal(&node, &why))?;
    if let Some(cluster) = node.cluster_id().or(node.host().cluster()).or(found) {
        return Ok(Founded::existing(cluster, Some(format!("'{}' is joining it", node.name))));
    }
    let peers = agreeing_peers(&node, answers)?;
    check_folder(&node, &peers).map_err(|why| refusal(&node, &why.to_string()))?;
    if peers.iter().any(|(_, state)| state.node.has_nested_zone()) {
        let states = peers.iter().map(|(_, state)| state);
        nodes::check_know_nested_zones(states).map_err(|why| refusal(&node, &why.to_string()))?;
    }
    let Some((address, founder)) = peers.iter().min_by_key(|(_, state)| &state.node.name) else {
        return Err(refusal(&node, "it has no peers"));
    };
    if founder.process != node.process {
        drop(founding);
        return forward(&node, address, settings).await;
    }
    let members: Vec<Node> = peers.iter().map(|(_, state)| state.node.clone()).collect();
    let cluster =
        node.voter.create_cluster(&members, settings).await.map_err(|why| refusal(&node, &why.to_string()))?;
    logging::info!(%cluster, "created the cluster");
    node.set_cluster(cluster);
    Ok(Founded::created(cluster, Some("its nodes are joining".to_owned())))
}

fn refusal(node: &LocalNode, why: &str) -> Failure {
    Failure::Metadata(format!("'{}' creates no cluster: {why}", node.name))
}

/// Refuses a cluster that would hide the data in `--dir`, or whose nodes would refuse each other once rights are on.
fn check_folder(node: &LocalNode, peers: &[(String, NodeState)]) -> Result<(), StartError> {
    let top = &node.options.storage.directory;
    folder::check_no_idle_cluster(top)?;
    if node.options.access != Some(AccessMode::Rights) || node.options.needs_proof() {
        return Ok(());
    }
    // Without a secret, the node key is a file in `--dir`.
    let neighbors = folder::addresses_in(top)?;
    match peers.iter().find(|(_, state)| !neighbors.contains(&state.node.address)) {
        Some((address, _)) => Err(StartError::Access(format!(
            "with --access rights, it and {address} must authenticate each other. Start all nodes with the same \
             --secret-file"
        ))),
        None => Ok(()),
    }
}

/// The distinct nodes that have answered, each with its address in `--peers`. Fails unless all have answered alike.
fn agreeing_peers(node: &LocalNode, answers: Answers) -> Result<Vec<(String, NodeState)>, Failure> {
    let own = node.peers();
    let mut peers: Vec<(String, NodeState)> = Vec::new();
    let mut silent = Vec::new();
    for (address, answer) in answers {
        let state = match answer {
            Ok(state) => state,
            Err(why) => {
                silent.push(format!("{address}: {why}"));
                continue;
            }
        };
        if !state.voters.is_empty() {
            return Err(Failure::NotReady(format!("{address} is joining a cluster")));
        }
        if state.peers != own {
            return Err(refusal(
                node,
                &format!(
                    "its --peers are {}, but those of {address} are {}. Give all first nodes the same --peers, which \
                     include their own addresses",
                    own.join(","),
                    state.peers.join(",")
                ),
            ));
        }
        let Node { name, address: advertised, .. } = &state.node;
        match peers.iter().find(|(_, other)| other.node.name == *name || other.node.address == *advertised) {
            // Two addresses of one node.
            Some((_, other)) if other.process == state.process => {}
            Some((other, _)) => {
                let why = format!("{other} and {address} have the same --name or --advertise. Give each its own");
                return Err(refusal(node, &why));
            }
            None => peers.push((address, state)),
        }
    }
    if !silent.is_empty() {
        return Err(Failure::NotReady(format!(
            "all of its --peers must answer, because one of them may have a cluster already. {}",
            silent.join("; ")
        )));
    }
    Ok(peers)
}

async fn forward(node: &LocalNode, founder: &str, settings: Settings) -> Result<Founded, Failure> {
    let unreachable = |why: String| Failure::NotReady(format!("{founder}, which creates the cluster: {why}"));
    let cluster = node.connect_to(founder).await.map_err(unreachable)?;
    cluster.control(&Control::Init(settings)).await.map_err(|error| match error {
        Error::Failed(failure) => failure,
        other => unreachable(other.to_string()),
    })
}

/// The reason why the cluster does not serve with all its voters and replicas; `None` if it does.
async fn awaited(node: &LocalNode) -> Option<String> {
    if node.gateway().is_none() {
        return Some(format!("'{}' is joining it", node.name));
    }
    let voter = node.host().status();
    if voter.wanted.iter().any(|wanted| !voter.voting.contains(&wanted.name)) {
        return Some("the metadata is being replicated".to_owned());
    }
    let cluster = match node.cluster().await {
        Ok(cluster) => cluster,
        Err(error) => return Some(error.to_string()),
    };
    let tree = node.tree();
    let holders = tree.positions.iter().filter_map(|record| Some((&record.name, &record.holder.as_ref()?.address)));
    let serves = async |(name, address): (_, &String)| {
        let position = status_at(&cluster, address).await?.position?;
        position.serving.then_some(name)
    };
    let serving: Vec<&String> = join_all(holders.map(serves)).await.into_iter().flatten().collect();
    if let Some(record) = tree.positions.iter().find(|record| !serving.contains(&&record.name)) {
        return Some(format!("sequencer '{}' does not serve yet", record.name));
    }
    let is_member = |replica| tree.shards.iter().any(|shard| shard.view.members.contains(&replica));
    let outside = tree.replicas.iter().find(|record| !is_member(record.replica))?;
    Some(format!("replica {} is not in its shard's view yet", outside.replica))
}

pub(super) async fn status_at(cluster: &Cluster, address: &str) -> Option<Status> {
    let ask = async { cluster.at(address).await.ok()?.client().status().await.ok() };
    timeout(DESCRIBE_TIMEOUT, ask).await.ok()?
}
