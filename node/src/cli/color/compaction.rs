//! The options of `flexlog color create` and `flexlog color set` for compaction.

use std::time::Duration;

use clap::Args;
use flexlog_client::{LabelOutcome, Log};
use flexlog_protocol::{Compaction, Labels, compaction};

use crate::cli::{Stop, amount};

/// Ten years.
const MAX_SECS: u64 = 520 * 7 * 86_400;
/// The value of `--max-lag none`.
const NO_LIMIT: Duration = Duration::MAX;

#[derive(Args)]
pub(super) struct CompactionArgs {
    /// Keep only the last record of each key. Omitted settings are unchanged.
    #[arg(long)]
    compact: bool,
    /// Disable compaction.
    #[arg(long, conflicts_with_all = [
        "compact", "key_header", "tombstone_header", "delete_retention", "min_lag", "max_lag", "dirty_percent",
    ])]
    no_compact: bool,
    /// With --compact: the header that has a record's key [default: key; on a Kafka topic, kafka.key].
    #[arg(long, value_name = "NAME", requires = "compact")]
    key_header: Option<String>,
    /// With --compact: the header that makes an empty record delete its key [default: tombstone; on a Kafka topic,
    /// kafka.null].
    #[arg(long, value_name = "NAME", requires = "compact")]
    tombstone_header: Option<String>,
    /// With --compact: how long a tombstone is kept after its key's earlier records are removed [default: 1d].
    #[arg(long, value_name = "TIME", requires = "compact", value_parser = time)]
    delete_retention: Option<Duration>,
    /// With --compact: the minimum time that every record is kept [default: 0].
    #[arg(long, value_name = "TIME", requires = "compact", value_parser = time)]
    min_lag: Option<Duration>,
    /// With --compact: how long new records may wait for a compaction [default: none].
    #[arg(long, value_name = "TIME", requires = "compact", value_parser = limit)]
    max_lag: Option<Duration>,
    /// With --compact: the share of new bytes at which a busy color is compacted [default: 50].
    #[arg(long, value_name = "N", requires = "compact", value_parser = amount::within::<u8>(0, 100))]
    dirty_percent: Option<u8>,
}

fn time(text: &str) -> Result<Duration, String> {
    if matches!(text, "0" | "0s" | "0ms") { Ok(Duration::ZERO) } else { amount::wait(text, MAX_SECS) }
}

fn limit(text: &str) -> Result<Duration, String> {
    if text.eq_ignore_ascii_case("none") { Ok(NO_LIMIT) } else { time(text) }
}

impl CompactionArgs {
    /// The labels after the change.
    pub(super) fn applied_to(&self, labels: &Labels) -> Result<Labels, Stop> {
        let mut labels = labels.clone();
        if self.no_compact {
            compaction::set(&mut labels, None);
        }
        if !self.compact {
            return Ok(labels);
        }
        // An invalid label is replaced.
        let current = Compaction::of(&labels).unwrap_or_default();
        let mut policy = current.clone().unwrap_or_else(|| flexlog_http::compaction::default_compaction(&labels));
        policy.key_header = self.key_header.clone().unwrap_or(policy.key_header);
        policy.tombstone_header = self.tombstone_header.clone().unwrap_or(policy.tombstone_header);
        policy.delete_retention = self.delete_retention.unwrap_or(policy.delete_retention);
        policy.min_lag = self.min_lag.unwrap_or(policy.min_lag);
        policy.max_lag = self.max_lag.or(policy.max_lag).filter(|lag| *lag != NO_LIMIT);
        policy.dirty_percent = self.dirty_percent.unwrap_or(policy.dirty_percent);
        policy.check().map_err(|why| Stop::Usage(why.to_string()))?;
        if current.as_ref() != Some(&policy) {
            compaction::set(&mut labels, Some(&policy));
        }
        Ok(labels)
    }

    /// Whether the change sets a policy.
    pub(super) fn is_enabled(&self) -> bool {
        self.compact
    }

    /// Applies the change to an existing color.
    pub(super) async fn apply(&self, log: &Log) -> Result<(), Stop> {
        if self.compact || self.no_compact {
            let mut current = log.labels().await?;
            loop {
                let labels = self.applied_to(&current)?;
                match log.replace_labels(&current, &labels).await? {
                    LabelOutcome::Replaced => break,
                    LabelOutcome::Conflict(found) => current = found,
                }
            }
        }
        Ok(())
    }
}
