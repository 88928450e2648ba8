//! `flexlog color delete`. Records are not deleted without a yes.

use std::io::{self, IsTerminal as _, Write as _};
use std::time::Duration;

use clap::Args;
use flexlog_client::{Failure, Log, PrevOutcome, ReadError};
use flexlog_protocol::SeqNum;
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use crate::cli::{Common, Stop, note, terminal};

/// How long a shard may take to learn of a deletion, and the pause between two checks.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(5);
const CHECK_EVERY: Duration = Duration::from_millis(50);

/// Arguments of `flexlog color delete`.
#[derive(Args)]
pub(crate) struct DeleteArgs {
    /// The color.
    color: String,
    /// Delete it even if it has records. Without this, a terminal asks first.
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    common: Common,
}

pub(super) async fn run(args: DeleteArgs) -> Result<(), Stop> {
    let client = args.common.connect().await?;
    let log = client.existing_color(&args.color).await?;
    let color = log.name();
    if !args.yes
        && let PrevOutcome::Record { number, .. } = log.read_prev(SeqNum::MAX).await.map_err(not_known)?
    {
        confirm(&format!("color '{color}' has records, the last is {number}")).await?;
    }
    // It is gone, too, if another has deleted it meanwhile.
    client.delete_color(color).await?;
    wait_until_refused(&log).await?;
    args.common.output().result(&json!({ "color": color, "deleted": true }), [format!("deleted {color}")])
}

/// Fails if the color is still served. A silent shard does not fail it, since a lost shard's colors must be deletable.
async fn wait_until_refused(log: &Log) -> Result<(), Stop> {
    let color = log.name();
    let deadline = Instant::now() + REFUSAL_TIMEOUT;
    while Instant::now() < deadline {
        match timeout(REFUSAL_TIMEOUT, log.tail()).await {
            Ok(Ok(_)) => sleep(CHECK_EVERY).await,
            Ok(Err(ReadError::Failed { why: Failure::NoSuchColor(_), .. })) => return Ok(()),
            Ok(Err(_)) | Err(_) => {
                note(&format!(
                    "the shard of '{color}' has not confirmed the deletion. If it is only cut off, it accepts appends \
                     until it reconnects, and then deletes them: see `flexlog status`"
                ));
                return Ok(());
            }
        }
    }
    Err(Stop::Failed(format!(
        "color '{color}' is deleted in the metadata, but its shard still accepts appends, which it will delete: \
         reconnect its replicas to the metadata, or stop them"
    )))
}

fn not_known(error: ReadError) -> Stop {
    if matches!(error, ReadError::NoAnswer { .. }) {
        return Stop::Failed(format!("{error}. With --yes the color is deleted without reading it"));
    }
    let ReadError::Failed { color, why, .. } = error else { return error.into() };
    Stop::Failed(format!("cannot tell whether color '{color}' has records: {why}. With --yes that is not asked"))
}

/// Asks at a terminal whether to delete something with its contents, and fails elsewhere.
pub(crate) async fn confirm(what: &str) -> Result<(), Stop> {
    if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        return Err(Stop::Failed(format!("{what}: add --yes to delete them with it. Nothing was deleted")));
    }
    write!(io::stderr(), "{}", terminal::remark(&format!("{what}. Delete it with all of them, for good? [y/N] ")))?;
    let answer = tokio::task::spawn_blocking(|| io::stdin().lines().next().transpose()).await??;
    match answer.unwrap_or_default().trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(Stop::Failed("nothing was deleted".to_owned())),
    }
}
