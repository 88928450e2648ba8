//! Labels: a small map of texts on a color, and the requests for them.

use std::collections::BTreeMap;
use std::num::NonZeroU64;

use crate::api::{BoundChange, Failure, Placement};
use crate::limits::{MAX_LABEL_BYTES, MAX_LABELS};
use crate::{ClusterId, Color};

/// The labels of a color: values by name.
pub type Labels = BTreeMap<String, String>;

/// The label of a color that running nodes create and fill themselves. A restore leaves such a color alone.
pub const TRANSIENT: &str = "flexlog.transient";

/// The label of a Kafka topic's first color that has the topic's number of partitions.
pub const KAFKA_PARTITIONS: &str = "kafka.partitions";
/// The label of a Kafka partition whose records have offsets.
pub const KAFKA_OFFSETS: &str = "kafka.offsets";
/// The most partitions of a Kafka topic.
pub const MAX_KAFKA_PARTITIONS: u32 = 1024;

/// The label with the seconds after which a color's idempotency keys are released.
pub const KEY_LIFETIME: &str = "flexlog.key-lifetime-secs";

/// The lifetime of a color's idempotency keys, in seconds.
#[must_use]
pub fn key_lifetime(labels: &Labels) -> Option<NonZeroU64> {
    labels.get(KEY_LIFETIME)?.parse().ok()
}

/// Applies a change of the [`key_lifetime`].
pub fn change_key_lifetime(labels: &mut Labels, change: BoundChange) {
    match change {
        BoundChange::Keep => {}
        BoundChange::Remove => _ = labels.remove(KEY_LIFETIME),
        BoundChange::Set(seconds) => _ = labels.insert(KEY_LIFETIME.to_owned(), seconds.to_string()),
    }
}

/// Where a restored color comes from. The label's value is `RUN CLUSTER COLOR`, with the color in hexadecimal.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RestoredFrom {
    /// The run of `flexlog restore`. Colors with the same run come from one consistent cut.
    pub run: String,
    /// The cluster that was backed up.
    pub cluster: ClusterId,
    /// The color's id in that cluster, at the cut.
    pub color: Color,
}

impl RestoredFrom {
    /// The label's name.
    pub const LABEL: &str = "flexlog.restored";

    /// Reads the label. An invalid one counts as absent.
    #[must_use]
    pub fn of(labels: &Labels) -> Option<Self> {
        let mut fields = labels.get(Self::LABEL)?.split(' ');
        let run = fields.next()?.to_owned();
        let cluster = ClusterId(fields.next()?.parse().ok()?);
        let color = u64::from_str_radix(fields.next()?, 16).ok()?;
        Some(Self { run, cluster, color: Color(color) })
    }

    /// Adds the label if a quarter of each limit is free. That leaves space for those that the cluster adds later.
    pub fn save_in(&self, labels: &mut Labels) {
        if labels.len() <= MAX_LABELS * 3 / 4 && bytes_of(labels) <= MAX_LABEL_BYTES * 3 / 4 {
            labels
                .insert(Self::LABEL.to_owned(), format!("{} {} {:x}", self.run, self.cluster.0.simple(), self.color.0));
        }
    }
}

fn bytes_of(labels: &Labels) -> usize {
    labels.iter().map(|(name, value)| name.len() + value.len()).sum()
}

/// Checks labels against their limits.
///
/// # Errors
/// `Unsupported`, with the limit that is exceeded.
pub fn check(labels: &Labels) -> Result<(), Failure> {
    let bytes = bytes_of(labels);
    let is_invalid = |name: &&String| name.is_empty() || name.chars().any(|c| c == '=' || c.is_control());
    let what = if labels.len() > MAX_LABELS {
        format!("{} labels on a color: keep at most {MAX_LABELS}", labels.len())
    } else if bytes > MAX_LABEL_BYTES {
        format!("labels of {bytes} bytes: keep their names and values within {MAX_LABEL_BYTES} bytes together")
    } else if let Some(name) = labels.keys().find(is_invalid) {
        format!("the label name {name:?}: use at least one character, and neither '=' nor control characters")
    } else if let Some((name, _)) = labels.iter().find(|(_, value)| value.contains('\0')) {
        // A program in C could not pass such a value back as the expected one.
        format!("a NUL character in the value of the label {name:?}: encode the value, for example in base64")
    } else {
        return Ok(());
    };
    Err(Failure::Unsupported(what))
}

/// A request about labels.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LabelRequest {
    /// Reads the labels.
    Get(Color),
    /// Replaces the labels if they equal `expected`.
    Replace {
        color: Color,
        /// A random number, by which the metadata recognizes a retry.
        change: u64,
        expected: Labels,
        labels: Labels,
    },
    /// Creates a color with labels, unless the name is taken.
    Create { name: String, placement: Placement, labels: Labels },
    /// Lists the labels of one page of colors, by name.
    List { after: Option<String> },
}

/// The answer to a [`LabelRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LabelReply {
    /// For `List`: the last name that was examined; `None` after the last page.
    pub next: Option<String>,
    /// For `Replace`: whether the labels were as expected.
    pub is_replaced: bool,
    /// For `List`, the colors that have labels. Otherwise the color of the request, unless it is deleted.
    pub colors: Vec<(Color, Labels)>,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn largest() -> Labels {
        (0..MAX_LABELS).map(|n| (format!("{n:02}"), "v".repeat(MAX_LABEL_BYTES / MAX_LABELS - 2))).collect()
    }

    #[test]
    fn a_restored_colors_label_has_a_fixed_layout_and_never_exceeds_the_limits() {
        let cluster = ClusterId(uuid::Uuid::from_u128(255));
        let origin = RestoredFrom { run: "c/7".to_owned(), cluster, color: Color(26) };
        let mut labels = Labels::new();
        origin.save_in(&mut labels);
        assert_eq!(labels["flexlog.restored"], "c/7 000000000000000000000000000000ff 1a");
        assert_eq!(RestoredFrom::of(&labels).as_ref(), Some(&origin));
        let mut full = largest();
        origin.save_in(&mut full);
        assert_eq!(full, largest());
    }

    #[test]
    fn labels_beyond_the_limits_are_refused() {
        assert_eq!(check(&largest()), Ok(()));
        let one = |name: &str, bytes| Labels::from([(name.to_owned(), "v".repeat(bytes))]);
        let many = (0..=MAX_LABELS).map(|n| (n.to_string(), String::new())).collect();
        for labels in [
            many,
            one("a", MAX_LABEL_BYTES),
            one("", 0),
            one("a=b", 0),
            one("a\n", 0),
            [("a".into(), "\0".into())].into(),
        ] {
            assert!(check(&labels).is_err(), "{labels:?}");
        }
    }
}
