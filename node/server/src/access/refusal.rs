//! A refusal for rights or limits. The server passes it around typed; its kind becomes a text prefix only for the wire.

use std::fmt;

use flexlog_protocol::access::AccessRefusal;
use flexlog_protocol::api::Failure;

use super::audit::Outcome;

/// A refusal for rights or limits. It displays as its text on the wire.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Refusal {
    pub(crate) kind: AccessRefusal,
    pub(crate) reason: String,
}

impl Refusal {
    pub(crate) fn new(kind: AccessRefusal, reason: impl Into<String>) -> Self {
        Self { kind, reason: reason.into() }
    }

    /// Its outcome in the audit log.
    pub(crate) fn outcome(&self) -> Outcome {
        match self.kind {
            AccessRefusal::Unauthenticated => Outcome::Unauthenticated,
            AccessRefusal::OverLimit => Outcome::OverLimit,
            _ => Outcome::Denied,
        }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.kind.text(&self.reason))
    }
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        refusal.kind.failure(refusal.reason)
    }
}
