//! The errors that a function can end with.

use serde::{Deserialize, Serialize};

/// Why a call or one of its operations failed. It is final: transient failures were retried before it is returned.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
pub enum Error {
    /// A function returned an error, an effect failed for good, or an operation was refused. The text is the reason.
    #[error("{0}")]
    Failed(String),
    /// The call was cancelled.
    #[error("it was cancelled")]
    Cancelled,
    /// The call would deadlock: its key is held by a call that waits, directly or indirectly, for this one.
    #[error("the call would wait for itself: a function that holds its key waits for it")]
    Circle,
}

impl Error {
    /// An [`Error::Failed`] with this message.
    #[must_use]
    pub fn failed(why: impl Into<String>) -> Self {
        Self::Failed(why.into())
    }

    /// Wraps the message of another error.
    pub(crate) fn of(error: impl ToString) -> Self {
        Self::Failed(error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_texts_that_handlers_of_protocol_1_pass_on_stay_the_same() {
        assert_eq!(Error::Cancelled.to_string(), "it was cancelled");
        let deadlock = "the call would wait for itself: a function that holds its key waits for it";
        assert_eq!(Error::Circle.to_string(), deadlock);
    }
}
