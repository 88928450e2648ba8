//! Deleting colors.
//!
//! The name goes, and the color's record stays as a *tombstone*: logs know the id for good, so the metadata must too. To a program
//! that does not know tombstones it is a color that no name leads to.

use flexlog_protocol::Color;
use flexlog_protocol::api::cursors_of;

use super::{OperationError, find, find_color, list, read, try_commit};
use crate::key::{Key, Kind};
use crate::metadata::Metadata;
use crate::name::ColorName;
use crate::record::{ClusterRecord, ColorRecord};
use crate::transaction::Transaction;

/// Deletes a color and the color of its cursors, in one transaction. Returns their tombstones, the color's first; none if there
/// never was such a color. It follows a color that was moved.
///
/// May be called again after a commit in doubt: of a color that is deleted it changes nothing, whichever has its name by now.
///
/// # Errors
/// Those of reading and committing.
pub async fn delete_color(store: &dyn Metadata, color: Color) -> Result<Vec<ColorRecord>, OperationError> {
    loop {
        // A color of cursors that is created meanwhile changes this record.
        let (version, cluster): (_, ClusterRecord) = read(store, &Key::Cluster).await?;
        // It has no name yet, and only its transfer ends it.
        if cluster.transfers().iter().any(|transfer| transfer.to == color) {
            return Ok(Vec::new());
        }
        let mut transaction = Transaction::new().when(Key::Cluster, version);
        let (mut tombstones, mut next) = (Vec::new(), Some(color));
        // Cursors may have cursors. Names get longer on the way, so it ends within the bounds of a transaction.
        while let Some(color) = next {
            let key = Key::Color(color);
            let Some((version, record)) = find::<ColorRecord>(store, &key).await? else { return Ok(Vec::new()) };
            if let Some(moved) = record.moved_to() {
                next = Some(moved);
                continue;
            }
            if record.is_tombstone() {
                if tombstones.is_empty() {
                    return Ok(vec![record]);
                }
                break;
            }
            next = match ColorName::new(cursors_of(record.name.as_str())) {
                Ok(name) => find_color(store, &name).await?.map(|cursors| cursors.color),
                Err(_) => None,
            };
            let tombstone = record.into_tombstone();
            transaction = transaction.delete(Key::ColorName(tombstone.name.clone()));
            transaction = transaction.replace(key, version, tombstone.clone());
            tombstones.push(tombstone);
        }
        if try_commit(store, transaction).await? {
            return Ok(tombstones);
        }
    }
}

/// The colors that are deleted.
///
/// # Errors
/// Those of reading.
pub async fn deleted_colors(store: &dyn Metadata) -> Result<Vec<Color>, OperationError> {
    Ok(tombstones(store).await?.into_iter().map(|record| record.color).collect())
}

/// What stays of the colors that were deleted or moved.
///
/// # Errors
/// Those of reading.
pub async fn tombstones(store: &dyn Metadata) -> Result<Vec<ColorRecord>, OperationError> {
    list(store, Kind::Color, ColorRecord::is_tombstone).await
}
