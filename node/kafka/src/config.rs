//! A topic's settings, and their mapping to the labels, retention and compaction of its first color.

mod settings;

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::ops::RangeInclusive;
use std::time::Duration;

use flexlog_client::{Labels, Retention};
use flexlog_protocol::api::functions_state_of;
use flexlog_protocol::compaction::{self, Compaction};
use flexlog_protocol::labels;
use flexlog_protocol::topic::{Definition, ID_LABEL, SETTING_PREFIX};

use self::settings::{
    CLEANUP_POLICY, COMPRESSION, DELETE_RETENTION, DIRTY_RATIO, FOREVER, Kind, MAX_LAG, MAX_MESSAGE_BYTES, MIN_LAG,
    RETENTION_BYTES, RETENTION_MS, SETTINGS, TIME_AFTER, TIME_BEFORE, TIME_DIFFERENCE, items,
};
pub(crate) use self::settings::{CODECS, MIN_IN_SYNC};
use crate::error::{Code, Result};
use crate::record::{KEY, NULL_VALUE};

/// The label that keeps the id of a plain color across moves and restores.
pub(crate) const ORIGIN_LABEL: &str = "kafka.origin";
/// Marks a topic that a client has created by using its name. Nobody has chosen a retention for it.
const IMPLICIT_LABEL: &str = "kafka.implicit";
/// A topic without this label is fetched uncompressed. 0.1.2 has written its producers' codec there.
pub(crate) const CODEC_LABEL: &str = "kafka.codec";
/// The space that settings leave for the value of each label that nodes must write later.
const RESERVED_BYTES: usize = 48;

type Values = BTreeMap<&'static str, String>;

#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(crate) struct TopicConfig {
    /// What Kafka's clients have set.
    given: Values,
    /// What was set on the color in another way. It overrides `given`, and stays until a client names the setting.
    native: Values,
    /// Whether no request to create a topic has made the color, which then keeps its records by default.
    is_plain: bool,
    /// Its consumers may date from a release that never compressed, so fetches do not until a client sets the codec.
    stays_uncompressed: bool,
    /// The color's policy, which may name other headers than Kafka's.
    policy: Option<Compaction>,
}

/// One setting as it is described.
pub(crate) struct Setting {
    pub name: &'static str,
    pub value: String,
    pub is_default: bool,
}

fn policy_settings(policy: &Compaction) -> [(&'static str, String); 4] {
    let text = |duration| compaction::millis(duration).to_string();
    [
        (DELETE_RETENTION, text(policy.delete_retention)),
        (MIN_LAG, text(policy.min_lag)),
        (MAX_LAG, policy.max_lag.map_or_else(|| FOREVER.to_owned(), text)),
        (DIRTY_RATIO, (f64::from(policy.dirty_percent) / 100.0).to_string()),
    ]
}

fn retention_settings(retention: Retention) -> [(&'static str, String); 2] {
    let text = |bound: Option<NonZeroU64>, unit: u64| {
        bound.map_or(-1, |bound| bound.get().saturating_mul(unit).try_into().unwrap_or(i64::MAX)).to_string()
    };
    [(RETENTION_MS, text(retention.max_age_secs, 1000)), (RETENTION_BYTES, text(retention.max_bytes, 1))]
}

/// Refuses a new retention for the state of functions. Unlike the command, Kafka's requests cannot force one.
pub(crate) fn check_retention(topic: &str, before: Retention, after: Retention) -> Result<()> {
    if after == before || after.is_unlimited() || !topic.ends_with(&functions_state_of("")) {
        return Ok(());
    }
    Err(Code::POLICY_VIOLATION.because(format_args!(
        "'{topic}' is for the state of functions, which a retention would delete: use another name, or set \
         {RETENTION_MS} and {RETENTION_BYTES} to -1"
    )))
}

/// Checks that the labels fit together with those that nodes must write later.
pub(crate) fn check_space(labels: &Labels) -> Result<()> {
    let mut later = labels.clone();
    let horizon = labels.contains_key(compaction::POLICY_LABEL).then_some(compaction::HORIZON_LABEL);
    for label in horizon.into_iter().chain([crate::offsets::LABEL]) {
        later.entry(label.to_owned()).or_insert_with(|| " ".repeat(RESERVED_BYTES));
    }
    labels::check(&later)
        .map_err(|why| Code::INVALID_CONFIG.because(format_args!("the settings do not fit into labels: {why}")))
}

impl TopicConfig {
    /// The settings of a topic that a client creates by using its name.
    pub fn implicit() -> Self {
        Self { is_plain: true, ..Self::default() }
    }

    pub fn of(Definition { labels, retention }: &Definition) -> Self {
        let policy = Compaction::of(labels).ok().flatten();
        let mut config = Self {
            is_plain: !labels.contains_key(ID_LABEL) || labels.contains_key(IMPLICIT_LABEL),
            stays_uncompressed: !labels.contains_key(CODEC_LABEL),
            policy: policy.clone(),
            ..Self::default()
        };
        for (label, value) in labels {
            if let Some(Ok((name, ..))) = label.strip_prefix(SETTING_PREFIX).map(settings::find) {
                config.given.insert(name, value.clone());
            }
        }
        let deletes = config.cleans_by("delete") || !retention.is_unlimited();
        if (policy.is_some(), deletes) != (config.cleans_by("compact"), config.cleans_by("delete")) {
            let cleanup = match policy {
                Some(_) if retention.is_unlimited() => "compact",
                Some(_) => "compact,delete",
                None => "delete",
            };
            config.native.insert(CLEANUP_POLICY, cleanup.to_owned());
        }
        if deletes || config.cleans_by("delete") {
            config.note_native(retention_settings(*retention), retention_settings(config.bounds()));
        }
        if let Some((actual, implied)) = policy.zip(config.compaction()) {
            config.note_native(policy_settings(&actual), policy_settings(&implied));
        }
        config
    }

    fn note_native<const N: usize>(
        &mut self,
        actual: [(&'static str, String); N],
        implied: [(&'static str, String); N],
    ) {
        self.native.extend(actual.into_iter().filter(|setting| !implied.contains(setting)));
    }

    /// Restores the defaults of all that Kafka's clients have set.
    pub fn reset(&mut self) {
        self.given.clear();
    }

    /// Sets a value, or with `None` restores the default.
    pub fn set(&mut self, name: &str, value: Option<&str>) -> Result<()> {
        let known @ (name, ..) = settings::find(name)?;
        if name == CLEANUP_POLICY {
            // The color cannot keep the values of a policy that is turned off.
            self.given.append(&mut self.native);
        }
        self.native.remove(name);
        self.given.remove(name);
        if let Some(value) = value.map(str::trim) {
            settings::check(known, value)?;
            self.stays_uncompressed &= name != COMPRESSION;
            self.given.insert(name, value.to_owned());
        }
        Ok(())
    }

    /// Adds items to a list, or removes them.
    pub fn edit_list(&mut self, name: &str, edited: &str, adds: bool) -> Result<()> {
        if !matches!(settings::find(name)?, (.., Kind::Cleanup | Kind::IgnoredList)) {
            return Err(Code::INVALID_CONFIG.because(format_args!("{name} is not a list: set or delete it")));
        }
        let mut list: Vec<&str> = items(self.value(name)).collect();
        if adds {
            list.extend(items(edited).filter(|item| items(self.value(name)).all(|known| known != *item)));
        } else {
            list.retain(|known| items(edited).all(|item| item != *known));
        }
        let list = list.join(",");
        self.set(name, Some(&list))
    }

    fn own(&self, name: &str) -> Option<&str> {
        self.native.get(name).or(self.given.get(name)).map(String::as_str)
    }

    fn default_of(&self, name: &str) -> &'static str {
        match name {
            RETENTION_MS if self.is_plain => "-1",
            COMPRESSION if self.stays_uncompressed => CODECS[0],
            _ => settings::find(name).map_or("", |known| known.1),
        }
    }

    fn value(&self, name: &str) -> &str {
        self.own(name).unwrap_or(self.default_of(name))
    }

    pub fn settings(&self) -> impl ExactSizeIterator<Item = Setting> {
        SETTINGS.iter().map(|&(name, default, _)| {
            // A tool that copies a topic omits defaults, and must not give a plain color's copy an expiry.
            let value = self.value(name);
            let is_default = self.own(name).is_none() && (name != RETENTION_MS || value == default);
            Setting { name, value: value.to_owned(), is_default }
        })
    }

    /// A numeric setting; `None` for -1.
    fn number(&self, name: &str) -> Option<u64> {
        self.value(name).parse().ok()
    }

    fn cleans_by(&self, policy: &str) -> bool {
        items(self.value(CLEANUP_POLICY)).any(|item| item == policy)
    }

    /// The largest batch as it is sent, in bytes.
    pub fn max_batch_bytes(&self) -> u64 {
        self.number(MAX_MESSAGE_BYTES).unwrap_or(u64::MAX)
    }

    /// The milliseconds by which a timestamp may differ from the clock, if that is limited.
    pub fn timestamp_skew(&self) -> Option<RangeInclusive<i64>> {
        let limit = |name: &str| self.value(name).parse::<i64>().ok().filter(|limit| (0..i64::MAX).contains(limit));
        let [before, after] = [TIME_BEFORE, TIME_AFTER].map(|name| limit(name).or(limit(TIME_DIFFERENCE)));
        before.or(after).map(|_| before.map_or(i64::MIN, |before| -before)..=after.unwrap_or(i64::MAX))
    }

    /// The number of the codec for fetches; `None` for the producers'.
    pub fn codec(&self) -> Option<u8> {
        if self.stays_uncompressed {
            return Some(0);
        }
        CODECS.iter().position(|codec| *codec == self.value(COMPRESSION)).map(|number| number as u8)
    }

    /// The replicas that must have a batch with `acks=all`.
    pub fn min_in_sync(&self) -> u64 {
        self.number(MIN_IN_SYNC).unwrap_or(1)
    }

    /// The retention under the policy `delete`. Ages are rounded up to seconds.
    fn bounds(&self) -> Retention {
        let bound = |bound: u64| NonZeroU64::new(bound).unwrap_or(NonZeroU64::MIN);
        let max_age_secs = self.number(RETENTION_MS).map(|millis| bound(millis.div_ceil(1000)));
        Retention { max_age_secs, max_bytes: self.number(RETENTION_BYTES).map(bound) }
    }

    pub fn compaction(&self) -> Option<Compaction> {
        if !self.cleans_by("compact") {
            return None;
        }
        let duration = |name: &str| self.number(name).map(Duration::from_millis);
        let mut policy = self.policy.clone().unwrap_or_else(|| Compaction::with_headers(KEY, NULL_VALUE));
        policy.delete_retention = duration(DELETE_RETENTION).unwrap_or(policy.delete_retention);
        policy.min_lag = duration(MIN_LAG).unwrap_or_default();
        policy.max_lag = if self.value(MAX_LAG) == FOREVER { None } else { duration(MAX_LAG) };
        if let Ok(ratio) = self.value(DIRTY_RATIO).parse::<f64>() {
            policy.dirty_percent = (ratio * 100.0).round() as u8;
        }
        Some(policy)
    }

    /// Replaces the settings in a definition.
    pub fn save_in(&self, Definition { labels, retention }: &mut Definition) -> Result<()> {
        if self.number(MAX_LAG) < self.number(MIN_LAG) {
            return Err(Code::INVALID_CONFIG.because(format_args!("{MAX_LAG} is below {MIN_LAG}: raise it")));
        }
        *retention = if self.cleans_by("delete") { self.bounds() } else { Retention::default() };
        compaction::set(labels, self.compaction().as_ref());
        if self.is_plain && labels.contains_key(ID_LABEL) {
            labels.entry(IMPLICIT_LABEL.to_owned()).or_default();
        }
        if !self.stays_uncompressed {
            labels.entry(CODEC_LABEL.to_owned()).or_insert_with(|| CODECS[0].to_owned());
        }
        labels.retain(|label, _| !label.starts_with(SETTING_PREFIX));
        labels.extend(self.given.iter().map(|(name, value)| (format!("{SETTING_PREFIX}{name}"), value.clone())));
        if check_space(labels).is_err() {
            // Some tools send every setting.
            labels.retain(|label, value| {
                label.strip_prefix(SETTING_PREFIX).is_none_or(|name| self.default_of(name) != value.as_str())
            });
        }
        check_space(labels)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topic() -> Definition {
        Definition {
            labels: [(ID_LABEL.to_owned(), "1".to_owned()), (CODEC_LABEL.to_owned(), CODECS[0].to_owned())].into(),
            retention: TopicConfig::default().bounds(),
        }
    }

    /// As `AlterConfigs` does.
    fn replaced(mut definition: Definition, values: &[(&str, &str)]) -> Result<Definition> {
        let mut config = TopicConfig::of(&definition);
        config.reset();
        for &(name, value) in values {
            config.set(name, Some(value))?;
        }
        config.save_in(&mut definition)?;
        Ok(definition)
    }

    #[test]
    fn what_was_set_on_the_color_survives_other_settings() {
        let policy = Compaction::with_headers("id", "gone");
        for (age, policy) in [(0, None), (5, None), (0, Some(&policy)), (5, Some(&policy))] {
            for mut color in [Definition::default(), topic()] {
                color.retention.max_age_secs = NonZeroU64::new(age);
                compaction::set(&mut color.labels, policy);
                let once = replaced(color.clone(), &[(MAX_MESSAGE_BYTES, "5")]).unwrap();
                assert_eq!(replaced(once, &[]).unwrap(), color);
            }
        }
    }

    #[test]
    fn an_implicit_topic_has_no_retention_until_a_client_gives_one() {
        let mut topic = crate::topics::define(1, &TopicConfig::implicit()).unwrap();
        let changes: [&[_]; 5] =
            [&[], &[(CLEANUP_POLICY, "compact")], &[(CLEANUP_POLICY, "delete")], &[(RETENTION_MS, "1000")], &[]];
        for (values, expected) in changes.into_iter().zip(["-1", "-1", "-1", "1000", "-1"]) {
            topic = replaced(topic, values).unwrap();
            assert_eq!(topic.retention.is_unlimited(), expected == "-1");
            assert_eq!(TopicConfig::of(&topic).value(RETENTION_MS), expected);
        }
    }

    #[test]
    fn only_the_policy_delete_has_a_retention() {
        for (cleanup, age, percent) in [("compact", 0, Some(1)), ("compact, delete", 2, Some(1)), ("delete", 2, None)] {
            let values = [(CLEANUP_POLICY, cleanup), (RETENTION_MS, "1500"), (DIRTY_RATIO, "0.01")];
            let saved = replaced(topic(), &values).unwrap();
            assert_eq!(saved.retention.max_age_secs, NonZeroU64::new(age));
            assert_eq!(Compaction::of(&saved.labels).unwrap().map(|policy| policy.dirty_percent), percent);
            assert_eq!(TopicConfig::of(&saved).value(RETENTION_MS), "1500");
            assert_eq!(replaced(saved, &[]).unwrap(), topic());
        }
    }

    #[test]
    fn an_older_topic_is_fetched_uncompressed_until_its_codec_is_set() {
        let codec = |definition: &Definition| TopicConfig::of(definition).codec();
        assert_eq!(codec(&crate::topics::define(1, &TopicConfig::default()).unwrap()), None);
        let mut older = topic();
        older.labels.remove(CODEC_LABEL);
        older.labels.insert(format!("{SETTING_PREFIX}{COMPRESSION}"), "zstd".to_owned());
        for older in [older, Definition::default()] {
            assert_eq!(codec(&older), Some(0));
            let changes = [(CLEANUP_POLICY, "compact"), (COMPRESSION, "producer"), (COMPRESSION, "zstd")];
            assert_eq!(changes.map(|it| codec(&replaced(older.clone(), &[it]).unwrap())), [Some(0), None, Some(4)]);
        }
    }

    #[test]
    fn items_are_added_to_a_list_and_removed() {
        let mut config = TopicConfig::default();
        for (adds, expected) in [(true, "delete,compact"), (true, "delete,compact"), (false, "delete")] {
            config.edit_list(CLEANUP_POLICY, "compact", adds).unwrap();
            let key_header = config.compaction().map(|policy| policy.key_header);
            assert_eq!((config.value(CLEANUP_POLICY), key_header.as_deref()), (expected, adds.then_some(KEY)));
        }
    }

    #[test]
    fn all_defaults_are_accepted_together() {
        let defaults: Vec<_> = SETTINGS.iter().map(|&(name, default, _)| (name, default)).collect();
        assert_eq!(replaced(topic(), &defaults).unwrap(), topic());
    }

    #[test]
    fn unsupported_settings_are_refused_by_name() {
        for (name, value) in [
            (CLEANUP_POLICY, "shred"),
            (COMPRESSION, "rar"),
            (DIRTY_RATIO, "NaN"),
            (RETENTION_MS, "-2"),
            (MIN_IN_SYNC, "all"),
            ("flush.ms", "never"),
            ("message.timestamp.type", "LogAppendTime"),
            ("no.such", "1"),
        ] {
            let error = replaced(topic(), &[(name, value)]).unwrap_err();
            assert!(error.code == Code::INVALID_CONFIG && error.message.contains(name), "{error:?}");
        }
    }
}
