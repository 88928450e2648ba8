//! Changes of Kafka topics.
//!
//! One transaction on the record of a topic's first color decides each change. The further colors do not fit into it,
//! so it marks the record as [`Unfinished`]. Any server can then bring them in line, in batches that commit only while
//! that record is unchanged.

use flexlog_protocol::compaction::POLICY_LABEL;
use flexlog_protocol::labels::{self, KAFKA_PARTITIONS};
use flexlog_protocol::topic::{DELETING_LABEL, Definition, PARTITION_LABEL, SETTING_PREFIX, partitions};
use flexlog_protocol::{Color, Labels};
use serde::{Deserialize, Serialize};

pub use super::create::check_available;
use super::create::{Deletions, new_colors, with_new};
use super::{OperationError, Placement, find, find_color, find_colors, read, try_commit};
use crate::key::Key;
use crate::metadata::{CommitError, Metadata, Revision};
use crate::name::ColorName;
use crate::record::{ClusterRecord, ColorRecord};
use crate::transaction::{MAX_OPERATIONS, Transaction};

/// The most colors in a batch. Each has a name and a record, and the cluster's record changes too.
pub const BATCH: usize = (MAX_OPERATIONS - 1) / 2;

/// What remains to be done to a topic's further colors. It is no label, because a color's creator could forge that.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Unfinished {
    /// They need the topic's settings. Those from this index on are new; any other that is missing awaits a restore.
    Change {
        /// The index of the first new partition.
        new_from: u32,
        /// The settings that the partitions keep.
        #[serde(default, skip_serializing_if = "Unchanged::is_none")]
        unchanged: Unchanged,
    },
    /// They are to be deleted, and then the first.
    Deletion,
}

/// The settings that a change does not name, of which each partition keeps its own.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Unchanged {
    pub(super) max_age: bool,
    pub(super) max_bytes: bool,
    pub(super) compaction: bool,
}

impl Unchanged {
    fn is_none(&self) -> bool {
        *self == Self::default()
    }

    fn and(self, other: Self) -> Self {
        Self {
            max_age: self.max_age && other.max_age,
            max_bytes: self.max_bytes && other.max_bytes,
            compaction: self.compaction && other.compaction,
        }
    }
}

impl ColorRecord {
    /// Notes a change of what all partitions share, if this is the first of several.
    pub(super) fn with_shared_change(self, new_from: Option<u32>, unchanged: Unchanged) -> Self {
        let count = partitions(&self.labels());
        let (earlier, unchanged) = match self.unfinished() {
            Some(Unfinished::Change { new_from, unchanged: before }) => (new_from, unchanged.and(before)),
            None if count > 1 => (count, unchanged),
            Some(Unfinished::Deletion) | None => return self,
        };
        self.with_unfinished(Some(Unfinished::Change { new_from: earlier.min(new_from.unwrap_or(count)), unchanged }))
    }

    pub(super) fn with_definition(self, definition: Definition) -> Self {
        Self { retention: definition.retention, ..self }.with_labels(definition.labels)
    }

    /// The definition of the topic whose first color this is.
    #[must_use]
    pub fn definition(&self) -> Definition {
        Definition { labels: self.labels(), retention: self.retention }
    }
}

/// Gives a color its index, and the settings that all partitions of a topic share.
#[must_use]
pub fn as_partition(record: ColorRecord, topic: &Definition, unchanged: Unchanged, index: u32) -> ColorRecord {
    let mut labels = record.labels();
    labels.insert(PARTITION_LABEL.to_owned(), index.to_string());
    match topic.labels.get(POLICY_LABEL) {
        _ if unchanged.compaction => None,
        Some(policy) => labels.insert(POLICY_LABEL.to_owned(), policy.clone()),
        None => labels.remove(POLICY_LABEL),
    };
    let mut retention = topic.retention;
    if unchanged.max_age {
        retention.max_age_secs = record.retention.max_age_secs;
    }
    if unchanged.max_bytes {
        retention.max_bytes = record.retention.max_bytes;
    }
    record.with_definition(Definition { labels, retention })
}

/// Creates a topic's first color, unless its composed name is taken. Returns `None` after a conflict.
///
/// # Errors
/// As [`create_color`](super::create_color).
pub async fn try_create(
    store: &dyn Metadata,
    name: &ColorName,
    placement: &Placement,
    deletions: Deletions,
    definition: &Definition,
) -> Result<Option<ColorRecord>, OperationError> {
    let (version, cluster): (_, ClusterRecord) = read(store, &Key::Cluster).await?;
    let found = find_color(store, name).await?;
    if found.is_some() || deletions.is_stale(version) {
        return Ok(found);
    }
    check_available(&cluster, std::slice::from_ref(name), deletions.tombstones)?;
    let (record, cluster) = super::create::new_color(store, cluster, name.clone(), placement, deletions).await?;
    let record = record.with_definition(definition.clone()).with_shared_change(Some(1), Unchanged::default());
    let transaction = with_new(Transaction::new(), &record).replace(Key::Cluster, version, cluster);
    Ok(try_commit(store, transaction).await?.then_some(record))
}

/// One version of a topic's first color. Its methods commit only while that is current, and fail with read and commit
/// errors.
pub struct First {
    /// The version that was read.
    pub version: Revision,
    /// The color's record.
    pub record: ColorRecord,
}

impl First {
    /// Follows moves. Returns `None` if the color is deleted.
    pub async fn read(store: &dyn Metadata, mut color: Color) -> Result<Option<Self>, OperationError> {
        while let Some((version, record)) = find::<ColorRecord>(store, &Key::Color(color)).await? {
            match record.moved_to() {
                Some(next) => color = next,
                None if record.is_tombstone() => break,
                None => return Ok(Some(Self { version, record })),
            }
        }
        Ok(None)
    }

    fn unchanged(&self) -> Transaction {
        Transaction::new().when(Key::Color(self.record.color), self.version)
    }

    fn replaced(&self, record: ColorRecord) -> Transaction {
        self.unchanged().put(Key::Color(record.color), record)
    }

    /// Decides a change. `names_checked` is the version of the cluster's record at which the new names were free.
    pub async fn try_change(
        &self,
        store: &dyn Metadata,
        definition: &Definition,
        names_checked: Option<Revision>,
    ) -> Result<Option<ColorRecord>, OperationError> {
        let before = self.record.definition();
        let shared = |it: &Definition| {
            let mut shared = it.clone();
            let is_shared =
                |label: &str| label.starts_with(SETTING_PREFIX) || [KAFKA_PARTITIONS, POLICY_LABEL].contains(&label);
            shared.labels.retain(|label, _| is_shared(label));
            shared
        };
        let mut record = self.record.clone().with_definition(definition.clone());
        // Repeating the same settings resets a partition that was changed on its own.
        if before == *definition || shared(&before) != shared(definition) {
            record = record.with_shared_change(Some(partitions(&before.labels)), Unchanged::default());
        }
        let mut transaction = self.replaced(record.clone());
        if let Some(version) = names_checked {
            transaction = transaction.when(Key::Cluster, version);
        }
        Ok(try_commit(store, transaction).await?.then_some(record))
    }

    /// Decides the deletion.
    pub async fn try_delete(&self, store: &dyn Metadata) -> Result<bool, OperationError> {
        let mut kept = self.record.labels();
        let mark = Labels::from([(DELETING_LABEL.to_owned(), partitions(&kept).to_string())]);
        kept.remove(KAFKA_PARTITIONS);
        kept.extend(mark.clone());
        let record = self.record.clone().with_labels(if labels::check(&kept).is_ok() { kept } else { mark });
        try_commit(store, self.replaced(record.with_unfinished(Some(Unfinished::Deletion)))).await
    }

    /// Notes that all further colors are in line.
    pub async fn try_finish(&self, store: &dyn Metadata) -> Result<bool, OperationError> {
        try_commit(store, self.replaced(self.record.clone().with_unfinished(None))).await
    }

    /// Creates a batch of partitions. Returns `None` if only the cluster's record has changed, and no records after any
    /// other conflict.
    pub async fn try_create_partitions(
        &self,
        store: &dyn Metadata,
        batch: &[(u32, ColorName)],
        placement: &Placement,
        deletions: Deletions,
    ) -> Result<Option<Vec<ColorRecord>>, OperationError> {
        let (version, cluster): (_, ClusterRecord) = read(store, &Key::Cluster).await?;
        if deletions.is_stale(version) {
            return Ok(None);
        }
        let names: Vec<ColorName> = batch.iter().map(|(_, name)| name.clone()).collect();
        check_available(&cluster, &names, deletions.tombstones)?;
        let (records, cluster) = new_colors(store, cluster, names, placement, deletions).await?;
        let topic = self.record.definition();
        let records: Vec<ColorRecord> = records
            .into_iter()
            .zip(batch)
            .map(|(record, (index, _))| as_partition(record, &topic, Unchanged::default(), *index))
            .collect();
        let transaction = records.iter().fold(self.unchanged(), with_new);
        match store.commit(transaction.replace(Key::Cluster, version, cluster)).await {
            Ok(_) => Ok(Some(records)),
            Err(CommitError::Conflict { key: Key::Cluster }) => Ok(None),
            Err(CommitError::Conflict { .. }) => Ok(Some(Vec::new())),
            Err(error) => Err(error.into()),
        }
    }

    /// Gives a batch of partitions the topic's settings. Returns no records after a conflict.
    pub async fn try_update_partitions(
        &self,
        store: &dyn Metadata,
        batch: &[(u32, Color)],
        unchanged: Unchanged,
    ) -> Result<Vec<ColorRecord>, OperationError> {
        let colors: Vec<Color> = batch.iter().map(|(_, color)| *color).collect();
        let topic = self.record.definition();
        let mut transaction = self.unchanged();
        let mut records = Vec::new();
        for (found, (index, color)) in find_colors(store, &colors).await?.into_iter().zip(batch) {
            let Some((version, record)) = found.filter(|(_, it)| !it.is_tombstone()) else { return Ok(Vec::new()) };
            let record = as_partition(record, &topic, unchanged, *index);
            if let Err(why) = labels::check(&record.labels()) {
                return Err(OperationError::Shape(format!("color '{}': {why}", record.name)));
            }
            transaction = transaction.replace(Key::Color(*color), version, record.clone());
            records.push(record);
        }
        Ok(if try_commit(store, transaction).await? { records } else { Vec::new() })
    }

    /// Deletes a batch of colors that had their names at this version of the cluster's record, which every creation,
    /// move and deletion changes. Returns their tombstones, or none after a conflict.
    pub async fn try_delete_colors(
        &self,
        store: &dyn Metadata,
        (version, cluster): (Revision, ClusterRecord),
        batch: Vec<ColorRecord>,
    ) -> Result<Vec<ColorRecord>, OperationError> {
        let tombstones: Vec<ColorRecord> = batch.into_iter().map(ColorRecord::into_tombstone).collect();
        let mut transaction = self.unchanged().replace(Key::Cluster, version, cluster);
        for tombstone in &tombstones {
            transaction = transaction.delete(Key::ColorName(tombstone.name.clone()));
            transaction = transaction.put(Key::Color(tombstone.color), tombstone.clone());
        }
        Ok(if try_commit(store, transaction).await? { tombstones } else { Vec::new() })
    }
}
