//! Clusters of `flexlog serve` nodes.
//!
//! A node runs several servers, which fail together. A server is a process of the [`World`]: a candidate for a position
//! and, at a leaf, also a replica on the same engine and links. The metadata consists of the product's own records,
//! which only the product's operations change. The planner is the real one.
//!
//! ```text
//! controller ──polls── nodes ──▶ Planner ──▶ apply ──▶ records ──watch──▶ supervisor ──starts, stops──▶ servers
//!                                   └───────────────── drain, take over ──────────────────────────────▶
//! ```
//!
//! The metadata's replication is a model: it answers while a majority of its voters run, are connected and have their
//! copies.

mod availability;
mod controller;
mod convergence;
mod degradation;
mod faults;
mod records;
pub(crate) mod rollback;
mod server;
mod supervisor;

use std::rc::Rc;

use flexlog_protocol::Time;
use flexlog_tree_config::nodes;
use flexlog_tree_config::operations::Tree;
use uuid::Uuid;

use self::controller::Controller;
use self::degradation::Degraded;
pub(crate) use self::faults::NodeFault;
use crate::catalog::Memory;
use crate::invariants::Checked;
use crate::net::Sites;
use crate::world::{Action, World};

/// One step of a node or a controller, by its index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Step {
    /// A node registers if it has just started, and applies the current metadata to its servers.
    Follow(usize),
    /// A node that is down starts, or one that is frozen continues.
    Resume(usize),
    Reconnect(usize),
    EndDegradation,
    /// A node that is stopping hands over more of its work, or exits.
    Drain(usize),
    Poll(usize),
    /// A controller carries out its next action.
    Execute(usize),
}

/// How a process ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Ending {
    Kill,
    /// Unfenced writes may be lost.
    PowerCut,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    Running,
    Stopping {
        next_step: Time,
        deadline: Time,
    },
    Frozen {
        until: Time,
    },
    Down {
        until: Time,
    },
    /// Removed, or lost for good.
    Gone,
}

/// One `flexlog serve` process, and its folder.
struct Node {
    record: nodes::Node,
    state: State,
    process: Uuid,
    /// The tree that it has applied; `None` until this process has registered.
    tree: Option<Rc<Tree>>,
    /// One of its holders must compare itself with the tree again.
    must_reconcile: bool,
    /// While it is cut off, when that ends.
    isolated_until: Option<Time>,
    /// Whether its copy of the metadata is intact, so that it may vote.
    may_vote: bool,
}

impl Node {
    fn runs(&self) -> bool {
        matches!(self.state, State::Running | State::Stopping { .. })
    }

    fn is_connected(&self) -> bool {
        self.runs() && self.isolated_until.is_none()
    }
}

/// A server that a node has been assigned at some time. Its index is that of its [`crate::positions::Sequencer`].
struct Server {
    node: usize,
    name: String,
    /// Whether its node's supervisor wants it to run.
    is_assigned: bool,
    /// Whether its replica's folder was wiped or replaced by an older one, or its node is lost for good.
    is_destroyed: bool,
    /// Whether its node's current process has found that out.
    is_lost: bool,
}

/// The nodes of a run, their metadata and their controllers.
#[derive(Default)]
pub(crate) struct Nodes {
    store: Memory,
    /// The tree in `store`.
    pub(crate) tree: Rc<Tree>,
    all: Vec<Node>,
    servers: Vec<Server>,
    /// The zones that nodes get in turn; empty if they have none.
    zones: &'static [&'static str],
    /// The nodes that really vote, which follow the configured voters one change at a time.
    voting: Vec<usize>,
    controllers: Vec<Controller>,
    degraded: Option<Degraded>,
    /// Every action that was ever planned.
    planned: Vec<controller::Planned>,
}

impl Nodes {
    pub(crate) fn is_degraded(&self) -> bool {
        self.degraded.is_some()
    }

    fn named(&self, name: &str) -> Option<usize> {
        self.all.iter().position(|node| node.record.name == name)
    }

    /// The server that has or once had this address. A node's host is its name, and only its port changes. The name of a
    /// discarded position may be used again, and then means the newer server.
    fn server_at(&self, address: &str) -> Option<usize> {
        let (host, _) = address.split_once(':')?;
        let (_, name) = address.split_once('/')?;
        let node = self.named(host)?;
        self.servers.iter().rposition(|server| server.node == node && server.name == name)
    }

    /// A server's current address.
    pub(crate) fn address_of(&self, at: usize) -> String {
        let server = &self.servers[at];
        self.all[server.node].record.server_address(&server.name)
    }

    fn servers_of(&self, node: usize) -> Vec<usize> {
        (0..self.servers.len()).filter(|at| self.servers[*at].node == node).collect()
    }

    /// The registered nodes that are neither leaving nor gone.
    fn staying(&self) -> Vec<usize> {
        let records = nodes::nodes(&self.tree).into_iter().filter(|record| !record.is_leaving);
        records.filter_map(|record| self.named(&record.name)).filter(|at| self.all[*at].state != State::Gone).collect()
    }

    /// Records that a server's store failed its identity check. Returns whether an injected fault explains that.
    pub(crate) fn note_refusal(&mut self, at: usize) -> bool {
        let server = &mut self.servers[at];
        server.is_lost = server.is_destroyed;
        server.is_lost
    }
}

/// A node's bit in a set of [`Sites`].
fn site(node: usize) -> Sites {
    1 << node
}

impl World {
    /// Adds the steps that nodes and controllers can take now.
    pub(crate) fn node_options(&self, options: &mut Vec<(Action, u64)>) {
        let mut offer = |step: Step, weight: u64, is_possible: bool| {
            options.extend(is_possible.then_some((Action::Node(step), weight)));
        };
        for (at, node) in self.nodes.all.iter().enumerate() {
            let is_current = node.tree.as_ref().is_some_and(|tree| Rc::ptr_eq(tree, &self.nodes.tree));
            offer(Step::Follow(at), 4, (!is_current || node.must_reconcile) && self.reaches_metadata(at));
            offer(Step::Reconnect(at), 6, node.isolated_until.is_some_and(|until| until <= self.now));
            match node.state {
                State::Down { until } | State::Frozen { until } => offer(Step::Resume(at), 6, until <= self.now),
                State::Stopping { next_step, .. } => offer(Step::Drain(at), 6, next_step <= self.now),
                State::Running | State::Gone => {}
            }
        }
        offer(Step::EndDegradation, 6, self.nodes.degraded.as_ref().is_some_and(|it| it.until <= self.history.event));
        for (at, controller) in self.nodes.controllers.iter().enumerate() {
            let is_active = self.reaches_metadata(controller.node);
            offer(Step::Poll(at), 6, is_active && controller.is_due(self.now));
            offer(Step::Execute(at), 4, is_active && controller.is_busy());
        }
    }

    pub(crate) fn node_step(&mut self, step: Step) -> Checked {
        match step {
            Step::Follow(node) => self.follow(node),
            Step::Resume(node) => self.resume(node),
            Step::Reconnect(node) => {
                self.nodes.all[node].isolated_until = None;
                self.update_quorum();
                Ok(())
            }
            Step::EndDegradation => {
                self.end_degradation();
                Ok(())
            }
            Step::Drain(node) => self.drain_node(node),
            Step::Poll(controller) => self.poll(controller),
            Step::Execute(controller) => self.execute_next(controller),
        }
    }

    fn reaches_metadata(&self, node: usize) -> bool {
        self.nodes.all[node].is_connected() && self.net.away_until <= self.history.event
    }

    /// Whether a request from one node to another is answered.
    fn reaches(&self, from: usize, to: usize) -> bool {
        self.nodes.all[to].runs() && self.net.connects(site(from), site(to), self.history.event)
    }
}
