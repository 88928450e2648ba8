//! Connects the clients of a node's HTTP and Kafka ports to the servers of its cluster.

use std::fmt;
use std::sync::{Arc, Weak};

use async_trait::async_trait;
use flexlog_client::{ClientConnection, Connect, ConnectError, Dialer, Hello};
use flexlog_protocol::{address, wire};

use crate::access::Access;
use crate::server::Directory;
use crate::transport::NodeDialer;

/// The servers in this process, which are reached without a socket and without encoding.
pub(crate) struct LocalServers {
    /// The node's advertised address.
    pub(crate) address: String,
    pub(crate) hello: Hello,
    pub(crate) directory: Arc<Directory>,
    /// Weak, because the ports outlive a node that restarts within its process.
    pub(crate) access: Weak<Access>,
}

impl LocalServers {
    /// `None` unless one of them runs at `to` and accepts `hello`. The handshake on a socket then gives the reason.
    async fn connect(&self, to: &str, hello: &Hello) -> Option<ClientConnection> {
        let (node, server) = address::split(to);
        if node != self.address || server.is_empty() || wire::mismatch(&self.hello, hello).is_some() {
            return None;
        }
        let access = self.access.upgrade()?;
        let mut connection = self.directory.connect_as_node(server, &access, &self.hello).await?;
        to.clone_into(&mut connection.peer);
        Some(connection)
    }
}

/// Dials like the node itself. Its clients must present a token, even an empty one, which replaces the node's rights.
#[derive(Clone)]
pub struct PortDialer {
    node: NodeDialer,
    local: Arc<LocalServers>,
    /// Set if the node has certificates. HTTP callers have none, and must not get in by the node's.
    access: Option<Arc<Access>>,
    address: String,
}

impl PortDialer {
    pub(crate) fn new(node: NodeDialer, local: LocalServers, access: Option<Arc<Access>>) -> Self {
        Self { node, local: Arc::new(local), access, address: String::new() }
    }
}

impl fmt::Debug for PortDialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PortDialer").finish_non_exhaustive()
    }
}

impl Dialer for PortDialer {
    fn dial(&self, address: &str) -> Box<dyn Connect> {
        Box::new(Self { address: address.to_owned(), ..self.clone() })
    }
}

#[async_trait]
impl Connect for PortDialer {
    async fn connect(&self, hello: &Hello) -> Result<ClientConnection, ConnectError> {
        if self.access.as_ref().is_some_and(|access| !access.admits_anonymous()) {
            let reason = "a certificate is required: start the nodes with --access rights or --access open".to_owned();
            return Err(ConnectError::Refused { address: self.address(), reason });
        }
        if let Some(connection) = self.local.connect(&self.address, hello).await {
            return Ok(connection);
        }
        self.node.dial(&self.address).connect(hello).await
    }

    fn address(&self) -> String {
        self.address.clone()
    }
}
