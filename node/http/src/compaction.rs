//! The JSON of a compaction policy.

use std::time::Duration;

use flexlog_protocol::compaction::millis;
use flexlog_protocol::{Compaction, Labels};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};

/// The policy in a color's labels, as HTTP and the command show it.
#[must_use]
pub fn compaction_json(labels: &Labels) -> Option<Value> {
    let policy = Compaction::of(labels).ok()??;
    Some(json!({
        "key_header": policy.key_header,
        "tombstone_header": policy.tombstone_header,
        "delete_retention_ms": millis(policy.delete_retention),
        "min_lag_ms": millis(policy.min_lag),
        "max_lag_ms": policy.max_lag.map(millis),
        "dirty_percent": policy.dirty_percent,
    }))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Given {
    key_header: Option<String>,
    tombstone_header: Option<String>,
    delete_retention_ms: Option<u64>,
    min_lag_ms: Option<u64>,
    max_lag_ms: Option<u64>,
    dirty_percent: Option<u8>,
}

/// The member `compaction` of a request.
#[derive(Default)]
pub(crate) enum PolicyChange {
    #[default]
    Keep,
    Replace(Option<Compaction>),
}

impl PolicyChange {
    pub(crate) fn matches(&self, labels: &Labels) -> bool {
        match self {
            Self::Keep => true,
            Self::Replace(policy) => Compaction::of(labels).is_ok_and(|current| current == *policy),
        }
    }
}

impl<'de> Deserialize<'de> for PolicyChange {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let Some(given) = Option::<Given>::deserialize(from)? else { return Ok(Self::Replace(None)) };
        let mut policy = Compaction::default();
        policy.key_header = given.key_header.unwrap_or(policy.key_header);
        policy.tombstone_header = given.tombstone_header.unwrap_or(policy.tombstone_header);
        policy.delete_retention = given.delete_retention_ms.map_or(policy.delete_retention, Duration::from_millis);
        policy.min_lag = given.min_lag_ms.map_or(policy.min_lag, Duration::from_millis);
        policy.max_lag = given.max_lag_ms.map(Duration::from_millis);
        policy.dirty_percent = given.dirty_percent.unwrap_or(policy.dirty_percent);
        policy.check().map_err(D::Error::custom)?;
        Ok(Self::Replace(Some(policy)))
    }
}
