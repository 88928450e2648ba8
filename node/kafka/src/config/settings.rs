//! Kafka's topic settings, with their defaults and the values that they accept.

use crate::error::{Code, Result};

pub(super) const CLEANUP_POLICY: &str = "cleanup.policy";
pub(super) const COMPRESSION: &str = "compression.type";
pub(super) const DELETE_RETENTION: &str = "delete.retention.ms";
pub(super) const DIRTY_RATIO: &str = "min.cleanable.dirty.ratio";
pub(super) const MAX_LAG: &str = "max.compaction.lag.ms";
pub(super) const MAX_MESSAGE_BYTES: &str = "max.message.bytes";
pub(crate) const MIN_IN_SYNC: &str = "min.insync.replicas";
pub(super) const MIN_LAG: &str = "min.compaction.lag.ms";
pub(super) const RETENTION_BYTES: &str = "retention.bytes";
pub(super) const RETENTION_MS: &str = "retention.ms";
pub(super) const TIME_AFTER: &str = "message.timestamp.after.max.ms";
pub(super) const TIME_BEFORE: &str = "message.timestamp.before.max.ms";
pub(super) const TIME_DIFFERENCE: &str = "message.timestamp.difference.max.ms";
/// Kafka's value for a duration without a limit.
pub(super) const FOREVER: &str = "9223372036854775807";
/// The codecs, by their numbers in a batch.
pub(crate) const CODECS: [&str; 5] = ["uncompressed", "gzip", "snappy", "lz4", "zstd"];

#[derive(Clone, Copy)]
pub(super) enum Kind {
    /// A number from this one on.
    Number(i64),
    Ratio,
    Codec,
    Cleanup,
    /// Only its default; the text names what else there is.
    Fixed(&'static str),
    /// Anything: it tunes Kafka's own storage, and has no effect.
    Ignored,
    IgnoredList,
}

/// A setting's name, default and kind.
pub(super) type Known = (&'static str, &'static str, Kind);

pub(super) const SETTINGS: &[Known] = &[
    (CLEANUP_POLICY, "delete", Kind::Cleanup),
    ("compression.gzip.level", "-1", Kind::Ignored),
    ("compression.lz4.level", "9", Kind::Ignored),
    (COMPRESSION, "producer", Kind::Codec),
    ("compression.zstd.level", "3", Kind::Ignored),
    (DELETE_RETENTION, "86400000", Kind::Number(0)),
    ("file.delete.delay.ms", "0", Kind::Ignored),
    // Every batch is flushed before it is acknowledged, which meets any value of these two.
    ("flush.messages", "1", Kind::Number(0)),
    ("flush.ms", "0", Kind::Number(0)),
    ("follower.replication.throttled.replicas", "", Kind::IgnoredList),
    ("index.interval.bytes", "4096", Kind::Ignored),
    ("leader.replication.throttled.replicas", "", Kind::IgnoredList),
    ("local.retention.bytes", "-2", Kind::Ignored),
    ("local.retention.ms", "-2", Kind::Ignored),
    (MAX_LAG, FOREVER, Kind::Number(1)),
    (MAX_MESSAGE_BYTES, "33554432", Kind::Number(0)),
    ("message.downconversion.enable", "true", Kind::Ignored),
    ("message.format.version", "3.0-IV1", Kind::Ignored),
    (TIME_AFTER, FOREVER, Kind::Number(0)),
    (TIME_BEFORE, FOREVER, Kind::Number(0)),
    (TIME_DIFFERENCE, FOREVER, Kind::Number(0)),
    ("message.timestamp.type", "CreateTime", Kind::Fixed("LogAppendTime")),
    (DIRTY_RATIO, "0.5", Kind::Ratio),
    (MIN_LAG, "0", Kind::Number(0)),
    (MIN_IN_SYNC, "1", Kind::Number(1)),
    ("preallocate", "false", Kind::Ignored),
    ("remote.log.copy.disable", "false", Kind::Ignored),
    ("remote.log.delete.on.disable", "false", Kind::Ignored),
    ("remote.storage.enable", "false", Kind::Ignored),
    (RETENTION_BYTES, "-1", Kind::Number(-1)),
    (RETENTION_MS, "604800000", Kind::Number(-1)),
    ("segment.bytes", "1073741824", Kind::Number(-1)),
    ("segment.index.bytes", "10485760", Kind::Ignored),
    ("segment.jitter.ms", "0", Kind::Ignored),
    ("segment.ms", "604800000", Kind::Number(-1)),
    ("unclean.leader.election.enable", "false", Kind::Ignored),
];

pub(super) fn find(name: &str) -> Result<Known> {
    SETTINGS.iter().copied().find(|(known, ..)| *known == name).ok_or_else(|| {
        Code::INVALID_CONFIG.because(format_args!("the topic setting '{name}' is not supported: leave it out"))
    })
}

pub(super) fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty())
}

pub(super) fn check((name, default, kind): Known, value: &str) -> Result<()> {
    let advice = match kind {
        Kind::Number(least) if !value.parse().is_ok_and(|number: i64| number >= least) => {
            format!("give a whole number from {least} on")
        }
        Kind::Ratio if !value.parse().is_ok_and(|ratio: f64| (0.0..=1.0).contains(&ratio)) => {
            "give a number from 0 to 1".to_owned()
        }
        Kind::Codec if value != default && !CODECS.contains(&value) => {
            format!("give {} or {default}", CODECS.join(", "))
        }
        Kind::Cleanup if items(value).any(|item| !["compact", "delete"].contains(&item)) => {
            "give compact, delete or both".to_owned()
        }
        Kind::Fixed(other) if value != default => format!("{other} is not supported, so use '{default}'"),
        _ => return Ok(()),
    };
    Err(Code::INVALID_CONFIG.because(format_args!("{name} is '{value}': {advice}")))
}
