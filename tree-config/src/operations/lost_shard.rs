//! Operations for a shard that has lost all replicas. Each may be repeated.

use flexlog_protocol::{Color, Epoch, Incarnation, Position, ShardId};

use super::{
    OperationError, abandon_transfer, allow_other_files, color, colors_on, delete_color, fail_transfer, list, read,
    set_shard_stage, tree, update,
};
use crate::fields::{Stage, Transfer};
use crate::key::{Key, Kind};
use crate::metadata::Metadata;
use crate::record::{ClusterRecord, PositionRecord, ShardRecord};

async fn transfers(store: &dyn Metadata) -> Result<Vec<Transfer>, OperationError> {
    Ok(read::<ClusterRecord>(store, &Key::Cluster).await?.1.transfers())
}

async fn is_on(store: &dyn Metadata, id: Color, shards: &[ShardId]) -> Result<bool, OperationError> {
    Ok(color(store, id).await?.is_some_and(|record| record.shards.iter().any(|shard| shards.contains(shard))))
}

/// Deletes every color that has a part on a shard, then removes the shard and its replicas. In this order no live color
/// is ever numbered without one of its shards.
///
/// Returns `false` while a move to the shard is still being aborted, which must reopen its source first.
///
/// # Errors
/// [`OperationError::Shape`] if no other shard takes colors; those of reading and committing.
pub async fn give_up_shard(store: &dyn Metadata, shard: ShardId) -> Result<bool, OperationError> {
    if tree(store).await?.shards_below(Position(0)).all(|other| other.shard == shard) {
        return Err(OperationError::Shape(format!(
            "shard {shard} is the only one that accepts new colors: first add another with `flexlog cluster apply`"
        )));
    }
    update(store, Key::Shard(shard), |record: ShardRecord| Ok(record.with_given_up(true))).await?;
    set_shard_stage(store, shard, Stage::Leaving).await?;
    allow_other_files(store).await?;
    for Transfer { from, to, .. } in transfers(store).await? {
        let loses_source = match from {
            Some(from) => is_on(store, from, &[shard]).await?,
            None => false,
        };
        if loses_source || is_on(store, to, &[shard]).await? {
            fail_transfer(store, to, u64::MAX, &format!("shard {shard} was given up")).await?;
            if loses_source || from.is_none() {
                abandon_transfer(store, to).await?;
            }
        }
    }
    for record in colors_on(store, shard).await? {
        delete_color(store, record.color).await?;
    }
    match set_shard_stage(store, shard, Stage::Removed).await {
        Err(OperationError::Shape(_)) => Ok(false),
        removed => removed.map(|()| true),
    }
}

/// The shards on which [`give_up_shard`] has started.
///
/// # Errors
/// Read errors.
pub async fn given_up_shards(store: &dyn Metadata) -> Result<Vec<ShardId>, OperationError> {
    Ok(list(store, Kind::Shard, ShardRecord::is_given_up).await?.into_iter().map(|record| record.shard).collect())
}

/// Records that everything below a position has sealed to this incarnation, except the `missing` shards.
///
/// # Errors
/// Read and commit errors.
pub async fn note_served_without(
    store: &dyn Metadata,
    by: Incarnation,
    missing: &[ShardId],
) -> Result<(), OperationError> {
    let noted = |record: PositionRecord| {
        let is_stale = by.epoch < record.served_without().0;
        Ok(if is_stale { record } else { record.with_served_without((by.epoch, missing.to_vec())) })
    };
    update(store, Key::Position(by.position), noted).await.map(drop)
}

/// The highest epoch of a position to which all shards have sealed that one of its colors is being copied to.
///
/// # Errors
/// Read errors.
pub async fn served_for_transfers(store: &dyn Metadata, position: Position) -> Result<Epoch, OperationError> {
    let record = super::position(store, position).await?;
    let (partial, missing) = record.served_without();
    if partial <= record.served_epoch() {
        return Ok(record.served_epoch());
    }
    for Transfer { to, failure, .. } in transfers(store).await? {
        if to.owner() == position && failure.is_none() && is_on(store, to, &missing).await? {
            return Ok(record.served_epoch());
        }
    }
    Ok(partial)
}
