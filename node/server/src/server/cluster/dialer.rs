//! Opens client connections to the other processes of a cluster, with a node's rights.

use std::time::Duration;

use flexlog_admin::Cluster;
use flexlog_client::Client;
use flexlog_net::{ClientConnection, ConnectError};
use flexlog_protocol::ClusterId;
use flexlog_protocol::api::Role;
use flexlog_tree_config::record::ReplicaRecord;
use tokio::time::timeout;

use crate::access::secret::NodeKey;
use crate::server::hello;
use crate::transport::{NodeDialer, Transport};

/// Timeout for probing another process.
pub(crate) const DIAL_TIMEOUT: Duration = Duration::from_secs(2);

/// The transport and the credentials for connections to other processes.
#[derive(Clone)]
pub(crate) struct Dialer {
    transport: Transport,
    key: NodeKey,
    cluster: ClusterId,
}

impl Dialer {
    pub(crate) fn new(transport: Transport, key: NodeKey, cluster: ClusterId) -> Self {
        Self { transport, key, cluster }
    }

    pub(crate) fn key(&self) -> &NodeKey {
        &self.key
    }

    pub(crate) fn transport(&self) -> &Transport {
        &self.transport
    }

    /// The equivalent for the client library.
    pub(crate) fn for_client(&self) -> NodeDialer {
        NodeDialer::new(self.transport.clone(), self.key.clone())
    }

    /// A client for operations; `None` if the process is unreachable.
    pub(crate) async fn connect(&self, address: &str) -> Option<Cluster> {
        let builder = Client::builder().dialer(self.for_client());
        Some(Cluster::new(builder.clone().connect(address).await.ok()?, builder))
    }

    pub(crate) async fn dial(&self, address: &str) -> Result<ClientConnection, ConnectError> {
        self.transport.dial(address, &hello(self.cluster, Role::Client), &self.key).await
    }

    /// Returns `None` unless the process accepts within [`DIAL_TIMEOUT`].
    pub(crate) async fn probe(&self, address: &str) -> Option<ClientConnection> {
        timeout(DIAL_TIMEOUT, self.dial(address)).await.ok()?.ok()
    }

    pub(crate) async fn reaches(&self, replica: &ReplicaRecord) -> bool {
        // A replica without an address is in this process.
        let Some(address) = replica.addresses.first() else { return true };
        self.probe(address).await.is_some()
    }
}
