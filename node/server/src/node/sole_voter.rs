//! Keeps a node from serving a folder that was copied while it was the cluster's only voter.
//!
//! Such a copy needs no other voter to elect itself, and its stores need no other replica, so only another node can
//! tell that the cluster has grown since. The node therefore asks its peers, and gives the other voters time to reach
//! it. They refuse its copy of the metadata, and [`LocalVoter::heal`](super::voter::LocalVoter::heal) replaces it.

use std::time::Instant;

use flexlog_tree_config::nodes::NodeState;
use tokio::time::sleep;

use super::LocalNode;
use super::discovery::{self, Answers};
use crate::clustered::RETRY_AFTER;
use crate::logging;

/// How long the node waits for other voters, in multiples of `--detect`. They may have to elect a leader first.
const GRACE_DETECTS: u32 = 4;

/// Returns once the node has other voters, or nothing suggests that its folder is an earlier copy.
pub(super) async fn confirm(node: &LocalNode) {
    // A cluster that this process has created cannot have grown.
    if node.folder.identity().cluster.is_none() {
        return;
    }
    let started = Instant::now();
    let grace = node.options.detect * GRACE_DETECTS;
    let mut logged = None;
    while matches!(&node.host().status().wanted[..], [only] if only.name == node.name) {
        let answers = discovery::ask(node, node.peers().into_iter().chain(node.folder.identity().nodes)).await;
        let doubt = doubt(&node.state(), &answers);
        if started.elapsed() >= grace {
            let Some(doubt) = doubt else { return };
            node.awaited.replace(doubt.clone());
            if logged.as_ref() != Some(&doubt) {
                logging::warn!("the node does not start yet: {doubt}");
                logged = Some(doubt);
            }
        }
        sleep(RETRY_AFTER).await;
    }
}

/// The reason why a sole voter in the state `own` must wait, with the next step; `None` if it may serve.
fn doubt(own: &NodeState, answers: &Answers) -> Option<String> {
    let answered = answers.iter().filter_map(|(address, answer)| Some((address, answer.as_ref().ok()?)));
    let is_other =
        |state: &NodeState| state.process != own.process && (state.cluster.is_none() || state.cluster == own.cluster);
    let others: Vec<_> = answered.filter(|(_, state)| is_other(state)).collect();
    // An idle node without a copy may merely remember the voters from before a recovery.
    let knows_more_voters = |state: &NodeState| {
        state.cluster == own.cluster && state.voters.len() > 1 && (state.has_metadata || !state.running.is_empty())
    };
    if let Some((address, _)) = others.iter().find(|(_, state)| knows_more_voters(state)) {
        return Some(format!(
            "its metadata names no other voter, but {address} knows of more. If it does not become ready, its folder \
             is an earlier copy: start it with an empty folder"
        ));
    }
    let silent = answers.iter().filter(|(address, answer)| answer.is_err() && own.peers.contains(address));
    let silent: Vec<&str> = silent.map(|(address, _)| address.as_str()).collect();
    (others.is_empty() && !silent.is_empty()).then(|| {
        format!(
            "it is the only voter, and no peer confirms that its folder is current ({} did not answer). Start one of \
             them; if they are gone for good, take them out of --peers",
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
