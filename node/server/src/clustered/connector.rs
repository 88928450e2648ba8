//! Metadata connections between the processes of a cluster, also while they start.

use std::sync::{Arc, OnceLock};

use async_trait::async_trait;
use flexlog_net::{Accepted, ConnectError, NodeClaim, Shown};
use flexlog_protocol::ClusterId;
use flexlog_protocol::api::Role;
use flexlog_tree_config::raft::{Connect, Host};
use flexlog_tree_config::served::AskingConnection;

use super::RETRY_AFTER;
use crate::access::secret::NodeKey;
use crate::server::hello;
use crate::transport::Transport;

/// Opens metadata connections to other processes.
#[derive(Clone)]
pub(crate) struct Connector {
    pub(crate) transport: Transport,
    pub(crate) key: NodeKey,
    /// This process's cluster, once it is known.
    pub(crate) known: Arc<OnceLock<ClusterId>>,
}

impl Connector {
    /// The cluster's id; while it is unknown, zero, which matches any cluster.
    pub(crate) fn cluster(&self) -> ClusterId {
        self.known.get().copied().unwrap_or_default()
    }

    pub(crate) async fn connect_as(&self, cluster: ClusterId, address: &str) -> Result<AskingConnection, ConnectError> {
        self.transport.dial(address, &hello(cluster, Role::Metadata), &self.key).await
    }

    /// Connects without naming a cluster, if `error` arose because the process at `address` is of another one.
    pub(crate) async fn other_cluster(&self, address: &str, error: &ConnectError) -> Option<AskingConnection> {
        let known = self.known.get().filter(|_| matches!(error, ConnectError::Refused { .. }))?;
        let any = ClusterId::default();
        self.connect_as(any, address).await.ok().filter(|other| ![*known, any].contains(&other.hello.cluster))
    }
}

#[async_trait]
impl Connect for Connector {
    async fn connect(&self, address: &str) -> Result<AskingConnection, ConnectError> {
        let known = self.cluster();
        let error = match self.connect_as(known, address).await {
            Ok(connection) => return Ok(connection),
            Err(error) => error,
        };
        let found = self.other_cluster(address, &error).await.ok_or(error)?.hello.cluster;
        let reason = format!(
            "it is of another cluster ({found}) than this process ({known}). Keep the data of both, and check their \
             addresses and data folders"
        );
        Err(ConnectError::Refused { address: address.to_owned(), reason })
    }
}

/// Admits one metadata connection to a process that has not read the metadata yet. It goes by the policy in the
/// process's own copy.
pub(crate) struct EarlyVoter<'a> {
    host: &'a Host,
    needs_proof: bool,
}

impl<'a> EarlyVoter<'a> {
    /// With `always_needs_proof`, a peer must authenticate even while rights are off.
    pub(crate) fn new(host: &'a Host, key: &NodeKey, always_needs_proof: bool) -> Self {
        // Without a copy, only the node key shows that the cluster may have rights.
        let has_rights = host.has_rights().unwrap_or_else(|| !key.read().is_empty());
        Self { host, needs_proof: always_needs_proof || has_rights }
    }

    /// The reason to refuse a peer. `has_node_certificate`: its certificate is that of one of the cluster's processes.
    pub(crate) fn refusal(&self, shown: Shown<'_>, has_node_certificate: bool) -> Option<String> {
        match (shown.certificate, shown.claim) {
            _ if !self.needs_proof => None,
            (Some(_), claim) if has_node_certificate && claim != NodeClaim::None => None,
            (Some(_), _) => Some("its certificate is not that of one of the cluster's processes".to_owned()),
            (None, NodeClaim::Key) => None,
            (None, _) => Some(
                "it lacks this node's key: give both the same --secret-file, or copy node.key from the data folder \
                 here to its own"
                    .to_owned(),
            ),
        }
    }

    /// Serves the connection until it ends, or until rights are turned on and the peer has not authenticated.
    pub(crate) async fn serve(&self, accepted: Accepted) {
        let rights_are_on = async {
            while self.host.has_rights() != Some(true) {
                tokio::time::sleep(RETRY_AFTER).await;
            }
        };
        tokio::select! {
            _ = self.host.serve(accepted.into_connection()) => {}
            () = rights_are_on, if !self.needs_proof => {}
        }
    }
}
