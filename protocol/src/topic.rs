//! Kafka topics in the metadata.
//!
//! The record of the color `t` defines the topic `t`. That color is partition 0, and `t/n` is partition `n`.

use serde::{Deserialize, Serialize};

use crate::api::Retention;
use crate::labels::{KAFKA_PARTITIONS, MAX_KAFKA_PARTITIONS};
use crate::{Color, Labels};

/// The label of a topic that a Kafka client has created. Its value is random.
pub const ID_LABEL: &str = "kafka.id";
/// The label with the index of a further partition.
pub const PARTITION_LABEL: &str = "kafka.partition";
/// Replaces [`KAFKA_PARTITIONS`] in a deleted topic, until its colors are gone.
pub const DELETING_LABEL: &str = "kafka.deleting";
/// Precedes the name of a setting in a label.
pub const SETTING_PREFIX: &str = "kafka.config.";
/// The color with the states of groups and transactions.
pub const GROUPS_COLOR: &str = "kafka.groups";

/// The name of a partition's color.
#[must_use]
pub fn color_of(topic: &str, index: u32) -> String {
    if index == 0 { topic.to_owned() } else { format!("{topic}/{index}") }
}

/// The number of partitions of the topic with these labels, even if it is deleted.
#[must_use]
pub fn partitions(labels: &Labels) -> u32 {
    let count = |label: &str| labels.get(label).and_then(|count| count.parse::<u32>().ok());
    count(KAFKA_PARTITIONS).max(count(DELETING_LABEL)).unwrap_or(1).clamp(1, MAX_KAFKA_PARTITIONS)
}

/// Whether a color is a further partition. One that was restored under another name is a topic instead.
#[must_use]
pub fn is_partition(name: &str, labels: &Labels) -> bool {
    name.rsplit_once('/').is_some_and(|(_, index)| labels.get(PARTITION_LABEL).is_some_and(|it| it == index))
}

/// All that a change of a topic replaces.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Definition {
    pub labels: Labels,
    pub retention: Retention,
}

/// A topic's first color.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TopicRecord {
    pub name: String,
    pub color: Color,
    pub definition: Definition,
}

/// A topic's settings as its partitions have them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Description {
    /// With the lowest bounds of any partition, and the policy of the first compacted one.
    pub definition: Definition,
    /// The partitions whose retention or compaction differs from the first's.
    pub differing: Vec<u32>,
}

/// A part of the list of topics.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct TopicPage {
    pub topics: Vec<TopicRecord>,
    /// The name to continue after; `None` on the last page.
    pub next: Option<String>,
}

impl TopicPage {
    /// The most colors that one page covers.
    pub const MAX_COLORS: usize = 1000;
}
