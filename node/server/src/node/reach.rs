//! Finds out whether this node is cut off, by asking all others about once a second whom they reach.
//!
//! The result informs `/ready`, the status and the placement of leaders. A fault that all nodes share, such as metadata
//! without a leader, cuts off none of them.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::{Duration, Instant};

use flexlog_protocol::limits::REPLICA_TIMEOUT_MICROS;
use flexlog_protocol::{ReplicaId, Time};
use flexlog_tree_config::nodes::{self, Node, NodeState};
use flexlog_tree_config::operations::Tree;
use flexlog_tree_config::raft::Role;
use futures::future::join_all;
use tokio::time::{sleep, timeout};

use super::requests::Channel;
use super::slowness::SlowNodes;
use super::supervisor::Membership;
use super::{DESCRIBE_TIMEOUT, LocalNode};
use crate::logging;
use crate::server::revision;

/// The pause between two rounds of questions. With a whole second, they could miss a stall that recurs each second.
const ASK_EVERY: Duration = Duration::from_millis(900);
/// The same while a node may be slow.
const ASK_AGAIN_AFTER: Duration = Duration::from_millis(130);
/// Connections are replaced after this time, since a firewall may refuse only new ones.
const REDIAL_EVERY: Duration = Duration::from_secs(10);
/// How long a suspicion must last. The answers of other nodes are up to one round old.
const CUT_OFF_AFTER: Duration = Duration::from_secs(5);
/// It must also last this many usual rounds: on a slow day all nodes miss answers at times, and none is cut off.
const CUT_OFF_ROUNDS: u32 = 30;
/// The pause after a handover of the metadata. One that fails holds back commits until its timeout.
const HANDOVER_PAUSE: Duration = Duration::from_secs(30);

/// The way in which a node is cut off.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Cut {
    /// Most nodes answer it, and cannot connect to it.
    Inbound,
    /// It reaches neither the metadata nor all members of enough shards.
    Outbound,
}

impl Cut {
    pub(super) fn detail(self) -> &'static str {
        match self {
            Self::Inbound => "most nodes cannot connect to this one: check its firewall, and its --advertise",
            Self::Outbound => {
                "this node reaches too few others to serve: check its network, and the nodes that `flexlog status` \
                 shows as down"
            }
        }
    }
}

/// The outcome of the latest round.
#[derive(Default)]
pub(super) struct Reach {
    /// The state of each other node, by name; `None` if it did not answer.
    others: BTreeMap<String, Option<NodeState>>,
    pub(super) cut: Option<Cut>,
    /// A node that has not answered this one for some time, although it answers others.
    pub(super) broken_link: Option<String>,
    /// The nodes that answer later than the others.
    pub(super) slow: Vec<String>,
}

impl Reach {
    /// The nodes that did not answer; `None` if none was asked.
    pub(super) fn unanswered(&self) -> Option<Vec<String>> {
        let silent = self.others.keys().filter(|name| !self.reaches(name));
        (!self.others.is_empty()).then(|| silent.cloned().collect())
    }

    fn reaches(&self, other: &str) -> bool {
        self.others.get(other).is_none_or(Option::is_some)
    }

    fn is_missed_by(&self, own: &str, other: &str) -> bool {
        let state = self.others.get(other).and_then(Option::as_ref);
        state.is_some_and(|state| state.unanswered.iter().flatten().any(|name| name == own))
    }

    /// Whether this node and another can each connect to the other.
    pub(super) fn is_linked(&self, own: &str, other: &str) -> bool {
        self.reaches(other) && !self.is_missed_by(own, other)
    }

    fn reached_only_by_others(&self) -> Option<String> {
        let lists = || self.others.values().flatten().filter_map(|other| other.unanswered.as_ref());
        self.unanswered()?.into_iter().find(|name| lists().any(|silent| !silent.contains(name)))
    }

    /// The nodes that `name` cannot dial, or that cannot dial it. `None` if it has not said.
    fn unlinked_from(&self, own: &str, name: &str) -> Option<BTreeSet<String>> {
        let silent = if name == own { self.unanswered() } else { self.others.get(name)?.as_ref()?.unanswered.clone() };
        let missed_by = self.others.keys().filter(|other| self.is_missed_by(name, other)).cloned();
        Some(silent?.into_iter().chain(missed_by).collect())
    }

    /// A voter that has all links of this node, and more. So neither it nor the voters' own survey hands the metadata
    /// back.
    fn better_voter(&self, own: &str, voters: &[String]) -> Option<String> {
        let ours = self.unlinked_from(own, own)?;
        let is_better = |voter: &&String| {
            let state = self.others.get(*voter).and_then(Option::as_ref);
            state.is_some_and(|state| !state.is_stopping && state.hindrance.is_none())
                && !self.slow.contains(voter)
                && self.unlinked_from(own, voter).is_some_and(|theirs| theirs.is_subset(&ours) && theirs != ours)
        };
        voters.iter().find(is_better).cloned()
    }

    /// `views` has the nodes of each shard's members. An answer of the metadata refutes [`Cut::Outbound`].
    fn suspicion(&self, own: &str, voters: &[String], views: &[Vec<String>]) -> Option<Cut> {
        let missed_by = self.others.keys().filter(|other| self.is_missed_by(own, other)).count();
        if 2 * missed_by > self.others.len() + 1 {
            return Some(Cut::Inbound);
        }
        let silent = self.unanswered()?.len();
        let whole = views.iter().filter(|view| !view.is_empty() && view.iter().all(|it| self.reaches(it))).count();
        // Among most nodes one shard is enough, since a load balancer has no better choice.
        if 2 * whole > views.iter().filter(|view| !view.is_empty()).count()
            || (whole > 0 && 2 * silent <= self.others.len())
        {
            return None;
        }
        // After a crash, all survivors lack a member of each view until the metadata has a leader again.
        let is_in_minority = 2 * voters.iter().filter(|voter| self.reaches(voter)).count() <= voters.len();
        let reaches_more = |other: &NodeState| other.unanswered.as_ref().is_some_and(|names| names.len() < silent);
        (is_in_minority || self.others.values().flatten().any(reaches_more)).then_some(Cut::Outbound)
    }
}

/// Runs for the life of a node whose gateway has started.
pub(super) async fn watch(node: Rc<LocalNode>) {
    let mut channels = BTreeMap::new();
    let mut dialed = Instant::now();
    let mut suspected_since = None;
    let mut broken_since = None;
    let mut handover_at = None;
    let mut usual_round = Duration::ZERO;
    let mut slow_nodes = SlowNodes::default();
    let started = Instant::now();
    let now = || Time(started.elapsed().as_micros() as u64);
    // An operator who raises the timeout expects some nodes to be far from the others.
    let finds_slow_nodes = node.options.replica_timeout <= Duration::from_micros(REPLICA_TIMEOUT_MICROS);
    loop {
        sleep(if slow_nodes.is_in_doubt(now()) { ASK_AGAIN_AFTER } else { ASK_EVERY }).await;
        let begun = Instant::now();
        if dialed.elapsed() >= REDIAL_EVERY {
            channels.clear();
            dialed = begun;
        }
        let tree = node.tree();
        let is_suspected = suspected_since.is_some();
        let probe =
            async { is_suspected && matches!(timeout(DESCRIBE_TIMEOUT, revision(&*node.metadata)).await, Ok(Ok(_))) };
        let ((others, times), has_metadata) = tokio::join!(ask_others(&node, &tree, &mut channels), probe);
        if finds_slow_nodes {
            slow_nodes.observe(now(), &times);
        }

        if begun.elapsed() < DESCRIBE_TIMEOUT {
            usual_round = (3 * usual_round + begun.elapsed()) / 4;
        }
        let limit = CUT_OFF_AFTER.max(CUT_OFF_ROUNDS * usual_round);

        let mut reach = Reach { others, slow: slow_nodes.names(), ..Reach::default() };
        match reach.reached_only_by_others() {
            Some(name) => reach.broken_link = (broken_since.get_or_insert(begun).elapsed() >= limit).then_some(name),
            None => broken_since = None,
        }
        let voters = Vec::from_iter(node.voter.locator().voters().into_iter().map(|voter| voter.name));
        match reach.suspicion(&node.name, &voters, &views(&tree)) {
            Some(cut) if cut == Cut::Inbound || !has_metadata => {
                reach.cut = (suspected_since.get_or_insert(begun).elapsed() >= limit).then_some(cut);
            }
            _ => suspected_since = None,
        }
        let successor = reach.better_voter(&node.name, &voters);
        let cut = reach.cut;
        match (node.reach.replace(reach).cut, cut) {
            (None, Some(cut)) => logging::warn!("{}", cut.detail()),
            (Some(_), None) => logging::info!("this node is no longer cut off"),
            _ => {}
        }

        // Only the leader serves the metadata, and the voters do not know the links of other nodes.
        match successor {
            Some(successor) if node.host().status().role == Role::Leader => {
                if *handover_at.get_or_insert(begun + limit) <= begun {
                    handover_at = Some(begun + HANDOVER_PAUSE);
                    let outcome = node.host().hand_over(&successor).await;
                    logging::info!(successor, ?outcome, "handing the metadata to a voter that reaches more nodes");
                }
            }
            _ => handover_at = None,
        }
    }
}

/// Returns the nodes' states, and the microseconds that each answer took. `channels` keeps the connections, by address.
async fn ask_others(
    node: &LocalNode,
    tree: &Tree,
    channels: &mut BTreeMap<String, Channel>,
) -> (BTreeMap<String, Option<NodeState>>, BTreeMap<String, u64>) {
    let mut others = BTreeMap::new();
    let mut times = BTreeMap::new();
    let begun = Instant::now();
    if Membership::of(node, tree) != Membership::Member {
        return (others, times);
    }
    let ask = |other: Node| {
        let mut channel = channels.remove(&other.address).unwrap_or_else(|| Channel::new(node, &other.address));
        async move {
            let state = channel.state().await.ok().filter(|state| state.node.name == other.name);
            (other, channel, state, begun.elapsed())
        }
    };
    let questions = Vec::from_iter(nodes::nodes(tree).into_iter().filter(|it| it.name != node.name).map(ask));
    for (other, channel, state, elapsed) in join_all(questions).await {
        channels.insert(other.address, channel);
        if state.is_some() {
            times.insert(other.name.clone(), elapsed.as_micros() as u64);
        }
        // A node that has lost its folder is of no use until it has joined again.
        others.insert(other.name, state.filter(|state| state.cluster.is_some()));
    }
    (others, times)
}

fn views(tree: &Tree) -> Vec<Vec<String>> {
    let node_of = |member: &ReplicaId| tree.replica(*member)?.node();
    tree.shards.iter().map(|shard| shard.view.members.iter().filter_map(node_of).collect()).collect()
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    fn names(nodes: std::ops::Range<usize>) -> Vec<String> {
        nodes.map(|node| node.to_string()).collect()
    }

    /// The outcome of a round at one of `count` nodes.
    fn reach_of(own: usize, count: usize, fails: impl Fn(usize, usize) -> bool) -> Reach {
        let is_silent = |from: usize, to: usize| from != to && fails(from, to);
        let state = |node: usize| {
            let mut state = NodeState::new(Node::new("n", "n:1"), Uuid::nil());
            state.unanswered = Some((0..count).filter(|to| is_silent(node, *to)).map(|to| to.to_string()).collect());
            state
        };
        let answer = |other: usize| (other.to_string(), (!is_silent(own, other)).then(|| state(other)));
        Reach { others: (0..count).filter(|other| *other != own).map(answer).collect(), ..Reach::default() }
    }

    /// The suspects among the first `running` of `count` nodes. The first three vote, and have the only shard.
    fn suspects(count: usize, running: usize, fails: fn(usize, usize) -> bool) -> Vec<(usize, Cut)> {
        let suspect = |own: usize| {
            let reach = reach_of(own, count, |from, to| to >= running || fails(from, to));
            Some((own, reach.suspicion(&own.to_string(), &names(0..3), &[names(0..3)])?))
        };
        (0..running).filter_map(suspect).collect()
    }

    #[test]
    fn a_minority_needs_most_shards_and_a_majority_one() {
        let views = [names(0..3), names(2..5), names(4..7)];
        let [few, most] = [0, 6].map(|own| reach_of(own, 7, |from, to| (from < 3) != (to < 3)));
        assert_eq!(few.suspicion("0", &names(2..7), &views), Some(Cut::Outbound));
        assert_eq!(few.suspicion("0", &names(2..7), &views[..1]), None);
        assert_eq!(most.suspicion("6", &names(0..5), &views), None);
    }

    #[test]
    fn the_metadata_moves_once_for_a_broken_link_and_never_for_a_crash() {
        let successors = |fails: fn(usize, usize) -> bool| {
            [0, 1].map(|own| reach_of(own, 4, fails).better_voter(&own.to_string(), &names(0..3)))
        };
        let once = [Some("1".to_owned()), None];
        assert_eq!(successors(|from, to| (from, to) == (0, 3)), once);
        assert_eq!(successors(|from, to| (from, to) == (3, 0)), once);
        assert_eq!(successors(|_, to| to == 3), [None, None]);
    }

    #[test]
    fn a_link_is_broken_only_if_another_node_reaches_its_other_end() {
        for (unanswered, expected) in [(Some(vec![]), Some("c")), (Some(vec!["c".to_owned()]), None), (None, None)] {
            let mut witness = NodeState::new(Node::new("b", "b:1"), Uuid::nil());
            witness.unanswered = unanswered;
            let others = BTreeMap::from([("b".to_owned(), Some(witness)), ("c".to_owned(), None)]);
            assert_eq!(Reach { others, ..Reach::default() }.reached_only_by_others().as_deref(), expected);
        }
    }

    #[test]
    fn one_fault_casts_suspicion_only_on_the_nodes_that_have_it() {
        for count in [3, 30] {
            assert_eq!(suspects(count, count, |_, _| false), []);
            assert_eq!(suspects(count, count, |from, to| from == 2 || to == 2), [(2, Cut::Outbound)]);
            assert_eq!(suspects(count, count, |_, to| to == 2), [(2, Cut::Inbound)]);
            assert_eq!(suspects(count, count, |from, _| from == 2), [(2, Cut::Outbound)]);
            assert_eq!(suspects(count, count, |from, to| (from, to) == (2, 0)), [(2, Cut::Outbound)]);
        }
        assert_eq!(suspects(3, 2, |_, _| false), []);
        assert_eq!(suspects(3, 1, |_, _| false), [(0, Cut::Outbound)]);
    }
}
