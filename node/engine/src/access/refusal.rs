//! A refusal for rights or limits. The server passes it around typed; its kind becomes a text prefix only for the wire.

use std::fmt;

use flexlog_protocol::access::AccessRefusal;
use flexlog_protocol::api::Failure;

/// A refusal for rights or limits. It displays as its text on the wire.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Refusal {
    pub kind: AccessRefusal,
    pub reason: String,
}

impl Refusal {
    pub fn new(kind: AccessRefusal, reason: impl Into<String>) -> Self {
        Self { kind, reason: reason.into() }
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
