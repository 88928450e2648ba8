//! The status of a process and its cluster, as carried by [`super::Answer::Status`].

use crate::ids::{ClusterId, Epoch, Lsn, Position, ReplicaId, ShardId, View};
use crate::peer::{Child, Peer};

/// The status of a process, and its knowledge of the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Status {
    /// The cluster.
    pub cluster: ClusterId,
    /// The node's version.
    pub version: String,
    /// The path of the process's data folder.
    pub directory: String,
    /// Time since the process started, in microseconds.
    pub uptime_micros: u64,
    /// Client connections.
    pub connections: u64,
    /// Colors of the cluster.
    pub colors: u64,
    /// Appends that were numbered here since the start.
    pub appends: u64,
    /// The shards that the process leads or has members of.
    pub shards: Vec<ShardStatus>,
    /// The process's name in the topology. In a single-process cluster, the name of the only position.
    pub process: String,
    /// The position that the process holds or is about to hold.
    pub position: Option<PositionStatus>,
    /// The links to the other processes that this process has sent anything to.
    pub links: Vec<LinkStatus>,
    /// The cluster's topology.
    pub tree: TreeInfo,
    /// Human-readable warnings of upcoming failures, such as certificates that expire soon.
    pub warnings: Vec<String>,
    /// The background jobs that the process runs now.
    pub jobs: Vec<JobStatus>,
}

/// The outcomes of a background job in one process.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct JobStatus {
    /// The job's name.
    pub name: String,
    /// The time since its last successful turn, in microseconds.
    pub success_ago_micros: Option<u64>,
    /// The time since its last failed turn, in microseconds.
    pub error_ago_micros: Option<u64>,
    /// That turn's error.
    pub error: String,
    /// The failed turns since its last successful one.
    pub failures: u32,
}

/// The status of a position, as its process sees it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PositionStatus {
    /// The position.
    pub position: Position,
    /// The position's name.
    pub name: String,
    /// The epoch in which the position is held; 0 before this process's first claim.
    pub epoch: Epoch,
    /// Set if the position grants numbers and all of its shards accept appends.
    pub serving: bool,
    /// The children that have not reported yet.
    pub awaited: Vec<Child>,
    /// The epoch of the position above, once that has sealed this one; the root has none.
    pub parent_epoch: Option<Epoch>,
    /// The number of owned colors that have numbers.
    pub colors: u64,
    /// The count of numbers granted for the owned colors since the process started.
    pub granted: u64,
    /// Requests that the position above has not answered yet.
    pub under_way: u64,
    /// Messages ignored since the claim, because they were out of order or from another incarnation.
    pub ignored: u64,
    /// Whether the process waits for another one that holds the position.
    pub standby: bool,
}

/// The status of a link to another process.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LinkStatus {
    /// The other end.
    pub peer: Peer,
    /// The peer's address.
    pub address: String,
    /// The human-readable reason why the link is down; `None` while it is connected.
    pub down: Option<String>,
    /// Bytes that the other end has not acknowledged.
    pub queued_bytes: u64,
}

/// The cluster's topology according to the metadata.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TreeInfo {
    /// The reason why the metadata is unavailable. If set, the other fields are the process's last copy, and the number
    /// of colors is unknown.
    pub stale: Option<String>,
    /// All positions, in ascending order.
    pub positions: Vec<PositionInfo>,
    /// All shards, in ascending order.
    pub shards: Vec<ShardPlace>,
}

/// A position according to the metadata.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PositionInfo {
    /// The position.
    pub position: Position,
    /// The name of the position, and of its first process.
    pub name: String,
    /// The position above; `None` at the root.
    pub parent: Option<Position>,
    /// The address of its first process. Empty in a single-process cluster.
    pub address: String,
    /// The epoch of the last claim; 0 before the first.
    pub epoch: Epoch,
    /// The address of the process that made the last claim. Empty before the first claim, and in a single-process
    /// cluster.
    pub holder: String,
    /// The addresses of its standbys, according to the answering process's topology.
    pub standbys: Vec<String>,
}

/// A shard according to the metadata.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ShardPlace {
    /// The shard.
    pub shard: ShardId,
    /// The position that leads the shard.
    pub leaf: Position,
    /// The view decided last.
    pub view: View,
    /// The fewest members that a view may have.
    pub min_view: u32,
    /// The shard's replicas, including those outside the view.
    pub replicas: Vec<ReplicaInfo>,
}

/// A replica according to the metadata.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ReplicaInfo {
    /// The replica.
    pub replica: ReplicaId,
    /// The address of its process. Empty in a single-process cluster.
    pub address: String,
}

/// The status of a shard, as its leader sees it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ShardStatus {
    /// The shard.
    pub shard: ShardId,
    /// The epoch of the shard's leader.
    pub epoch: Epoch,
    /// The number of the current view.
    pub view: u32,
    /// `recovering`, `serving` or `stopped: why`.
    pub state: String,
    /// The LSN of the last entry in the shard log.
    pub last: Lsn,
    /// The LSN of the last committed entry.
    pub commit: Lsn,
    /// Open sessions.
    pub sessions: u64,
    /// The tag slots in use, out of [`MAX_TAG_TAILS`](crate::limits::MAX_TAG_TAILS), according to a member.
    pub tags: u64,
    /// The status of each member.
    pub replicas: Vec<ReplicaStatus>,
}

/// The status of a replica.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ReplicaStatus {
    /// The replica.
    pub replica: ReplicaId,
    /// `ok`, or the reason why it refuses writes.
    pub state: String,
    /// The path of the replica's folder.
    pub path: String,
    /// A description of its device and that device's durability.
    pub device: String,
    /// Bytes of segments in use.
    pub used_bytes: u64,
    /// Bytes that the area may grow to.
    pub limit_bytes: u64,
    /// Numbers that can be read here from memory or the area.
    pub records: u64,
    /// Tokens staged.
    pub staged: u64,
    /// Bytes of memory that the replica's indexes use.
    pub index_bytes: u64,
    /// The number of times that the replica's store was opened.
    pub opened: u64,
    /// SSD files that older records moved to.
    pub ssd_files: u64,
    /// The total size of the SSD files, in bytes.
    pub ssd_bytes: u64,
    /// Records in these files, including trimmed ones whose space is not yet reclaimed.
    pub ssd_records: u64,
    /// Records that were found damaged since the process started.
    pub damaged: u64,
    /// Damaged records that were repaired from another replica.
    pub repaired: u64,
    /// Damaged records of which no other replica had an intact copy.
    pub lost: u64,
    /// Bytes of records that the scrubber has read.
    pub scrubbed_bytes: u64,
    /// Completed scrub passes.
    pub scrub_passes: u64,
    /// Seconds since the last scrub pass ended; 0 if none has.
    pub scrub_ended_secs: u64,
    /// The approximate space left for appends in bytes, SSD files included.
    pub left_bytes: u64,
    /// Set if the replica refuses appends for lack of space.
    pub full: bool,
    /// If the replica is full or nearly full: the cause and a next step.
    pub shortage: String,
}

impl ShardStatus {
    /// Whether the shard's state is `serving`.
    #[must_use]
    pub fn is_serving(&self) -> bool {
        self.state == "serving"
    }
}

impl ReplicaStatus {
    /// Whether the replica's store is open and has not failed. Otherwise [`ReplicaStatus::state`] is the error.
    #[must_use]
    pub fn is_ok(&self) -> bool {
        self.state == "ok"
    }
}
