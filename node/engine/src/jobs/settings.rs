//! What the metadata says about the colors of a server's shard, as far as jobs act on it.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;

use flexlog_protocol::api::Retention;
use flexlog_protocol::compaction::POLICY_LABEL;
use flexlog_protocol::labels::key_lifetime;
use flexlog_protocol::{Color, Labels};
use flexlog_tree_config::ColorRecord;
use rustc_hash::FxHashMap;

use crate::cleaner::Compacted;

/// The settings of one color. The default lets nothing expire.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ColorSettings {
    pub bounds: Retention,
    /// In seconds.
    pub key_lifetime: Option<NonZeroU64>,
    /// The text of its compaction policy.
    pub policy: Option<Box<str>>,
}

impl ColorSettings {
    #[must_use]
    pub fn new(bounds: Retention, labels: &Labels) -> Self {
        Self {
            bounds,
            key_lifetime: key_lifetime(labels),
            policy: labels.get(POLICY_LABEL).map(|text| text[..].into()),
        }
    }

    #[must_use]
    pub fn of(record: &ColorRecord) -> Self {
        Self::new(record.retention, &record.labels())
    }

    pub(super) fn max_bytes(&self) -> Option<u64> {
        self.bounds.max_bytes.map(u64::from)
    }
}

/// The settings of all colors, and what has changed for each job.
#[derive(Debug, Default)]
pub struct Settings {
    /// Those that differ from the default.
    colors: BTreeMap<Color, ColorSettings>,
    /// How many of them have a key lifetime.
    lifetimes: usize,
    /// Counts the changes to colors that have or had a policy.
    policy_version: u64,
    /// The colors that retention must check again.
    pub(super) changed: BTreeSet<Color>,
    /// The records of each compacted color that its bound on size applies to.
    pub(super) compacted: FxHashMap<Color, Compacted>,
    /// The deleted colors, and those of them that may still have records or tags.
    pub(super) deleted: BTreeSet<Color>,
    pub(super) unreaped: BTreeSet<Color>,
}

impl Settings {
    #[must_use]
    pub fn get(&self, color: Color) -> &ColorSettings {
        static DEFAULT: ColorSettings = ColorSettings {
            bounds: Retention { max_age_secs: None, max_bytes: None },
            key_lifetime: None,
            policy: None,
        };
        self.colors.get(&color).unwrap_or(&DEFAULT)
    }

    /// The colors from `from` on whose settings differ from the default, ascending.
    pub fn iter_from(&self, from: Color) -> impl Iterator<Item = (Color, &ColorSettings)> {
        self.colors.range(from..).map(|(color, settings)| (*color, settings))
    }

    pub(super) fn has_lifetimes(&self) -> bool {
        self.lifetimes > 0
    }

    #[must_use]
    pub fn policy_version(&self) -> u64 {
        self.policy_version
    }

    /// Returns whether that is a change.
    pub fn set(&mut self, color: Color, new: ColorSettings) -> bool {
        if *self.get(color) == new {
            return false;
        }
        let old = self.colors.remove(&color).unwrap_or_default();
        self.lifetimes =
            self.lifetimes + usize::from(new.key_lifetime.is_some()) - usize::from(old.key_lifetime.is_some());
        self.policy_version += u64::from(old.policy.is_some() || new.policy.is_some());
        if old.policy != new.policy {
            self.compacted.remove(&color);
        }
        if !old.bounds.is_unlimited() || !new.bounds.is_unlimited() {
            self.changed.insert(color);
        }
        if new != ColorSettings::default() {
            self.colors.insert(color, new);
        }
        true
    }

    /// Replaces the settings of all colors. Those that are not listed get the default.
    pub fn set_all(&mut self, listed: Vec<(Color, ColorSettings)>) {
        let mut all: BTreeMap<_, _> = self.colors.keys().map(|color| (*color, ColorSettings::default())).collect();
        all.extend(listed);
        for (color, settings) in all {
            self.set(color, settings);
        }
    }

    /// Takes the result of the cleaner's turn.
    pub fn set_compacted(&mut self, color: Color, compacted: Option<Compacted>) {
        match compacted {
            Some(compacted) if self.compacted.insert(color, compacted) != Some(compacted) => {
                self.changed.insert(color);
            }
            Some(_) => {}
            None => _ = self.compacted.remove(&color),
        }
    }

    pub fn on_deleted(&mut self, color: Color) {
        self.set(color, ColorSettings::default());
        if self.deleted.insert(color) {
            self.unreaped.insert(color);
        }
    }

    /// Notes that the shards have forgotten a deleted color.
    pub fn on_forgotten(&mut self, color: Color) {
        self.deleted.remove(&color);
        self.unreaped.remove(&color);
    }
}
