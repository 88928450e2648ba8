//! One version of a topic: its id, partitions and settings.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use flexlog_client::{ClusterId, Compaction, Labels};
use flexlog_protocol::labels::MAX_KAFKA_PARTITIONS as MAX_PARTITIONS;
use flexlog_protocol::topic::{DELETING_LABEL, ID_LABEL, TopicRecord, is_partition, partitions};
use uuid::{Builder, Uuid};

use crate::batch::{Codec, Compression};
use crate::config::{CODEC_LABEL, CODECS, ORIGIN_LABEL, TopicConfig, check_space};
use crate::error::{Code, Result};
use crate::internal;
use crate::partition::Partition;
use crate::record::{KEY, NULL_VALUE};

/// Kafka's limit. It leaves room for the suffix of a partition.
const MAX_NAME_BYTES: usize = 249;

/// Checks the name of a new topic. Existing colors may have any name.
pub(crate) fn check_name(name: &str) -> Result<()> {
    let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || b"._-/".contains(&byte);
    if !(1..=MAX_NAME_BYTES).contains(&name.len()) || !name.bytes().all(is_legal) || matches!(name, "." | "..") {
        let why = format_args!("'{name}' cannot name a topic: use 1 to {MAX_NAME_BYTES} letters, digits and ._-/");
        return Err(Code::INVALID_TOPIC.because(why));
    }
    if [internal::BROKERS, internal::GROUPS, internal::UNSAVED_OFFSETS].contains(&name) {
        return Err(Code::INVALID_TOPIC.because(format_args!("the name '{name}' is reserved: choose another")));
    }
    Ok(())
}

pub(crate) fn check_count(count: i32) -> Result<u32> {
    u32::try_from(count).ok().filter(|count| (1..=MAX_PARTITIONS).contains(count)).ok_or_else(|| {
        Code::INVALID_PARTITIONS
            .because(format_args!("a topic cannot have {count} partitions: give 1 to {MAX_PARTITIONS}"))
    })
}

/// What a gateway keeps across the versions of a topic.
pub(super) struct Shared {
    pub open: RefCell<HashMap<u32, Rc<Partition>>>,
    pub refreshed: Cell<Instant>,
    pub is_refreshing: Cell<bool>,
    pub is_storing_id: Cell<bool>,
}

pub(crate) struct Topic {
    pub name: String,
    pub(super) record: TopicRecord,
    /// With the name, it determines the id. So a copy under another name has another id.
    pub(super) origin: String,
    pub(super) shared: Rc<Shared>,
    id: Uuid,
    count: u32,
    max_batch_bytes: u64,
    min_in_sync: u64,
    compaction: Option<Arc<Compaction>>,
    codec: Codec,
    timestamp_skew: Option<RangeInclusive<i64>>,
}

impl Topic {
    /// Fails for a color that is not the first of a topic.
    pub(super) fn new(record: TopicRecord, cluster: ClusterId) -> Result<Self> {
        let (name, labels) = (record.name.clone(), &record.definition.labels);
        if is_partition(&name, labels) || internal::is_internal(labels) {
            let why = format_args!("the color '{name}' is part of another topic, or internal");
            return Err(Code::INVALID_TOPIC.because(why));
        }
        let origin = match labels.get(ID_LABEL).or(labels.get(ORIGIN_LABEL)) {
            Some(origin) => origin.clone(),
            None => blake3::hash(format!("{cluster} {}", record.color.0).as_bytes()).to_hex()[..16].to_owned(),
        };
        let hash = blake3::hash(format!("{origin} {name}").as_bytes());
        let config = TopicConfig::of(&record.definition);
        let codec = match config.codec() {
            Some(number) => Codec::Fixed(Compression::of(number.into())?),
            None => Codec::AsSent {
                compresses_all: labels.get(CODEC_LABEL).is_some_and(|it| it != CODECS[0]),
                allows_zstd: true,
            },
        };
        let shared = Shared {
            open: RefCell::default(),
            refreshed: Cell::new(Instant::now()),
            is_refreshing: Cell::new(false),
            is_storing_id: Cell::new(false),
        };
        Ok(Self {
            id: Builder::from_random_bytes(std::array::from_fn(|at| hash.as_bytes()[at])).into_uuid(),
            count: partitions(labels),
            max_batch_bytes: config.max_batch_bytes(),
            min_in_sync: config.min_in_sync(),
            compaction: config.compaction().map(Arc::new),
            timestamp_skew: config.timestamp_skew(),
            shared: Rc::new(shared),
            name,
            origin,
            codec,
            record,
        })
    }

    pub fn id(&self) -> Uuid {
        self.id
    }

    /// The id, if it will survive a move or a restore.
    pub fn stored_id(&self) -> Option<Uuid> {
        let labels = &self.record.definition.labels;
        (labels.contains_key(ID_LABEL) || labels.contains_key(ORIGIN_LABEL)).then_some(self.id)
    }

    /// Its labels with its id, unless that is stored already or would take the space of a required label.
    pub(super) fn labels_with_id(&self) -> Option<Labels> {
        if self.stored_id().is_some() {
            return None;
        }
        let mut labels = self.record.definition.labels.clone();
        labels.insert(ORIGIN_LABEL.to_owned(), self.origin.clone());
        check_space(&labels).is_ok().then_some(labels)
    }

    pub fn partitions(&self) -> u32 {
        self.count
    }

    pub fn check_index(&self, index: i32) -> Result<()> {
        if (index as u32) < self.count {
            return Ok(());
        }
        let name = &self.name;
        Err(Code::UNKNOWN_TOPIC_OR_PARTITION.because(format_args!("the topic '{name}' has no partition {index}")))
    }

    pub fn max_batch_bytes(&self) -> u64 {
        self.max_batch_bytes
    }

    /// See [`TopicConfig::min_in_sync`].
    pub fn min_in_sync(&self) -> u64 {
        self.min_in_sync
    }

    /// The header by which it is compacted.
    pub fn key_header(&self) -> Option<&str> {
        self.compaction.as_ref().map(|policy| policy.key_header.as_str())
    }

    /// Its compaction policy, if that names other headers than Kafka's, so that keys and tombstones must be mapped.
    pub fn mapped_policy(&self) -> Option<Arc<Compaction>> {
        self.compaction.clone().filter(|policy| policy.key_header != KEY || policy.tombstone_header != NULL_VALUE)
    }

    pub fn codec(&self) -> Codec {
        self.codec
    }

    /// See [`TopicConfig::timestamp_skew`].
    pub fn timestamp_skew(&self) -> Option<&RangeInclusive<i64>> {
        self.timestamp_skew.as_ref()
    }

    pub(super) fn is_deleted(&self) -> bool {
        self.record.definition.labels.contains_key(DELETING_LABEL)
    }

    pub(super) fn has_deleted(&self, index: u32) -> bool {
        self.shared.open.borrow().get(&index).is_some_and(|partition| partition.is_deleted())
    }
}
