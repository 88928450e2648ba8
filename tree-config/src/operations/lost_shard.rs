//! Operations for a shard that has lost all replicas. Each may be repeated.

use flexlog_protocol::{Color, Epoch, Incarnation, Position, ShardId};

use super::{
    OperationError, abandon_transfer, allow_other_files, color, colors_on, delete_color, fail_transfer, list, read,
    set_shard_stage, tree, update,
};
use crate::fields::{Stage, Transfer};
use crate::key::{Key, Kind};
use crate::metadata::Metadata;
use crate::record::{ClusterRecord, PositionRecord, ReplicaRecord, ShardRecord};
use crate::transaction::Transaction;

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
    set_shard_stage(store, shard, Stage::Leaving).await?;
    update(store, Key::Shard(shard), |record: ShardRecord| Ok(record.with_times_given_up(1))).await?;
    allow_other_files(store).await?;
    delete_colors_on(store, shard).await?;
    match set_shard_stage(store, shard, Stage::Removed).await {
        Err(OperationError::Shape(_)) => Ok(false),
        removed => removed.map(|()| true),
    }
}

/// Gives up a shard of a stopped single-process cluster, which cannot shrink: deletes every color that has a part on
/// it, then replaces all its replicas with empty ones.
///
/// # Errors
/// Those of reading and committing.
pub async fn reset_shard(store: &dyn Metadata, shard: ShardId) -> Result<(), OperationError> {
    delete_colors_on(store, shard).await?;
    let (version, mut cluster): (_, ClusterRecord) = read(store, &Key::Cluster).await?;
    let mut record = super::shard(store, shard).await?;
    // Clients that outlive the restart accept only a later view.
    record.view.number.0 += 1;
    record.view.members.clear();
    let mut transaction = Transaction::new();
    for lost in tree(store).await?.replicas_of(shard) {
        let new = cluster.next_replica;
        cluster.next_replica.0 += 1;
        record.view.members.push(new);
        transaction = transaction.delete(Key::Replica(lost.replica));
        transaction = transaction.put(Key::Replica(new), ReplicaRecord::new(new, shard, Vec::new()));
    }
    let times = record.times_given_up() + 1;
    transaction = transaction.put(Key::Shard(shard), record.with_times_given_up(times));
    store.commit(transaction.replace(Key::Cluster, version, cluster)).await?;
    Ok(())
}

/// Deletes a shard's colors, and aborts the transfers from and to it.
pub(crate) async fn delete_colors_on(store: &dyn Metadata, shard: ShardId) -> Result<(), OperationError> {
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
    Ok(())
}

/// The shards on which [`give_up_shard`] has started, and one entry for each [`reset_shard`].
///
/// # Errors
/// Read errors.
pub async fn given_up_shards(store: &dyn Metadata) -> Result<Vec<ShardId>, OperationError> {
    let shards = list(store, Kind::Shard, |_: &ShardRecord| true).await?;
    Ok(shards.iter().flat_map(|record| (0..record.times_given_up()).map(|_| record.shard)).collect())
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
