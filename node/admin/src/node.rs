//! The arguments and replies of the [operations](crate::control) on the nodes of a `flexlog serve` cluster.

mod list;
pub mod load;

use flexlog_protocol::ClusterId;
use serde::{Deserialize, Serialize};

pub use self::list::{NodeInfo, NodeList, has_nodes};

/// New values for some of the [`Settings`](flexlog_tree_config::nodes::Settings). `None` keeps the current one.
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

/// The reply to [`Control::Init`](crate::control::Control::Init).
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
