//! The newest records of a Kafka partition, which are spared as Kafka spares its active segment.

use std::time::Duration;

use flexlog_protocol::Labels;
use flexlog_protocol::labels::KAFKA_PARTITIONS;
use flexlog_protocol::topic::{ID_LABEL, PARTITION_LABEL, SETTING_PREFIX};
use serde::{Deserialize, Serialize};

/// Sizes are counted in about this many chunks to a segment.
const CHUNKS: u64 = 16;

/// A record is spared until it has this age, or this many bytes follow it. The default spares nothing.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Segment {
    pub age: Duration,
    pub bytes: u64,
}

impl Segment {
    /// Kafka's defaults.
    pub const KAFKA: Self = Self { age: Duration::from_secs(7 * 86_400), bytes: 1 << 30 };

    /// The segment of the topic whose first color has these labels. A color that Kafka's clients only read and write is
    /// no topic here.
    #[must_use]
    pub fn of(labels: &Labels) -> Self {
        let setting = |name: &str| labels.get(&format!("{SETTING_PREFIX}{name}"));
        let [cleanup, age, bytes] = ["cleanup.policy", "segment.ms", "segment.bytes"].map(setting);
        let is_created = [ID_LABEL, KAFKA_PARTITIONS, PARTITION_LABEL].iter().any(|label| labels.contains_key(*label));
        if !is_created && cleanup.or(age).or(bytes).is_none() {
            return Self::default();
        }
        let [age, bytes] = [age, bytes].map(|text| text?.parse::<u64>().ok());
        Self { age: age.map_or(Self::KAFKA.age, Duration::from_millis), bytes: bytes.unwrap_or(Self::KAFKA.bytes) }
    }
}

/// Consecutive records, up to the exclusive raw number `end`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Chunk {
    end: u64,
    bytes: u64,
}

/// The sizes of the newest records.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct Sizes {
    /// A segment's bytes follow every record below this number.
    pub(super) rolled: u64,
    chunks: Vec<Chunk>,
}

impl Sizes {
    /// The number above the counted records.
    pub(super) fn end(&self) -> u64 {
        self.chunks.last().map_or(self.rolled, |chunk| chunk.end)
    }

    /// The size of the counted records from the raw number `from` on, or a little more.
    pub(super) fn bytes_from(&self, from: u64) -> u64 {
        self.chunks.iter().filter(|chunk| chunk.end > from).map(|chunk| chunk.bytes).sum()
    }

    /// Counts the next record, which is the last below `end`.
    pub(super) fn add(&mut self, end: u64, bytes: u64, segment_bytes: u64) {
        match self.chunks.last_mut() {
            Some(last) if last.bytes <= segment_bytes / CHUNKS => *last = Chunk { end, bytes: last.bytes + bytes },
            _ => self.chunks.push(Chunk { end, bytes }),
        }
        while let [_, later @ ..] = &self.chunks[..]
            && later.iter().map(|chunk| chunk.bytes).sum::<u64>() >= segment_bytes
        {
            self.rolled = self.chunks.remove(0).end;
        }
    }
}
