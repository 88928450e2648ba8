//! Records and transactions as they are kept in memory. A decoded color with labels takes ten times the space.

use std::sync::Arc;

use flexlog_protocol::{Color, ShardId};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::value::RawValue;

use crate::key::{Key, Value};
use crate::metadata::Revision;
use crate::transaction::Transaction;

/// A [`Value`], with the same JSON. Clones share their memory.
#[derive(Clone, Debug)]
pub(in crate::stores) enum Packed {
    Name(Color),
    Json {
        /// Set for a color that is not deleted, and has one shard.
        only_shard: Option<ShardId>,
        text: Arc<RawValue>,
    },
}

#[expect(clippy::expect_used, reason = "every record has a JSON form, and the text comes from no other source")]
impl Packed {
    pub(in crate::stores) fn new(value: &Value) -> Self {
        let only_shard = match value {
            Value::ColorName(color) => return Self::Name(*color),
            Value::Color(record) if record.width == 1 && !record.is_tombstone() => record.shards.first().copied(),
            _ => None,
        };
        Self::Json { only_shard, text: serde_json::value::to_raw_value(value).expect("a record is JSON").into() }
    }

    pub(super) fn unpack(&self) -> Value {
        match self {
            Self::Name(color) => Value::ColorName(*color),
            Self::Json { text, .. } => serde_json::from_str(text.get()).expect("a record's JSON can be read"),
        }
    }

    pub(super) fn only_shard(&self) -> Option<ShardId> {
        if let Self::Json { only_shard, .. } = self { *only_shard } else { None }
    }
}

impl From<Packed> for Value {
    fn from(packed: Packed) -> Self {
        packed.unpack()
    }
}

impl Serialize for Packed {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Name(color) => Value::ColorName(*color).serialize(serializer),
            Self::Json { text, .. } => text.serialize(serializer),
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
