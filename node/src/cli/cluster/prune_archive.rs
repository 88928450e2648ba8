//! `flexlog cluster prune-archive`: deletes the archived objects that no replica owns.

use std::time::Duration;

use clap::Args;
use flexlog_admin::control::Control;
use flexlog_admin::orphans::Orphans;
use flexlog_admin::{Cluster, drain};
use serde_json::json;

use crate::cli::removal::confirm_or;
use crate::cli::{Common, Stop, count, note};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// A request lists the whole archive, or deletes thousands of objects.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(300);

/// Arguments of `flexlog cluster prune-archive`.
#[derive(Args)]
pub(crate) struct PruneArchiveArgs {
    /// List the objects, and delete nothing.
    #[arg(long)]
    dry_run: bool,
    /// Include the replicas that `cluster recover` left out. Their folders can then no longer be salvaged.
    #[arg(long)]
    abandoned: bool,
    /// Do not ask for confirmation.
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    common: Common,
}

pub(super) async fn run(args: PruneArchiveArgs) -> Result<(), Stop> {
    let root = connect_to_root(&args.common).await?;
    let Orphans { mut stores, obstacle } = root.control(&Control::Orphans).await?;
    for kept in stores.extract_if(.., |orphan| orphan.abandoned && !args.abandoned) {
        note(&format!("keeping {kept}, which a recovery left out. If its node is gone for good, add --abandoned"));
    }
    for orphan in &stores {
        note(&format!("no replica owns {orphan}"));
    }
    let objects = count(stores.iter().map(|orphan| orphan.objects).sum::<u64>(), "archived object");
    if !stores.is_empty()
        && let Some(why) = obstacle
    {
        return Err(Stop::Failed(format!("these objects cannot be deleted yet: {why}")));
    }
    if !stores.is_empty() && !args.dry_run {
        if !args.yes {
            let consequence = format!("this deletes {objects}, which any copy of those replicas' folders needs");
            confirm_or(&consequence, "deleted objects cannot be brought back, so confirm with --yes").await?;
        }
        for orphan in &stores {
            while !root.control::<bool>(&Control::DeleteOrphan(orphan.replica, orphan.store)).await? {}
        }
        // This ends the warning in the status.
        root.control::<Orphans>(&Control::Orphans).await?;
    }
    let line = format!("{} {objects}", if args.dry_run { "would delete" } else { "deleted" });
    args.common.output().result(&json!({ "stores": stores, "deleted": !args.dry_run }), [line])
}

async fn connect_to_root(common: &Common) -> Result<Cluster, Stop> {
    let builder = common.builder(CONNECT_TIMEOUT)?.request_timeout(REQUEST_TIMEOUT);
    let cluster = Cluster::new(common.connect().await?, builder);
    let positions = drain::tree(&cluster).await?.positions;
    // A single process has no addresses.
    let root = positions.into_iter().find(|position| position.parent.is_none() && !position.holder.is_empty());
    Ok(cluster.at(&root.map_or_else(|| cluster.client().address(), |root| root.holder)).await?)
}
