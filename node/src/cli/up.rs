//! `flexlog up`: a cluster in this process.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::{Args, ValueEnum};
use flexlog_client::Client;
use flexlog_objects::Location;
use flexlog_protocol::limits::{
    AREA_LIMIT_BYTES, AUX_CACHE_BYTES, CACHE_BYTES, DEFAULT_PORT, MAX_LOCAL_SHARDS, SCRUB_MIB_S, SEGMENT_BYTES,
};
use flexlog_server::embedded::{self, Options, Ready, SsdPlace};
use flexlog_server::http::{Entrance, Local};
use flexlog_server::options::SSD_LIMIT_BYTES;
use flexlog_service::lifecycle;
use flexlog_storage_pm::device::DeviceKind;

use super::http::HttpArgs;
use super::output::{announce, things_to_try};
use super::{Stop, absolute, address, amount, count, log};

/// Arguments of `flexlog up`.
#[derive(Args)]
pub(crate) struct UpArgs {
    /// The folder that holds everything; made if need be.
    #[arg(long, value_name = "DIR", default_value = "./flexlog-data")]
    dir: PathBuf,
    /// Where to listen for clients.
    #[arg(long, value_name = "ADDR", default_value_t = format!("127.0.0.1:{DEFAULT_PORT}"), value_parser = address)]
    listen: String,
    /// How many replicas each shard of a new cluster has [default: 3]; an existing one keeps its number.
    #[arg(long, value_name = "N", value_parser = amount::within::<u32>(0, u32::MAX.into()))]
    replicas: Option<u32>,
    /// How many shards the cluster has, each on a thread of its own. An existing one keeps its number, or grows to this one
    /// [default for a new one: half the cores, at most 8, and no more than there is room for].
    #[arg(long, env = "FLEXLOG_SHARDS", value_name = "N", value_parser = amount::within::<u32>(1, MAX_LOCAL_SHARDS.into()))]
    shards: Option<u32>,
    /// How large each replica's area may grow: bytes, or with a unit such as 4GiB.
    #[arg(long, value_name = "SIZE", default_value = amount::of_bytes(AREA_LIMIT_BYTES), value_parser = amount::bytes)]
    area_limit: u64,
    /// The size of a segment of a new cluster's areas: a multiple of 4096 from 8 MiB to 1 GiB.
    #[arg(long, value_name = "SIZE", default_value = amount::of_bytes(SEGMENT_BYTES), value_parser = amount::bytes)]
    segment: u64,
    /// What the areas are on [default: what suits the file system].
    #[arg(long, value_enum, ignore_case = true)]
    device: Option<Device>,
    /// Where older records go when an area fills: a folder, `none`, or `beside` for a folder beside each area.
    #[arg(long, value_name = "DIR", default_value = "beside", value_parser = ssd_place)]
    ssd: SsdPlace,
    /// Where the oldest SSD files go: s3://BUCKET/PREFIX, with credentials from the AWS_ variables, or a folder.
    #[arg(long, value_name = "ADDRESS", value_parser = archive_address)]
    archive: Option<String>,
    /// How much of each replica's SSD files stays on the disk, with --archive.
    #[arg(long, value_name = "SIZE", default_value = amount::of_bytes(SSD_LIMIT_BYTES), value_parser = amount::bytes,
          requires = "archive")]
    ssd_limit: u64,
    /// Percent of an area above which its oldest records move to SSD files.
    #[arg(long, value_name = "PERCENT", default_value_t = 50, value_parser = amount::within::<u8>(1, 99))]
    high_mark: u8,
    /// Memory in which each replica keeps records that were read.
    #[arg(long, value_name = "SIZE", default_value = amount::of_bytes(CACHE_BYTES), value_parser = amount::memory)]
    cache: u64,
    /// Memory for what clients keep beside records, of all shards together; 0 for none.
    #[arg(long, value_name = "SIZE", default_value = amount::of_bytes(AUX_CACHE_BYTES), value_parser = amount::memory)]
    aux: u64,
    /// MiB a second that are read of each replica's records to find what is damaged; 0 for none.
    #[arg(long, value_name = "N", default_value_t = SCRUB_MIB_S,
          value_parser = amount::within::<u32>(0, u32::MAX.into()))]
    scrub_mib_s: u32,
    /// Go on with metadata that is an earlier copy, or none, where no newer one is left. Colors whose names are lost are called
    /// `lost-` and their id.
    #[arg(long)]
    rebuild_metadata: bool,
    #[command(flatten)]
    security: super::rights::SecurityArgs,
    #[command(flatten)]
    log: log::LogArgs,
    #[command(flatten)]
    http: HttpArgs,
}

/// The devices, as they are named on the command line.
#[derive(Clone, Copy, ValueEnum)]
enum Device {
    /// Memory on tmpfs: does not outlive the machine.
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

/// A folder for SSD files. A word that says whether there are to be any is no folder, unless there is one of that name.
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

pub(crate) async fn run(args: UpArgs) -> Result<(), Stop> {
    let _spans = log::start(&args.log);
    let security = args.security.security(args.http.door())?;
    let http = args.http.start(&args.listen, &[], Client::builder())?;
    let mut options = Options {
        listen: Some(args.listen),
        replicas: args.replicas,
        area_limit: args.area_limit,
        segment_bytes: args.segment,
        device: args.device.map(DeviceKind::from),
        ssd: args.ssd,
        archive: args.archive,
        ssd_limit: args.ssd_limit,
        high_mark: args.high_mark,
        cache_bytes: args.cache,
        aux_bytes: args.aux,
        scrub_mib_s: args.scrub_mib_s,
        rebuild_metadata: args.rebuild_metadata,
        ..Options::new(absolute(&args.dir))
    };
    options.shards = args.shards.or_else(|| embedded::suitable_shards(&options));
    let directory = options.directory.display().to_string();
    let (opener, needs_rights) = (http.opener.clone(), Arc::clone(&security.needs_rights));
    let serves = |ready: Ready| {
        let (connector, needs_rights) = (ready.connector.clone(), needs_rights.get().cloned());
        let entrance = ready.address.map(|address| Entrance::InProcess(Local { connector, address, needs_rights }));
        let http = entrance.and_then(|entrance| opener.open(entrance));
        announce_ready(ready, &directory, args.security.certificates(), http);
    };
    Ok(embedded::run_secured(options, security, serves, http.until(lifecycle::shutdown_signal_after_recovery()?))
        .await?)
}

fn announce_ready(ready: Ready, directory: &str, certificates: Option<&Path>, http: Option<String>) {
    let Ready { address: Some(address), mut devices, shards, .. } = ready else { return };
    let replicas =
        count(devices.len(), "replica") + &if shards > 1 { format!(" in {shards} shards") } else { String::new() };
    devices.dedup();
    let unusual = Some(address.to_string()).filter(|address| *address != format!("127.0.0.1:{DEFAULT_PORT}"));
    let next = things_to_try(unusual.as_deref(), Path::new(directory), certificates);
    let http = http.map(|line| line + "\n").unwrap_or_default();
    announce(&format!("ready {address}\n{http}data in {directory}, {replicas} on {}\n{next}", devices.join(", ")));
    lifecycle::notify_ready();
}
