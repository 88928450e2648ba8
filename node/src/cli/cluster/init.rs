//! `flexlog cluster init`: creates the cluster of nodes that wait for one.

use std::time::Duration;

use clap::Args;
use flexlog_admin::control::Control;
use flexlog_admin::node::Founded;
use flexlog_admin::{Cluster, Error};
use flexlog_client::{ClientBuilder, ConnectError, Failure};
use flexlog_net::NetError;
use flexlog_protocol::ClusterId;
use flexlog_service::connect::CONNECT_TIMEOUT;
use flexlog_tree_config::nodes::{MAX_REPLICAS, MAX_SHARDS, Settings};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::cli::{Common, Stop, amount, note};

/// Delay between two requests.
const RETRY_AFTER: Duration = Duration::from_millis(250);
/// How long the command waits before it says what for.
const NOTE_AFTER: Duration = Duration::from_secs(5);
/// Timeout of one request. A node needs up to 4 s to find that a peer is silent, if it forwards the request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(6);
/// A request that takes longer has probably lost its reply, while the founder waited for a slow disk.
const IN_DOUBT_AFTER: Duration = Duration::from_millis(4900);
/// The longest time that an option takes, in seconds.
const MAX_SECONDS: u64 = 365 * 86_400;

/// Arguments of `flexlog cluster init`.
#[derive(Args)]
pub(crate) struct InitArgs {
    /// The number of copies of each record, limited by the number of nodes [default: 3].
    #[arg(long, value_name = "N", value_parser = amount::within::<u32>(1, MAX_REPLICAS.into()))]
    replicas: Option<u32>,
    /// The number of shards [default: one per 4 cores, from 1 to 4 per node; grows as nodes join].
    #[arg(long, value_name = "N", value_parser = amount::within::<u32>(1, MAX_SHARDS.into()))]
    shards: Option<u32>,
    /// How long a node may be unreachable before its replicas and vote move to other nodes [default: 10m].
    #[arg(long, value_name = "TIME", value_parser = whole_seconds)]
    replace_after: Option<Duration>,
    /// How long to wait for the nodes to answer, and for the new cluster to serve.
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = |text: &str| amount::wait(text, MAX_SECONDS))]
    timeout: Duration,
    #[command(flatten)]
    common: Common,
}

/// Parses a time that the metadata keeps in seconds.
pub(in crate::cli) fn whole_seconds(text: &str) -> Result<Duration, String> {
    let time = amount::wait(text, MAX_SECONDS)?;
    if time.subsec_nanos() == 0 { Ok(time) } else { Err("write whole seconds, such as 30s or 10m".to_owned()) }
}

impl InitArgs {
    fn settings(&self) -> Settings {
        let mut settings = Settings::default();
        settings.replicas = self.replicas.unwrap_or(settings.replicas);
        settings.shards = self.shards;
        settings.replace_after_secs = self.replace_after.map_or(settings.replace_after_secs, |time| time.as_secs());
        settings
    }

    fn has_settings(&self) -> bool {
        self.replicas.is_some() || self.shards.is_some() || self.replace_after.is_some()
    }
}

pub(super) async fn run(args: InitArgs) -> Result<(), Stop> {
    let builder = args.common.builder(CONNECT_TIMEOUT)?.request_timeout(REQUEST_TIMEOUT);
    let started = Instant::now();
    let mut created: Option<ClusterId> = None;
    let mut has_noted = false;
    let mut is_in_doubt = false;
    let cluster = loop {
        let awaited = match request(&args, &builder, &mut is_in_doubt).await {
            Ok(Founded { cluster, is_new, awaited, .. }) => {
                created = created.or((is_new || is_in_doubt).then_some(cluster));
                // A repetition must succeed even while some nodes are down.
                match awaited.filter(|_| created.is_some()) {
                    Some(awaited) => awaited,
                    None => break cluster,
                }
            }
            // A node turns clients away between getting its cluster and serving it.
            Err(Error::Connect(ConnectError::Broken(NetError::Closed { .. }))) => {
                "the nodes are joining their cluster".to_owned()
            }
            Err(error) if error.is_transient() => error.to_string(),
            Err(error) => return Err(error.into()),
        };
        if started.elapsed() >= args.timeout {
            return Err(Stop::Failed(match created {
                Some(cluster) => format!(
                    "cluster {cluster} was created, but is not complete yet: {awaited}. Check that all nodes run, and \
                     see `flexlog status`"
                ),
                None => format!("no cluster was created: {awaited}. Start all nodes, and run this command again"),
            }));
        }
        if started.elapsed() >= NOTE_AFTER && !has_noted {
            has_noted = true;
            note(&format!("waiting: {awaited}"));
        }
        sleep(RETRY_AFTER).await;
    };
    let text = match created {
        Some(_) => format!("created cluster {cluster}"),
        None if args.has_settings() => format!("cluster {cluster} exists already, and keeps its settings"),
        None => format!("cluster {cluster} exists already"),
    };
    args.common.output().result(&json!({ "cluster": cluster.to_string(), "created": created.is_some() }), [text])
}

/// Sends the request over a new connection, because a node closes those that it accepted while it had no cluster.
/// Sets `is_in_doubt` if the request may have created a cluster without saying so.
async fn request(args: &InitArgs, builder: &ClientBuilder, is_in_doubt: &mut bool) -> Result<Founded, Error> {
    let client = builder.clone().connect(&args.common.address.cluster).await?;
    let cluster = client.cluster();
    let address = client.address();
    let sent = Instant::now();
    let reply = Cluster::new(client, builder.clone()).control(&Control::Init(args.settings())).await;
    *is_in_doubt |= cluster == ClusterId::default() && sent.elapsed() >= IN_DOUBT_AFTER;
    match reply {
        // The handshake shows that there is a cluster, even to a caller who has no role in it.
        Err(Error::Failed(why)) if why.access_refusal().is_some() && cluster != ClusterId::default() => {
            Ok(Founded::existing(cluster, None))
        }
        Err(Error::Failed(Failure::Unsupported(_))) => Err(Error::Impossible(format!(
            "{address} belongs to a cluster of `flexlog up` or of a topology file, which needs no init: give --cluster \
             the address of a `flexlog serve`"
        ))),
        reply => reply,
    }
}
