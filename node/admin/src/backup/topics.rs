//! A Kafka topic with several partitions is several colors, which are backed up and restored together.

use flexlog_protocol::Labels;
use flexlog_protocol::compaction::POLICY_LABEL;
use flexlog_protocol::labels::{KAFKA_PARTITIONS, MAX_KAFKA_PARTITIONS};
use flexlog_protocol::topic::PARTITION_LABEL;
use flexlog_protocol::transfer::ColorImage;

use super::manifest::Entry;

/// What the names of a topic's further colors add to that of its first, which has these labels.
pub(super) fn partition_suffixes(labels: &Labels) -> impl Iterator<Item = String> + use<> {
    let count = labels.get(KAFKA_PARTITIONS).and_then(|count| count.parse().ok()).unwrap_or(1);
    (1..MAX_KAFKA_PARTITIONS.min(count)).map(|index| format!("/{index}"))
}

/// A topic's further colors as they are when it is created.
pub(super) fn empty_partitions(first: &Entry) -> impl Iterator<Item = Entry> {
    partition_suffixes(&first.labels).zip(1_u32..).map(move |(suffix, index)| {
        let mut labels = Labels::from([(PARTITION_LABEL.to_owned(), index.to_string())]);
        labels.extend(first.labels.get(POLICY_LABEL).map(|policy| (POLICY_LABEL.to_owned(), policy.clone())));
        Entry {
            name: format!("{}{suffix}", first.name),
            owner: first.owner.clone(),
            width: 1,
            retention: first.retention,
            labels,
            image: ColorImage { color: first.image.color, ..ColorImage::default() },
            ..Entry::default()
        }
    })
}
