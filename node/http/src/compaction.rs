//! The JSON of a compaction policy.

use std::time::Duration;

use flexlog_protocol::compaction::millis;
use flexlog_protocol::{Compaction, Labels};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};

/// The default policy for a color with these labels. A topic that a Kafka client has created has Kafka's keys.
#[must_use]
pub fn default_compaction(labels: &Labels) -> Compaction {
    if labels.contains_key("kafka.id") {
        Compaction::with_headers("kafka.key", "kafka.null")
    } else {
        Compaction::default()
    }
}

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
pub(crate) struct Given {
    key_header: Option<String>,
    tombstone_header: Option<String>,
    delete_retention_ms: Option<u64>,
    min_lag_ms: Option<u64>,
    max_lag_ms: Option<u64>,
    dirty_percent: Option<u8>,
}

impl Given {
    /// The policy for a color with these labels.
    pub(crate) fn policy(&self, labels: &Labels) -> Compaction {
        let mut policy = default_compaction(labels);
        policy.key_header = self.key_header.clone().unwrap_or(policy.key_header);
        policy.tombstone_header = self.tombstone_header.clone().unwrap_or(policy.tombstone_header);
        policy.delete_retention = self.delete_retention_ms.map_or(policy.delete_retention, Duration::from_millis);
        policy.min_lag = self.min_lag_ms.map_or(policy.min_lag, Duration::from_millis);
        policy.max_lag = self.max_lag_ms.map(Duration::from_millis);
        policy.dirty_percent = self.dirty_percent.unwrap_or(policy.dirty_percent);
        policy
    }
}

/// The member `compaction` of a request.
#[derive(Default)]
pub(crate) enum PolicyChange {
    #[default]
    Keep,
    Replace(Option<Given>),
}

impl PolicyChange {
    pub(crate) fn matches(&self, labels: &Labels) -> bool {
        match self {
            Self::Keep => true,
            Self::Replace(given) => {
                Compaction::of(labels).is_ok_and(|current| current == given.as_ref().map(|it| it.policy(labels)))
            }
        }
    }
}

impl<'de> Deserialize<'de> for PolicyChange {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let Some(given) = Option::<Given>::deserialize(from)? else { return Ok(Self::Replace(None)) };
        given.policy(&Labels::new()).check().map_err(D::Error::custom)?;
        Ok(Self::Replace(Some(given)))
    }
}
