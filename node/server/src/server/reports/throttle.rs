//! Rate limiting for repeated log messages.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// How long a message is suppressed after it was logged, and the most distinct messages tracked.
const REPEAT_AFTER: Duration = Duration::from_secs(60);
const MAX_TEXTS: usize = 64;

/// The messages logged in the last minute.
#[derive(Default)]
pub(crate) struct Throttle(RefCell<BTreeMap<String, Instant>>);

impl Throttle {
    /// Whether `text` should be logged now. Digits are ignored, because a peer's port differs each time.
    pub(crate) fn admits(&self, text: &str) -> bool {
        let key: String = text.chars().filter(|char| !char.is_ascii_digit()).collect();
        let mut logged = self.0.borrow_mut();
        logged.retain(|_, since| since.elapsed() < REPEAT_AFTER);
        logged.len() < MAX_TEXTS && !logged.contains_key(&key) && logged.insert(key, Instant::now()).is_none()
    }
}
