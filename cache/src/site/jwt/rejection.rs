//! Why tokens are rejected, and how often.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use crate::site::metrics::TokenStats;
use crate::site::{Denied, Rights};

#[derive(Debug, Clone, Copy)]
pub(super) enum Reason {
    Malformed,
    Algorithm,
    UnknownKey,
    KeysUnavailable,
    Signature,
    Expired,
    NotYetValid,
    Issuer,
    Audience,
    Claims,
}

/// The value of the label `reason` for each.
const LABELS: [(Reason, &str); 10] = [
    (Reason::Malformed, "malformed"),
    (Reason::Algorithm, "algorithm"),
    (Reason::UnknownKey, "unknown_key"),
    (Reason::KeysUnavailable, "keys_unavailable"),
    (Reason::Signature, "signature"),
    (Reason::Expired, "expired"),
    (Reason::NotYetValid, "not_yet_valid"),
    (Reason::Issuer, "issuer"),
    (Reason::Audience, "audience"),
    (Reason::Claims, "claims"),
];

impl Reason {
    /// `why` continues a sentence that begins with "the token".
    pub(super) fn because(self, why: impl Into<String>) -> Rejection {
        Rejection { reason: self, why: why.into() }
    }
}

#[derive(Debug)]
pub(super) struct Rejection {
    reason: Reason,
    why: String,
}

#[derive(Default)]
pub(super) struct TokenCounters {
    accepted: AtomicU64,
    rejected: [AtomicU64; LABELS.len()],
}

impl TokenCounters {
    pub(super) fn count(&self, outcome: Result<Rights, Rejection>) -> Result<Rights, Denied> {
        match outcome {
            Ok(rights) => {
                self.accepted.fetch_add(1, Relaxed);
                Ok(rights)
            }
            Err(Rejection { reason, why }) => {
                self.rejected[reason as usize].fetch_add(1, Relaxed);
                tracing::debug!("a token is rejected: it {why}");
                Err(Denied(format!("the token {why}")))
            }
        }
    }

    pub(super) fn stats(&self) -> TokenStats {
        let rejected = LABELS.map(|(reason, label)| (label, self.rejected[reason as usize].load(Relaxed)));
        TokenStats { accepted: self.accepted.load(Relaxed), rejected: rejected.to_vec() }
    }
}
