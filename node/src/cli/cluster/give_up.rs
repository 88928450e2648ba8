//! `flexlog cluster give-up`: removes a shard that has lost all replicas.

use clap::Args;
use flexlog_admin::lost;
use flexlog_protocol::ShardId;
use serde_json::json;

use crate::cli::color::delete::confirm;
use crate::cli::{Common, Stop, amount, count, note};

/// Arguments of `flexlog cluster give-up`.
#[derive(Args)]
pub(crate) struct GiveUpArgs {
    /// The shard's id.
    #[arg(value_parser = amount::within::<u32>(1, u32::MAX.into()))]
    shard: u32,
    /// Confirm that its colors are deleted. Without this, a terminal asks first.
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    common: Common,
}

pub(super) async fn run(args: GiveUpArgs) -> Result<(), Stop> {
    let cluster = args.common.operator().await?;
    let shard = ShardId(args.shard);
    let colors = lost::check(&cluster, shard).await?;
    // Listed first, because a second run after an interruption no longer finds the deleted ones.
    for color in &colors {
        note(&format!("color '{color}' is on shard {shard}"));
    }
    let counted = count(colors.len(), "color");
    if !args.yes {
        confirm(&format!("shard {shard} of cluster {} has {counted}", cluster.client().cluster())).await?;
    }
    lost::give_up(&cluster, shard).await?;
    let line = format!(
        "gave up shard {shard} and deleted {counted}. Remove the shard from the topology file, run `flexlog cluster \
         apply`, and bring the colors back with `flexlog restore SRC --missing`"
    );
    args.common.output().result(&json!({ "shard": shard, "deleted": colors }), [line])
}
