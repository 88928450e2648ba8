//! Deletion of colors.
//!
//! A deletion removes the name and turns the color's record into a *tombstone*, which stays until the shards have
//! forgotten the color. To a program that does not know tombstones, it is a color without a name.

use std::collections::BTreeMap;

use flexlog_protocol::api::cursors_of;
use flexlog_protocol::{Color, Epoch};

use super::topics::BATCH;
use super::{OperationError, find, find_color, list, read, try_commit, update};
use crate::key::{Key, Kind};
use crate::metadata::{CommitError, Metadata, Revision};
use crate::name::ColorName;
use crate::record::{ClusterRecord, ColorRecord};
use crate::transaction::{MAX_OPERATIONS, Transaction};

/// The number of moves through which an idle client can still follow a color.
const KEPT_MOVES: usize = 16;

/// Deletes a color and the color of its cursors in one transaction, following moves. Returns their tombstones, the
/// color's first, or none if the id is unknown.
///
/// Safe to repeat after a commit in doubt: it never affects a newer color of the same name.
///
/// # Errors
/// A read or the commit failed.
pub async fn delete_color(store: &dyn Metadata, color: Color) -> Result<Vec<ColorRecord>, OperationError> {
    loop {
        let (version, cluster) = read(store, &Key::Cluster).await?;
        let mut batch = DeletedColors::after(version, cluster);
        let tombstones = batch.add(store, color).await?;
        match batch.commit(store).await {
            Err(CommitError::Conflict { .. }) => {}
            committed => return Ok(committed.map(|_| tombstones.unwrap_or_default())?),
        }
    }
}

/// Colors to be deleted in one transaction, under the same condition as [`NewColors`](super::NewColors). So a color of
/// cursors that is created meanwhile causes a conflict.
pub struct DeletedColors {
    version: Revision,
    cluster: ClusterRecord,
    /// Each tombstone, with the version that it replaces.
    tombstones: BTreeMap<Color, (Revision, ColorRecord)>,
}

impl DeletedColors {
    /// An empty batch, which commits only on this version of the cluster's record.
    #[must_use]
    pub fn after(version: Revision, cluster: ClusterRecord) -> Self {
        Self { version, cluster, tombstones: BTreeMap::new() }
    }

    /// Returns what [`delete_color`] does, or `None` if the batch has no space for that.
    pub async fn add(&mut self, copy: &dyn Metadata, color: Color) -> Result<Option<Vec<ColorRecord>>, OperationError> {
        // An unnamed color is deleted only by abandoning its transfer.
        if self.cluster.transfers().iter().any(|transfer| transfer.to == color) {
            return Ok(Some(Vec::new()));
        }
        let (mut chain, mut next) = (Vec::new(), Some(color));
        // Cursors may have cursors. Each name is longer than the last, so the chain fits into an empty batch.
        while let Some(color) = next {
            let Some((version, record)) = find::<ColorRecord>(copy, &Key::Color(color)).await? else {
                return Ok(Some(Vec::new()));
            };
            if let Some(moved) = record.moved_to() {
                next = Some(moved);
                continue;
            }
            if record.is_tombstone() {
                if chain.is_empty() {
                    return Ok(Some(vec![record]));
                }
                break;
            }
            next = match ColorName::new(cursors_of(record.name.as_str())) {
                Ok(name) => find_color(copy, &name).await?.map(|cursors| cursors.color),
                Err(_) => None,
            };
            chain.push((version, record.into_tombstone()));
        }
        if self.tombstones.len() + chain.len() > BATCH {
            return Ok(None);
        }
        self.tombstones.extend(chain.iter().map(|entry| (entry.1.color, entry.clone())));
        Ok(Some(chain.into_iter().map(|(_, tombstone)| tombstone).collect()))
    }

    /// Returns a revision that has all the new tombstones.
    pub async fn commit(self, store: &dyn Metadata) -> Result<Revision, CommitError> {
        if self.tombstones.is_empty() {
            return Ok(self.version);
        }
        // The new version tells creators that their index of the tombstones is stale.
        let mut transaction = Transaction::new().replace(Key::Cluster, self.version, self.cluster);
        for (color, (version, tombstone)) in self.tombstones {
            transaction = transaction.delete(Key::ColorName(tombstone.name.clone()));
            transaction = transaction.replace(Key::Color(color), version, tombstone);
        }
        store.commit(transaction).await
    }
}

/// The ids of all tombstones.
///
/// # Errors
/// A read failed.
pub async fn deleted_colors(store: &dyn Metadata) -> Result<Vec<Color>, OperationError> {
    Ok(tombstones(store).await?.into_iter().map(|record| record.color).collect())
}

/// The tombstones of deleted and moved colors.
///
/// # Errors
/// A read failed.
pub async fn tombstones(store: &dyn Metadata) -> Result<Vec<ColorRecord>, OperationError> {
    list(store, Kind::Color, ColorRecord::is_tombstone).await
}

/// The tombstones that no transfer needs, and that do not lead to a live color within 16 moves.
///
/// # Errors
/// A read failed.
pub async fn forgettable(store: &dyn Metadata) -> Result<Vec<ColorRecord>, OperationError> {
    forgettable_among(store, tombstones(store).await?).await
}

/// Like [`forgettable`], given all tombstones.
pub async fn forgettable_among(
    store: &dyn Metadata,
    all: Vec<ColorRecord>,
) -> Result<Vec<ColorRecord>, OperationError> {
    let transfers = read::<ClusterRecord>(store, &Key::Cluster).await?.1.transfers();
    let moves: BTreeMap<_, _> = all.iter().map(|record| (record.color, record.moved_to())).collect();
    let mut forgettable = Vec::new();
    for record in all {
        let chain = std::iter::successors(record.moved_to(), |color| *moves.get(color)?);
        let end = chain.take(KEPT_MOVES).find(|color| !moves.contains_key(color));
        let is_needed = match end {
            Some(end) => super::color(store, end).await?.is_some(),
            None => transfers.iter().any(|transfer| transfer.from == Some(record.color)),
        };
        if !is_needed {
            forgettable.push(record);
        }
    }
    Ok(forgettable)
}

/// Turns the [`forgettable`] tombstones of moved colors into those of deleted ones, and returns them. Safe to repeat.
///
/// Servers leave it to the shard to refuse a moved color, so this must precede the shard's forgetting it.
///
/// # Errors
/// A read or a commit failed.
pub async fn end_forwarding(
    store: &dyn Metadata,
    tombstones: &[ColorRecord],
) -> Result<Vec<ColorRecord>, OperationError> {
    let mut ended = Vec::new();
    for moved in tombstones.iter().filter(|record| record.moved_to().is_some()) {
        ended.push(update(store, Key::Color(moved.color), |record: ColorRecord| Ok(record.with_moved_to(None))).await?);
    }
    Ok(ended)
}

/// Removes the tombstones of colors that their shards have forgotten. Returns an upper bound of their epochs, which
/// replaces them as [`ClusterRecord::forgotten_epoch`]. Safe to repeat after a commit in doubt. The tombstones are read
/// from a `copy` that follows the store.
///
/// # Errors
/// A read or the commit failed.
pub async fn forget_listed(
    store: &dyn Metadata,
    copy: &dyn Metadata,
    colors: &[Color],
) -> Result<Epoch, OperationError> {
    let (_, cluster): (_, ClusterRecord) = read(store, &Key::Cluster).await?;
    let latest = Epoch(cluster.next_epoch.0.saturating_sub(1));
    for batch in colors.chunks(MAX_OPERATIONS - 1) {
        while !try_forget(store, copy, batch, latest).await? {}
    }
    Ok(latest)
}

/// Returns `false` after a conflict.
async fn try_forget(
    store: &dyn Metadata,
    copy: &dyn Metadata,
    colors: &[Color],
    latest: Epoch,
) -> Result<bool, OperationError> {
    let mut transaction = Transaction::new();
    for key in colors.iter().copied().map(Key::Color) {
        if let Some((version, _)) = find::<ColorRecord>(copy, &key).await?.filter(|(_, it)| it.is_tombstone()) {
            transaction = transaction.when(key.clone(), version).delete(key);
        }
    }
    // Read last, because every creation changes it.
    let (version, cluster): (_, ClusterRecord) = read(store, &Key::Cluster).await?;
    let forgotten = cluster.forgotten() + transaction.deletes.len() as u64;
    let epoch = cluster.forgotten_epoch().max(latest);
    let count = cluster.next_color.0;
    let cluster = cluster.with_forgotten(forgotten).with_forgotten_epoch(epoch).with_forgotten_at(count);
    try_commit(store, transaction.replace(Key::Cluster, version, cluster)).await
}
