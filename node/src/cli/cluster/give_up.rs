//! `flexlog cluster give-up`: deletes the colors of a shard that has lost all replicas.

use std::path::PathBuf;

use clap::Args;
use flexlog_admin::node::has_nodes;
use flexlog_admin::{drain, lost};
use flexlog_protocol::{ClusterId, ShardId};
use flexlog_server::embedded::up::LostShard;
use serde_json::json;

use crate::cli::color::delete::confirm;
use crate::cli::{Common, Stop, amount, count, note};

/// Arguments of `flexlog cluster give-up`.
#[derive(Args)]
pub(crate) struct GiveUpArgs {
    /// The shard's id.
    #[arg(value_parser = amount::within::<u32>(1, u32::MAX.into()))]
    shard: u32,
    /// The folder of a stopped `flexlog up`, instead of a running cluster. The shard starts again empty.
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Delete the shard's colors without asking for confirmation.
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    common: Common,
}

impl GiveUpArgs {
    async fn confirm(&self, cluster: ClusterId, colors: &[String]) -> Result<(), Stop> {
        let shard = self.shard;
        // Listed first, because a second run after an interruption no longer finds the deleted ones.
        for color in colors {
            note(&format!("color '{color}' is on shard {shard}"));
        }
        if self.yes {
            return Ok(());
        }
        confirm(&format!("shard {shard} of cluster {cluster} has {}", count(colors.len(), "color"))).await
    }
}

pub(super) async fn run(args: GiveUpArgs) -> Result<(), Stop> {
    let shard = ShardId(args.shard);
    let (colors, next) = if let Some(directory) = &args.dir {
        let lost = LostShard::open(directory, shard).await?;
        args.confirm(lost.cluster, &lost.colors).await?;
        lost.give_up().await?;
        (lost.colors, "Start the cluster")
    } else {
        let cluster = args.common.operator().await?;
        let colors = lost::check(&cluster, shard).await?;
        args.confirm(cluster.client().cluster(), &colors).await?;
        let has_nodes = has_nodes(&drain::tree(&cluster).await?);
        lost::give_up(&cluster, shard).await?;
        let next = if has_nodes {
            "Wait until `flexlog status` shows its new replicas"
        } else {
            "Remove the shard from the topology file, raise its `revision` if it has one, run `flexlog cluster apply`"
        };
        (colors, next)
    };
    let line = format!(
        "gave up shard {shard} and deleted {}. {next}, and bring the colors back with `flexlog restore SRC --missing`",
        count(colors.len(), "color")
    );
    args.common.output().result(&json!({ "shard": shard, "deleted": colors }), [line])
}
