//! The errors that a function can end with.

use serde::{Deserialize, Serialize};

/// Why a function, or something that it asked for, came to nothing. Final: what is worth another try is tried again before.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
pub enum Error {
    /// The function, or an effect out of tries, says why.
    #[error("{0}")]
    Failed(String),
    /// It was cancelled.
    #[error("it was cancelled")]
    Cancelled,
    /// The call would wait for itself: for a key that is held by a function that waits, by some way, for this call.
    #[error("the call would wait for itself: a function that holds its key waits for it")]
    Circle,
}

impl Error {
    /// A function's own reason.
    #[must_use]
    pub fn failed(why: impl Into<String>) -> Self {
        Self::Failed(why.into())
    }

    /// Another error, in its own words.
    pub(crate) fn of(error: impl ToString) -> Self {
        Self::Failed(error.to_string())
    }
}
