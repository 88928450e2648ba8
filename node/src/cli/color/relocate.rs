//! `flexlog color move`.

use clap::Args;
use flexlog_admin::control::Control;
use flexlog_admin::operation::{Survey, Target, Transfer};
use flexlog_admin::{Cluster, mover};
use flexlog_protocol::ShardId;
use flexlog_protocol::api::Failure;
use flexlog_tree_config::access::composed;
use flexlog_tree_config::operations::Reservation;
use serde_json::json;

use crate::cli::{Common, Stop, amount, suggest};

/// Arguments of `flexlog color move`.
#[derive(Args)]
#[command(group(clap::ArgGroup::new("target").args(["owner", "width", "shard", "cancel"]).required(true).multiple(true)))]
pub(crate) struct MoveArgs {
    /// The color.
    color: String,
    /// The sequencer that will number its records: a position, or a zone such as eu/fra.
    #[arg(long, value_name = "POSITION")]
    owner: Option<String>,
    /// The number of shards to spread it across.
    #[arg(long, value_name = "N", value_parser = amount::within::<u32>(1, u32::MAX.into()))]
    width: Option<u32>,
    /// A target shard; may be repeated.
    #[arg(long, value_name = "N", value_parser = amount::within::<u32>(1, u32::MAX.into()))]
    shard: Vec<u32>,
    /// Cancel the color's move or interrupted restore.
    #[arg(long, conflicts_with_all = ["owner", "width", "shard"])]
    cancel: bool,
    #[command(flatten)]
    common: Common,
}

pub(super) async fn run(args: MoveArgs) -> Result<(), Stop> {
    let (cluster, color) = (args.common.operator().await?, &args.color);
    if args.cancel {
        cancel(&cluster, color).await?;
        return args
            .common
            .output()
            .result(&json!({ "color": color, "cancelled": true }), [format!("cancelled {color}")]);
    }
    let target = Target { owner: args.owner, width: args.width, shards: args.shard.into_iter().map(ShardId).collect() };
    let requested = mover::request(&cluster, color, target).await;
    if let Err(flexlog_admin::Error::Failed(Failure::Placement(why))) = &requested {
        return Err(Stop::Failed(format!("color '{color}' cannot be moved there: {why}")));
    }
    if let Err(flexlog_admin::Error::Failed(why @ Failure::NoSuchColor(_))) = &requested {
        return Err(suggest::failure(cluster.client(), color, why.to_string()).await);
    }
    if let Some(transfer) = requested? {
        mover::wait(&cluster, &transfer).await?;
    }
    let info = cluster.client().color_info(color).await?;
    super::print(&args.common, &info, &cluster.client().labels_of(color, info.color).await?)
}

async fn cancel(cluster: &Cluster, color: &str) -> Result<(), Stop> {
    let transfers = cluster.control::<Survey>(&Control::Survey).await?.transfers;
    let found = transfers.iter().find(|transfer| composed(transfer.name.as_str()) == composed(color));
    let Some(transfer) = found.filter(|transfer| transfer.from.is_some()) else {
        return cancel_restore(cluster, color, &transfers, found).await;
    };
    let fail =
        Control::Fail { to: transfer.to, attempt: u64::MAX, why: "an operator has cancelled the move".to_owned() };
    cluster.control::<Option<Transfer>>(&fail).await?;
    match mover::wait(cluster, transfer).await {
        Ok(()) => Err(Stop::Failed(format!(
            "the move of color '{color}' has already finished: undo it with `flexlog color move`"
        ))),
        Err(flexlog_admin::Error::Impossible(_)) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Cancels the restore that is filling `color`, or whose reservation has that name, with all its unfinished colors.
async fn cancel_restore(
    cluster: &Cluster,
    color: &str,
    transfers: &[Transfer],
    found: Option<&Transfer>,
) -> Result<(), Stop> {
    let is_meant =
        |names: &Reservation| composed(names.name()) == composed(color) || found.is_some() && names.contains(color);
    let (meant, others): (Vec<_>, Vec<_>) = cluster.reservations().await?.into_iter().partition(is_meant);
    if meant.is_empty() && found.is_none() {
        let message = format!("color '{color}' is neither being moved nor restored");
        return Err(suggest::failure(cluster.client(), color, message).await);
    }
    for transfer in transfers.iter().filter(|transfer| transfer.from.is_none()) {
        let is_in = |all: &[Reservation]| all.iter().any(|names| names.contains(transfer.name.as_str()));
        let is_same_run =
            found.is_some_and(|found| found == transfer || found.run.is_some() && found.run == transfer.run);
        if is_same_run || is_in(&meant) && !is_in(&others) {
            cluster.control::<()>(&Control::Abandon(transfer.to)).await?;
        }
    }
    Ok(cluster.release_names(is_meant).await?)
}
