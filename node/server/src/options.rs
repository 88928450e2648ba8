//! The settings of a process. A cluster of one process is given them; a process of a larger one takes them from its topology.

use std::path::PathBuf;
use std::time::Duration;

use flexlog_protocol::{SeqNum, ShardId, limits};
use flexlog_storage_pm::device::DeviceKind;

/// The smallest segment: the largest append and the largest entry fit into one.
pub const MIN_SEGMENT_BYTES: u64 = 2 * limits::MAX_TOKEN_BYTES as u64;

/// The default of [`Options::ssd_limit`].
pub const SSD_LIMIT_BYTES: u64 = 10 << 30;

/// The shard that every cluster of one process has. The root leads it.
pub(crate) const FIRST_SHARD: ShardId = ShardId(1);

/// Where older records go when a replica's area fills.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum SsdPlace {
    /// Into a folder `ssd` beside the area.
    #[default]
    Beside,
    /// Into a folder of each replica's in this one.
    In(PathBuf),
    /// Nowhere: a full area takes no more until something is trimmed. Not for replicas that have SSD files.
    Nowhere,
}

/// How a cluster is to be started.
#[derive(Clone, Debug)]
pub struct Options {
    /// The folder that holds everything; made if need be.
    pub directory: PathBuf,
    /// Where to listen for clients; within the process alone where it is `None`.
    pub listen: Option<String>,
    /// How many replicas each shard of a new cluster has: 1 to 15. An existing one must have as many, where it is given.
    pub replicas: Option<u32>,
    /// How many shards the cluster has, each on a thread of its own: 1 to 64. An existing one grows to as many, and is refused if
    /// it has more. Where it is `None`, an existing one keeps its number and a new one has one shard.
    pub shards: Option<u32>,
    /// Bytes that each replica's area may grow to.
    pub area_limit: u64,
    /// Bytes of a segment of a new replica's area: a multiple of 4096, at least [`MIN_SEGMENT_BYTES`].
    pub segment_bytes: u64,
    /// The device of every replica's area; the one that suits its file system where it is `None`.
    pub device: Option<DeviceKind>,
    /// Where older records go.
    pub ssd: SsdPlace,
    /// Where the oldest SSD files go: `s3://BUCKET/PREFIX`, with the `AWS_` variables of the environment, or a folder.
    pub archive: Option<String>,
    /// Bytes of each replica's SSD files above which they do, if there is an archive.
    pub ssd_limit: u64,
    /// Percent of an area, 1 to 99, above which its oldest records move to SSD files.
    pub high_mark: u8,
    /// Bytes of memory in which each replica keeps records that were read.
    pub cache_bytes: u64,
    /// Bytes of memory for what clients keep beside records, in equal parts for the shards; 0 for none.
    pub aux_bytes: u64,
    /// MiB a second that are read of each replica's records to find what is damaged; 0 for none.
    pub scrub_mib_s: u32,
    /// The most numbers of a color in one epoch; lower than the largest possible only in tests.
    pub numbers_per_epoch: u32,
    /// How often the progress of colors is sampled; more often than every 10 s only in tests.
    pub sample_every: Duration,
    /// Make up for what the metadata lacks from what the replicas know, in place of refusing it: for when its newest copy is
    /// lost. Colors whose names are lost are called `lost-` and their id.
    pub rebuild_metadata: bool,
}

impl Options {
    /// A cluster in `directory` with the defaults.
    #[must_use]
    pub fn new(directory: impl Into<PathBuf>) -> Self {
        Self {
            directory: directory.into(),
            listen: None,
            replicas: None,
            shards: None,
            area_limit: limits::AREA_LIMIT_BYTES,
            segment_bytes: limits::SEGMENT_BYTES,
            device: None,
            ssd: SsdPlace::default(),
            archive: None,
            ssd_limit: SSD_LIMIT_BYTES,
            high_mark: flexlog_storage_pm::Options::default().high_mark,
            cache_bytes: limits::CACHE_BYTES,
            aux_bytes: limits::AUX_CACHE_BYTES,
            scrub_mib_s: limits::SCRUB_MIB_S,
            numbers_per_epoch: SeqNum::MAX_COUNT,
            sample_every: Duration::from_secs(10),
            rebuild_metadata: false,
        }
    }

    /// Where the ages of records are stored: those of a process of a larger cluster as those of the first shard.
    pub(crate) fn retention_file(&self, shard: ShardId) -> PathBuf {
        self.directory.join(match shard {
            FIRST_SHARD => "retention.json".to_owned(),
            _ => format!("retention-{shard}.json"),
        })
    }
}
