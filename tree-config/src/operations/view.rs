//! View changes, which only the current holder of a shard's leaf may make.

use flexlog_protocol::{Incarnation, ShardId, View};

use super::{OperationError, find, read, try_commit};
use crate::key::Key;
use crate::metadata::Metadata;
use crate::record::{PositionRecord, ReplicaRecord, ShardRecord};
use crate::transaction::Transaction;

/// The outcome of a view change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ViewChange {
    /// The shard has the new view.
    Applied,
    /// The shard's view is not the expected one, or a replica that was to join has been removed.
    Refused,
    /// Another incarnation holds the position that leads the shard.
    Deposed,
}

/// Changes the view of `shard` from `from` to `to` if `by` still holds the position that leads it, in one transaction.
/// After a commit in doubt it is called again, until the outcome is known.
///
/// # Errors
/// Read and commit errors; [`OperationError::Missing`] without the shard or the position.
pub async fn change_view(
    store: &dyn Metadata,
    by: Incarnation,
    shard: ShardId,
    from: &View,
    to: &View,
) -> Result<ViewChange, OperationError> {
    let (place_key, shard_key) = (Key::Position(by.position), Key::Shard(shard));
    loop {
        // A removed replica's store is deleted, so it must not count as a copy. The replicas are read before the shard:
        // if one is gone and the view is still the old one, no earlier commit in doubt can take effect either.
        let mut transaction = Transaction::new();
        let mut is_registered = true;
        for joining in to.members.iter().filter(|member| !from.members.contains(member)) {
            let key = Key::Replica(*joining);
            match find::<ReplicaRecord>(store, &key).await? {
                Some((version, _)) => transaction = transaction.when(key, version),
                None => is_registered = false,
            }
        }
        let (shard_version, record): (_, ShardRecord) = read(store, &shard_key).await?;
        if record.view == *to {
            return Ok(ViewChange::Applied);
        }
        let (place_version, place): (_, PositionRecord) = read(store, &place_key).await?;
        let holds = place.holder.is_some_and(|holder| (holder.epoch, holder.uuid) == (by.epoch, by.uuid));
        if !holds || record.leaf != by.position {
            return Ok(ViewChange::Deposed);
        }
        if record.view != *from || !is_registered {
            return Ok(ViewChange::Refused);
        }
        let transaction = transaction.when(place_key.clone(), place_version).replace(
            shard_key.clone(),
            shard_version,
            ShardRecord { view: to.clone(), ..record },
        );
        if try_commit(store, transaction).await? {
            return Ok(ViewChange::Applied);
        }
    }
}
