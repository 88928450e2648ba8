//! The sources of keys, and the state that reloaded files and fetched sets have in common.

use std::sync::Arc;
use std::time::Instant;

use super::file::KeyFile;
use super::key::{Key, KeyError, KeySet, no_usable_key};
use super::remote::Remote;
use crate::site::metrics::KeySourceStats;

#[derive(Clone)]
pub(super) enum Source {
    Fixed(Arc<[Key]>),
    File(Arc<KeyFile>),
    Remote(Arc<Remote>),
}

impl Source {
    pub(super) fn keys(&self) -> Arc<[Key]> {
        match self {
            Self::Fixed(keys) => keys.clone(),
            Self::File(file) => file.inspect(Loaded::keys),
            Self::Remote(remote) => remote.inspect(Loaded::keys),
        }
    }

    pub(super) fn stats(&self) -> Option<KeySourceStats> {
        match self {
            Self::Fixed(_) => None,
            Self::File(file) => Some(file.inspect(Loaded::stats)),
            Self::Remote(remote) => Some(remote.inspect(Loaded::stats)),
        }
    }

    pub(super) fn remote(&self) -> Option<&Remote> {
        if let Self::Remote(remote) = self { Some(remote) } else { None }
    }

    /// Whether its keys are looked up by id.
    pub(super) fn is_key_set(&self) -> bool {
        self.remote().is_some() || self.keys().iter().any(|key| key.id().is_some())
    }
}

/// The last good keys of a file or URL.
pub(super) struct Loaded {
    name: String,
    keys: Arc<[Key]>,
    skipped: Vec<String>,
    /// Why the last refresh failed.
    problem: Option<String>,
    /// The last successful refresh, or the start.
    refreshed: Instant,
    successes: u64,
    failures: u64,
}

impl Loaded {
    pub(super) fn new(name: String) -> Self {
        Self {
            name,
            keys: Arc::default(),
            skipped: Vec::new(),
            problem: None,
            refreshed: Instant::now(),
            successes: 0,
            failures: 0,
        }
    }

    fn keys(&self) -> Arc<[Key]> {
        self.keys.clone()
    }

    pub(super) fn require_key(&self) -> Result<(), KeyError> {
        if self.keys.is_empty() { Err(no_usable_key(&self.name, &self.skipped)) } else { Ok(()) }
    }

    pub(super) fn has_failed(&self) -> bool {
        self.problem.is_some()
    }

    /// Records the outcome of a refresh, and logs what has changed.
    pub(super) fn update(&mut self, outcome: Result<KeySet, String>) {
        let source = self.name.as_str();
        match outcome {
            Ok(KeySet { keys, skipped }) => {
                for fault in skipped.iter().filter(|fault| !self.skipped.contains(fault)) {
                    tracing::warn!(source, "skipping {fault}");
                }
                let has_same_ids = keys.iter().map(Key::id).eq(self.keys.iter().map(Key::id));
                let has_changed = self.successes == 0 || self.has_failed() || !has_same_ids;
                if has_changed && keys.is_empty() {
                    tracing::warn!(source, "no key is usable, so its tokens are rejected: check the issuer's keys");
                } else if has_changed {
                    tracing::info!(source, keys = keys.len(), "loaded signing keys");
                }
                self.keys = keys.into();
                self.skipped = skipped;
                self.problem = None;
            }
            Err(why) => {
                if self.problem.as_ref() != Some(&why) {
                    tracing::warn!(source, "cannot load signing keys, so {} earlier ones stay: {why}", self.keys.len());
                }
                self.problem = Some(why);
            }
        }
        self.count_refresh();
    }

    /// Counts a refresh with the outcome of the last update.
    pub(super) fn count_refresh(&mut self) {
        if self.has_failed() {
            self.failures += 1;
        } else {
            self.refreshed = Instant::now();
            self.successes += 1;
        }
    }

    fn stats(&self) -> KeySourceStats {
        KeySourceStats {
            name: self.name.clone(),
            keys: self.keys.len(),
            age: self.refreshed.elapsed(),
            successes: self.successes,
            failures: self.failures,
        }
    }
}
