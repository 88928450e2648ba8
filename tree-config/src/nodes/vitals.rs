//! What a node measures about its own speed and load, and about the speed of the others.

use flexlog_protocol::{Color, ReplicaId};
use serde::{Deserialize, Serialize};

/// The measurements of one node. Times are means over the last seconds, in microseconds.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Vitals {
    /// The replicas that the leaders on this node find slow.
    pub slow_replicas: Vec<SlowReplica>,
    /// The nodes that answer its polls later than the others.
    pub slow_nodes: Vec<String>,
    /// The time of an append at its slowest replica, or until all members have it in a shard that it leads.
    pub append_micros: Option<u64>,
    /// The time of a sync at its slowest replica.
    pub sync_micros: Option<u64>,
    /// The free space of its folder's file system.
    pub free_bytes: Option<u64>,
    /// The busiest colors of the shards that it leads.
    pub busiest: Vec<ColorRate>,
}

/// A replica that delays its shard, or is kept out of the view for that.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SlowReplica {
    /// Its id.
    pub replica: ReplicaId,
    /// Its longest recent time to respond.
    pub micros: u64,
    /// The same for the other members.
    pub others_micros: u64,
}

/// What is appended to a color in one shard, each second.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ColorRate {
    /// The color.
    pub color: Color,
    /// The number of records.
    pub records: u64,
    /// Their size.
    pub bytes: u64,
}
