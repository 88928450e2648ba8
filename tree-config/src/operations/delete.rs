//! Deleting colors.
//!
//! The name goes, and the color's record stays as a *tombstone*: logs know the id for good, so the metadata must too. To a program
//! that does not know tombstones it is a color that no name leads to.

use flexlog_protocol::api::{Retention, cursors_of};
use flexlog_protocol::{Color, ShardId};

use super::{OperationError, cluster, find, find_color, list, read, try_commit};
use crate::key::{Key, Kind};
use crate::metadata::Metadata;
use crate::name::ColorName;
use crate::record::{ClusterRecord, ColorRecord};
use crate::transaction::Transaction;

/// Deletes a color and the color of its cursors, in one transaction. Returns their tombstones, the color's first; none if there
/// never was such a color.
///
/// May be called again after a commit in doubt: of a color that is deleted it changes nothing, whichever has its name by now.
///
/// # Errors
/// Those of reading and committing.
pub async fn delete_color(store: &dyn Metadata, color: Color) -> Result<Vec<ColorRecord>, OperationError> {
    loop {
        // Each color that is created or deleted meanwhile changes this record.
        let (version, cluster): (_, ClusterRecord) = read(store, &Key::Cluster).await?;
        let (mut transaction, mut tombstones, mut next) = (Transaction::new(), Vec::new(), Some(color));
        // Cursors may have cursors. Names get longer on the way, so it ends within the bounds of a transaction.
        while let Some(color) = next {
            let key = Key::Color(color);
            let Some((version, record)) = find::<ColorRecord>(store, &key).await? else { return Ok(Vec::new()) };
            if record.deleted {
                if tombstones.is_empty() {
                    return Ok(vec![record]);
                }
                break;
            }
            next = match ColorName::new(cursors_of(record.name.as_str())) {
                Ok(name) => find_color(store, &name).await?.map(|cursors| cursors.color),
                Err(_) => None,
            };
            let tombstone = ColorRecord { deleted: true, retention: Retention::default(), ..record };
            transaction = transaction.delete(Key::ColorName(tombstone.name.clone()));
            transaction = transaction.replace(key, version, tombstone.clone());
            tombstones.push(tombstone);
        }
        let cluster = ClusterRecord { deleted_colors: cluster.deleted_colors + tombstones.len() as u64, ..cluster };
        if try_commit(store, transaction.replace(Key::Cluster, version, cluster)).await? {
            return Ok(tombstones);
        }
    }
}

/// The deleted colors of a shard; none without a shard.
///
/// # Errors
/// Those of reading.
pub async fn deleted_colors(store: &dyn Metadata, shard: Option<ShardId>) -> Result<Vec<Color>, OperationError> {
    let Some(shard) = shard else { return Ok(Vec::new()) };
    if cluster(store).await?.is_none_or(|cluster| cluster.deleted_colors == 0) {
        return Ok(Vec::new());
    }
    let tombstones = list(store, Kind::Color, |record: &ColorRecord| record.deleted).await?.into_iter();
    Ok(tombstones.filter(|record| record.shards.contains(&shard)).map(|record| record.color).collect())
}
