//! Creation of colors, and the choice of their ids.
//!
//! ```text
//! serial:  successor (1 bit) | (tenure mark << 20) + count of all colors ever created (39 bits, wrapping)
//! ```

use flexlog_protocol::limits::MAX_COLORS;
use flexlog_protocol::topic::Definition;
use flexlog_protocol::{Color, Epoch, Labels, Position};

use super::{OperationError, Placement, check_placement, commit_revision, find_color, position, read};
use crate::key::Key;
use crate::metadata::{Metadata, Revision};
use crate::name::ColorName;
use crate::record::{ClusterRecord, ColorRecord, PositionRecord};
use crate::transaction::Transaction;

/// The position of the tenure mark in a serial.
const MARK_SHIFT: u32 = MAX_COLORS.ilog2();
const MARKS: u64 = (Color::SUCCESSOR >> MARK_SHIFT) - 2;
/// How many counts beyond its own the metadata attributes to a newer copy of itself.
const LOOKAHEAD: u64 = 1 << 16;

/// The tombstones known to the creator of a color. The metadata has no index of them, but every server has one.
/// The default assumes that there are none.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Deletions {
    /// The version of the cluster's record for which this holds; `None` for any. Every deletion changes that version.
    pub version: Option<Revision>,
    /// The number of tombstones. They do not count against the limit of colors.
    pub tombstones: u64,
    /// Whether a deleted color had the name, which makes the new one a [successor](Color::is_successor).
    pub has_name: bool,
}

impl Deletions {
    pub(super) fn is_stale(&self, current: Revision) -> bool {
        self.version.is_some_and(|version| version != current)
    }
}

impl ClusterRecord {
    /// The number of ids that were issued since this one, modulo the limit of colors.
    #[must_use]
    pub fn age_of(&self, color: Color) -> u64 {
        self.next_color.0.wrapping_sub(color.serial()) % (1 << MARK_SHIFT)
    }

    /// The number of colors that are neither deleted nor moved away, given the number of tombstones.
    #[must_use]
    pub fn live_colors(&self, tombstones: u64) -> u64 {
        self.colors().saturating_sub(self.forgotten()).saturating_sub(tombstones)
    }
}

/// Returns the color of this name, and creates it if there is none. It ignores deleted colors; a server uses
/// [`try_create_color`].
///
/// Concurrent callers all get the same color. Safe to repeat after a commit in doubt. The placement applies only to a
/// new color.
///
/// # Errors
/// [`OperationError::Missing`] without the cluster, the owner or a shard; [`OperationError::Transfer`] while a color of
/// this name is being restored; [`OperationError::NotBelow`], [`OperationError::TooManyColors`]; read and commit errors.
pub async fn create_color(
    store: &dyn Metadata,
    name: &ColorName,
    placement: &Placement,
) -> Result<ColorRecord, OperationError> {
    loop {
        if let Some(record) = try_create_color(store, name, placement, Deletions::default()).await? {
            return Ok(record);
        }
    }
}

/// One attempt at [`create_color`]. Returns `None` after a conflict, or if `deletions` is stale.
///
/// # Errors
/// As [`create_color`].
pub async fn try_create_color(
    store: &dyn Metadata,
    name: &ColorName,
    placement: &Placement,
    deletions: Deletions,
) -> Result<Option<ColorRecord>, OperationError> {
    try_create_color_with_labels(store, name, placement, deletions, &Labels::new()).await
}

/// Like [`try_create_color`]. The labels apply only to a new color.
///
/// # Errors
/// As [`create_color`].
pub async fn try_create_color_with_labels(
    store: &dyn Metadata,
    name: &ColorName,
    placement: &Placement,
    deletions: Deletions,
    labels: &Labels,
) -> Result<Option<ColorRecord>, OperationError> {
    let (version, cluster): (_, ClusterRecord) = read(store, &Key::Cluster).await?;
    if let Some(record) = find_color(store, name).await? {
        return Ok(Some(record));
    }
    if deletions.is_stale(version) {
        return Ok(None);
    }
    let mut batch = NewColors::after(version, cluster);
    let definition = Definition { labels: labels.clone(), ..Definition::default() };
    let record = batch.add(store, name, placement, deletions, &definition, None).await?;
    Ok(batch.try_commit(store).await?.and(record))
}

/// Colors to be created in one transaction, on condition that the cluster's record is unchanged. Every creation, move
/// and deletion changes that, so all reads may come from a copy that has reached its version.
pub struct NewColors {
    version: Revision,
    cluster: ClusterRecord,
    records: Vec<ColorRecord>,
}

impl NewColors {
    /// An empty batch, which commits only on this version of the cluster's record.
    #[must_use]
    pub fn after(version: Revision, cluster: ClusterRecord) -> Self {
        Self { version, cluster, records: Vec::new() }
    }

    /// Adds one of at most [`BATCH`](super::topics::BATCH) colors. Returns `None` if its name is in the batch already.
    pub async fn add(
        &mut self,
        copy: &dyn Metadata,
        name: &ColorName,
        placement: &Placement,
        deletions: Deletions,
        definition: &Definition,
        creator: Option<u64>,
    ) -> Result<Option<ColorRecord>, OperationError> {
        // Concurrent creators write the same key, whichever Unicode form they use.
        let name = name.composed();
        if self.records.iter().any(|record| record.name == name) {
            return Ok(None);
        }
        check_available(&self.cluster, std::slice::from_ref(&name), deletions.tombstones)?;
        let (record, cluster) = new_color(copy, self.cluster.clone(), name, placement, deletions).await?;
        self.cluster = cluster;
        self.records.push(record.with_definition(definition.clone()).with_creator(creator));
        Ok(self.records.last().cloned())
    }

    /// Returns the version of the new records; `None` after a conflict.
    pub async fn try_commit(self, store: &dyn Metadata) -> Result<Option<Revision>, OperationError> {
        if self.records.is_empty() {
            return Ok(Some(self.version));
        }
        let transaction = self.records.iter().fold(Transaction::new(), with_new);
        commit_revision(store, transaction.replace(Key::Cluster, self.version, self.cluster)).await
    }
}

pub(super) fn with_new(transaction: Transaction, record: &ColorRecord) -> Transaction {
    let named = Key::ColorName(record.name.clone());
    transaction.when_absent(named.clone()).put(named, record.color).put(Key::Color(record.color), record.clone())
}

/// Checks that the cluster has space for colors of these composed names, and that no restore needs one.
///
/// # Errors
/// [`OperationError::Transfer`], [`OperationError::TooManyColors`].
pub fn check_available(cluster: &ClusterRecord, names: &[ColorName], tombstones: u64) -> Result<(), OperationError> {
    let (reservations, transfers) = (cluster.reservations(), cluster.transfers());
    for name in names {
        let is_reserved = reservations.iter().any(|names| names.contains(name.as_str()));
        if is_reserved || transfers.iter().any(|transfer| transfer.from.is_none() && transfer.name == *name) {
            let why = "it is being restored: wait for that. If the restore was interrupted, run it again, or cancel \
                       it with `flexlog color move --cancel`";
            return Err(OperationError::Transfer { name: name.to_string(), why: why.to_owned() });
        }
    }
    check_space(cluster, names.len(), tombstones)
}

fn check_space(cluster: &ClusterRecord, new: usize, tombstones: u64) -> Result<(), OperationError> {
    let live = cluster.live_colors(tombstones);
    if live + new as u64 > MAX_COLORS as u64 { Err(OperationError::TooManyColors(live)) } else { Ok(()) }
}

/// The next color's record, and the cluster's record that counts it. Deactivating a shard also changes the cluster's
/// record, so a condition on that protects the placement.
pub(super) async fn new_color(
    store: &dyn Metadata,
    cluster: ClusterRecord,
    name: ColorName,
    placement: &Placement,
    deletions: Deletions,
) -> Result<(ColorRecord, ClusterRecord), OperationError> {
    let (mut records, cluster) = new_colors(store, cluster, vec![name], placement, deletions).await?;
    Ok((records.remove(0), cluster))
}

/// Like [`new_color`], with one record for each name.
pub(super) async fn new_colors(
    store: &dyn Metadata,
    mut cluster: ClusterRecord,
    names: Vec<ColorName>,
    placement: &Placement,
    deletions: Deletions,
) -> Result<(Vec<ColorRecord>, ClusterRecord), OperationError> {
    check_space(&cluster, names.len(), deletions.tombstones)?;
    check_placement(store, placement).await?;
    let tenure = tenure_mark(&position(store, Position(0)).await?);
    let successor = if deletions.has_name { Color::SUCCESSOR } else { 0 };
    let mut records = Vec::with_capacity(names.len());
    while let Some(name) = names.get(records.len()) {
        let count = cluster.next_color.0;
        cluster.next_color = Color(count + 1);
        let serial = (((tenure << MARK_SHIFT) + count) % Color::SUCCESSOR).max(1);
        let color = Color::new(placement.owner, placement.shards.len() > 1, successor | serial);
        let color = color.ok_or(OperationError::Owner(placement.owner))?;
        // Once the count carries into the mark, it can reach an id of another tenure.
        if count < 1 << MARK_SHIFT || super::color(store, color).await?.is_none() {
            records.push(ColorRecord::new(color, name.clone(), placement.shards.clone()));
        } else {
            let forgotten = cluster.forgotten() + 1;
            cluster = cluster.with_forgotten(forgotten);
        }
    }
    Ok((records, cluster))
}

/// The mark in the ids of all colors that are created under this holder of the root; 0 for the cluster's first.
///
/// Metadata that was rolled back repeats its counts. The root is then claimed by a process with another uuid, so new
/// colors are not mistaken for the lost ones.
fn tenure_mark(root: &PositionRecord) -> u64 {
    match &root.holder {
        Some(holder) if holder.epoch > Epoch(1) => 1 + holder.uuid.as_u64_pair().1 % MARKS,
        _ => 0,
    }
}

/// Whether the id was issued after colors were last forgotten, by this metadata or by a newer copy of it.
#[must_use]
pub fn is_created_since_forgetting(cluster: &ClusterRecord, color: Color) -> bool {
    has_count_between(color, cluster.forgotten_at(), cluster.next_color.0 + LOOKAHEAD)
}

/// A serial has only the low bits of its count, so the comparison wraps.
fn has_count_between(color: Color, start: u64, end: u64) -> bool {
    color.serial().wrapping_sub(start) % (1 << MARK_SHIFT) < end.saturating_sub(start)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_are_compared_without_the_mark_and_across_a_carry() {
        let color =
            |count: u64| Color::new(Position(1), false, Color::SUCCESSOR | ((77 << MARK_SHIFT) + count)).unwrap();
        for start in [5, (3 << MARK_SHIFT) - 2] {
            let counts = [start - 1, start, start + 9, start + 10];
            assert_eq!(
                counts.map(|count| has_count_between(color(count), start, start + 10)),
                [false, true, true, false]
            );
        }
    }
}
