//! `flexlog color delete`. Deleting records needs confirmation.

use std::io::{self, IsTerminal as _, Write as _};

use clap::Args;
use flexlog_client::{PrevOutcome, ReadError};
use flexlog_protocol::SeqNum;
use serde_json::json;

use crate::cli::{Common, Stop, suggest, terminal};

/// Arguments of `flexlog color delete`.
#[derive(Args)]
pub(crate) struct DeleteArgs {
    /// The color.
    color: String,
    /// Delete a color that has records without asking for confirmation.
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    common: Common,
}

pub(super) async fn run(args: DeleteArgs) -> Result<(), Stop> {
    let client = args.common.connect().await?;
    let log = suggest::existing_color(&client, &args.color).await?;
    let color = log.name();
    if !args.yes
        && let PrevOutcome::Record { number, .. } = log.uncommitted().read_prev(SeqNum::MAX).await.map_err(not_known)?
    {
        confirm(&format!("color '{color}' has records, the last is {number}")).await?;
    }
    // A concurrent deletion also counts as success.
    client.delete_color(color).await?;
    args.common.output().result(&json!({ "color": color, "deleted": true }), [format!("deleted {color}")])
}

fn not_known(error: ReadError) -> Stop {
    if matches!(error, ReadError::NoAnswer { .. }) {
        return Stop::Failed(format!("{error}. With --yes the color is deleted without reading it"));
    }
    let ReadError::Failed { color, why, .. } = error else { return error.into() };
    Stop::Failed(format!("cannot tell whether color '{color}' has records: {why}. Add --yes to skip this check"))
}

/// Asks at a terminal whether to delete something with its contents, and fails elsewhere.
pub(crate) async fn confirm(what: &str) -> Result<(), Stop> {
    if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        return Err(Stop::Failed(format!("{what}: add --yes to delete them with it. Nothing was deleted")));
    }
    write!(io::stderr(), "{}", terminal::remark(&format!("{what}. Permanently delete it and its contents? [y/N] ")))?;
    let answer = tokio::task::spawn_blocking(|| io::stdin().lines().next().transpose()).await??;
    match answer.unwrap_or_default().trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(Stop::Failed("nothing was deleted".to_owned())),
    }
}
