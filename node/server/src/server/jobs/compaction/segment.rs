//! Finds the segment of a color. A further partition of a topic has that of the topic's first color.

use flexlog_engine::cleaner::Segment;
use flexlog_protocol::topic::is_partition;
use flexlog_tree_config::operations::{self, OperationError};
use flexlog_tree_config::record::ColorRecord;
use flexlog_tree_config::{ColorName, Metadata};

use crate::mirror::Mirror;

/// A bound on size does not count spared records, so a partition exceeds it by as much.
const SEGMENTS_PER_BOUND: u64 = 4;

/// Reads from `mirror` what that has, and the rest from the metadata.
pub(super) async fn find(
    name: &str,
    mirror: Option<&Mirror>,
    metadata: &dyn Metadata,
) -> Result<Segment, OperationError> {
    let record = record_of(name, mirror, metadata).await?;
    let bound = record.as_ref().and_then(|record| record.retention.max_bytes).map_or(u64::MAX, u64::from);
    let mut labels = record.map(|record| record.labels());
    if let Some((topic, _)) = name.rsplit_once('/')
        && labels.as_ref().is_some_and(|labels| is_partition(name, labels))
    {
        labels = record_of(topic, mirror, metadata).await?.map(|record| record.labels());
    }
    // A restore may bring the first color last.
    let segment = labels.as_ref().map_or(Segment::KAFKA, Segment::of);
    Ok(Segment { bytes: segment.bytes.min(bound / SEGMENTS_PER_BOUND), ..segment })
}

async fn record_of(
    name: &str,
    mirror: Option<&Mirror>,
    metadata: &dyn Metadata,
) -> Result<Option<ColorRecord>, OperationError> {
    let Ok(name) = ColorName::new(name) else { return Ok(None) };
    match mirror.and_then(|mirror| mirror.named(&name)) {
        Some(record) => Ok(Some(record)),
        None => operations::find_color(metadata, &name).await,
    }
}
