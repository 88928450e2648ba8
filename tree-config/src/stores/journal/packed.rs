//! Records and transactions as they are kept in memory. A decoded color takes twenty times the space.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::sync::Arc;

use flexlog_protocol::api::Retention;
use flexlog_protocol::{Color, ShardId};
use serde::ser::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::value::RawValue;

use crate::key::{Key, Value};
use crate::metadata::Revision;
use crate::name::ColorName;
use crate::record::{ColorRecord, More};
use crate::transaction::Transaction;

/// A [`Value`] in its binary form, with the same JSON. Clones share their memory.
#[derive(Clone, Debug)]
pub(in crate::stores) struct Packed(pub(super) Arc<[u8]>);

/// The binary form, in `postcard`'s encoding. Snapshots of format 10 hold it, so its variants and fields must stay.
#[derive(Serialize, Deserialize)]
pub(super) enum Form<'a> {
    /// A color without retention, labels or any other setting.
    Plain(#[serde(borrow)] Narrow<'a>),
    Configured(#[serde(borrow)] Narrow<'a>),
    Name(u64),
    Json(&'a str),
}

/// A color that is not deleted, and has one shard.
#[derive(Serialize, Deserialize)]
pub(super) struct Narrow<'a> {
    pub(super) shard: u32,
    color: u64,
    name: &'a str,
    retention: [Option<NonZeroU64>; 2],
    creator: Option<u64>,
    /// The other optional fields as JSON, or nothing.
    more: &'a str,
}

impl Narrow<'_> {
    fn record(&self) -> Option<ColorRecord> {
        let [max_age_secs, max_bytes] = self.retention;
        let more = if self.more.is_empty() { More::new() } else { serde_json::from_str(self.more).ok()? };
        let record = ColorRecord::new(Color(self.color), ColorName::new(self.name).ok()?, vec![ShardId(self.shard)]);
        let record = ColorRecord { retention: Retention { max_age_secs, max_bytes }, more, ..record };
        Some(if self.creator.is_some() { record.with_creator(self.creator) } else { record })
    }
}

impl<'a> Form<'a> {
    pub(super) fn decode(bytes: &'a [u8]) -> Option<Self> {
        postcard::from_bytes(bytes).ok()
    }

    /// Whether the bytes are those of a [`Form::Plain`].
    pub(super) fn is_plain(bytes: &[u8]) -> bool {
        bytes.first() == Some(&0)
    }

    /// The shard of a [`Narrow`], without decoding the rest.
    pub(super) fn shard_of(bytes: &[u8]) -> Option<ShardId> {
        let [0 | 1, narrow @ ..] = bytes else { return None };
        postcard::from_bytes(narrow).ok().map(ShardId)
    }

    pub(super) fn narrow(&self) -> Option<&Narrow<'a>> {
        if let Self::Plain(narrow) | Self::Configured(narrow) = self { Some(narrow) } else { None }
    }

    pub(super) fn value(&self) -> Option<Value> {
        match self {
            Self::Plain(narrow) | Self::Configured(narrow) => narrow.record().map(Value::Color),
            Self::Name(color) => Some(Value::ColorName(Color(*color))),
            Self::Json(text) => serde_json::from_str(text).ok(),
        }
    }

    /// Whether it is a valid record for `key`.
    pub(super) fn belongs_under(mut self, key: &Key) -> bool {
        if let Self::Plain(narrow) = &mut self {
            // Any creator is valid, and decoding one would take most of the time.
            narrow.creator = None;
        }
        self.value().is_some_and(|value| value.belongs_under(key) && value.check().is_ok())
    }
}

#[expect(clippy::expect_used, reason = "every record has both forms, and stored bytes are checked when they are read")]
impl Packed {
    pub(in crate::stores) fn new(value: &Value) -> Self {
        let text;
        let form = match value {
            Value::ColorName(color) => Form::Name(color.0),
            Value::Color(record @ ColorRecord { color, owner, width: 1, shards, retention, .. })
                if *owner == color.owner() && shards.len() == 1 =>
            {
                let creator = record.creator();
                let more = record.more.iter().filter(|(name, _)| creator.is_none() || *name != "creator");
                let more = BTreeMap::from_iter(more);
                text = (!more.is_empty()).then(|| serde_json::to_string(&more).expect("a record is JSON"));
                let narrow = Narrow {
                    shard: shards[0].0,
                    color: color.0,
                    name: record.name.as_str(),
                    retention: [retention.max_age_secs, retention.max_bytes],
                    creator,
                    more: text.as_deref().unwrap_or_default(),
                };
                if text.is_none() && retention.is_unlimited() { Form::Plain(narrow) } else { Form::Configured(narrow) }
            }
            _ => Form::Json(&serde_json::to_string(value).expect("a record is JSON")),
        };
        Self(postcard::to_vec(&form).expect("memory has space for a record").into())
    }

    pub(super) fn unpack(&self) -> Value {
        Self::value_of(&self.0)
    }

    pub(super) fn value_of(bytes: &[u8]) -> Value {
        Form::decode(bytes).and_then(|form| form.value()).expect("a packed record can be read")
    }
}

impl From<Packed> for Value {
    fn from(packed: Packed) -> Self {
        packed.unpack()
    }
}

impl Serialize for Packed {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match Form::decode(&self.0) {
            Some(Form::Json(text)) => {
                serde_json::from_str::<&RawValue>(text).map_err(S::Error::custom)?.serialize(serializer)
            }
            _ => self.unpack().serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for Packed {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Self::new(&Value::deserialize(deserializer)?))
    }
}

/// A [`Transaction`], with the same JSON.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::stores) struct PackedTransaction {
    pub(in crate::stores) conditions: Vec<(Key, Option<Revision>)>,
    pub(in crate::stores) puts: Vec<(Key, Packed)>,
    deletes: Vec<Key>,
}

impl From<Transaction> for PackedTransaction {
    fn from(Transaction { conditions, puts, deletes }: Transaction) -> Self {
        Self { conditions, puts: puts.into_iter().map(|(key, value)| (key, Packed::new(&value))).collect(), deletes }
    }
}

impl PackedTransaction {
    /// Its puts, and then its deletes.
    pub(super) fn into_writes(self) -> Writes {
        let puts = self.puts.into_iter().map(|(key, value)| (key, Some(value)));
        puts.chain(self.deletes.into_iter().map(|key| (key, None))).collect()
    }
}

/// The new value of each key; `None` if it is deleted.
pub(super) type Writes = Vec<(Key, Option<Packed>)>;
