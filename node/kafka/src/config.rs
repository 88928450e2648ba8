//! A topic's configuration: its colors' retention, and labels of its first color.

use std::collections::BTreeMap;
use std::num::NonZeroU64;

use flexlog_client::{BoundChange, Labels, Retention, RetentionChange};

use crate::error::{Code, Result};

/// Precedes the name of a setting in a label.
const LABEL_PREFIX: &str = "kafka.config.";
const RETENTION_MS: &str = "retention.ms";
const RETENTION_BYTES: &str = "retention.bytes";
const MAX_MESSAGE_BYTES: &str = "max.message.bytes";

/// The values that a setting accepts.
#[derive(Clone, Copy)]
enum Kind {
    /// A number from this one on.
    Number(i64),
    /// Only its default; the text names what else there is.
    Fixed(&'static str),
    /// Anything: it tunes Kafka's own storage, and has no effect.
    Ignored,
}

/// Each setting with its default. Retention is needed by default, since it frees the tags of past producers.
const SETTINGS: &[(&str, &str, Kind)] = &[
    ("cleanup.policy", "delete", Kind::Fixed("compaction")),
    ("compression.type", "uncompressed", Kind::Ignored),
    ("delete.retention.ms", "86400000", Kind::Ignored),
    ("file.delete.delay.ms", "0", Kind::Ignored),
    ("flush.messages", "1", Kind::Ignored),
    ("flush.ms", "0", Kind::Ignored),
    ("index.interval.bytes", "4096", Kind::Ignored),
    (MAX_MESSAGE_BYTES, "33554432", Kind::Number(0)),
    ("message.timestamp.type", "CreateTime", Kind::Fixed("LogAppendTime")),
    ("min.insync.replicas", "1", Kind::Ignored),
    ("preallocate", "false", Kind::Ignored),
    (RETENTION_BYTES, "-1", Kind::Number(-1)),
    (RETENTION_MS, "604800000", Kind::Number(-1)),
    ("segment.bytes", "1073741824", Kind::Ignored),
    ("segment.index.bytes", "10485760", Kind::Ignored),
    ("segment.jitter.ms", "0", Kind::Ignored),
    ("segment.ms", "604800000", Kind::Ignored),
    ("unclean.leader.election.enable", "false", Kind::Ignored),
];

/// The settings that were given for a topic.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(crate) struct TopicConfig(BTreeMap<&'static str, String>);

/// One setting as it is described.
pub(crate) struct Setting {
    pub name: &'static str,
    pub value: String,
    pub is_default: bool,
}

impl TopicConfig {
    /// The color's own retention overrides the labels, since `flexlog color` changes only that.
    pub fn of(labels: &Labels, retention: Retention) -> Self {
        let stored =
            |&(name, ..): &(&'static str, _, _)| Some((name, labels.get(&format!("{LABEL_PREFIX}{name}"))?.clone()));
        let mut config = Self(SETTINGS.iter().filter_map(stored).collect());
        let labelled = config.retention().apply(Retention::default());
        let text = |bound: Option<NonZeroU64>, unit: u64| {
            bound.map_or(-1, |bound| bound.get().saturating_mul(unit).try_into().unwrap_or(i64::MAX)).to_string()
        };
        if labelled.max_age_secs != retention.max_age_secs {
            config.0.insert(RETENTION_MS, text(retention.max_age_secs, 1000));
        }
        if labelled.max_bytes != retention.max_bytes {
            config.0.insert(RETENTION_BYTES, text(retention.max_bytes, 1));
        }
        config
    }

    /// Sets a value, or with `None` restores the default.
    pub fn set(&mut self, name: &str, value: Option<String>) -> Result<()> {
        let invalid = |why: String| Err(Code::INVALID_CONFIG.because(why));
        let Some(&(name, default, kind)) = SETTINGS.iter().find(|(known, ..)| *known == name) else {
            return invalid(format!("the topic setting '{name}' is not supported: leave it out"));
        };
        let Some(value) = value else {
            self.0.remove(name);
            return Ok(());
        };
        match kind {
            Kind::Number(least) if !value.parse().is_ok_and(|number: i64| number >= least) => {
                invalid(format!("{name} is '{value}': give a whole number from {least} on"))
            }
            Kind::Fixed(other) if value != default => {
                invalid(format!("{name} is '{value}', but {other} is not supported: use '{default}'"))
            }
            _ => {
                self.0.insert(name, value);
                Ok(())
            }
        }
    }

    pub fn settings(&self) -> impl ExactSizeIterator<Item = Setting> {
        SETTINGS.iter().map(|&(name, default, _)| {
            let value = self.0.get(name);
            Setting { name, value: value.map_or(default, String::as_str).to_owned(), is_default: value.is_none() }
        })
    }

    /// A numeric setting; `None` for -1.
    fn number(&self, name: &str) -> Option<u64> {
        let default = || SETTINGS.iter().find(|(known, ..)| *known == name).map(|(_, default, _)| *default);
        self.0.get(name).map(String::as_str).or_else(default)?.parse().ok()
    }

    /// The largest batch as it is sent, in bytes.
    pub fn max_batch_bytes(&self) -> u64 {
        self.number(MAX_MESSAGE_BYTES).unwrap_or(u64::MAX)
    }

    /// The retention of each partition. Ages are rounded up to seconds.
    pub fn retention(&self) -> RetentionChange {
        let bound = |bound: Option<u64>| {
            bound.map_or(BoundChange::Remove, |bound| {
                BoundChange::Set(NonZeroU64::new(bound).unwrap_or(NonZeroU64::MIN))
            })
        };
        let max_age_secs = bound(self.number(RETENTION_MS).map(|millis| millis.div_ceil(1000)));
        RetentionChange { max_age_secs, max_bytes: bound(self.number(RETENTION_BYTES)) }
    }

    /// Replaces the settings in these labels.
    pub fn save_in(&self, labels: &mut Labels) {
        labels.retain(|name, _| !name.starts_with(LABEL_PREFIX));
        labels.extend(self.0.iter().map(|(name, value)| (format!("{LABEL_PREFIX}{name}"), value.clone())));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_round_trip_and_follow_the_color() {
        let mut config = TopicConfig::default();
        config.set(RETENTION_MS, Some("1500".into())).unwrap();
        config.set("segment.ms", Some("5".into())).unwrap();
        let mut labels = Labels::new();
        config.save_in(&mut labels);
        let retention = config.retention().apply(Retention::default());
        assert_eq!(retention, Retention { max_age_secs: NonZeroU64::new(2), max_bytes: None });
        assert_eq!(TopicConfig::of(&labels, retention), config);

        let plain = TopicConfig::of(&Labels::new(), Retention::default());
        assert_eq!(plain.retention().apply(retention), Retention::default(), "a plain color keeps its records");
    }

    #[test]
    fn unsupported_settings_are_refused_by_name() {
        for (name, value, named) in [
            ("cleanup.policy", "compact", "compaction"),
            ("cleanup.policy", "compact,delete", "compaction"),
            (RETENTION_MS, "-2", "from -1 on"),
            ("no.such", "1", "no.such"),
        ] {
            let error = TopicConfig::default().set(name, Some(value.into())).unwrap_err();
            assert!(error.code == Code::INVALID_CONFIG && error.message.contains(named), "{error:?}");
        }
    }
}
