//! `flexlog up`: a cluster in this process.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use flexlog_client::Client;
use flexlog_protocol::limits::{DEFAULT_PORT, MAX_LOCAL_SHARDS};
use flexlog_server::embedded::{Ready, up};
use flexlog_server::http::{Entrance, Local};
use flexlog_server::options::Options;
use flexlog_service::lifecycle;

use super::http::{HttpArgs, close_after};
use super::kafka::{Kafka, KafkaArgs};
use super::output::{announce, note_if_unoptimized, things_to_try};
use super::storage::StorageArgs;
use super::{Stop, address, amount, count, logging};

/// Arguments of `flexlog up`.
#[derive(Args)]
pub(crate) struct UpArgs {
    /// The data folder; created if necessary.
    #[arg(long, value_name = "DIR", default_value = "./flexlog-data")]
    dir: PathBuf,
    /// Where to listen for clients.
    #[arg(long, value_name = "ADDR", default_value_t = format!("127.0.0.1:{DEFAULT_PORT}"), value_parser = address)]
    listen: String,
    /// The number of replicas per shard of a new cluster [default: 3]. An existing cluster keeps its number.
    #[arg(long, value_name = "N", value_parser = amount::within::<u32>(0, u32::MAX.into()))]
    replicas: Option<u32>,
    /// The number of shards, each on its own thread. An existing cluster can only grow [default for a new one: half the
    /// cores, at most 8, limited by free space].
    #[arg(long, env = "FLEXLOG_SHARDS", value_name = "N", value_parser = amount::within::<u32>(1, MAX_LOCAL_SHARDS.into()))]
    shards: Option<u32>,
    #[command(flatten)]
    storage: StorageArgs,
    #[command(flatten)]
    security: super::rights::SecurityArgs,
    #[command(flatten)]
    log: logging::LogArgs,
    #[command(flatten)]
    http: HttpArgs,
    #[command(flatten)]
    kafka: KafkaArgs,
}

pub(crate) async fn run(args: UpArgs) -> Result<(), Stop> {
    let _spans = logging::start(&args.log);
    let mut security = args.security.security(args.http.door())?;
    security.kafka = args.kafka.endpoint();
    let context = args.storage.context();
    let http = args.http.start(&context, &args.listen, &[], Client::builder())?;
    let Kafka { port: kafka, line: kafka_line } = args.kafka.start(&http.opener, None)?;
    let mut options = Options { listen: Some(args.listen), replicas: args.replicas, ..args.storage.options(&args.dir) };
    options.shards = args.shards.or_else(|| up::suitable_shards(&options));
    let directory = options.directory.display().to_string();
    let (opener, needs_rights) = (http.opener.clone(), Arc::clone(&security.needs_rights));
    let serves = |ready: Ready| {
        let (connector, needs_rights) = (ready.connector.clone(), needs_rights.get().cloned());
        let entrance = ready.address.map(|address| Entrance::InProcess(Local { connector, address, needs_rights }));
        let http = entrance.and_then(|entrance| opener.open(entrance));
        note_if_unoptimized(args.log.is_json());
        announce_ready(ready, &directory, args.security.certificates(), [http, kafka_line]);
    };
    let stopped = http.until(close_after(kafka, lifecycle::shutdown_signal_after_recovery()?));
    Ok(up::run(options, context, security, serves, stopped).await?)
}

fn announce_ready(ready: Ready, directory: &str, certificates: Option<&Path>, ports: [Option<String>; 2]) {
    let Ready { address: Some(address), mut devices, shards, .. } = ready else { return };
    let replicas =
        count(devices.len(), "replica") + &if shards > 1 { format!(" in {shards} shards") } else { String::new() };
    devices.dedup();
    let unusual = Some(address.to_string()).filter(|address| *address != format!("127.0.0.1:{DEFAULT_PORT}"));
    let next = things_to_try(unusual.as_deref(), Path::new(directory), certificates);
    let ports: String = ports.into_iter().flatten().map(|line| line + "\n").collect();
    announce(&format!("ready {address}\n{ports}data in {directory}, {replicas} on {}\n{next}", devices.join(", ")));
    lifecycle::notify_ready();
}
