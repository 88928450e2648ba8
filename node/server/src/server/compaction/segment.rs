//! Finds the segment of a color. A further partition of a topic has that of the topic's first color.

use flexlog_engine::cleaner::Segment;
use flexlog_protocol::Labels;
use flexlog_protocol::topic::is_partition;
use flexlog_tree_config::operations::{self, OperationError};
use flexlog_tree_config::{ColorName, Metadata};

use crate::mirror::Mirror;

/// Reads from `mirror` what that has, and the rest from the metadata.
pub(super) async fn find(
    name: &str,
    mirror: Option<&Mirror>,
    metadata: &dyn Metadata,
) -> Result<Segment, OperationError> {
    let mut labels = labels_of(name, mirror, metadata).await?;
    if let Some((topic, _)) = name.rsplit_once('/')
        && labels.as_ref().is_some_and(|labels| is_partition(name, labels))
    {
        labels = labels_of(topic, mirror, metadata).await?;
    }
    // A restore may bring the first color last.
    Ok(labels.as_ref().map_or(Segment::KAFKA, Segment::of))
}

async fn labels_of(
    name: &str,
    mirror: Option<&Mirror>,
    metadata: &dyn Metadata,
) -> Result<Option<Labels>, OperationError> {
    let Ok(name) = ColorName::new(name) else { return Ok(None) };
    let record = match mirror.and_then(|mirror| mirror.named(&name)) {
        Some(record) => Some(record),
        None => operations::find_color(metadata, &name).await?,
    };
    Ok(record.map(|record| record.labels()))
}
