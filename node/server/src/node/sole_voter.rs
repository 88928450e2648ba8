//! Keeps a node from serving a folder that was copied while it was the cluster's only voter.
//!
//! Such a copy needs no other voter to elect itself, and its stores need no other replica, so only another node can
//! tell that the cluster has grown since. Until it has asked, the node starts no server and refuses metadata
//! connections. If it finds the grown cluster running, it admits the other voters. They refuse its copy, and
//! [`LocalVoter::heal`](super::voter::LocalVoter::heal) replaces it.

use std::time::{Duration, Instant};

use flexlog_tree_config::nodes::NodeState;
use tokio::time::sleep;

use super::LocalNode;
use super::discovery::{self, Answers};
use crate::clustered::RETRY_AFTER;
use crate::logging;

/// How long other voters may need to elect a leader, in multiples of `--detect`.
const ELECTION_DETECTS: u32 = 4;
/// How long a new leader may need to poll this node.
const FIRST_POLL: Duration = Duration::from_secs(1);

/// Whether the node must refuse metadata connections now.
pub(super) fn withholds_metadata(node: &LocalNode) -> bool {
    !node.may_serve_metadata.get() && is_restarted_sole_voter(node)
}

fn is_restarted_sole_voter(node: &LocalNode) -> bool {
    let identity = node.folder.identity();
    // Until a leader is elected, the copy shows only its last snapshot, which may be older than the identity.
    let is_alone = matches!(&node.host().status().wanted[..], [only] if only.name == node.name);
    // The identity names no cluster yet if this process has created it.
    is_alone && identity.voters.len() <= 1 && identity.cluster.is_some()
}

/// Returns once the node has other voters, or nothing suggests that its folder is an earlier copy.
pub(super) async fn confirm(node: &LocalNode) {
    let started = Instant::now();
    let grace = node.options.detect * ELECTION_DETECTS + FIRST_POLL;
    let mut logged = None;
    while is_restarted_sole_voter(node) {
        let mut addresses = node.peers();
        addresses.extend(node.folder.identity().nodes);
        addresses.extend(node.introducer.borrow().clone());
        let answers = discovery::ask(node, addresses).await;
        let own = node.state();
        node.may_serve_metadata.set(others(&own, &answers).any(|(_, state)| runs_with_more_voters(state)));
        if started.elapsed() >= grace {
            let Some(doubt) = doubt(&own, &answers) else { break };
            node.awaited.replace(doubt.clone());
            if logged.as_ref() != Some(&doubt) {
                logging::warn!("the node does not start yet: {doubt}");
                logged = Some(doubt);
            }
        }
        sleep(RETRY_AFTER).await;
    }
    node.may_serve_metadata.set(true);
}

/// The other nodes that have answered and belong to no other cluster, each with its address.
fn others<'a>(own: &'a NodeState, answers: &'a Answers) -> impl Iterator<Item = (&'a String, &'a NodeState)> {
    let answered = answers.iter().filter_map(|(address, answer)| Some((address, answer.as_ref().ok()?)));
    answered
        .filter(|(_, state)| state.process != own.process && (state.cluster.is_none() || state.cluster == own.cluster))
}

/// A node that runs no servers may merely remember the voters from before a recovery.
fn runs_with_more_voters(state: &NodeState) -> bool {
    state.voters.len() > 1 && !state.running.is_empty()
}

/// The reason why a sole voter in the state `own` must wait, with the next step; `None` if it may serve.
fn doubt(own: &NodeState, answers: &Answers) -> Option<String> {
    if let Some((address, _)) =
        others(own, answers).find(|(_, state)| state.has_metadata || runs_with_more_voters(state))
    {
        return Some(format!(
            "its metadata names no other voter, but {address} knows of more, so its folder is an earlier copy. Start \
             the other voters; if that does not help, start this node with an empty folder"
        ));
    }
    let silent = answers.iter().filter(|(address, answer)| answer.is_err() && own.peers.contains(address));
    let silent: Vec<&str> = silent.map(|(address, _)| address.as_str()).collect();
    (others(own, answers).next().is_none() && !silent.is_empty()).then(|| {
        format!(
            "it is the only voter, and no peer confirms that its folder is current ({} did not answer). Start one of \
             them; if they are gone for good, take them out of --peers, or run `flexlog cluster recover`",
            silent.join(", ")
        )
    })
}

#[cfg(test)]
mod tests {
    use flexlog_protocol::ClusterId;
    use flexlog_tree_config::nodes::Node;
    use flexlog_tree_config::record::Voter;
    use uuid::Uuid;

    use super::*;

    fn state(process: u128, voters: usize) -> NodeState {
        let mut state = NodeState::new(Node::new("n", "n:1"), Uuid::from_u128(process));
        state.cluster = Some(ClusterId(Uuid::from_u128(7)));
        state.voters = vec![Voter { name: "n".to_owned(), address: "n:1".to_owned() }; voters];
        state
    }

    #[test]
    fn a_sole_voter_needs_a_peer_that_knows_of_no_other_voter() {
        let mut own = state(1, 1);
        let answers = |own: &NodeState, other| vec![("a:1".to_owned(), Ok(own.clone())), ("b:1".to_owned(), other)];
        own.peers = vec!["a:1".to_owned()];
        assert_eq!(doubt(&own, &answers(&own, Err("silent".to_owned()))), None);
        own.peers.push("b:1".to_owned());
        assert!(doubt(&own, &answers(&own, Err("silent".to_owned()))).unwrap().contains("b:1 did not answer"));
        assert_eq!(doubt(&own, &answers(&own, Ok(state(2, 1)))), None);
        let mut foreign = state(2, 1);
        foreign.cluster = Some(ClusterId(Uuid::from_u128(8)));
        let mut with_foreign = answers(&own, Err("silent".to_owned()));
        with_foreign.push(("c:1".to_owned(), Ok(foreign)));
        assert!(doubt(&own, &with_foreign).is_some());

        let mut voter = state(2, 3);
        assert_eq!(doubt(&own, &answers(&own, Ok(voter.clone()))), None);
        voter.has_metadata = true;
        assert!(doubt(&own, &answers(&own, Ok(voter))).unwrap().contains("b:1 knows of more"));
    }
}
