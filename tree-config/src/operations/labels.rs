//! The labels of colors.

use flexlog_protocol::Color;
use flexlog_protocol::labels::Labels;

use super::{OperationError, update};
use crate::key::Key;
use crate::metadata::Metadata;
use crate::record::ColorRecord;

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
    let changed = |record: ColorRecord| {
        let applies = !record.is_tombstone() && record.labels() == *expected;
        Ok(if applies { record.with_labels(labels.clone()).with_label_change(Some(change)) } else { record })
    };
    loop {
        let record = update(store, Key::Color(color), changed).await?;
        let Some(next) = record.moved_to() else { return Ok(record) };
        color = next;
    }
}
