//! Forgets a batch of deleted colors, so that they take no metadata and no memory.
//!
//! The shards first drop the colors and then discard their state. Next the tombstones are removed, and finally every
//! position is claimed again, which drops the sequencers' counters. Each step is safe to repeat.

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
    /// [Runs](ShardStep::run) a step for each of these colors.
    async fn run_on(&self, shard: ShardId, step: ShardStep, colors: &[Color]) -> Result<(), JobError>;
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
    let mut tombstones = operations::forgettable_among(metadata, tombstones).await?;
    let forwarded = &tombstones[..];
    planted_bug!(ForgottenWhileForwarded => let forwarded = &[][..]);
    cluster.settle(&operations::end_forwarding(metadata, forwarded).await?).await;

    // A shard that has forgotten a wide color no longer reports its end, so by then no other may number it.
    let shards = cluster.shards().await?;
    for step in [ShardStep::Drop, ShardStep::Forget] {
        let run = async |shard: ShardId| {
            let own = tombstones.iter().filter(|record| {
                planted_bug!(ForgottenByOneShard => return record.shards.first() == Some(&shard));
                record.shards.contains(&shard)
            });
            let error = cluster.run_on(shard, step, &Vec::from_iter(own.map(|record| record.color))).await.err()?;
            tracing::warn!(%shard, %error, "a shard cannot forget its deleted colors now; they stay for the next batch");
            Some(shard)
        };
        let failed = join_all(shards.iter().copied().map(run)).await;
        tombstones.retain(|record| record.shards.iter().all(|shard| !failed.contains(&Some(*shard))));
    }
    let colors = Vec::from_iter(tombstones.iter().map(|record| record.color));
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

/// What a shard does with a deleted color.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ShardStep {
    Drop,
    Forget,
}

impl ShardStep {
    /// Returns whether the step is done. `send` returns whether the shard has accepted a command.
    ///
    /// # Errors
    /// Those of `send`.
    pub async fn run<E>(self, color: Color, send: impl AsyncFn(Command) -> Result<bool, E>) -> Result<bool, E> {
        let enter = |phase| Command::Enter(PhaseChange { color, attempt: LAST_ATTEMPT, phase });
        match self {
            Self::Drop => {
                // Closing drains the staged appends. It is refused for a color that can be dropped directly.
                send(enter(Phase::Closed)).await?;
                send(enter(Phase::Dropped)).await
            }
            // Refused only if it was resent, and the color is already forgotten.
            Self::Forget => send(Command::Enter(PhaseChange::forget(color))).await.map(|_| true),
        }
    }
}
