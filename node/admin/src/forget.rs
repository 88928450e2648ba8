//! Makes a shard discard all that it knows of deleted colors.

use flexlog_protocol::transfer::{Command, Phase, PhaseChange};
use flexlog_protocol::{Color, ShardId};
use futures::future::try_join_all;

use crate::{Cluster, Error};

/// The most colors in flight.
const BATCH: usize = 64;
/// Above the attempt of any move, so that none can open the color again.
const LAST_ATTEMPT: u64 = u64::MAX - 1;

/// Closes, drops and forgets deleted colors on a shard whose location the client knows. Safe to repeat.
///
/// # Errors
/// A request failed.
pub async fn forget_on(cluster: &Cluster, shard: ShardId, colors: &[Color]) -> Result<(), Error> {
    for batch in colors.chunks(BATCH) {
        try_join_all(batch.iter().map(|color| forget(cluster, shard, *color))).await?;
    }
    Ok(())
}

async fn forget(cluster: &Cluster, shard: ShardId, color: Color) -> Result<(), Error> {
    let enter = |phase| Command::Enter(PhaseChange { color, attempt: LAST_ATTEMPT, phase });
    // Closing drains the staged appends. It is refused for a color that can be dropped directly.
    cluster.try_command(shard, enter(Phase::Closed)).await?;
    cluster.command(shard, enter(Phase::Dropped)).await?;
    // Refused only if it was resent, and the color is already forgotten.
    cluster.try_command(shard, Command::Enter(PhaseChange::forget(color))).await.map(drop)
}
