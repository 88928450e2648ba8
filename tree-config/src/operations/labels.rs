//! The labels of colors.

use std::collections::BTreeMap;

use flexlog_protocol::Color;
use flexlog_protocol::compaction::POLICY_LABEL;
use flexlog_protocol::labels::Labels;

use super::topics::Unchanged;
use super::{OperationError, find_colors, try_commit, update};
use crate::key::Key;
use crate::metadata::Metadata;
use crate::record::ColorRecord;
use crate::transaction::Transaction;

/// The arguments of [`replace_labels`].
#[derive(Clone, Debug)]
pub struct LabelChange {
    /// The color.
    pub color: Color,
    /// A random number, by which a retry is recognized.
    pub change: u64,
    /// The labels that the color must have.
    pub expected: Labels,
    /// Its new labels.
    pub labels: Labels,
}

fn replaced(mut record: ColorRecord, change: u64, expected: &Labels, labels: &Labels) -> ColorRecord {
    if record.is_tombstone() || record.labels() != *expected {
        return record;
    }
    if labels.get(POLICY_LABEL) != expected.get(POLICY_LABEL) {
        record = record.with_shared_change(None, Unchanged { max_age: true, max_bytes: true, compaction: false });
    }
    record.with_labels(labels.clone()).with_label_change(Some(change))
}

/// Like [`replace_labels`] for each live color that is named once, in one transaction. Returns the resulting
/// records, or none after a conflict.
///
/// # Errors
/// Read and commit errors.
pub async fn try_replace_all_labels(
    store: &dyn Metadata,
    changes: &[LabelChange],
) -> Result<BTreeMap<Color, ColorRecord>, OperationError> {
    let colors: Vec<Color> = changes.iter().map(|change| change.color).collect();
    let mut transaction = Transaction::new();
    let mut records = BTreeMap::new();
    for (found, own) in find_colors(store, &colors).await?.into_iter().zip(changes) {
        let Some((version, before)) = found else { continue };
        if before.is_tombstone() || colors.iter().filter(|color| **color == own.color).count() > 1 {
            continue;
        }
        let after = replaced(before.clone(), own.change, &own.expected, &own.labels);
        if after != before {
            transaction = transaction.replace(Key::Color(own.color), version, after.clone());
        }
        records.insert(own.color, after);
    }
    let is_done = transaction.puts.is_empty() || try_commit(store, transaction).await?;
    Ok(if is_done { records } else { BTreeMap::new() })
}

/// Replaces a color's labels if they equal `expected`, following moves, and returns the resulting record. They were
/// replaced if its [`label_change`](ColorRecord::label_change) is `change`. A tombstone is left unchanged.
///
/// Safe to repeat with the same `change` after a commit in doubt.
///
/// # Errors
/// [`OperationError::Missing`] without the color; read and commit errors.
pub async fn replace_labels(
    store: &dyn Metadata,
    mut color: Color,
    change: u64,
    expected: &Labels,
    labels: &Labels,
) -> Result<ColorRecord, OperationError> {
    let changed = |record: ColorRecord| Ok(replaced(record, change, expected, labels));
    loop {
        let record = update(store, Key::Color(color), changed).await?;
        let Some(next) = record.moved_to() else { return Ok(record) };
        color = next;
    }
}
