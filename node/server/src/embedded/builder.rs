//! The settings of an embedded cluster.

use flexlog_protocol::journal::TAG_SLOT_BYTES;
use flexlog_storage_pm::device::DeviceKind;
use flexlog_tree_config::access::AccessMode;

use super::{Embedded, Options, Ready, Security, SsdPlace, StartError, up};
use crate::access::exposure::ModeOption;
use crate::context::Context;
use crate::metrics::Monitoring;

/// Configures and starts one cluster. Its settings do not affect the other clusters of the program.
///
/// ```no_run
/// use flexlog_server::embedded::Embedded;
///
/// let cluster = Embedded::builder("data").replicas(1).tag_memory(64 << 20).start()?;
/// assert!(cluster.monitoring().is_ready());
/// # Ok::<(), flexlog_server::embedded::StartError>(())
/// ```
#[derive(Debug)]
#[must_use]
pub struct Builder {
    pub(super) options: Options,
    pub(super) context: Context,
    mode: Option<AccessMode>,
}

impl Builder {
    pub(super) fn new(options: Options) -> Self {
        Self { options, context: Context::default(), mode: None }
    }

    /// Listens for clients at this address. By default only clients in this process can connect. Beyond loopback, the
    /// cluster starts only if its rights are on, or with [`Builder::open_access`].
    pub fn listen(mut self, address: impl Into<String>) -> Self {
        self.options.listen = Some(address.into());
        self
    }

    /// Allows an address beyond loopback while rights are off. Everybody who reaches it may then do everything.
    pub fn open_access(mut self) -> Self {
        self.mode = Some(AccessMode::Open);
        self
    }

    /// The replicas of each shard: 1 to 15, and 3 by default. An existing cluster must have this number.
    pub fn replicas(mut self, count: u32) -> Self {
        self.options.replicas = Some(count);
        self
    }

    /// The shards, each on its own thread: 1 to 64, and 1 by default. An existing cluster can only grow.
    pub fn shards(mut self, count: u32) -> Self {
        self.options.shards = Some(count);
        self
    }

    /// The size limit of each replica's area.
    pub fn area_limit(mut self, bytes: u64) -> Self {
        self.options.area_limit = bytes;
        self
    }

    /// The segment size of a new replica's area: a multiple of 4096 from 8 MiB to 1 GiB.
    pub fn segment_bytes(mut self, bytes: u64) -> Self {
        self.options.segment_bytes = bytes;
        self
    }

    /// The device for the areas. By default it suits the file system.
    pub fn device(mut self, device: DeviceKind) -> Self {
        self.options.device = Some(device);
        self
    }

    /// The location of the SSD files.
    pub fn ssd(mut self, place: SsdPlace) -> Self {
        self.options.ssd = place;
        self
    }

    /// The archive for the oldest SSD files: a folder, or `s3://BUCKET/PREFIX` (also `gs://` and `az://`) with
    /// credentials from the provider's environment variables.
    pub fn archive(mut self, address: impl Into<String>) -> Self {
        self.options.archive = Some(address.into());
        self
    }

    /// The size of each replica's SSD files above which the oldest move to the archive.
    pub fn ssd_limit(mut self, bytes: u64) -> Self {
        self.options.ssd_limit = bytes;
        self
    }

    /// The percentage of an area, 1 to 99, above which its oldest records move to SSD files. By default, or with 0,
    /// they move above half of it, and on a disk also above 256 MiB.
    pub fn high_mark(mut self, percent: u8) -> Self {
        self.options.high_mark = (percent != 0).then_some(percent);
        self
    }

    /// The size of each replica's read cache.
    pub fn cache_bytes(mut self, bytes: u64) -> Self {
        self.options.cache_bytes = bytes;
        self
    }

    /// The size of the cache for auxiliary data; 0 turns it off.
    pub fn aux_bytes(mut self, bytes: u64) -> Self {
        self.options.aux_bytes = bytes;
        self
    }

    /// The rate at which each replica is scrubbed for damage, in MiB per second; 0 turns that off.
    pub fn scrub_mib_s(mut self, rate: u32) -> Self {
        self.options.scrub_mib_s = rate;
        self
    }

    /// Whether missing metadata is rebuilt from the replicas, for use when its newest copy is lost. Colors whose names
    /// are lost are named `lost-` followed by their id.
    pub fn rebuild_metadata(mut self, is_allowed: bool) -> Self {
        self.options.rebuild_metadata = is_allowed;
        self
    }

    /// The memory limit for each replica's tags and idempotency keys, at 128 bytes each; 2 GiB by default.
    pub fn tag_memory(mut self, bytes: u64) -> Self {
        self.context.tag_memory = bytes;
        self
    }

    /// The readiness and the metrics of the cluster, which can be served while it still starts.
    #[must_use]
    pub fn monitoring(&self) -> Monitoring {
        self.context.monitoring.clone()
    }

    /// Starts the cluster on a background thread, and returns once it serves.
    ///
    /// # Errors
    /// A setting is invalid, or the folder, address or thread cannot be set up.
    pub fn start(self) -> Result<Embedded, StartError> {
        Embedded::spawn(self)
    }

    /// Runs the cluster on this thread until `stopped` completes. Calls `ready` once it serves.
    ///
    /// # Errors
    /// Those of [`Builder::start`]. After `ready` was called, only if a shard's thread fails.
    pub async fn run(self, ready: impl FnOnce(Ready), stopped: impl Future<Output = ()>) -> Result<(), StartError> {
        let bytes = self.context.tag_memory;
        if bytes < TAG_SLOT_BYTES {
            return Err(StartError::Replicas(format!(
                "a tag_memory of {bytes} bytes is too small for one tag: give at least {TAG_SLOT_BYTES}"
            )));
        }
        let security = Security { mode: self.mode, option: ModeOption::Builder, ..Security::default() };
        up::run(self.options, self.context, security, ready, stopped).await
    }
}
