//! The operations that list and remove nodes, and change the settings. Any node executes them.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use flexlog_admin::node::load::Load;
use flexlog_admin::node::{Founded, NodeList, SettingsChange};
use flexlog_admin::orphans::NodeStores;
use flexlog_admin::recovery::RecoveryOperation;
use flexlog_protocol::ReplicaId;
use flexlog_protocol::api::Failure;
use flexlog_replica::history::Term;
use flexlog_tree_config::nodes::{self, Node, NodeState, Settings};
use flexlog_tree_config::operations::{self, Tree};
use flexlog_tree_config::raft::{Role, VoterStatus};
use flexlog_tree_config::record::Voter;
use flexlog_tree_config::{ClusterRecord, Metadata};
use futures::future::join_all;
use tokio::time::{sleep, timeout};

use super::requests::Channel;
use super::{LocalNode, diverged, founding, recovery};
use crate::logging;
use crate::server::{NodeControl, failure};

/// How long a list waits for the metadata. Asking the nodes follows, and both must fit a client's request timeout.
const METADATA_TIMEOUT: Duration = Duration::from_secs(4);
/// How long it waits before it checks that most voters are there.
const COUNT_VOTERS_AFTER: Duration = Duration::from_millis(300);

#[async_trait(?Send)]
impl NodeControl for LocalNode {
    fn own_state(&self) -> NodeState {
        self.state()
    }

    fn introduce(&self, member: String) {
        self.introducer.replace(Some(member));
    }

    fn includes(&self, replica: ReplicaId, end: Term) -> Option<bool> {
        diverged::includes(self, replica, end)
    }

    fn stores(&self) -> NodeStores {
        let state = self.state();
        let is_running = |replica: &ReplicaId| state.running.contains(&format!("replica-{replica}"));
        let (running, mut idle): (Vec<_>, Vec<_>) = self.folder.replicas().into_iter().partition(is_running);
        // Listed last, so that a store that is renamed meanwhile is not missed.
        idle.extend(diverged::replicas(self.folder.path()));
        NodeStores { state, running, idle }
    }

    async fn list(&self) -> NodeList {
        list(self).await
    }

    async fn set_leaving(&self, store: &dyn Metadata, name: &str, is_leaving: bool) -> Result<(), Failure> {
        nodes::set_leaving(store, name, is_leaving).await.map_err(failure)?;
        logging::info!(node = name, "the removal of a node was {}", if is_leaving { "requested" } else { "cancelled" });
        Ok(())
    }

    async fn configure(&self, store: &dyn Metadata, change: SettingsChange) -> Result<Settings, Failure> {
        let before = nodes::settings(&operations::tree(store).await.map_err(failure)?);
        let mut settings = before;
        settings.replicas = change.replicas.unwrap_or(before.replicas);
        settings.shards = change.shards.or(before.shards);
        settings.replace_after_secs = change.replace_after_secs.unwrap_or(before.replace_after_secs);
        if settings != before {
            nodes::set_settings(store, settings).await.map_err(failure)?;
            logging::info!(?settings, "the cluster's settings were changed");
        }
        Ok(settings)
    }

    async fn init(self: Rc<Self>, settings: Settings) -> Result<Founded, Failure> {
        founding::init(&self, settings).await
    }

    async fn recover(self: Rc<Self>, step: RecoveryOperation) -> Result<Bytes, Failure> {
        recovery::operate(&self, step).await
    }
}

/// Asks all nodes now. It also works while the metadata is unreachable, from this node's last copy of the tree.
async fn list(node: &LocalNode) -> NodeList {
    // Nothing is gained by waiting for metadata that has too few voters.
    let without_majority = async {
        sleep(COUNT_VOTERS_AFTER).await;
        let tree = node.tree();
        let voters = node.voter.locator().voters();
        let states = describe_all(node, &tree).await;
        let outage = NodeList::outage_of(&voters, &states)?;
        let mut list = NodeList::new(&tree, None, &states, voters.into_iter().map(|voter| voter.name).collect());
        list.outage = Some(outage);
        Some(list)
    };
    let current = tokio::select! {
        current = timeout(METADATA_TIMEOUT, read_metadata(node)) => current.ok().flatten(),
        Some(list) = without_majority => return list,
    };
    let (cluster, tree) = current.map_or_else(|| (None, node.tree()), |(cluster, tree)| (Some(cluster), tree));
    let voters = cluster.as_ref().map_or_else(|| node.voter.locator().voters(), ClusterRecord::voters);
    let (states, voting) = tokio::join!(describe_all(node, &tree), voting(node, &voters));
    let mut list = NodeList::new(&tree, cluster.as_ref(), &states, voting);
    let name_of = |color| Some(node.gateway()?.access().mirror.locate(color)?.name.as_str().to_owned());
    list.load = Some(Load::new(states.values().flatten(), name_of));
    if list.stale {
        list.outage = NodeList::outage_of(&voters, &states);
    }
    list
}

async fn describe_all(node: &LocalNode, tree: &Tree) -> BTreeMap<String, Result<NodeState, String>> {
    let describe = async |other: Node| {
        let state = match other.name == node.name && other.address == node.address {
            true => Ok(node.state()),
            false => Channel::new(node, &other.address).describe(&other.name).await,
        };
        (other.name, state)
    };
    BTreeMap::from_iter(join_all(nodes::nodes(tree).into_iter().map(describe)).await)
}

async fn read_metadata(node: &LocalNode) -> Option<(ClusterRecord, Tree)> {
    let (cluster, tree) = tokio::join!(operations::cluster(&*node.metadata), operations::tree(&*node.metadata));
    Some((cluster.ok()??, tree.ok()?))
}

/// The names of the nodes that vote, according to the leader or else to the configuration.
async fn voting(node: &LocalNode, voters: &[Voter]) -> Vec<String> {
    let locator = node.voter.locator();
    let ask = async |voter: &Voter| match voter.name == node.name {
        true => Some(node.host().status()),
        false => locator.status(voter).await.ok(),
    };
    let statuses: Vec<Option<VoterStatus>> = join_all(voters.iter().map(ask)).await;
    let mut voting = match statuses.iter().flatten().find(|status| status.role == Role::Leader) {
        Some(leader) => leader.voting.clone(),
        None => voters.iter().map(|voter| voter.name.clone()).collect(),
    };
    // A node that has lost its copy is still listed, until its new copy replaces the old member.
    for (voter, status) in voters.iter().zip(&statuses) {
        if status.as_ref().is_some_and(|status| matches!(status.role, Role::Empty | Role::Learner)) {
            voting.retain(|name| *name != voter.name);
        }
    }
    voting
}
