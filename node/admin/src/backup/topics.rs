//! A Kafka topic with several partitions is several colors, which are backed up and restored together.

use flexlog_protocol::Labels;
use flexlog_protocol::labels::{KAFKA_PARTITIONS, MAX_KAFKA_PARTITIONS};

/// What the names of a topic's further colors add to that of its first, which has these labels.
pub(super) fn partition_suffixes(labels: &Labels) -> impl Iterator<Item = String> + use<> {
    let count = labels.get(KAFKA_PARTITIONS).and_then(|count| count.parse().ok()).unwrap_or(1);
    (1..MAX_KAFKA_PARTITIONS.min(count)).map(|index| format!("/{index}"))
}
