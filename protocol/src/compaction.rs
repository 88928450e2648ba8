//! Compaction by key: a color's policy and its tombstone horizon. Each is stored as a label.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use bytes::Bytes;

use crate::api::Failure;
use crate::record::headers::put_header;
use crate::{Labels, Record, RecordError, SeqNum};

/// The label with a color's [`Compaction`].
pub const POLICY_LABEL: &str = "flexlog.compaction";
/// The label with a color's [`TombstoneHorizon`]. Nodes write it.
pub const HORIZON_LABEL: &str = "flexlog.tombstone-horizon";

/// The policy of a compacted color, which keeps only the last record of each key.
///
/// As text it is a list like `key_header=id,min_lag_ms=500`, in which omitted settings have their defaults.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Compaction {
    /// The header that has a record's key; `key` by default. Records without a key are kept.
    pub key_header: String,
    /// The header that makes a record with an empty payload a tombstone, which deletes its key; `tombstone` by default.
    pub tombstone_header: String,
    /// How long a tombstone stays after the earlier records of its key are gone; a day by default.
    pub delete_retention: Duration,
    /// How long every record stays; zero by default.
    pub min_lag: Duration,
    /// How long new records may wait for a compaction, however few they are.
    pub max_lag: Option<Duration>,
    /// The share of new bytes at which a busy color is compacted, from 0 to 100; 50 by default.
    pub dirty_percent: u8,
}

impl Default for Compaction {
    fn default() -> Self {
        Self::with_headers("key", "tombstone")
    }
}

impl Compaction {
    /// The default policy with other names for the two headers.
    #[must_use]
    pub fn with_headers(key: impl Into<String>, tombstone: impl Into<String>) -> Self {
        Self {
            key_header: key.into(),
            tombstone_header: tombstone.into(),
            delete_retention: Duration::from_secs(86_400),
            min_lag: Duration::ZERO,
            max_lag: None,
            dirty_percent: 50,
        }
    }

    /// The policy in a color's labels.
    ///
    /// # Errors
    /// `Unsupported` if the label is invalid.
    pub fn of(labels: &Labels) -> Result<Option<Self>, Failure> {
        labels.get(POLICY_LABEL).map(|text| text.parse()).transpose()
    }

    /// Builds a record that sets `key` to `value`, or a tombstone for `None`.
    ///
    /// # Errors
    /// The record is too large.
    pub fn record(&self, key: impl AsRef<[u8]>, value: Option<Bytes>) -> Result<Record, RecordError> {
        let mut headers = Vec::new();
        put_header(&mut headers, &self.key_header, Some(key.as_ref()));
        if value.is_none() {
            put_header(&mut headers, &self.tombstone_header, None);
        }
        Record::from_parts(value.unwrap_or_default(), Vec::new(), headers.into())
    }

    /// A record's key.
    #[must_use]
    pub fn key<'a>(&self, record: &'a Record) -> Option<&'a [u8]> {
        record.header(&self.key_header)
    }

    /// Whether a record deletes its key.
    #[must_use]
    pub fn is_tombstone(&self, record: &Record) -> bool {
        record.payload().is_empty() && record.headers().any(|(name, _)| name == self.tombstone_header)
    }

    /// Checks that the settings are valid together.
    #[doc(hidden)]
    pub fn check(&self) -> Result<(), Failure> {
        let what = if [&self.key_header, &self.tombstone_header].iter().any(|it| it.is_empty() || it.contains(',')) {
            "a header name that is empty or has a comma: choose another name"
        } else if self.key_header == self.tombstone_header {
            "one header for keys and tombstones: name two"
        } else if self.max_lag.is_some_and(|max| max < self.min_lag) {
            "a maximum lag below the minimum lag: raise the maximum"
        } else if self.dirty_percent > 100 {
            "a dirty share above 100 percent: give 0 to 100"
        } else {
            return Ok(());
        };
        Err(Failure::Unsupported(format!("invalid compaction policy with {what}")))
    }

    fn apply(&mut self, setting: &str) -> Option<()> {
        let (name, value) = setting.split_once('=')?;
        let duration = value.parse().ok().map(Duration::from_millis);
        match name {
            "key_header" => self.key_header = value.to_owned(),
            "tombstone_header" => self.tombstone_header = value.to_owned(),
            "delete_retention_ms" => self.delete_retention = duration?,
            "min_lag_ms" => self.min_lag = duration?,
            "max_lag_ms" => self.max_lag = Some(duration?),
            "dirty_percent" => self.dirty_percent = value.parse().ok()?,
            _ => return None,
        }
        Some(())
    }
}

impl fmt::Display for Compaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "key_header={},tombstone_header={}", self.key_header, self.tombstone_header)?;
        write!(f, ",delete_retention_ms={},min_lag_ms={}", millis(self.delete_retention), millis(self.min_lag))?;
        if let Some(lag) = self.max_lag {
            write!(f, ",max_lag_ms={}", millis(lag))?;
        }
        write!(f, ",dirty_percent={}", self.dirty_percent)
    }
}

impl FromStr for Compaction {
    type Err = Failure;

    fn from_str(text: &str) -> Result<Self, Failure> {
        let mut policy = Self::default();
        for setting in text.split_terminator(',') {
            policy.apply(setting).ok_or_else(|| {
                Failure::Unsupported(format!(
                    "invalid compaction setting {setting:?}: write key_header=NAME, tombstone_header=NAME, \
                     delete_retention_ms=N, min_lag_ms=N, max_lag_ms=N or dirty_percent=N"
                ))
            })?;
        }
        policy.check()?;
        Ok(policy)
    }
}

/// A duration in milliseconds, rounded up.
#[must_use]
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

/// Sets or removes the policy in a color's labels.
pub fn set(labels: &mut Labels, policy: Option<&Compaction>) {
    match policy {
        Some(policy) => labels.insert(POLICY_LABEL.to_owned(), policy.to_string()),
        None => labels.remove(POLICY_LABEL),
    };
}

/// How far a color's tombstones may have been removed. It changes before each such removal.
///
/// As text it is `BELOW@VERSION`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TombstoneHorizon {
    below: SeqNum,
    version: u64,
}

impl TombstoneHorizon {
    /// The horizon in a color's labels.
    ///
    /// # Errors
    /// `Unsupported` if the label is invalid.
    pub fn of(labels: &Labels) -> Result<Self, Failure> {
        labels.get(HORIZON_LABEL).map_or(Ok(Self::default()), |text| text.parse())
    }

    /// No key's last tombstone was removed at or above this number.
    #[must_use]
    pub fn below(self) -> SeqNum {
        self.below
    }

    /// Whether a reader may have missed a deletion, and must rebuild its state from the start. The reader got the
    /// horizon `before`, then read from `from` on, and then got this one.
    #[must_use]
    pub fn has_overtaken(self, before: Self, from: SeqNum) -> bool {
        self != before && (from < self.below || self.version <= before.version)
    }

    /// The horizon that allows the removal of tombstones below `below`. The time keeps the versions of a restored color
    /// apart from its original's.
    #[doc(hidden)]
    #[must_use]
    pub fn advanced(self, below: SeqNum, unix_secs: u64) -> Self {
        Self { below: self.below.max(below), version: self.version.saturating_add(1).max(unix_secs) }
    }
}

impl fmt::Display for TombstoneHorizon {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.below, self.version)
    }
}

impl FromStr for TombstoneHorizon {
    type Err = Failure;

    fn from_str(text: &str) -> Result<Self, Failure> {
        let parse =
            |(below, version): (&str, &str)| Some(Self { below: below.parse().ok()?, version: version.parse().ok()? });
        text.split_once('@').and_then(parse).ok_or_else(|| {
            Failure::Unsupported(format!(
                "invalid tombstone horizon {text:?}: leave the label {HORIZON_LABEL} to the nodes"
            ))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn policies_and_horizons_keep_their_texts() {
        let text = "key_header=a=b,tombstone_header=t,delete_retention_ms=1,min_lag_ms=2,max_lag_ms=3,dirty_percent=4";
        assert_eq!(text.parse::<Compaction>().unwrap().to_string(), text);
        assert_eq!("".parse(), Ok(Compaction::default()));
        assert_eq!("2.7@9".parse::<TombstoneHorizon>().unwrap().to_string(), "2.7@9");
    }

    #[test]
    fn invalid_policies_are_refused() {
        let settings = ["on", "keep=2", "key_header=", "key_header=tombstone", "min_lag_ms=-1", "dirty_percent=101"];
        for text in settings.into_iter().chain(["min_lag_ms=2,max_lag_ms=1"]) {
            let message = text.parse::<Compaction>().unwrap_err().to_string();
            assert!(message.starts_with("invalid compaction "), "{text}: {message}");
        }
    }

    #[test]
    fn a_tombstone_has_its_header_and_no_payload() {
        let policy = Compaction::default();
        assert!(policy.is_tombstone(&policy.record("a", None).unwrap()));
        assert!(!policy.is_tombstone(&policy.record("a", Some(Bytes::new())).unwrap()));
        assert!(!policy.is_tombstone(&Record::new("x").unwrap().with_headers([("tombstone", Some(""))]).unwrap()));
    }
}
