//! Finds a node's cluster, and the addresses of its voters, by asking other nodes.
//!
//! It asks only while the metadata does not answer. The metadata cannot tell where its own voters are after they have
//! moved, or after they were all replaced while this node was down.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::{Duration, Instant};

use flexlog_admin::node::NodeList;
use flexlog_protocol::ClusterId;
use flexlog_tree_config::nodes::NodeState;
use flexlog_tree_config::raft::Role;
use flexlog_tree_config::record::Voter;
use flexlog_tree_config::{Key, Value};
use futures::future::join_all;
use tokio::time::{sleep, timeout};

use super::{Event, LocalNode};
use crate::logging;
use crate::server::revision;

/// Interval between rounds of questions.
const ASK_EVERY: Duration = Duration::from_millis(300);
/// Interval between probes of the metadata, and their timeout.
const PROBE_EVERY: Duration = Duration::from_secs(2);
/// How long a peer's fault must last before it is logged, and the interval between repeats. Nodes start in any order.
const WARN_AFTER: Duration = Duration::from_secs(5);
const WARN_EVERY: Duration = Duration::from_secs(60);

/// The answers of one round, by address.
pub(super) type Answers = Vec<(String, Result<NodeState, String>)>;

/// The status message of an empty node.
pub(super) fn awaiting_init(address: &str) -> String {
    format!(
        "it has no cluster yet, and waits for `flexlog cluster init --cluster {address}`, or for one of its --peers to \
         have a cluster"
    )
}

/// Asks the nodes at these addresses for their states, all at once.
pub(super) async fn ask(node: &LocalNode, addresses: impl IntoIterator<Item = String>) -> Answers {
    let ask_one = async |address: String| {
        let answer = if address == node.address { Ok(node.state()) } else { node.describe(&address).await };
        (address, answer)
    };
    join_all(addresses.into_iter().map(ask_one)).await
}

/// The cluster that the answering nodes belong to, if any does. Fails if they belong to several.
pub(super) fn cluster_of(answers: &Answers) -> Result<Option<ClusterId>, String> {
    let mut members = answers.iter().filter_map(|(address, answer)| Some((address, answer.as_ref().ok()?.cluster?)));
    let Some((first, cluster)) = members.next() else { return Ok(None) };
    match members.find(|(_, other)| *other != cluster) {
        Some((second, other)) => Err(format!(
            "its peers {first} and {second} belong to different clusters ({cluster} and {other}): start it with the \
             nodes of only one in --peers"
        )),
        None => Ok(Some(cluster)),
    }
}

/// Runs for the life of the node. Completes if the cluster that the node is joining has no data on any node.
pub(super) async fn run(node: Rc<LocalNode>) {
    let mut discovery =
        Discovery { node: &node, voters: BTreeMap::new(), warn_at: None, has_announced: false, has_named_peers: false };
    discovery.note(node.folder.identity().voters);
    discovery.configure(&[]);
    loop {
        if node.gateway().is_some() {
            // Wait before forgetting the addresses, so that other nodes that have moved can register theirs.
            sleep(PROBE_EVERY).await;
            if matches!(timeout(PROBE_EVERY, revision(&*node.metadata)).await, Ok(Ok(_))) {
                discovery.voters.clear();
                discovery.warn_at = None;
                node.voter.locator().configure(Vec::new());
                continue;
            }
        }
        discovery.note(node.voter.locator().voters());
        let answers = discovery.round().await;
        let are_all_empty = answers.iter().all(|(_, answer)| answer.as_ref().is_ok_and(|it| it.cluster.is_none()));
        if are_all_empty && node.cluster_id().is_some() && !node.has_stored_cluster() {
            return logging::warn!("no node has data of the cluster that this node was joining, so it waits again");
        }
        // A founder must tell its locator of its new copy at once.
        let mut phase = node.phase.subscribe();
        let _ = timeout(ASK_EVERY, phase.changed()).await;
    }
}

/// The voters, according to the answers of one round.
fn list_voters(node: &LocalNode, answers: &Answers) -> NodeList {
    // Until there is a leader, a restarted copy has not applied its log, so the locator may know only earlier voters.
    let voters = match node.host().newest(&Key::Cluster) {
        Some(Value::Cluster(cluster)) if !cluster.voters().is_empty() => cluster.voters(),
        _ => node.voter.locator().voters(),
    };
    let answer_of = |voter: &Voter| {
        let mut states = answers.iter().filter_map(|(_, answer)| answer.as_ref().ok());
        let found =
            states.find(|it| it.node.name == voter.name && (it.cluster.is_none() || it.cluster == node.cluster_id()));
        let answer = match (found, answers.iter().find(|(address, _)| *address == voter.address)) {
            (Some(state), _) => Ok(state.clone()),
            (None, Some((_, Err(why)))) => Err(why.clone()),
            (None, Some(_)) => Err("another node has its address".to_owned()),
            (None, None) => Err("not asked yet".to_owned()),
        };
        (voter.name.clone(), answer)
    };
    NodeList::of_voters(&voters, &voters.iter().map(answer_of).collect())
}

struct Discovery<'a> {
    node: &'a LocalNode,
    /// The addresses of the nodes that may be voters, by name.
    voters: BTreeMap<String, String>,
    /// When to log the faults of the peers, if there are any.
    warn_at: Option<Instant>,
    has_announced: bool,
    has_named_peers: bool,
}

impl Discovery<'_> {
    async fn round(&mut self) -> Answers {
        let node = self.node;
        let mut addresses: BTreeSet<String> = node.peers().into_iter().collect();
        addresses.extend(node.folder.identity().nodes);
        addresses.extend(self.voters.values().cloned());
        addresses.extend(node.introducer.borrow().clone());
        let answers = ask(node, addresses).await;
        if node.cluster_id().is_none() {
            self.adopt_cluster(&answers).await;
        }
        let states = answers.iter().filter_map(|(_, answer)| answer.as_ref().ok());
        let others = states.filter(|state| state.process != node.process && node.lineage.check(state).is_ok());
        let members: Vec<_> = others.filter(|it| it.cluster.is_some() && it.cluster == node.cluster_id()).collect();
        for state in &members {
            self.note(state.voters.clone());
        }
        self.configure(&members);
        if node.cluster_id().is_some() && node.gateway().is_none() {
            node.awaited_voters.replace(list_voters(node, &answers));
        }
        self.warn(&answers);
        answers
    }

    async fn adopt_cluster(&mut self, answers: &Answers) {
        let node = self.node;
        let _founding = node.founding.lock().await;
        // The leader gives a copy to a voter that has lost its own, even if that has no peers.
        match node.host().cluster().map_or_else(|| cluster_of(answers), |cluster| Ok(Some(cluster))) {
            Ok(Some(cluster)) => node.set_cluster(cluster),
            _ if node.cluster_id().is_some() => {}
            found => {
                let awaited = found.err().unwrap_or_else(|| awaiting_init(&node.address));
                let is_new = node.awaited.replace(awaited.clone()) != awaited;
                if is_new || !self.has_announced {
                    self.has_announced = true;
                    (node.on_event)(Event::Waiting(awaited));
                }
            }
        }
    }

    fn note(&mut self, voters: Vec<Voter>) {
        self.voters.extend(voters.into_iter().map(|voter| (voter.name, voter.address)));
    }

    /// Tells the locator where the voters are. A node's own word about its address outweighs any record.
    fn configure(&mut self, members: &[&NodeState]) {
        let node = self.node;
        let copy = node.host().status();
        self.note(copy.wanted);
        if copy.role == Role::Single {
            self.voters.insert(node.name.clone(), node.address.clone());
        }
        // Without a copy, this node may only be the namesake of a voter, which it must be able to reach.
        let own = (copy.role != Role::Empty).then(|| node.record());
        for member in members.iter().map(|state| &state.node).chain(&own) {
            self.voters.entry(member.name.clone()).and_modify(|address| address.clone_from(&member.address));
        }
        let voter = |(name, address): (&String, &String)| Voter { name: name.clone(), address: address.clone() };
        node.voter.locator().configure(self.voters.iter().map(voter).collect());
    }

    fn warn(&mut self, answers: &Answers) {
        let own = self.node.cluster_id();
        let fault = |(address, answer): &(String, Result<NodeState, String>)| match answer {
            Err(why) => Some(format!("{address}: {why}")),
            Ok(state) => {
                let (other, _) = state.cluster.zip(own).filter(|(other, own)| other != own)?;
                Some(format!("{address}: it belongs to another cluster ({other})"))
            }
        };
        let faults: Vec<String> = answers.iter().filter_map(fault).collect();
        if faults.is_empty() {
            self.warn_at = None;
        } else if *self.warn_at.get_or_insert_with(|| Instant::now() + WARN_AFTER) <= Instant::now() {
            self.warn_at = Some(Instant::now() + WARN_EVERY);
            let text = format!("cannot use some peers; start them, or check --peers. {}", faults.join("; "));
            // The machines of a new cluster are set up one after another.
            if own.is_none() && !self.has_named_peers {
                self.has_named_peers = true;
                (self.node.on_event)(Event::Waiting(text));
            } else {
                logging::warn!("{text}");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use flexlog_tree_config::nodes::Node;
    use uuid::Uuid;

    use super::*;

    fn answer(address: &str, cluster: Option<u128>) -> (String, Result<NodeState, String>) {
        let mut state = NodeState::new(Node::new(address, address), Uuid::nil());
        state.cluster = cluster.map(|id| ClusterId(Uuid::from_u128(id)));
        (address.to_owned(), Ok(state))
    }

    #[test]
    fn peers_of_different_clusters_name_no_cluster() {
        let mut answers = vec![answer("a:1", None), ("b:1".to_owned(), Err("silent".to_owned()))];
        assert_eq!(cluster_of(&answers), Ok(None));
        answers.extend([answer("c:1", Some(1)), answer("d:1", Some(1))]);
        assert_eq!(cluster_of(&answers), Ok(Some(ClusterId(Uuid::from_u128(1)))));
        answers.push(answer("e:1", Some(2)));
        assert!(cluster_of(&answers).unwrap_err().contains("c:1 and e:1 belong to different clusters"));
    }
}
