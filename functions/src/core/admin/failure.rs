//! The failures of a call that its worker retries by itself.

use serde::{Deserialize, Serialize};

/// An effect that has failed and is tried again, or a function that its workers did not survive. Times are in
/// milliseconds since 1970.
// Heartbeats carry it in postcard, so a new field must be skipped there.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CallFailure {
    /// The position of the effect; `None` for the function itself.
    pub position: Option<u32>,
    /// What fails, such as `run mail`.
    pub operation: String,
    /// The beginning of the last error.
    pub error: String,
    /// The attempts that have failed in a row.
    pub attempts: u32,
    /// When the next attempt begins. It is in the past while that attempt runs.
    pub next_attempt: u64,
}

impl CallFailure {
    /// Says when the next attempt begins, as of `now`: `in 3.5 s`.
    #[doc(hidden)]
    #[must_use]
    pub fn next_attempt_from(&self, now: u64) -> String {
        if self.next_attempt > now {
            format!("in {}", crate::format_span(now, self.next_attempt))
        } else {
            "now".into()
        }
    }
}
