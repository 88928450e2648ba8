//! The test's records, and their form on each port.

use std::fmt;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::{Bytes, BytesMut};
use flexlog_client::{Record, Tag};
use flexlog_testkit::{Seeded, text};
use kafka_protocol::records::{
    self as kafka, Compression, RecordBatchDecoder, RecordBatchEncoder, RecordEncodeOptions,
};
use serde_json::{Value, json};

use super::{one_in, pick};
use crate::kafka::client::{Sequence, batch, s};

/// Kafka's headers serve on all ports, so that all see one table.
pub const KEY_HEADER: &str = "kafka.key";
pub const TOMBSTONE_HEADER: &str = "kafka.null";
const ID_HEADER: &str = "id";
const TRANSACTION_HEADER: &str = "kafka.txn";
/// The prefix of the test's tags. Gateways add others.
pub const TAG_PREFIX: &str = "tag-";
pub const TAGS: [&str; 3] = ["tag-a", "tag-b", "tag-c"];
const LARGE_BYTES: usize = 100_000;

/// Text that hardly compresses. Each value is a part of it.
static NOISE: LazyLock<Bytes> = LazyLock::new(|| {
    let mut random = Seeded::new(0);
    let alphabet: Vec<u8> = (b'#'..=b'~').filter(|byte| *byte != b'\\').collect();
    (0..10 * LARGE_BYTES).map(|_| pick(&mut random, &alphabet)).collect()
});

pub fn tag(name: &str) -> Tag {
    Tag::new(name.to_owned()).unwrap()
}

/// Whether this is the marker of an aborted transaction.
pub fn is_marker(record: &Record) -> bool {
    record.header(TRANSACTION_HEADER).is_some_and(|note| note.ends_with(b"abort"))
}

pub fn is_json_marker(record: &Value) -> bool {
    let mut headers = record["headers"].as_array().into_iter().flatten();
    headers.any(|it| it["name"] == TRANSACTION_HEADER && it["value"].as_str().is_some_and(|it| it.ends_with("abort")))
}

#[derive(Clone, PartialEq, Eq)]
pub struct Item {
    pub id: u64,
    pub key: Option<String>,
    /// `None` in a tombstone.
    pub value: Option<Bytes>,
    /// Sorted.
    pub tags: Vec<String>,
}

impl Item {
    pub fn new(key: String, bytes: usize) -> Self {
        static NEXT_ID: AtomicU64 = AtomicU64::new(1);
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        let start = Seeded::new(id).below((NOISE.len() - bytes) as u64) as usize;
        Self { id, key: Some(key), value: Some(NOISE.slice(start..start + bytes)), tags: Vec::new() }
    }

    /// A few small records with keys, of which some are busy and most are quiet. Only some are ever deleted.
    pub fn plain(random: &mut Seeded) -> Vec<Self> {
        let mut items = Vec::new();
        for _ in 0..pick(random, &[1, 2, 4, 12]) {
            let keys = pick(random, &[4, 40, 4000]);
            let key = random.below(keys);
            let mut item = Self::new(format!("key-{key}"), pick(random, &[0, 10, 100, 600]));
            if key % 2 == 1 && one_in(random, 3) {
                item.value = None;
            }
            items.push(item);
        }
        items
    }

    /// Like [`Item::plain`], with what Kafka cannot send: tags, and records without a key in a compacted color.
    pub fn mixed(random: &mut Seeded) -> Vec<Self> {
        let mut items = Self::plain(random);
        for item in &mut items {
            item.tags = (0..pick(random, &[0, 1, 1, 2])).map(|_| pick(random, &TAGS).to_owned()).collect();
            item.tags.sort();
            item.tags.dedup();
            if one_in(random, 10) {
                item.key = None;
            }
        }
        items
    }

    /// Half a megabyte, under five keys that depend on `group`.
    pub fn large(group: u64, tags: &[&str]) -> Vec<Self> {
        let tags: Vec<String> = tags.iter().map(|tag| (*tag).to_owned()).collect();
        let item = |index| Self { tags: tags.clone(), ..Self::new(format!("large-{group}-{index}"), LARGE_BYTES) };
        (0..5).map(item).collect()
    }

    pub fn payload(&self) -> Bytes {
        self.value.clone().unwrap_or_default()
    }

    fn headers(&self) -> Vec<(&str, Option<String>)> {
        let mut headers = Vec::new();
        if self.key.is_some() {
            headers.push((KEY_HEADER, self.key.clone()));
        }
        if self.value.is_none() {
            headers.push((TOMBSTONE_HEADER, None));
        }
        headers.push((ID_HEADER, Some(self.id.to_string())));
        headers
    }

    fn parse(payload: Bytes, headers: Vec<(&str, Option<String>)>, mut tags: Vec<String>) -> Self {
        let header = |wanted| headers.iter().find(|(name, _)| *name == wanted).map(|(_, value)| value.clone());
        tags.retain(|tag| tag.starts_with(TAG_PREFIX));
        tags.sort();
        let id = header(ID_HEADER).flatten().expect("a record has lost its headers").parse().unwrap();
        let is_value = header(TOMBSTONE_HEADER).is_none() || !payload.is_empty();
        Self { id, key: header(KEY_HEADER).flatten(), value: is_value.then_some(payload), tags }
    }

    pub fn to_native(&self) -> Record {
        let record = Record::with_tags(self.payload(), self.tags.iter().map(|name| tag(name)).collect());
        record.unwrap().with_headers(self.headers()).unwrap()
    }

    pub fn from_native(record: &Record) -> Self {
        let headers = record.headers().map(|(name, value)| (name, value.map(text))).collect();
        Self::parse(record.payload().clone(), headers, record.tags().iter().map(|tag| text(tag.as_bytes())).collect())
    }

    pub fn to_json(&self) -> Value {
        let headers: Value = self.headers().iter().map(|(name, value)| json!({"name": name, "value": value})).collect();
        json!({"data": text(&self.payload()), "tags": self.tags, "headers": headers})
    }

    /// Parses a record of HTTP or of the command.
    pub fn from_json(record: &Value) -> Self {
        let list = |field: &str| record[field].as_array().into_iter().flatten();
        let string = |value: &Value| value.as_str().map(str::to_owned);
        let payload = string(record.get("data").unwrap_or(&record["payload"])).unwrap();
        let headers = list("headers").map(|header| (header["name"].as_str().unwrap(), string(&header["value"])));
        Self::parse(payload.into(), headers.collect(), list("tags").filter_map(string).collect())
    }

    pub fn to_kafka(items: &[Self], sequence: Sequence, is_transactional: bool) -> Bytes {
        let mut blank = batch(sequence, vec![""; items.len()]);
        let mut records = RecordBatchDecoder::decode_all(&mut blank).unwrap().remove(0).records;
        for (record, item) in records.iter_mut().zip(items) {
            record.transactional = is_transactional;
            record.key = item.key.clone().map(Bytes::from);
            record.value = item.value.clone();
            record.headers.insert(s(ID_HEADER), Some(item.id.to_string().into()));
        }
        let mut bytes = BytesMut::new();
        let options = RecordEncodeOptions { version: 2, compression: Compression::None };
        RecordBatchEncoder::encode(&mut bytes, &records, &options).unwrap();
        bytes.freeze()
    }

    pub fn from_kafka(record: &kafka::Record) -> Self {
        let headers = record.headers.iter().map(|(name, value)| (name.as_str(), value.as_deref().map(text))).collect();
        let item = Self::parse(Bytes::new(), headers, Vec::new());
        Self { key: record.key.as_deref().map(text), value: record.value.clone(), ..item }
    }
}

impl fmt::Debug for Item {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let value = self.value.as_ref().map_or("tombstone".to_owned(), |value| format!("{} bytes", value.len()));
        write!(f, "#{} ({}, {value}, {:?})", self.id, self.key.as_deref().unwrap_or("no key"), self.tags)
    }
}
