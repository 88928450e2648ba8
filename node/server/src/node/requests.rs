//! Sends operations to the cluster's other nodes and servers.
//!
//! A [`Client`](flexlog_client::Client) would retry until its timeout. Here a closed connection fails at once, because
//! the callers decide from current states what to ask next.

use std::rc::Rc;

use flexlog_admin::control::Control;
use flexlog_client::{ClientConnection, Connect, ConnectError, Dialer as _};
use flexlog_protocol::api::{Answer, Hello, Request};
use flexlog_tree_config::nodes::NodeState;
use flexlog_tree_config::operations::Tree;
use flexlog_tree_config::placement::{Action, Basis};
use serde::de::DeserializeOwned;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::timeout;

use super::lineage::Lineage;
use super::{DESCRIBE_TIMEOUT, LocalNode};

/// A connection to one address, with a node's rights. It is opened on first use, and again after a failure.
pub(super) struct Channel {
    connector: Box<dyn Connect>,
    hello: Hello,
    /// The address of this node.
    own_address: String,
    lineage: Rc<Lineage>,
    connection: Option<ClientConnection>,
}

impl Channel {
    pub(super) fn new(node: &LocalNode, address: &str) -> Self {
        let hello = Hello::client(node.connector.cluster());
        Self {
            connector: node.dialer().dial(address),
            hello,
            own_address: node.address.clone(),
            lineage: Rc::clone(&node.lineage),
            connection: None,
        }
    }

    /// Asks for the state of whichever node has the address, and changes nothing there.
    pub(super) async fn state(&mut self) -> Result<NodeState, String> {
        let state: NodeState = self.ask(&Control::Describe).await?;
        if state.cluster == Some(self.hello.cluster) {
            self.lineage.observe(state.recoveries.as_deref());
            self.lineage.check(&state).map_err(|conflict| conflict.to_string())?;
        }
        Ok(state)
    }

    /// Asks for the state of the node `name`. Fails if another node has its address, or it has no cluster. A node
    /// that is empty, or waits as a sole voter, is told where its cluster is.
    pub(super) async fn describe(&mut self, name: &str) -> Result<NodeState, String> {
        let state = self.state().await?;
        let is_held_back = state.has_metadata && state.voters.len() == 1 && state.running.is_empty();
        // A node without `--name` has lost its name with its folder.
        let is_same_node = state.node.name == name || state.node.name == state.node.address;
        if is_same_node && (state.cluster.is_none() || is_held_back) {
            self.ask::<()>(&Control::Introduce(self.own_address.clone())).await?;
        }
        if state.node.name != name {
            return Err(format!("node '{}' has its address now", state.node.name));
        }
        if state.cluster != Some(self.hello.cluster) {
            return Err("it runs with an empty folder, and has not joined again yet".to_owned());
        }
        Ok(state)
    }

    pub(super) async fn ask<T: DeserializeOwned>(&mut self, operation: &Control) -> Result<T, String> {
        let late = |_| format!("no answer within {} s", DESCRIBE_TIMEOUT.as_secs());
        let reply = timeout(DESCRIBE_TIMEOUT, self.exchange(operation)).await.map_err(late)??;
        serde_json::from_slice(&reply).map_err(|error| format!("unexpected reply ({error}): update its program"))
    }

    /// Keeps the connection only after a reply, so that a late one is never taken for that of the next request.
    async fn exchange(&mut self, operation: &Control) -> Result<bytes::Bytes, String> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => self.connector.connect(&self.hello).await.map_err(|error| match error {
                // Its advice is for clients.
                ConnectError::Unreachable { source, .. } => source.to_string(),
                error => error.to_string(),
            })?,
        };
        let mut batch = vec![Request::Operation { id: 1, json: operation.encode() }];
        connection.sender.send(&mut batch).await.map_err(|error| error.to_string())?;
        let mut answers = Vec::new();
        while connection.receiver.recv(&mut answers).await.map_err(|error| error.to_string())? {
            for answer in answers.drain(..) {
                match answer {
                    Answer::Aux { value: Some(reply), .. } => {
                        self.connection = Some(connection);
                        return Ok(reply);
                    }
                    Answer::Failed { why, .. } => return Err(why.to_string()),
                    Answer::Closing { reason } => return Err(reason),
                    _ => {}
                }
            }
        }
        Err("it closed the connection".to_owned())
    }
}

/// The placement actions that are requests to a server, while they are in flight. Each has its own task, which ends
/// within [`DESCRIBE_TIMEOUT`].
pub(super) struct Requests {
    node: Rc<LocalNode>,
    in_flight: Vec<(Action, JoinHandle<()>)>,
}

impl Requests {
    pub(super) fn new(node: &Rc<LocalNode>) -> Self {
        Self { node: Rc::clone(node), in_flight: Vec::new() }
    }

    /// Starts the request that was planned from `tree`, and calls `done` with whether it was still current. Returns
    /// `false` if the same request is in flight, or the action does not need a request.
    pub(super) fn send(
        &mut self,
        action: Action,
        tree: &Tree,
        done: fn(&LocalNode, &Action, Result<bool, String>),
    ) -> bool {
        let Some(basis) = Basis::of(&action, tree) else { return false };
        self.in_flight.retain(|(_, task)| !task.is_finished());
        let (address, operation) = match &action {
            _ if self.in_flight.iter().any(|(other, _)| *other == action) => return false,
            &Action::Drain { replica, ref leader, is_drained } => {
                (leader, Control::DrainFrom { basis, replica, is_drained })
            }
            Action::MoveLeader { to, .. } => (to, Control::TakeOverFrom(basis)),
            _ => return false,
        };
        let mut channel = Channel::new(&self.node, address);
        let sent = action.clone();
        let node = Rc::clone(&self.node);
        let task = spawn_local(async move {
            let reply = channel.ask::<Option<String>>(&operation).await;
            done(&node, &sent, reply.map(|outdated| outdated.is_none()));
        });
        self.in_flight.push((action, task));
        true
    }
}
