//! The counters and snapshots that one server publishes to other threads.

use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use flexlog_engine::{MemberState, Slow, Stopwatch, Written};
use flexlog_protocol::api::{PositionStatus, ShardStatus};
use flexlog_protocol::peer::Peer;
use flexlog_protocol::{ClusterId, Color, ReplicaId, SeqNum, ShardId};
use flexlog_tree_config::nodes::vitals::Vitals;
use parking_lot::Mutex;
use prometheus::{Histogram, HistogramOpts};

use super::meter::{FAILURES, REFUSALS};
use crate::access::Access;
use crate::engine::Engine;

/// Upper bounds of the latency buckets, in seconds: from a fence in memory to a client's timeout.
const BUCKETS: [f64; 20] = [
    1e-6, 1e-5, 2.5e-5, 5e-5, 1e-4, 2.5e-4, 5e-4, 1e-3, 2.5e-3, 5e-3, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5,
    10.0, 30.0,
];

/// A counter with a single writing thread, so that adding needs no locked instruction.
#[derive(Default)]
pub(super) struct Count(AtomicU64);

impl Count {
    pub(super) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    pub(super) fn add(&self, more: u64) {
        self.set(self.get() + more);
    }

    fn set(&self, count: u64) {
        self.0.store(count, Ordering::Relaxed);
    }
}

/// The counters that a server updates as events happen.
#[derive(Default)]
pub(super) struct Counts {
    pub(super) appends: Count,
    pub(super) records: Count,
    pub(super) bytes: Count,
    pub(super) append_requests: Count,
    pub(super) reads: Count,
    pub(super) read_bytes: Count,
    pub(super) delivered: Count,
    pub(super) delivered_bytes: Count,
    pub(super) connections: Count,
    pub(super) refusals: [Count; REFUSALS.len()],
    pub(super) failures: [Count; FAILURES.len()],
}

/// The work of a server's cleaner.
#[derive(Clone, Default)]
pub(crate) struct CompactionStats {
    /// The colors that it compacts, and those of them that are queued or failing.
    pub(crate) colors: u64,
    pub(crate) queued: u64,
    pub(crate) failing: u64,
    pub(crate) passes: u64,
    pub(crate) removed_records: u64,
}

/// A server's counters, histograms and latest snapshot. Only the server's thread writes them.
pub(crate) struct Report {
    /// The server's name in the cluster.
    pub(super) process: String,
    pub(super) cluster: ClusterId,
    /// Decides who may read the report.
    pub(super) access: Arc<Access>,
    /// The shard whose records the server stores.
    pub(super) shard: Option<ShardId>,
    pub(super) counts: Counts,
    pub(crate) compaction: Mutex<CompactionStats>,
    pub(crate) holds: Mutex<Vec<crate::server::holds::Hold>>,
    pub(super) vitals: Mutex<Vitals>,
    pub(super) append_seconds: Histogram,
    pub(super) read_seconds: Histogram,
    pub(super) sync_seconds: Vec<(ReplicaId, Histogram)>,
    /// Locked only to copy or replace the pointer.
    snapshot: Mutex<Arc<Snapshot>>,
}

impl Report {
    /// The report of the server that runs `engine`. Starts timing the engine's fences.
    pub(crate) fn new(process: &str, cluster: ClusterId, access: &Arc<Access>, engine: &mut Engine) -> Self {
        let mut sync_seconds = Vec::new();
        engine.time_fences(|replica| {
            let histogram = latencies();
            sync_seconds.push((replica, histogram.clone()));
            Box::new(FenceTimer { histogram, began: Instant::now() })
        });
        Self {
            process: process.to_owned(),
            cluster,
            access: Arc::clone(access),
            shard: engine.members().first().map(|member| member.replica().shard()),
            counts: Counts::default(),
            compaction: Mutex::default(),
            holds: Mutex::default(),
            vitals: Mutex::default(),
            append_seconds: latencies(),
            read_seconds: latencies(),
            sync_seconds,
            snapshot: Mutex::new(Arc::new(Snapshot::starting())),
        }
    }

    /// Copies the engine's counters.
    pub(crate) fn set_written(&self, Written { appends, records, bytes }: Written) {
        self.counts.appends.set(appends);
        self.counts.records.set(records);
        self.counts.bytes.set(bytes);
    }

    /// Publishes `snapshot`, and returns the previous one.
    pub(crate) fn publish(&self, snapshot: Arc<Snapshot>) -> Arc<Snapshot> {
        mem::replace(&mut *self.snapshot.lock(), snapshot)
    }

    pub(crate) fn snapshot(&self) -> Arc<Snapshot> {
        Arc::clone(&self.snapshot.lock())
    }
}

/// A latency histogram. Its real name is set on export.
#[expect(clippy::expect_used, reason = "the name and the buckets are constants")]
fn latencies() -> Histogram {
    Histogram::with_opts(HistogramOpts::new("seconds", "Latencies.").buckets(BUCKETS.to_vec())).expect("they are valid")
}

struct FenceTimer {
    histogram: Histogram,
    began: Instant,
}

impl Stopwatch for FenceTimer {
    fn start(&mut self) {
        self.began = Instant::now();
    }

    fn stop(&mut self) {
        self.histogram.observe(self.began.elapsed().as_secs_f64());
    }
}

/// The state of a server at one moment.
#[derive(Clone)]
pub(crate) struct Snapshot {
    pub(crate) taken: Instant,
    pub(crate) phase: Phase,
    /// The server runs in a node, behind its gateway.
    pub(crate) is_hosted: bool,
    /// The server is a node's gateway, which reports the problems of the whole node.
    pub(crate) is_gateway: bool,
    pub(crate) connections: u64,
    /// `None` for a replica's process.
    pub(crate) position: Option<PositionState>,
    /// The shards that it leads or has members of.
    pub(crate) shards: Vec<ShardState>,
    pub(crate) links: Vec<Link>,
    /// The metadata did not answer the latest probe.
    pub(crate) is_metadata_unreachable: bool,
    /// The number of colors in the cluster, as of the metadata's last answer.
    pub(crate) colors: Option<u64>,
    /// A certificate is about to expire, or was not renewed.
    pub(crate) has_certificate_warning: bool,
    /// A certificate is in its last days.
    pub(crate) is_certificate_expiring: bool,
    /// Its replicas whose archived files are missing or cut.
    pub(crate) lacking_objects: Vec<ReplicaId>,
    pub(crate) jobs: Vec<flexlog_protocol::api::JobStatus>,
}

impl Snapshot {
    pub(super) fn starting() -> Self {
        Self {
            taken: Instant::now(),
            phase: Phase::Starting,
            is_hosted: false,
            is_gateway: false,
            connections: 0,
            position: None,
            shards: Vec::new(),
            links: Vec::new(),
            is_metadata_unreachable: false,
            colors: None,
            has_certificate_warning: false,
            is_certificate_expiring: false,
            lacking_objects: Vec::new(),
            jobs: Vec::new(),
        }
    }

    /// The link to `peer`, if it exists and is disconnected.
    pub(super) fn broken_link(&self, peer: Peer) -> Option<&Link> {
        self.links.iter().find(|link| link.peer == peer && !link.is_up)
    }
}

/// The lifecycle phase of a server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Phase {
    Starting,
    Running,
    Stopping,
}

/// A server's state as the holder or a standby of its position.
#[derive(Clone, Default)]
pub(crate) struct PositionState {
    pub(crate) status: PositionStatus,
    pub(crate) is_held: bool,
    /// The names of the children that have not reported yet.
    pub(crate) awaited: Vec<String>,
    /// The parent position.
    pub(crate) parent: Option<Peer>,
    pub(crate) claims: u64,
    /// The number of claims that took over from another process.
    pub(crate) failovers: u64,
}

/// A shard, as one server sees it.
#[derive(Clone)]
pub(crate) struct ShardState {
    pub(crate) status: ShardStatus,
    /// The tag slots of the members here.
    pub(crate) max_tags: u64,
    /// The used slots for decisions on atomic appends.
    pub(crate) decisions: usize,
    /// The first record without an intact copy.
    pub(crate) lost: Option<(Color, SeqNum)>,
    /// The position that leads it.
    pub(crate) leaf: Peer,
    pub(crate) view: Vec<ReplicaId>,
    pub(crate) min_view: u32,
    /// The name of each replica's node, in a cluster of nodes.
    pub(crate) nodes: Vec<(ReplicaId, String)>,
    /// A local replica was a member so recently that it may only have had a hiccup.
    pub(crate) was_member: bool,
    /// Only at the leader: each replica's lag, in entries.
    pub(crate) lags: Option<Vec<(ReplicaId, u64)>>,
    /// The number of view changes that this server has made.
    pub(crate) view_changes: u64,
    /// The local replicas whose stores opened.
    pub(crate) members: Vec<MemberState>,
    /// Only at the leader: the member that delays the others.
    pub(crate) slow: Option<Slow>,
    /// The cause of a long wait of its appends.
    pub(crate) stall: Option<super::Wait>,
    /// The local replicas whose storage is filling, each with the time until it is full at the current rate.
    pub(crate) full_in: Vec<(ReplicaId, Duration)>,
}

/// A link to another server.
#[derive(Clone)]
pub(crate) struct Link {
    pub(crate) peer: Peer,
    pub(crate) name: String,
    pub(crate) is_up: bool,
    pub(crate) queued_bytes: u64,
}
