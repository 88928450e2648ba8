//! A call's name, what it is given, and what it answers.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::data::{Key, Place, Value};
use crate::limits::{INPUT_BYTES, KEY_BYTES, NAME_BYTES};

/// Marks a refusal. HTTP has no such header, so no function can set it.
const REFUSED: &str = "~refused";

/// 128 random bits, which the edge draws for each call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CallId(pub u128);

/// The name under which a call counts once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Exec {
    /// The last place that the edge had heard of. The call's commit stands behind it, so a primary can tell whether it may have
    /// forgotten that commit.
    pub place: Place,
    /// The edge's name for it.
    pub id: CallId,
}

/// All that a run depends on, but for the data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Input {
    /// Those that begin with `~` are the [system's](crate::system).
    pub function: Arc<str>,
    /// Where the reply is kept for retries: [`once_key`](crate::system::once_key).
    pub once: Option<Key>,
    /// When the call came to its edge, since 1970.
    pub time: Duration,
    /// What the function is given.
    pub bytes: Value,
}

impl Input {
    /// Whether it is a call of the system.
    #[must_use]
    pub fn is_system(&self) -> bool {
        self.function.starts_with('~')
    }

    pub(crate) fn is_within_limits(&self) -> bool {
        // The system's calls carry a key and a whole value.
        let spare = if self.is_system() { 2 * KEY_BYTES } else { 0 };
        self.function.len() <= NAME_BYTES
            && self.bytes.len() <= INPUT_BYTES + spare
            && self.once.as_ref().is_none_or(|key| key.len() <= KEY_BYTES)
    }
}

/// What the user is told.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reply {
    /// Of HTTP.
    pub status: u16,
    /// Names and values.
    pub headers: Vec<(String, String)>,
    /// Anything.
    pub body: Value,
}

impl Reply {
    /// One without headers.
    pub fn new(status: u16, body: impl Into<Value>) -> Self {
        Self { status, headers: Vec::new(), body: body.into() }
    }

    /// One that says in a line why the call has failed.
    pub fn error(status: u16, why: impl std::fmt::Display) -> Self {
        Self::new(status, format!("{why}\n").into_bytes())
    }

    /// A failure that is the primary's and passes: nothing was written, and a retry may go well.
    pub(crate) fn refusal(status: u16, why: &str) -> Self {
        Self { headers: vec![(REFUSED.to_owned(), String::new())], ..Self::error(status, why) }
    }

    /// Whether the primary has refused the call, so that this is not what its function replies.
    #[must_use]
    pub fn is_refusal(&self) -> bool {
        self.headers.iter().any(|(name, _)| name == REFUSED)
    }

    pub(crate) fn bytes(&self) -> usize {
        // As in HTTP, where a header takes four bytes more.
        self.body.len() + self.headers.iter().map(|(name, value)| name.len() + value.len() + 4).sum::<usize>()
    }
}
