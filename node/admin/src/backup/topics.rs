//! A Kafka topic with several partitions is several colors, which are backed up and restored together.

use flexlog_protocol::Labels;

/// The label in which the Kafka gateway keeps a topic's number of partitions, and the limit of that number.
const PARTITIONS: &str = "kafka.partitions";
const MAX_PARTITIONS: u32 = 1024;

/// What the names of a topic's further colors add to that of its first, which has these labels.
pub(super) fn partition_suffixes(labels: &Labels) -> impl Iterator<Item = String> + use<> {
    let count = labels.get(PARTITIONS).and_then(|count| count.parse().ok()).unwrap_or(1);
    (1..MAX_PARTITIONS.min(count)).map(|index| format!("/{index}"))
}
