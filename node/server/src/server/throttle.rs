//! Keeps a repeating warning from filling the log.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// How long the same text is not logged again, and how many texts are told apart.
const REPEAT_AFTER: Duration = Duration::from_secs(60);
const MAX_TEXTS: usize = 64;

/// The texts that were logged in the last minute.
#[derive(Default)]
pub(super) struct Throttle(RefCell<BTreeMap<String, Instant>>);

impl Throttle {
    /// Whether `text` is to be logged now. Digits do not count: a peer's port differs each time.
    pub(super) fn admits(&self, text: &str) -> bool {
        let key: String = text.chars().filter(|char| !char.is_ascii_digit()).collect();
        let mut logged = self.0.borrow_mut();
        logged.retain(|_, since| since.elapsed() < REPEAT_AFTER);
        logged.len() < MAX_TEXTS && !logged.contains_key(&key) && logged.insert(key, Instant::now()).is_none()
    }
}
