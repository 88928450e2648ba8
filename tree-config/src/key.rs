//! The typed keys and values of a metadata store.

use std::fmt;

use flexlog_protocol::{Color, Position, ReplicaId, ShardId};
use serde::{Deserialize, Serialize};

use crate::access::Policy;
use crate::name::ColorName;
use crate::record::{ClusterRecord, ColorRecord, PositionRecord, RecordError, ReplicaRecord, ShardRecord};

/// The key of a metadata record. Keys are ordered by kind, then by id or by the bytes of the name.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Key {
    /// The cluster itself.
    Cluster,
    /// A position of the ordering tree.
    Position(Position),
    /// A shard.
    Shard(ShardId),
    /// A replica.
    Replica(ReplicaId),
    /// A color, by its id.
    Color(Color),
    /// An entry in the index from color names to ids.
    ColorName(ColorName),
    /// The access policy.
    Access,
}

/// The kind of a key, without its id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// [`Key::Cluster`].
    Cluster,
    /// [`Key::Position`].
    Position,
    /// [`Key::Shard`].
    Shard,
    /// [`Key::Replica`].
    Replica,
    /// [`Key::Color`].
    Color,
    /// [`Key::ColorName`].
    ColorName,
    /// [`Key::Access`].
    Access,
}

/// A metadata record of any kind.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Value {
    /// Under [`Key::Cluster`].
    Cluster(ClusterRecord),
    /// Under [`Key::Position`].
    Position(PositionRecord),
    /// Under [`Key::Shard`].
    Shard(ShardRecord),
    /// Under [`Key::Replica`].
    Replica(ReplicaRecord),
    /// Under [`Key::Color`].
    Color(ColorRecord),
    /// Under [`Key::ColorName`]: the id of the color with that name.
    ColorName(Color),
    /// Under [`Key::Access`].
    Access(Policy),
}

impl Key {
    /// The kind of this key.
    #[must_use]
    pub fn kind(&self) -> Kind {
        match self {
            Self::Cluster => Kind::Cluster,
            Self::Position(_) => Kind::Position,
            Self::Shard(_) => Kind::Shard,
            Self::Replica(_) => Kind::Replica,
            Self::Color(_) => Kind::Color,
            Self::ColorName(_) => Kind::ColorName,
            Self::Access => Kind::Access,
        }
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cluster => write!(f, "the cluster record"),
            Self::Position(position) => write!(f, "position {position}"),
            Self::Shard(shard) => write!(f, "shard {shard}"),
            Self::Replica(replica) => write!(f, "replica {replica}"),
            Self::Color(color) => write!(f, "color {color}"),
            Self::ColorName(name) => write!(f, "the color name '{name}'"),
            Self::Access => write!(f, "the rights"),
        }
    }
}

macro_rules! value {
    ($($variant:ident($record:ty)),+) => {
        $(
            impl From<$record> for Value {
                fn from(record: $record) -> Self {
                    Self::$variant(record)
                }
            }

            impl TryFrom<Value> for $record {
                /// The original value, if it is of another kind.
                type Error = Value;

                fn try_from(value: Value) -> Result<Self, Value> {
                    match value {
                        Value::$variant(record) => Ok(record),
                        other => Err(other),
                    }
                }
            }
        )+
    };
}

value!(
    Cluster(ClusterRecord),
    Position(PositionRecord),
    Shard(ShardRecord),
    Replica(ReplicaRecord),
    Color(ColorRecord),
    ColorName(Color),
    Access(Policy)
);

impl Value {
    /// Whether this value may be stored under `key`: the kinds and the ids must match.
    #[must_use]
    pub fn belongs_under(&self, key: &Key) -> bool {
        match (self, key) {
            (Self::Cluster(_), Key::Cluster) | (Self::ColorName(_), Key::ColorName(_)) => true,
            (Self::Access(_), Key::Access) => true,
            (Self::Position(record), Key::Position(position)) => record.position == *position,
            (Self::Shard(record), Key::Shard(shard)) => record.shard == *shard,
            (Self::Replica(record), Key::Replica(replica)) => record.replica == *replica,
            (Self::Color(record), Key::Color(color)) => record.color == *color,
            _ => false,
        }
    }

    /// Validates the record on its own, without regard to other records.
    ///
    /// # Errors
    /// The first validation failure.
    pub fn check(&self) -> Result<(), RecordError> {
        match self {
            Self::Cluster(record) => record.check(),
            Self::Position(record) => record.check(),
            Self::Shard(record) => record.check(),
            Self::Replica(record) => record.check(),
            Self::Color(record) => record.check(),
            Self::ColorName(Color(0)) => Err(RecordError::Zero { what: "the color id" }),
            Self::ColorName(_) | Self::Access(_) => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_belongs_only_under_its_own_key() {
        let root = PositionRecord::new(Position(0), None, "a", "");
        let value = Value::from(root.clone());
        assert!(value.belongs_under(&Key::Position(Position(0))));
        assert!(!value.belongs_under(&Key::Position(Position(1))));
        assert!(!value.belongs_under(&Key::Shard(ShardId(0))));
        assert_eq!(PositionRecord::try_from(value.clone()), Ok(root));
        assert_eq!(Color::try_from(value.clone()), Err(value));
    }
}
