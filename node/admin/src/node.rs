//! Operations on the nodes of a `flexlog serve` cluster, sent to a node's gateway as JSON.

mod list;
#[doc(hidden)]
pub mod load;

use flexlog_protocol::ClusterId;
use flexlog_tree_config::nodes::Settings;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub use self::list::{NodeInfo, NodeList, has_nodes};
use crate::control::Control;
use crate::{Cluster, Error};

/// A request to a node. Each is idempotent. A node without a cluster answers only the first three.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum NodeOperation {
    /// Replies with the node's [`NodeState`](flexlog_tree_config::nodes::NodeState).
    Describe,
    /// Creates a cluster of the node's peers, unless it or one of them has one. Replies with [`Founded`].
    Init(Settings),
    /// Tells an empty node the address of a member of the cluster that lists it, in case its peers are gone.
    Introduce(String),
    /// Replies with a [`NodeList`]. Like the status, it needs only some role.
    List,
    /// Starts removing the node of this name.
    Remove(String),
    /// Cancels the removal of the node of this name.
    Keep(String),
    /// Changes the cluster's settings. Replies with the new [`Settings`].
    Configure(SettingsChange),
}

impl NodeOperation {
    /// Whether an encoded operation is one like [`Self::Describe`], with which nodes poll one another.
    #[must_use]
    pub fn is_poll(json: &[u8]) -> bool {
        Control::decode(json).is_ok_and(|control| control.is_poll())
    }
}

/// New values for some of the [`Settings`]. `None` keeps the current one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SettingsChange {
    /// The replicas of each shard.
    pub replicas: Option<u32>,
    /// The number of shards.
    pub shards: Option<u32>,
    /// How long a node may be unreachable before it is replaced, in seconds.
    pub replace_after_secs: Option<u64>,
}

/// The reply to [`NodeOperation::Init`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Founded {
    /// The cluster's id.
    pub cluster: ClusterId,
    /// Whether this request created it.
    pub is_new: bool,
    /// What keeps it from serving with all its voters and replicas, if anything does.
    pub awaited: Option<String>,
}

impl Founded {
    /// The reply for a cluster that the request has created.
    #[must_use]
    pub fn created(cluster: ClusterId, awaited: Option<String>) -> Self {
        Self { cluster, is_new: true, awaited }
    }

    /// The reply for a cluster that existed before the request.
    #[must_use]
    pub fn existing(cluster: ClusterId, awaited: Option<String>) -> Self {
        Self { cluster, is_new: false, awaited }
    }
}

impl Cluster {
    /// Executes an operation at the connected node, and returns its reply.
    ///
    /// # Errors
    /// Those of the operation; [`Error::Outdated`].
    pub async fn operate_node<T: DeserializeOwned>(&self, operation: &NodeOperation) -> Result<T, Error> {
        self.send(operation).await
    }
}
