//! A call's id, input and reply.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::data::{Key, Place, Value};
use crate::limits::{INPUT_BYTES, KEY_BYTES, NAME_BYTES, SYSTEM_BYTES};

/// Marks a refusal. HTTP has no such header, so no function can set it.
const REFUSED: &str = "~refused";

/// 128 random bits, which the edge generates for each call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CallId(pub u128);

/// The id under which a call commits at most once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Exec {
    /// The last place that the edge knew. The call's commit comes after it, so a primary can tell whether it may have
    /// forgotten that commit.
    pub place: Place,
    /// The edge's id for the call.
    pub id: CallId,
}

/// Everything that a run depends on, except the data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Input {
    /// The function's name. Names that begin with `~` are [system calls](crate::system).
    pub function: Arc<str>,
    /// The key that makes the call happen once: the [`once_key`](crate::system::once_key) under which its reply is kept
    /// for retries, or the key of the [alarm](crate::alarm) that it fires.
    pub once: Option<Key>,
    /// When the call arrived at its edge, since 1970.
    pub time: Duration,
    /// The function's input; for a request see [`http`](crate::http).
    pub bytes: Value,
}

impl Input {
    /// Whether this is a system call.
    #[must_use]
    pub fn is_system(&self) -> bool {
        self.function.starts_with('~')
    }

    pub(crate) fn is_within_limits(&self) -> bool {
        self.function.len() <= NAME_BYTES
            && self.bytes.len() <= INPUT_BYTES + SYSTEM_BYTES + 2 * KEY_BYTES
            && self.once.as_ref().is_none_or(|key| key.len() <= KEY_BYTES)
    }
}

/// The response for the user.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reply {
    /// The HTTP status.
    pub status: u16,
    /// The names and values of the HTTP headers.
    pub headers: Vec<(String, String)>,
    /// The HTTP body.
    pub body: Value,
}

impl Reply {
    /// A reply without headers.
    pub fn new(status: u16, body: impl Into<Value>) -> Self {
        Self { status, headers: Vec::new(), body: body.into() }
    }

    /// A reply that says in one line why the call has failed.
    pub fn error(status: u16, why: impl std::fmt::Display) -> Self {
        Self::new(status, format!("{why}\n").into_bytes())
    }

    /// An error that comes from the protocol and not from the function. Nothing was written.
    pub(crate) fn refusal(status: u16, why: &str) -> Self {
        Self { headers: vec![(REFUSED.to_owned(), String::new())], ..Self::error(status, why) }
    }

    /// Whether the call was refused, so that this is not its function's reply.
    #[must_use]
    pub fn is_refusal(&self) -> bool {
        self.headers.iter().any(|(name, _)| name == REFUSED)
    }

    pub(crate) fn bytes(&self) -> usize {
        // As in HTTP, each header adds four bytes of separators.
        self.body.len() + self.headers.iter().map(|(name, value)| name.len() + value.len() + 4).sum::<usize>()
    }
}
