//! The HTTP port's own client, which verifies idempotency keys with a node's rights.

use flexlog_client::{Client, ClientBuilder};
use flexlog_http::Problem;
use flexlog_net::in_process::Connector;
use tokio::sync::OnceCell;

use crate::metrics::Monitoring;

/// A client that is connected on first use.
#[derive(Default)]
pub struct Verifier {
    client: OnceCell<Client>,
}

pub(crate) fn as_node(monitoring: &Monitoring) -> Result<(ClientBuilder, Connector), Problem> {
    let found = monitoring.accesses().find_map(|access| access.as_node.lock().clone());
    found.ok_or_else(|| Problem::unavailable("the node is starting or stopping"))
}

impl Verifier {
    pub(super) async fn client(&self, monitoring: &Monitoring) -> Result<&Client, Problem> {
        let connect = || async {
            let (builder, connector) = as_node(monitoring)?;
            Ok(builder.connect_with(connector).await?)
        };
        self.client.get_or_try_init(connect).await
    }
}
