//! The settings of a process: given directly for a single-process cluster, and derived from the topology file
//! otherwise.

use std::ffi::OsString;
use std::path::PathBuf;

use flexlog_protocol::{SeqNum, ShardId, limits};
use flexlog_storage_pm::device::DeviceKind;

/// The smallest segment size, in bytes. The largest append and the largest entry fit in it.
pub const MIN_SEGMENT_BYTES: u64 = 2 * limits::MAX_TOKEN_BYTES as u64;

/// The default of [`Options::ssd_limit`].
pub const SSD_LIMIT_BYTES: u64 = 10 << 30;

/// The shard that every single-process cluster has. The root leads it.
pub(crate) const FIRST_SHARD: ShardId = ShardId(1);

/// The file that marks the folder of a `flexlog serve` node.
pub(crate) const NODE_IDENTITY_FILE: &str = "node.json";

/// An environment variable, unless it is unset or blank.
pub(crate) fn variable(name: &str) -> Option<OsString> {
    std::env::var_os(name).filter(|value| !value.as_encoded_bytes().trim_ascii().is_empty())
}

/// The location of the SSD files, to which older records move when a replica's area fills.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum SsdPlace {
    /// A folder `ssd` next to the area.
    #[default]
    Beside,
    /// A subfolder for each replica inside this folder.
    In(PathBuf),
    /// No SSD files: a full area refuses appends until records are trimmed. Invalid for replicas that already have SSD
    /// files.
    Nowhere,
}

/// The settings of a process and of its replicas.
#[derive(Clone, Debug)]
pub struct Options {
    /// The data folder; created if it does not exist.
    pub directory: PathBuf,
    /// The address to listen on for clients; with `None`, only clients in this process can connect.
    pub listen: Option<String>,
    /// Replicas per shard in a new cluster: 1 to 15. If set, an existing cluster must have the same number.
    pub replicas: Option<u32>,
    /// The number of shards, each on its own thread: 1 to 64. An existing cluster grows to this number, and is refused
    /// if it has more. With `None`, an existing cluster keeps its shards and a new one gets one.
    pub shards: Option<u32>,
    /// The size limit of each replica's area, in bytes.
    pub area_limit: u64,
    /// The segment size of a new replica's area, in bytes: a multiple of 4096 from [`MIN_SEGMENT_BYTES`] to 1 GiB.
    pub segment_bytes: u64,
    /// The device for every replica's area; with `None`, it is chosen to suit the file system.
    pub device: Option<DeviceKind>,
    /// The location of the SSD files.
    pub ssd: SsdPlace,
    /// The archive for the oldest SSD files: a folder, or `s3://BUCKET/PREFIX` (also `gs://` and `az://`) with
    /// credentials from the provider's environment variables.
    pub archive: Option<String>,
    /// Bytes of SSD files per replica above which the oldest move to the archive, if there is one.
    pub ssd_limit: u64,
    /// Percent of an area, 1 to 99, above which its oldest records move to SSD files. With `None` they move above half
    /// of the area, and on a disk also above 256 MiB, which shortens a start.
    pub high_mark: Option<u8>,
    /// The size of each replica's read cache, in bytes.
    pub cache_bytes: u64,
    /// The size of the cache for auxiliary data, in bytes, divided equally among the shards; 0 turns it off.
    pub aux_bytes: u64,
    /// The rate at which each replica's records are scrubbed for damage, in MiB per second; 0 turns scrubbing off.
    pub scrub_mib_s: u32,
    /// The most numbers that a color gets in one epoch. Only tests lower it.
    pub numbers_per_epoch: u32,
    /// Rebuild missing metadata from the replicas instead of refusing to start; for use when the newest copy is lost.
    /// Colors whose names are lost are named `lost-` followed by their id.
    pub rebuild_metadata: bool,
}

impl Options {
    /// The default settings for a cluster in `directory`.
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
            high_mark: None,
            cache_bytes: limits::CACHE_BYTES,
            aux_bytes: limits::AUX_CACHE_BYTES,
            scrub_mib_s: limits::SCRUB_MIB_S,
            numbers_per_epoch: SeqNum::MAX_COUNT,
            rebuild_metadata: false,
        }
    }

    /// The path of the file with the progress of a shard's compactions, beside its retention file.
    pub(crate) fn compaction_file(&self, shard: ShardId) -> PathBuf {
        self.directory.join(match shard {
            FIRST_SHARD => "compaction.json".to_owned(),
            _ => format!("compaction-{shard}.json"),
        })
    }

    /// The path of a shard's retention file. A process of a multi-process cluster uses that of the first shard.
    pub(crate) fn retention_file(&self, shard: ShardId) -> PathBuf {
        self.directory.join(match shard {
            FIRST_SHARD => "retention.json".to_owned(),
            _ => format!("retention-{shard}.json"),
        })
    }
}
