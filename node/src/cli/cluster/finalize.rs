//! `flexlog cluster finalize`: ends the rollback of an upgraded cluster.

use clap::Args;
use serde_json::json;

use crate::cli::removal::confirm_or;
use crate::cli::{Common, Stop, note};

/// Arguments of `flexlog cluster finalize`.
#[derive(Args)]
pub(crate) struct FinalizeArgs {
    /// Do not ask for confirmation. The cluster can no longer be rolled back.
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    common: Common,
}

pub(super) async fn run(args: FinalizeArgs) -> Result<(), Stop> {
    let cluster = args.common.operator().await?;
    let id = cluster.client().cluster();
    if !args.yes && !cluster.is_finalized().await? {
        let consequence = format!("earlier releases will never open the data of cluster {id} again");
        confirm_or(&consequence, "finalizing cannot be undone, so confirm with --yes").await?;
    }
    let unchecked = cluster.finalize().await?;
    for process in &unchecked {
        note(&format!("{process} does not answer: upgrade it before it starts again"));
    }
    let line = format!("cluster {id} is finalized");
    args.common.output().result(&json!({ "finalized": true, "unchecked": unchecked }), [line])
}
