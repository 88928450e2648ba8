//! Polls the other nodes for their states, each in its own task and over a kept connection.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use flexlog_tree_config::nodes::{self, Node, NodeState};
use flexlog_tree_config::operations::Tree;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::sleep;

use super::LocalNode;
use super::requests::Channel;

/// The latest state of each node of the cluster. Polling ends when this is dropped.
pub(super) struct Poller {
    node: Rc<LocalNode>,
    every: Duration,
    /// By the nodes' names.
    polls: BTreeMap<String, Poll>,
}

/// The task that polls one node.
struct Poll {
    address: String,
    /// `None` until the first poll has ended.
    latest: Rc<RefCell<Option<Result<NodeState, String>>>>,
    task: JoinHandle<()>,
}

impl Drop for Poll {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Poller {
    pub(super) fn new(node: &Rc<LocalNode>, every: Duration) -> Self {
        Self { node: Rc::clone(node), every, polls: BTreeMap::new() }
    }

    /// Starts and stops polls to match the tree's nodes and their addresses.
    pub(super) fn follow(&mut self, tree: &Tree) {
        let mut others = nodes::nodes(tree);
        // Another process may have taken this node's name, at another address.
        others.retain(|other| other.name != self.node.name || other.address != self.node.address);
        self.polls.retain(|name, poll| others.iter().any(|it| it.name == *name && it.address == poll.address));
        for other in others {
            self.polls.entry(other.name.clone()).or_insert_with(|| Poll::start(&self.node, other, self.every));
        }
    }

    /// Whether every node has answered or failed at least once.
    pub(super) fn has_polled_all(&self) -> bool {
        self.polls.values().all(|poll| poll.latest.borrow().is_some())
    }

    /// The states of the nodes that answered their latest poll, and of this node.
    pub(super) fn states(&self) -> Vec<NodeState> {
        let others = self.polls.values().filter_map(|poll| poll.latest.borrow().clone()?.ok());
        let own = (!self.polls.contains_key(&self.node.name)).then(|| self.node.state());
        others.chain(own).collect()
    }

    /// The nodes whose latest poll failed, each with the reason.
    pub(super) fn failures(&self) -> BTreeMap<String, String> {
        let failure = |(name, poll): (&String, &Poll)| Some((name.clone(), poll.latest.borrow().clone()?.err()?));
        self.polls.iter().filter_map(failure).collect()
    }
}

impl Poll {
    fn start(node: &LocalNode, other: Node, every: Duration) -> Self {
        let address = other.address.clone();
        let mut channel = Channel::new(node, &address);
        let latest = Rc::new(RefCell::new(None));
        let result = Rc::clone(&latest);
        let task = spawn_local(async move {
            loop {
                let state = channel.describe(&other.name).await;
                result.replace(Some(state));
                sleep(every).await;
            }
        });
        Self { address, latest, task }
    }
}
