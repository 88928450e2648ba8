//! The storage options that `flexlog up` and `flexlog serve` share.

use std::path::Path;

use clap::{Args, ValueEnum};
use flexlog_objects::Location;
use flexlog_protocol::journal::{TAG_MEMORY_BYTES, TAG_SLOT_BYTES};
use flexlog_protocol::limits::{AREA_LIMIT_BYTES, AUX_CACHE_BYTES, CACHE_BYTES, SCRUB_MIB_S, SEGMENT_BYTES};
use flexlog_server::context::Context;
use flexlog_server::options::{Options, SSD_LIMIT_BYTES, SsdPlace};
use flexlog_storage_pm::device::DeviceKind;

use super::{absolute, amount};

/// The memory budget for tags.
#[derive(Args)]
pub(super) struct TagMemoryArg {
    /// The memory limit for each replica's tags and idempotency keys, at 128 bytes each. Allocated on demand.
    #[arg(long, value_name = "SIZE", default_value = amount::of_bytes(TAG_MEMORY_BYTES), value_parser = parse_tag_memory)]
    tag_memory: u64,
}

fn parse_tag_memory(text: &str) -> Result<u64, String> {
    let bytes = amount::memory(text)?;
    if bytes < TAG_SLOT_BYTES {
        return Err(format!(
            "'{text}' is too small for one tag, which takes {TAG_SLOT_BYTES} bytes: write a size such as 64MiB"
        ));
    }
    Ok(bytes)
}

impl TagMemoryArg {
    pub(super) fn context(&self) -> Context {
        Context { tag_memory: self.tag_memory, ..Context::default() }
    }
}

/// The settings of each replica's store.
#[derive(Args)]
pub(super) struct StorageArgs {
    /// The maximum size of each replica's area, such as 4GiB.
    #[arg(long, value_name = "SIZE", default_value = amount::of_bytes(AREA_LIMIT_BYTES), value_parser = amount::bytes)]
    area_limit: u64,
    /// The size of a segment of a new replica's area: a multiple of 4096 from 8 MiB to 1 GiB.
    #[arg(long, value_name = "SIZE", default_value = amount::of_bytes(SEGMENT_BYTES), value_parser = amount::bytes)]
    segment: u64,
    /// The storage device for the areas [default: detected from the file system].
    #[arg(long, value_enum, ignore_case = true)]
    device: Option<Device>,
    /// Where older records go when an area fills: a folder, `none`, or `beside` for a folder beside each area.
    #[arg(long, value_name = "DIR", default_value = "beside", value_parser = ssd_place)]
    ssd: SsdPlace,
    /// Where the oldest SSD files go: a folder, or s3://BUCKET/PREFIX (also gs:// and az://), with credentials from the
    /// provider's environment variables.
    #[arg(long, value_name = "ADDRESS", value_parser = archive_address)]
    archive: Option<String>,
    /// With --archive: the size of each replica's SSD files to keep on the local disk.
    #[arg(long, value_name = "SIZE", default_value = amount::of_bytes(SSD_LIMIT_BYTES), value_parser = amount::bytes,
          requires = "archive")]
    ssd_limit: u64,
    /// Percent of an area above which its oldest records move to SSD files [default: 50, and on a disk at most 256MiB].
    #[arg(long, value_name = "PERCENT", value_parser = amount::within::<u8>(1, 99))]
    high_mark: Option<u8>,
    /// The size of each replica's read cache.
    #[arg(long, value_name = "SIZE", default_value = amount::of_bytes(CACHE_BYTES), value_parser = amount::memory)]
    cache: u64,
    /// The memory for auxiliary values that clients attach to records; 0 disables them. `up` divides it among shards.
    #[arg(long, value_name = "SIZE", default_value = amount::of_bytes(AUX_CACHE_BYTES), value_parser = amount::memory)]
    aux: u64,
    #[command(flatten)]
    tags: TagMemoryArg,
    /// The rate at which each replica scans its records for corruption, in MiB per second; 0 disables scrubbing.
    #[arg(long, value_name = "N", default_value_t = SCRUB_MIB_S,
          value_parser = amount::within::<u32>(0, u32::MAX.into()))]
    scrub_mib_s: u32,
    /// Start from old or missing metadata if no newer copy survives. Colors whose names are lost are named `lost-ID`.
    #[arg(long)]
    rebuild_metadata: bool,
}

impl StorageArgs {
    pub(super) fn context(&self) -> Context {
        self.tags.context()
    }

    /// The settings of a process whose data is in `folder`.
    pub(super) fn options(&self, folder: &Path) -> Options {
        let defaults = Options::new(absolute(folder));
        Options {
            area_limit: self.area_limit,
            segment_bytes: self.segment,
            device: self.device.map(DeviceKind::from),
            ssd: self.ssd.clone(),
            archive: self.archive.clone(),
            ssd_limit: self.ssd_limit,
            high_mark: self.high_mark,
            cache_bytes: self.cache,
            aux_bytes: self.aux,
            scrub_mib_s: self.scrub_mib_s,
            rebuild_metadata: self.rebuild_metadata,
            ..defaults
        }
    }
}

/// The devices, as they are named on the command line.
#[derive(Clone, Copy, ValueEnum)]
enum Device {
    /// Persistent memory (DAX), or tmpfs, which does not outlive the machine.
    Mmap,
    /// Any disk.
    File,
    /// Persistent memory, through libpmem2; needs a build with the feature `pmem2`.
    Pmem2,
}

impl From<Device> for DeviceKind {
    fn from(device: Device) -> Self {
        match device {
            Device::Mmap => Self::Mmap,
            Device::File => Self::File,
            Device::Pmem2 => Self::Pmem2,
        }
    }
}

/// Parses the folder for SSD files. A word that turns them on or off is not taken as a path.
fn ssd_place(text: &str) -> Result<SsdPlace, String> {
    let is_beside = if text.trim().eq_ignore_ascii_case("beside") { Some(true) } else { amount::flag(text) };
    match (text, is_beside) {
        ("none", _) => Ok(SsdPlace::Nowhere),
        ("beside", _) => Ok(SsdPlace::Beside),
        (_, Some(_)) if Path::new(text).exists() => {
            Err(format!("there is a folder of this name: write ./{text} for it, or none or beside"))
        }
        (_, Some(true)) => Ok(SsdPlace::Beside),
        (_, Some(false)) => Ok(SsdPlace::Nowhere),
        (_, None) if text.trim().is_empty() => Err("it is empty: write a folder, none or beside".to_owned()),
        (_, None) => Ok(SsdPlace::In(absolute(Path::new(text)))),
    }
}

fn archive_address(text: &str) -> Result<String, flexlog_objects::Error> {
    Ok(match Location::parse(text)? {
        Location::Folder(path) => absolute(&path).display().to_string(),
        bucket => bucket.to_string(),
    })
}
