//! Forgets a batch of deleted colors, so that they take no metadata and no memory.
//!
//! The shards first discard their state, then the tombstones are removed, and finally every position is claimed again,
//! which drops the sequencers' counters. Each step is safe to repeat.

use std::collections::BTreeMap;

use flexlog_planted::planted_bug;
use flexlog_protocol::transfer::{Command, Phase, PhaseChange};
use flexlog_protocol::{Color, Epoch, Position, ShardId};
use flexlog_tree_config::{ColorRecord, Metadata, operations};
use futures::future::join_all;

use super::JobError;

/// Above the attempt of any move, so that none can open the color again.
pub const LAST_ATTEMPT: u64 = u64::MAX - 1;

/// The cluster, as the root's holder reaches it.
#[expect(async_fn_in_trait, reason = "jobs stay on their server's thread")]
pub trait Cluster {
    fn metadata(&self) -> &dyn Metadata;
    /// A copy that follows the metadata.
    fn local_copy(&self) -> &dyn Metadata;
    /// Announces that these moved colors are deleted now, and waits for the requests that raced with any deletion.
    async fn settle(&self, ended: &[ColorRecord]);
    /// The shards that have not been removed.
    async fn shards(&self) -> Result<Vec<ShardId>, JobError>;
    /// Runs [`forget_color`] for each of these colors.
    async fn forget_on(&self, shard: ShardId, colors: &[Color]) -> Result<(), JobError>;
    fn on_forgotten(&self, colors: &[Color]);
    /// Has a position claimed again. The request stays in the metadata, so one that is down follows later.
    async fn renew(&self, position: Position, above: Epoch);
}

/// Forgets the colors of these tombstones that nothing needs any more, and returns them. A shard that is down holds
/// back only its own.
///
/// # Errors
/// The metadata is unreachable.
pub async fn forget_batch(cluster: &impl Cluster, tombstones: Vec<ColorRecord>) -> Result<Vec<Color>, JobError> {
    let metadata = cluster.metadata();
    let tombstones = operations::forgettable_among(metadata, tombstones).await?;
    let forwarded = &tombstones[..];
    planted_bug!(ForgottenWhileForwarded => let forwarded = &[][..]);
    cluster.settle(&operations::end_forwarding(metadata, forwarded).await?).await;

    let forget = async |shard: ShardId| {
        let own = tombstones.iter().filter(|record| {
            planted_bug!(ForgottenByOneShard => return record.shards.first() == Some(&shard));
            record.shards.contains(&shard)
        });
        Some((shard, cluster.forget_on(shard, &Vec::from_iter(own.map(|record| record.color))).await.err()?))
    };
    let outcomes = join_all(cluster.shards().await?.into_iter().map(forget)).await;
    let failed: BTreeMap<_, _> = outcomes.into_iter().flatten().collect();
    for (shard, error) in &failed {
        tracing::warn!(%shard, %error, "a shard cannot forget its deleted colors now; they stay for the next batch");
    }
    let forgotten = tombstones.iter().filter(|record| record.shards.iter().all(|shard| !failed.contains_key(shard)));
    let colors = Vec::from_iter(forgotten.map(|record| record.color));
    if colors.is_empty() {
        return Ok(colors);
    }

    let latest = operations::forget_listed(metadata, cluster.local_copy(), &colors).await?;
    cluster.on_forgotten(&colors);
    for record in operations::tree(metadata).await?.positions {
        cluster.renew(record.position, latest).await;
    }
    Ok(colors)
}

/// Closes, drops and forgets a deleted color on a shard. `send` returns whether the shard has accepted a command, and
/// this whether it has dropped the color.
///
/// # Errors
/// Those of `send`.
pub async fn forget_color<E>(color: Color, send: impl AsyncFn(Command) -> Result<bool, E>) -> Result<bool, E> {
    let enter = |phase| Command::Enter(PhaseChange { color, attempt: LAST_ATTEMPT, phase });
    // Closing drains the staged appends. It is refused for a color that can be dropped directly.
    send(enter(Phase::Closed)).await?;
    let is_dropped = send(enter(Phase::Dropped)).await?;
    if is_dropped {
        // Refused only if it was resent, and the color is already forgotten.
        send(Command::Enter(PhaseChange::forget(color))).await?;
    }
    Ok(is_dropped)
}
