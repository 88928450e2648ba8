//! Sends operations on topics to the log.

use std::sync::Arc;

use flexlog_admin::control::Control;
use flexlog_client::{Client, ColorError, Failure, StatusError};
use serde::de::DeserializeOwned;
use tokio::sync::OnceCell;

use crate::Node;
use crate::error::{Error, Result};

pub(super) struct Store {
    /// The gateway's own client. It turns to other nodes while this one is slow, and they may run an older program.
    pub client: Client,
    node: Arc<dyn Node>,
    /// A client that never learns of another node.
    local: OnceCell<Client>,
}

impl Store {
    pub fn new(client: Client, node: Arc<dyn Node>) -> Self {
        Self { client, node, local: OnceCell::new() }
    }

    pub async fn send<T: DeserializeOwned>(&self, topic: &str, operation: Control) -> Result<T> {
        let json = operation.encode();
        let outcome = match self.client.operate(json.clone()).await {
            Err(StatusError::Failed { why: Failure::Unsupported(_), .. } | StatusError::Unexpected { .. }) => {
                let local = self.local.get_or_try_init(|| self.node.connect_as_node()).await;
                local.map_err(Error::unavailable)?.operate(json).await
            }
            outcome => outcome,
        };
        match outcome {
            Ok(reply) => serde_json::from_slice(&reply).map_err(Error::unavailable),
            Err(StatusError::Failed { why, .. }) => {
                Err(ColorError::Failed { color: topic.to_owned(), address: self.client.address(), why }.into())
            }
            Err(error) => Err(Error::unavailable(error)),
        }
    }
}
