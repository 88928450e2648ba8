//! `flexlog cluster set`: prints or changes the settings of a cluster of nodes.

use std::time::Duration;

use clap::Args;
use flexlog_admin::control::Control;
use flexlog_admin::node::SettingsChange;
use flexlog_tree_config::nodes::{MAX_REPLICAS, MAX_SHARDS, Settings};
use serde_json::json;

use super::init::whole_seconds;
use crate::cli::{Common, Stop, amount, count, node, removal};

/// Arguments of `flexlog cluster set`.
#[derive(Args)]
pub(crate) struct SetArgs {
    /// The number of copies of each record, limited by the number of nodes.
    #[arg(long, value_name = "N", value_parser = amount::within::<u32>(1, MAX_REPLICAS.into()))]
    replicas: Option<u32>,
    /// The number of shards, regardless of cores. Existing shards are never removed.
    #[arg(long, value_name = "N", value_parser = amount::within::<u32>(1, MAX_SHARDS.into()))]
    shards: Option<u32>,
    /// How long a node may be unreachable before its replicas and vote move to other nodes.
    #[arg(long, value_name = "TIME", value_parser = whole_seconds)]
    replace_after: Option<Duration>,
    /// Do not ask before lowering the number of replicas.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    common: Common,
}

pub(super) async fn run(args: SetArgs) -> Result<(), Stop> {
    let (cluster, list) = node::connect(&args.common).await?;
    if let Some(fewer) = args.replicas.filter(|replicas| *replicas < list.replicas_per_shard && !args.yes) {
        let consequence = format!("each shard keeps only {} of {}", count(fewer, "replica"), list.replicas_per_shard);
        removal::confirm_or(&consequence, &format!("{consequence}. Confirm with --yes")).await?;
    }
    let mut change = SettingsChange::default();
    change.replicas = args.replicas;
    change.shards = args.shards;
    change.replace_after_secs = args.replace_after.map(|time| time.as_secs());
    let settings: Settings = cluster.control(&Control::Configure(change)).await?;
    let shards = settings.shards.map_or_else(|| "by the nodes' cores".to_owned(), |shards| shards.to_string());
    let replace_after = settings.replace_after_secs.try_into().map(amount::of_seconds).unwrap_or_default();
    let lines = [
        format!("replicas       {}", settings.replicas),
        format!("shards         {shards}"),
        format!("replace after  {replace_after}"),
    ];
    args.common.output().result(&json!(settings), lines)
}
