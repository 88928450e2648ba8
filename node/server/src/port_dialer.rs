//! Connects the clients of a node's HTTP port to the servers of its cluster.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use flexlog_client::{ClientConnection, Connect, ConnectError, Dialer, Hello};

use crate::access::Access;
use crate::transport::NodeDialer;

/// Dials like the node itself. Its clients must present a token, even an empty one, which replaces the node's rights.
#[derive(Clone)]
pub struct PortDialer {
    node: NodeDialer,
    /// Set if the node has certificates. HTTP callers have none, and must not get in by the node's.
    access: Option<Arc<Access>>,
    address: String,
}

impl PortDialer {
    pub(crate) fn new(node: NodeDialer, access: Option<Arc<Access>>) -> Self {
        Self { node, access, address: String::new() }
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
        self.node.dial(&self.address).connect(hello).await
    }

    fn address(&self) -> String {
        self.address.clone()
    }
}
